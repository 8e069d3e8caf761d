"""Prepares the working directory of a job with `spec.code`, as the last part of adopting each attempt.

See docs/design/scripts.md.

Lifecycle, after the datasets have been downloaded, which is all that a job without `spec.code` does:

1. Download the snapshot, once per pod. The job may have been created while it was still being uploaded.
2. Extract it and install the requirements, once per pod. A restart leaves the files as they are, as on a volume.

The pod reports no preflight result until then, so the operator starts no ranks and the watchdog has nothing to watch.
It reports its activity or its problem instead. A step that fails is repeated until the attempt ends, and the operator
fails the job only if the problem is permanent: a package index that is down must not fail a job.

The end of an attempt kills pip like any other child of the agent, and the next attempt starts the installation again.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from ciuic.protocol.records import Finding
from ciuic_agent.interpreter import get_project_state_dir, get_ready_marker, get_virtual_environment
from ciuic_agent.project.datasets import fetch_datasets
from ciuic_agent.project.errors import PreparationError
from ciuic_agent.project.requirements import Installer
from ciuic_agent.project.snapshot import UPLOAD_AGAIN, Snapshot
from ciuic_agent.threads import run_in_thread
from ciuic_api.backoff import backoff_seconds
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import Preparation
from ciuic_store.backends.base import ObjectNotFoundError, StoreError
from ciuic_store.repository import CheckpointRepository

logger = logging.getLogger(__name__)

UPLOAD_TIMEOUT_SECONDS = 900.0
"""The pod waits this long for the snapshot to appear in the store."""
UPLOAD_POLL_SECONDS = (0.1, 2.0)
RETRY_SECONDS = (5.0, 60.0)


class Project:
    """The code and the packages in this pod."""

    def __init__(
        self,
        config: AgentConfig,
        environ: Mapping[str, str],
        repository: CheckpointRepository,
        inputs: dict[str, str],
        on_change: Callable[[], None],
    ) -> None:
        """`environ` is the environment for pip, and `inputs` receives the digest of each uploaded file.

        `on_change` may be called from any thread.
        """
        self._inputs = inputs
        self._config = config
        self._digest = config.code_digest or ""
        self._environ = environ
        self._repository = repository
        self._on_change = on_change
        self.root = Path(config.working_directory or config.datasets_directory)
        self._state_dir = get_project_state_dir(self.root)
        self._marker = get_ready_marker(self.root)
        """This file is created after the installation, and survives a container restart."""
        self._snapshot = Snapshot(self._digest, self.root, self._state_dir)
        self._thread = ThreadPoolExecutor(1, "project")
        self._is_ready = False
        self._reached: list[str] = []
        """Each activity and detail that any try has announced, in the order of their first appearance."""
        self.state: Preparation | None = None
        """The progress of the first preparation, or a problem with a later one. It is None otherwise."""

    @property
    def has_pending_installation(self) -> bool:
        return self._config.requirements is not None and not self._is_ready

    def begin_attempt(self) -> None:
        """Forget the problem of the previous attempt, whose end may have caused it."""
        self.state = None

    async def prepare(self, *, has_run: bool) -> None:
        """Repeat the preparation until it succeeds.

        `has_run` says whether an earlier attempt has started its ranks, so that a fault of this pod is not permanent.
        """
        waiting_since = time.monotonic()
        polls = 0
        failures = 0
        while True:
            outcome = await run_in_thread(self._thread, partial(self._prepare_once, has_run=has_run))
            if not isinstance(outcome, Exception):
                self._publish(None)
                return
            if isinstance(outcome, ObjectNotFoundError) and time.monotonic() - waiting_since < UPLOAD_TIMEOUT_SECONDS:
                polls += 1
                self._announce("Waiting for the upload of the code", keeps_problem=False)
                await asyncio.sleep(backoff_seconds(polls, *UPLOAD_POLL_SECONDS))
                continue
            failures += 1
            error = self._explain(outcome, has_run=has_run)
            problem = Finding(cause=error.cause, remedy=error.remedy)
            if self.state is None or self.state.problem != problem:
                logger.error("%s", error)
            furthest = self._reached[-1] if self._reached else ""
            self._publish(Preparation(detail=furthest, problem=problem, is_permanent=error.is_permanent))
            await asyncio.sleep(backoff_seconds(failures, *RETRY_SECONDS))

    def _explain(self, error: Exception, *, has_run: bool) -> PreparationError:
        if isinstance(error, PreparationError):
            return error
        if isinstance(error, ObjectNotFoundError):
            uri = self._repository.code.get_code_uri(self._digest)
            cause = f"The code did not appear at {uri} within {UPLOAD_TIMEOUT_SECONDS / 60:.0f} minutes."
            return PreparationError(cause, UPLOAD_AGAIN, is_permanent=not has_run)
        if isinstance(error, StoreError):
            cause = f"The store with the job's code cannot be used: {error}."
            return PreparationError(cause, "Check the store. The pod keeps trying.", is_permanent=False)
        if not isinstance(error, OSError):
            logger.error("preparing the code failed with an unexpected error", exc_info=error)
        cause = f"The code cannot be prepared in {self.root}: {error}."
        return PreparationError(cause, "Check the pod's log and its free disk space.", is_permanent=not has_run)

    def _publish(self, state: Preparation | None) -> None:
        self.state = state
        self._on_change()

    def _announce(self, activity: str, detail: str | None = None, *, keeps_problem: bool = True) -> None:
        """Report an activity. A problem stays until a retry gets further, so that its alert is sent only once."""
        point = f"{activity}: {detail or ''}"
        is_further = point not in self._reached
        if is_further:
            self._reached.append(point)
        state = self.state
        if state is None or is_further or not keeps_problem:
            state = Preparation()
        if detail is None and (self.state is None or self.state.message != activity):
            logger.info("%s", activity[0].lower() + activity[1:])
        self._publish(replace(state, message=activity, detail=detail or ""))

    def _prepare_once(self, *, has_run: bool) -> None:
        """Run the steps in the module's description, skipping those that are done.

        This blocks, and runs in a thread.
        """
        fetch_datasets(self._config, self._announce, has_run=has_run)
        if not self._digest:
            return
        self._state_dir.mkdir(parents=True, exist_ok=True)
        (self._state_dir / ".gitignore").write_text("*\n")
        is_new = not self._marker.exists()
        if not self._snapshot.is_downloaded:
            chunks = self._repository.code.read_code(self._digest)
            self._announce("Downloading the code")
            self._snapshot.receive(chunks, self._repository.code.get_code_uri(self._digest))
        if is_new:
            self._snapshot.extract()
        if is_new and self._config.requirements is not None:
            announce = partial(self._announce, f"Installing {self._config.requirements}")
            announce()
            directory = get_virtual_environment(self.root)
            Installer(self._config, self._environ, directory, self._repository, announce).install()
        if not self._inputs:
            self._inputs.update(self._snapshot.hash_files())
        if is_new:
            self._marker.touch()
        self._is_ready = True
