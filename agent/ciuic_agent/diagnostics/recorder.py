"""Recording of diagnostics, at the operator's request during a stall and automatically when a rank fails.

Collection and upload run in worker threads. Only the agent's shutdown waits for them.
"""

import asyncio
import json
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from ciuic_agent.diagnostics import collect
from ciuic_agent.ranks.reporting import RankInfo
from ciuic_agent.rdma.ports import describe_ports
from ciuic_agent.threads import run_in_thread
from ciuic_api.aio.tasks import spawn
from ciuic_api.wire.messages import Diagnostics, Stack
from ciuic_store.redaction import redact_document
from ciuic_store.repository import CheckpointRepository

logger = logging.getLogger(__name__)

MAX_REMEMBERED_REQUESTS = 64
PORTS_TIMEOUT_SECONDS = 5.0
Collector = Callable[[], tuple[tuple[Stack, ...], dict[str, Any]]]


@dataclass
class DiagnosticsRecorder:
    """Collects diagnostics, summarizes them for the operator and uploads them to the store."""

    store: CheckpointRepository | None
    threads: Executor
    on_change: Callable[[], None]
    """Called on the event loop when new diagnostics are ready to be reported."""
    describe_gpus: Callable[[], dict[str, Any]]
    """Returns the current GPU faults and usage counters."""
    upload_threads: Executor = field(default_factory=lambda: ThreadPoolExecutor(2, "diagnostics"))
    """Uploads have their own threads, so that a store outage cannot delay a restore from memory."""
    port_thread: Executor = field(default_factory=lambda: ThreadPoolExecutor(1, "rdma"))
    """RDMA counters are read in their own thread, because a failed adapter can block it for minutes."""
    newest: Diagnostics | None = None
    _requests: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=MAX_REMEMBERED_REQUESTS))
    """The attempt and request number of the latest diagnostics requests, in order of arrival."""
    _tasks: set[asyncio.Task[object]] = field(default_factory=set)

    def record_stall(self, attempt: int, number: int, slot: int, list_ranks: Callable[[], Sequence[RankInfo]]) -> None:
        """Start collecting the stacks of stalled ranks. A repeated request is ignored."""
        if self._register_request(attempt, number):
            ranks = list_ranks()
            summary = Diagnostics(attempt=attempt, request_id=number, output=collect.select_output(ranks))
            self._start_task(self._record(summary, slot, lambda: collect.inspect_ranks(ranks)))

    def record_failure(self, attempt: int, slot: int, list_ranks: Callable[[], Sequence[RankInfo]]) -> None:
        """Record the state of all ranks after one has failed and before the others are killed, once per attempt."""
        if self._register_request(attempt, 0):
            ranks = list_ranks()
            details = collect.summarize_ranks(ranks)
            failed = [rank for rank in ranks if rank.exit_code]
            summary = Diagnostics(attempt=attempt, output=collect.select_output(failed or ranks))
            self._start_task(self._record(summary, slot, lambda: ((), details)))

    def get_summary(self, running_attempt: int) -> Diagnostics | None:
        """Return the newest diagnostics for a report. `running_attempt` is the last attempt that started ranks."""
        if self.newest is not None and self.newest.output and self.newest.attempt < running_attempt:
            return replace(self.newest, output=())
        return self.newest

    def is_done(self) -> bool:
        """Return whether all collection and upload tasks have finished."""
        return not self._tasks

    def upload_profile(self, file: Path) -> None:
        """Start uploading a rank's profiler trace, if the job has a checkpoint store."""
        self._start_task(self._upload(f"profiles/{file.name}", file))

    async def _upload(self, name: str, content: Path | bytes) -> str | None:
        """Return the URI of the uploaded file, or None if there is no store or the upload has failed."""
        if self.store is None:
            return None
        uri = await run_in_thread(
            self.upload_threads, partial(self.store.files.put_file, f"diagnostics/{name}", content)
        )
        if isinstance(uri, Exception):
            logger.warning("diagnostics file %s could not be uploaded: %s", name, uri)
            return None
        logger.info("uploaded diagnostics to %s", uri)
        return uri

    def _register_request(self, attempt: int, number: int) -> bool:
        is_new = (attempt, number) not in self._requests
        if is_new:
            self._requests.append((attempt, number))
        return is_new

    def _start_task(self, work: Coroutine[None, None, object]) -> None:
        task = spawn(work, name="diagnostics", critical=False)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _record(self, summary: Diagnostics, slot: int, collector: Collector) -> None:
        attempt = summary.attempt
        number = summary.request_id
        loop = asyncio.get_running_loop()
        try:
            stacks, details = await loop.run_in_executor(self.threads, collector)
        except Exception as error:
            logger.exception("collecting diagnostics failed with an unexpected error")
            stacks = ()
            details = {"error": repr(error)}
        self._publish(replace(summary, stacks=stacks))
        if self.store is None:
            return
        header = {"attempt": attempt, "number": number, "slot": slot, **self.describe_gpus()}
        with suppress(OSError):  # This includes TimeoutError.
            reading = loop.run_in_executor(self.port_thread, describe_ports)
            header["rdma_ports"] = await asyncio.wait_for(reading, PORTS_TIMEOUT_SECONDS)
        data = json.dumps(redact_document(header | details), indent=1).encode()
        name = f"a{attempt}/slot-{slot:05d}"
        if number:
            name += f"-{number}"
        if uri := await self._upload(f"{name}.json", data):
            self._publish(replace(summary, stacks=stacks, uri=uri))

    def _publish(self, diagnostics: Diagnostics) -> None:
        """Include the diagnostics in future reports, unless newer ones were collected during their upload."""
        newest = self.newest
        if newest is not None and self._get_order(diagnostics) < self._get_order(newest):
            return
        self.newest = diagnostics
        self.on_change()

    def _get_order(self, diagnostics: Diagnostics) -> int:
        request = diagnostics.attempt, diagnostics.request_id
        return self._requests.index(request) if request in self._requests else -1
