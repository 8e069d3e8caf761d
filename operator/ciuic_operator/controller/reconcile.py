"""The reconciler runs one task per job that observes, plans, executes and then waits for an event or a timer.

Reconciliation is level-triggered: each pass decides from the current state alone.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NoReturn

from ciuic_api.reasons import Reason
from ciuic_operator.core.backoff import backoff_seconds
from ciuic_operator.core.errors import Conflict, KubeError, LeaseLost, NotFound, Unavailable
from ciuic_operator.core.model import Plan, World
from ciuic_operator.kube.events import Events
from ciuic_operator.telemetry.metrics import Metrics

from .execute import Execute
from .job_cache import Jobs
from .observe import Observe

log = logging.getLogger(__name__)

BACKOFF_SECONDS = (0.5, 30.0)
CONFLICTS_AT_ONCE = 3
"""This many consecutive write conflicts are retried immediately. Further conflicts are retried with backoff."""
UNREADABLE_SECONDS = 300.0
PASS_TIMEOUT_SECONDS = 240.0
"""A slow pass is canceled and retried before it can fail the liveness probe and restart the operator for all jobs."""
DECISION_SHARE = 3.0
"""A reconcile loop sleeps for this multiple of its planning time, so that a very large job cannot monopolize the CPU."""


@dataclass
class _Loop:
    uid: str
    generation: int
    """This is the last observed metadata.generation of the job."""
    woken: asyncio.Event = field(default_factory=asyncio.Event)
    edited: asyncio.Event = field(default_factory=asyncio.Event)
    """A spec change sets this event and ends the error backoff, because the change may have fixed the error."""
    task: asyncio.Task[None] | None = None
    pass_since: float | None = None
    """The current reconcile pass started at this time. It is None between passes."""
    said: str = ""
    """The last logged reason is remembered so that only changes are logged."""
    complained: str = ""
    """The last logged error is remembered to suppress repeats. A successful pass clears it."""
    failures: int = 0


class Reconciler:
    def __init__(
        self,
        *,
        jobs: Jobs,
        observe: Observe,
        plan: Callable[[World], Plan],
        execute: Execute,
        events: Events,
        metrics: Metrics,
        read_job: Callable[[str, str], Awaitable[Mapping[str, Any]]],
        forget: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._jobs = jobs
        self._observe = observe
        self._plan = plan
        self._execute = execute
        self._events = events
        self._metrics = metrics
        self._read_job = read_job
        self._forget = forget
        """This callback receives the UID of each deleted job."""
        self._clock = clock
        self._loops: dict[str, _Loop] = {}
        self._retired: set[asyncio.Task[None]] = set()
        self._stopping = False
        self._lease_lost = asyncio.Event()

    # ---- notifications

    def job_seen(self, body: Mapping[str, Any], from_stream: bool) -> None:
        """Cache a job that was listed, added or modified, and start or wake its reconcile loop."""
        news = self._jobs.streamed(body) if from_stream else self._jobs.accept(body)
        uid = str(body["metadata"]["uid"])
        generation = int(body["metadata"].get("generation", 0))
        loop = self._loops.get(uid)
        if loop is None and self._jobs.get(uid) is not None:
            loop = self._loops[uid] = _Loop(uid, generation)
            loop.task = asyncio.create_task(self._run(loop), name=f"job {uid}")
        elif loop is not None and news:
            loop.woken.set()
            if loop.generation != generation:
                loop.generation = generation
                loop.edited.set()

    def job_gone(self, uid: str) -> None:
        """Stop reconciling a deleted job. Kubernetes garbage collection deletes its pods."""
        loop = self._loops.pop(uid, None)
        if loop is None:
            return
        parsed = self._jobs.get(uid)
        if parsed is not None:
            log.info("%s/%s: the job was deleted", parsed.job.namespace, parsed.job.name)
        self._jobs.gone(uid)
        self._forget(uid)
        if loop.task is not None and loop.task is not asyncio.current_task():
            loop.task.cancel()
            self._retired.add(loop.task)
            loop.task.add_done_callback(self._retired.discard)

    def wake(self, uid: str) -> None:
        loop = self._loops.get(uid)
        if loop is not None:
            loop.woken.set()

    def stuck(self, seconds: float) -> list[str]:
        """Return the UIDs of jobs whose reconcile loop has exited or has spent more than `seconds` in one pass."""
        now = self._clock()
        return [
            loop.uid
            for loop in self._loops.values()
            if (loop.task is not None and loop.task.done())
            or (loop.pass_since is not None and now - loop.pass_since > seconds)
        ]

    async def run_out(self) -> NoReturn:
        """Wait until any reconcile pass finds that leadership was lost, then raise LeaseLost to stop the operator."""
        await self._lease_lost.wait()
        raise LeaseLost("the leader Lease expired before a job could be updated")

    async def stop(self, seconds: float) -> None:
        """Wait up to `seconds` for running reconcile passes to finish, then cancel all loops."""
        self._stopping = True
        busy = [loop.task for loop in self._loops.values() if loop.task is not None and loop.pass_since is not None]
        for loop in self._loops.values():
            if loop.task is not None and loop.pass_since is None:
                loop.task.cancel()
        if busy:
            await asyncio.wait(busy, timeout=seconds)
        tasks = [loop.task for loop in self._loops.values() if loop.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # ---- the loop

    async def _run(self, loop: _Loop) -> None:
        while True:
            loop.woken.clear()
            loop.edited.clear()
            loop.pass_since = self._clock()
            wait, patient = await self._guarded_pass(loop)
            loop.pass_since = None
            if wait is None or self._stopping:
                return
            if patient:
                await _either(loop.edited, wait)
            elif wait > 0:
                await _either(loop.woken, wait)

    async def _guarded_pass(self, loop: _Loop) -> tuple[float | None, bool]:
        """Run one reconcile pass. Return the seconds to wait, and whether this is a backoff that only a spec change can end."""
        try:
            async with asyncio.timeout(PASS_TIMEOUT_SECONDS):
                try:
                    wait = await self._pass(loop)
                except Conflict as conflict:
                    self._metrics.conflict()
                    log.debug("%s: %s", loop.uid, conflict)
                    return await self._refresh(loop), False
        except LeaseLost:
            self._lease_lost.set()
            return BACKOFF_SECONDS[1], True
        except KubeError as error:
            return self._failed(loop, error, f"{type(error).__name__}: {error}"), True
        except Exception as error:  # A bug triggered by one job must not stop the others.
            sentence = f"{type(error).__name__}: {error}"
            if loop.complained != sentence:
                loop.complained = sentence
                log.exception("%s: reconcile failed", self._name(loop.uid))
            return self._failed(loop, error, sentence), True
        loop.failures, loop.complained = 0, ""
        return wait, False

    async def _pass(self, loop: _Loop) -> float | None:
        seen = await self._observe(loop.uid)
        if seen is None:
            return None
        job = seen.world.job
        if seen.unreadable:
            if loop.said != seen.unreadable:
                loop.said = seen.unreadable
                log.warning("%s: skipping a job that cannot be parsed: %s", self._name(loop.uid), seen.unreadable)
            message = f"The operator cannot manage this job: {seen.unreadable}."
            self._events.emit(job, Reason.INVALID_SPEC, message, warning=True)
            return UNREADABLE_SECONDS
        began = self._clock()
        plan = self._plan(seen.world)
        rest = DECISION_SHARE * (self._clock() - began)
        self._metrics.decided(str(plan.reason))
        if loop.said != str(plan.reason):
            loop.said = str(plan.reason)
            attempt = plan.status.attempt
            log.info("%s: %s (attempt %d): %s", self._name(loop.uid), plan.reason, attempt, plan.message)
        wait = await self._execute(seen.world, seen.version, plan)
        await asyncio.sleep(rest)
        return wait

    async def _refresh(self, loop: _Loop) -> float | None:
        """Fetch the job again after a write conflict. Return the retry delay in seconds, or None if it was deleted."""
        parsed = self._jobs.get(loop.uid)
        if parsed is None:
            return None
        try:
            body = await self._read_job(parsed.job.namespace, parsed.job.name)
        except NotFound:
            self.job_gone(loop.uid)
            return None
        except KubeError as error:
            return self._failed(loop, error, f"{type(error).__name__}: {error}")
        if body["metadata"]["uid"] != loop.uid:
            self.job_gone(loop.uid)
            self.job_seen(body, from_stream=False)
            return None
        self._jobs.accept(body)
        loop.failures += 1
        return 0.0 if loop.failures <= CONFLICTS_AT_ONCE else self._backoff(loop)

    def _failed(self, loop: _Loop, error: Exception, sentence: str) -> float:
        self._metrics.failed(error)
        loop.failures += 1
        wait = self._backoff(loop)
        if loop.complained != sentence:
            loop.complained = sentence
            log.warning("%s: reconcile failed, retrying: %s", self._name(loop.uid), sentence)
        return max(wait, error.retry_after) if isinstance(error, Unavailable) else wait

    @staticmethod
    def _backoff(loop: _Loop) -> float:
        return backoff_seconds(loop.failures, *BACKOFF_SECONDS)

    def _name(self, uid: str) -> str:
        parsed = self._jobs.get(uid)
        return uid if parsed is None else f"{parsed.job.namespace}/{parsed.job.name}"


async def _either(event: asyncio.Event, seconds: float) -> None:
    try:
        async with asyncio.timeout(seconds):
            await event.wait()
    except TimeoutError:
        pass
