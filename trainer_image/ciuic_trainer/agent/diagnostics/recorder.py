"""Recording of diagnostics, at the operator's request during a stall and automatically when a rank fails.

Collection and upload run in worker threads. Only the agent's shutdown waits for them.
"""

import asyncio
import json
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ciuic_api.wire.messages import Diagnostics, Stack
from ciuic_trainer.agent.ranks.group import Subject
from ciuic_trainer.checkpointing.repository import CheckpointRepository
from ciuic_trainer.storage.s3 import StoreError
from ciuic_trainer.system.redaction import redact_document

from . import collect

logger = logging.getLogger(__name__)

KEPT = 8
"""The pod's disk retains only this many of the newest diagnostics files."""
Collect = Callable[[], tuple[tuple[Stack, ...], dict[str, Any]]]


@dataclass
class Witness:
    """Collects diagnostics, writes them to the pod's disk and uploads them to S3."""

    store: CheckpointRepository | None
    folder: Path
    """The directory in the pod that `kubectl deepseek diagnostics` reads if S3 has no diagnostics."""
    threads: Executor
    told: Callable[[], None]
    """Called on the event loop when new diagnostics are ready to be reported."""
    gpus: Callable[[], dict[str, Any]]
    """Returns the current GPU faults and usage counters."""
    uploading: Executor = field(default_factory=lambda: ThreadPoolExecutor(2, "diagnostics"))
    """Uploads have their own threads, so that an S3 outage cannot delay a restore from memory."""
    newest: Diagnostics | None = None
    _taken: dict[tuple[int, int], int] = field(default_factory=dict)
    """The arrival order of each diagnostics request, keyed by attempt and request number."""
    _tasks: set[asyncio.Task[None]] = field(default_factory=set)

    def ask(self, attempt: int, number: int, slot: int, look: Callable[[], Sequence[Subject]]) -> None:
        """Start collecting the stacks of stalled ranks. A repeated request is ignored."""
        if self._is_new(attempt, number):
            subjects = look()
            self._begin(attempt, number, slot, lambda: collect.collect(subjects))

    def keep(self, attempt: int, slot: int, look: Callable[[], Sequence[Subject]]) -> None:
        """Record the state of all ranks after one has failed and before the others are killed, once per attempt."""
        if self._is_new(attempt, 0):
            whole = collect.known(look())
            self._begin(attempt, 0, slot, lambda: ((), whole))

    def done(self) -> bool:
        """Return whether all collection and upload tasks have finished."""
        return not self._tasks

    def upload_profile(self, file: Path) -> None:
        """Start uploading a rank's profiler trace, if the job has a checkpoint store."""
        if self.store is not None:
            self._follow(asyncio.create_task(self._upload_profile(self.store, file)))

    async def _upload_profile(self, store: CheckpointRepository, file: Path) -> None:
        def upload() -> str:
            with file.open("rb") as opened:
                return store.put_profile(file.name, opened)

        try:
            place = await asyncio.get_running_loop().run_in_executor(self.uploading, upload)
        except (StoreError, OSError) as error:
            logger.warning("%s could not be uploaded: %s", file.name, error)
            return
        logger.info("uploaded the profiler trace to %s", place)

    def _is_new(self, attempt: int, number: int) -> bool:
        new = (attempt, number) not in self._taken
        self._taken.setdefault((attempt, number), len(self._taken))
        return new

    def _begin(self, attempt: int, number: int, slot: int, collect: Collect) -> None:
        self._follow(asyncio.create_task(self._take(attempt, number, slot, collect)))

    def _follow(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _take(self, attempt: int, number: int, slot: int, collect: Collect) -> None:
        loop = asyncio.get_running_loop()
        try:
            stacks, whole = await loop.run_in_executor(self.threads, collect)
        except Exception as error:
            logger.exception("collecting diagnostics failed with an unexpected error")
            stacks, whole = (), {"error": repr(error)}
        self._tell(Diagnostics(attempt=attempt, request_id=number, stacks=stacks))
        told = {"attempt": attempt, "number": number, "slot": slot, **self.gpus()}
        data = json.dumps(redact_document(told | whole), indent=1).encode()
        try:
            await loop.run_in_executor(self.threads, lambda: self._write(f"a{attempt}-{number}.json", data))
        except OSError as error:
            logger.warning("diagnostics could not be written to %s: %s", self.folder, error)
        if self.store is None:
            return
        name = f"a{attempt}/slot-{slot:05d}" + (f"-{number}" if number else "") + ".json"
        store = self.store
        try:
            place = await loop.run_in_executor(self.uploading, lambda: store.put_diagnostics(name, data))
        except StoreError as error:
            logger.warning("diagnostics file %s could not be uploaded: %s", name, error)
            return
        self._tell(Diagnostics(attempt=attempt, request_id=number, stacks=stacks, uri=place))

    def _write(self, name: str, data: bytes) -> None:
        self.folder.mkdir(exist_ok=True)
        unfinished = self.folder / f"{name}.unfinished"
        unfinished.write_bytes(data)
        unfinished.rename(self.folder / name)
        for old in sorted(self.folder.glob("*.json"), key=lambda file: file.stat().st_mtime_ns)[:-KEPT]:
            old.unlink()

    def _tell(self, found: Diagnostics) -> None:
        """Include the diagnostics in future reports, unless newer ones were collected during their upload."""
        newest = self.newest
        if newest is not None and self._order(found) < self._order(newest):
            return
        self.newest = found
        self.told()

    def _order(self, found: Diagnostics) -> int:
        return self._taken[found.attempt, found.request_id]
