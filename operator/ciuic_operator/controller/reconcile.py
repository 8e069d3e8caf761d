"""The reconciler runs one task per job, from the first time that the job is seen until it is deleted or has finished.

Each pass has three steps. The observer copies the caches and the agents' reports into an immutable World. The planner
turns it into a Plan. The executor writes the status, and only then sends directives and changes pods. The task then
sleeps until something wakes it or the plan's `recheck_after` has passed.

Invariants:

- A job has at most one pass at a time. Any number of wake-ups during a pass cause one more pass.
- A pass decides from the current state alone, so an event can be lost or repeated, and a pass can be abandoned at any
  point. A write conflict discards the plan, reads the job again and starts over.
- One job cannot stop the others. Its errors only make its own task back off, its passes have a timeout, and a pass
  waits while the job's namespace is over its limit.
- No job is abandoned silently. If it cannot be planned, it gets the minimal plan of `planner.lifecycle.unmanaged`.
- A finished job is retired once nothing is left to do: its task ends, and any wake-up has it read again.
- Failures come first. An urgent wake-up skips the queue of routine passes and shortens an error backoff.

The tasks are not kopf daemons or timers, because those put a finalizer on the job and cost too much at 1,000 jobs.
"""

import asyncio
import logging
import math
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from ciuic_api.aio.logs import OnceLogger
from ciuic_api.aio.tasks import spawn, wait_for_event
from ciuic_api.backoff import backoff_seconds
from ciuic_api.status.job import TERMINAL, JobStatus
from ciuic_operator.connections.errors import Conflict, KubeError, LeaseLost, NotFound, Unavailable
from ciuic_operator.connections.tenant_limits import NamespaceLimits, TenantLimits
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import seconds_since
from ciuic_operator.model.world import Job, World
from ciuic_operator.outputs.metrics import Metrics
from ciuic_operator.planner.lifecycle.unmanaged import plan_unmanaged

from .accepted_specs import CLASS_RETRY_SECONDS, AcceptedSpecs
from .execute import Executor
from .job_cache import JobCache
from .observe import Observation, Observer

log = logging.getLogger(__name__)

BACKOFF_SECONDS = (0.5, 30.0)
MIN_RETRY_SECONDS = 1.0
"""A possible failure of the job ends an error backoff, but not before this time, so that it cannot cause a busy
loop."""
LAPSED_RETRY_SECONDS = 2.0
"""A pass that could not write because the Lease had lapsed is repeated after this time."""
IMMEDIATE_CONFLICT_RETRIES = 3
"""This many consecutive write conflicts are retried immediately. Further conflicts are retried with backoff."""
UNMANAGED_AFTER_FAILURES = 3
"""A job is reported as unmanaged once this many passes have failed for a reason other than the API server, without a
success."""
PASS_TIMEOUT_SECONDS = 240.0
"""A slow pass is canceled and retried before it can fail the liveness probe and restart the operator for all jobs."""
RETIRE_AFTER_SECONDS = 300.0
"""A job that has finished under this operator stays loaded for this long, so that its final metrics are scraped."""
MIN_RETIRED_SECONDS = 60.0
ROUTINE_TURNS_PER_ITERATION = 4
"""At most this many routine passes run before the event loop reads from its sockets again."""


@dataclass
class _Loop:
    uid: str
    limits: NamespaceLimits
    generation: int
    """This is the last observed metadata.generation of the job."""
    woken: asyncio.Event = field(default_factory=asyncio.Event)
    edited: asyncio.Event = field(default_factory=asyncio.Event)
    """A spec change sets this event and ends the error backoff, because the change may have fixed the error."""
    urgent: asyncio.Event = field(default_factory=asyncio.Event)
    """This event is set if the next pass responds to a possible failure, and therefore runs before routine passes."""
    task: asyncio.Task[None] = field(init=False)
    pass_started_at: float | None = None
    """The current reconcile pass started at this time. It is None between passes."""
    last_reason: str = ""
    """The last logged reason is remembered so that only changes are logged."""
    errors: OnceLogger = field(default_factory=lambda: OnceLogger(log))
    failures: int = 0
    bugs: int = 0
    """The number of passes since the last successful one that failed for a reason other than the API server."""
    is_unmanaged: bool = False
    has_been_active: bool = False
    idle_seconds: float = 0.0
    """The time until a finished job expires, if the last pass has found nothing else to do for it. Otherwise this is
    0."""


@dataclass(frozen=True)
class _Backoff:
    """The wait after a failed pass. Routine events do not end it."""

    seconds: float
    min_seconds: float
    """Only a spec change can end the wait earlier than this."""


class TurnQueue:
    """Starts urgent passes immediately, and routine passes a few at a time in the order of their arrival.

    Without it, the event loop would run every pass that is due before it reads the next report. After an operator
    restart, that is one pass for every job.
    """

    def __init__(self) -> None:
        self._waiting: OrderedDict[str, asyncio.Future[None]] = OrderedDict()
        self._is_scheduled = False

    async def wait(self, uid: str) -> None:
        """Wait until a routine pass of the job may start, or until it becomes urgent."""
        loop = asyncio.get_running_loop()
        turn = self._waiting[uid] = loop.create_future()
        if not self._is_scheduled:
            self._is_scheduled = True
            loop.call_soon(self._grant_routine_turns)
        await turn

    def grant(self, uid: str) -> None:
        """Let a job's pass start now, if it is waiting."""
        turn = self._waiting.pop(uid, None)
        if turn is not None and not turn.cancelled():
            turn.set_result(None)

    def _grant_routine_turns(self) -> None:
        for _ in range(min(ROUTINE_TURNS_PER_ITERATION, len(self._waiting))):
            self.grant(next(iter(self._waiting)))
        self._is_scheduled = bool(self._waiting)
        if self._is_scheduled:
            asyncio.get_running_loop().call_soon(self._grant_routine_turns)


@dataclass(kw_only=True, eq=False, repr=False)
class Reconciler:
    """Starts, wakes and ends the reconcile loop of each job."""

    jobs: JobCache
    observer: Observer
    plan: Callable[[World], Plan]
    executor: Executor
    specs: AcceptedSpecs
    metrics: Metrics
    limits: TenantLimits
    read_job: Callable[[str, str], Awaitable[Mapping[str, Any]]]
    forget: Callable[[str], None]
    """This callback receives the UID of each deleted job."""
    on_reconciled: Callable[[World, JobStatus], None] = lambda world, status: None
    """This callback receives the world and the resulting status of each successful pass."""
    on_retired: Callable[[str], None] = lambda uid: None
    reload: Callable[[str], None] = lambda uid: None
    """This callback has a retired job read again, which starts a new loop for it."""
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._expiry_timers: dict[str, asyncio.TimerHandle] = {}
        self._loops: dict[str, _Loop] = {}
        self._turns = TurnQueue()
        self._stopping = False
        self.jobs.producers.wake = partial(self.wake, urgent=False)

    # ---- notifications

    def on_job_updated(self, body: Mapping[str, Any]) -> None:
        """Cache a job that was listed, added or modified, and start or wake its reconcile loop.

        The intake calls this for each new version of a job. For a new job, it starts the task that runs `_run_loop`.
        """
        updated = self.jobs.update(body)
        uid = str(body["metadata"]["uid"])
        generation = int(body["metadata"].get("generation", 0))
        loop = self._loops.get(uid)
        if loop is None and self.jobs.get(uid) is not None:
            self._cancel_expiry(uid)
            loop = self._loops[uid] = _Loop(uid, self.limits[body["metadata"]["namespace"]], generation)
            loop.task = spawn(self._run_loop(loop), name=f"job {uid}")
        elif loop is not None and updated:
            self.wake(uid)
            if loop.generation != generation:
                loop.generation = generation
                loop.edited.set()

    def on_job_deleted(self, uid: str) -> None:
        """Stop reconciling a deleted job. Kubernetes garbage collection deletes its pods."""
        loop = self._loops.pop(uid, None)
        if loop is None:
            if uid in self.jobs.finished:
                self._cancel_expiry(uid)
                self.forget(uid)
            self.jobs.remove(uid)  # The watch may have delivered a version that was never parsed.
            return
        parsed = self.jobs.get(uid)
        if parsed is not None:
            log.info("%s/%s: the job was deleted", parsed.job.namespace, parsed.job.name)
        self.jobs.remove(uid)
        self.specs.forget(uid)
        self.forget(uid)
        if loop.task is not asyncio.current_task():
            loop.task.cancel()

    def wake(self, uid: str, urgent: bool = True) -> None:
        """Request a reconcile of a job. Unless it is urgent, it queues behind the routine passes of other jobs."""
        loop = self._loops.get(uid)
        if loop is None:
            self.reload(uid)
            return
        loop.woken.set()
        if urgent:
            loop.urgent.set()
            self._turns.grant(uid)

    def find_stuck_jobs(self, seconds: float) -> list[str]:
        """Return the UIDs of jobs whose reconcile loop has exited or has spent more than `seconds` in one pass."""
        now = self.clock()
        return [
            loop.uid
            for loop in self._loops.values()
            if loop.task.done() or (loop.pass_started_at is not None and now - loop.pass_started_at > seconds)
        ]

    def list_unmanaged_jobs(self) -> list[Job]:
        """Return the jobs that cannot be planned, including those whose status cannot be written to say so."""
        jobs = (self.jobs.find_job(loop.uid) for loop in self._loops.values() if loop.is_unmanaged)
        return [job for job in jobs if job is not None]

    async def stop(self, seconds: float) -> None:
        """Wait up to `seconds` for running reconcile passes to finish, then cancel all loops."""
        self._stopping = True
        for uid in list(self._expiry_timers):
            self._cancel_expiry(uid)
        busy = []
        for loop in self._loops.values():
            if loop.pass_started_at is None:
                loop.task.cancel()
            else:
                busy.append(loop.task)
        if busy:
            await asyncio.wait(busy, timeout=seconds)
        tasks = [loop.task for loop in self._loops.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # ---- the loop

    async def _run_loop(self, loop: _Loop) -> None:
        """Run the passes of one job until it is deleted or retired, or the operator stops."""
        while True:
            if not loop.urgent.is_set():
                await self._turns.wait(loop.uid)
            await loop.limits.planning_milliseconds.wait()

            # Anything that happens from here on causes another pass.
            loop.urgent.clear()
            loop.woken.clear()
            loop.edited.clear()
            loop.idle_seconds = 0.0
            loop.pass_started_at = self.clock()
            wait = await self._try_pass(loop)
            loop.pass_started_at = None
            if wait is None or self._stopping:
                return

            linger_seconds = RETIRE_AFTER_SECONDS if loop.has_been_active else 0.0
            if isinstance(wait, _Backoff):
                await wait_for_event(loop.edited, wait.min_seconds)
                await wait_for_event(loop.urgent, wait.seconds - wait.min_seconds)
            elif loop.idle_seconds > linger_seconds:
                await wait_for_event(loop.woken, linger_seconds)
                if not loop.woken.is_set():
                    self._retire(loop.uid, loop.idle_seconds - linger_seconds)
                    return
            elif wait > 0:
                await wait_for_event(loop.woken, wait)

    async def _try_pass(self, loop: _Loop) -> float | _Backoff | None:
        """Run one reconcile pass. Return how long to wait for the next one, or None if the job is gone."""
        try:
            async with asyncio.timeout(PASS_TIMEOUT_SECONDS):
                try:
                    wait = await self._run_pass(loop)
                except Conflict as conflict:
                    self.metrics.record_conflict()
                    log.debug("%s: %s", loop.uid, conflict)
                    return await self._refresh(loop)
        except LeaseLost:
            return _Backoff(LAPSED_RETRY_SECONDS, LAPSED_RETRY_SECONDS)
        except Exception as error:  # noqa: BLE001 - a bug triggered by one job must not stop the others
            return self._record_failure(loop, error)
        loop.failures = 0
        loop.errors.reset()
        return wait

    async def _run_pass(self, loop: _Loop) -> float | None:
        """Complete the job's spec and reconcile it.

        If that keeps failing because of a bug, report the job as unmanaged.
        """
        await self.specs.assign_class(loop.uid)
        await self.specs.load(loop.uid)
        try:
            wait = await self._reconcile(loop)
        except (KubeError, LeaseLost):
            raise
        except Exception as error:
            loop.bugs += 1
            if loop.bugs >= UNMANAGED_AFTER_FAILURES:
                loop.is_unmanaged = True
                if (observation := await self.observer.observe_resources(loop.uid)) is not None:
                    # The error's text can change in each pass, and can contain data of the operator.
                    cause = f"its reconciliation keeps failing with {type(error).__name__}"
                    await self._report_unmanaged(loop, observation, cause)
            raise
        loop.bugs = 0
        return wait

    async def _reconcile(self, loop: _Loop) -> float | None:
        """Observe the job, plan, and execute the plan.

        Return the seconds until the next pass, or None if the job is gone. This is the body of every pass. It raises
        Conflict if the job has changed since it was observed.
        """
        observation = await self.observer.observe(loop.uid)
        if observation is None:
            return None
        world = observation.world
        parsed = observation.parsed
        # The warning costs a status write, which for a huge invalid job would load the API server.
        if loop.limits.is_slowed and world.pods:
            world = replace(world, is_slowed=True)
        if cause := parsed.explain_unmanaged(has_pods=bool(world.pods)):
            return await self._report_unmanaged(loop, replace(observation, world=world), cause)
        if not await self.specs.check_update(parsed):
            return 0.0  # The next pass sees the edit as invalid.

        with _count_planning(loop):
            plan = self.plan(world)
        self._log_plan(loop, world, plan)

        plan = await self.specs.save(parsed, plan)
        wait = await self.executor.execute(world, parsed.version, plan)

        loop.is_unmanaged = False
        loop.has_been_active |= world.job.status.state not in TERMINAL
        stored = self.jobs.find_job(loop.uid)
        if wait >= MIN_RETIRED_SECONDS and stored is not None and stored.status == plan.status:
            loop.idle_seconds = _measure_idle_seconds(world, plan)
        with _count_planning(loop):
            self.on_reconciled(world, plan.status)
        await asyncio.sleep(0)  # Back-to-back passes must let other tasks run.
        if plan.status.class_error:  # Classes are not watched.
            return min(wait, CLASS_RETRY_SECONDS)
        return wait

    def _log_plan(self, loop: _Loop, world: World, plan: Plan) -> None:
        """Count a plan, and log it if its reason is new."""
        reason = str(plan.reason)
        status = plan.status
        self.metrics.record_reconcile(reason)
        has_finished_before_startup = (
            not loop.has_been_active and status.state in TERMINAL and status == world.job.status
        )
        if loop.last_reason != reason and not has_finished_before_startup:
            loop.last_reason = reason
            log.info("%s: %s (attempt %d): %s", self._name(loop.uid), reason, status.attempt, plan.message)

    def _retire(self, uid: str, idle_seconds: float) -> None:
        del self._loops[uid]
        self.specs.forget(uid)
        self.on_retired(uid)
        self.jobs.retire(uid)
        if math.isfinite(idle_seconds):
            self._expiry_timers[uid] = asyncio.get_running_loop().call_later(idle_seconds, self.reload, uid)

    def _cancel_expiry(self, uid: str) -> None:
        if (timer := self._expiry_timers.pop(uid, None)) is not None:
            timer.cancel()

    # ---- failed passes

    async def _report_unmanaged(self, loop: _Loop, observation: Observation, cause: str) -> float:
        loop.is_unmanaged = True
        if loop.last_reason != cause:
            loop.last_reason = cause
            log.warning("%s: cannot manage the job: %s", self._name(loop.uid), cause)
        world = observation.world
        return await self.executor.execute(world, observation.parsed.version, plan_unmanaged(world, cause))

    async def _refresh(self, loop: _Loop) -> float | _Backoff | None:
        """Fetch the job again after a write conflict. Return the retry delay in seconds, or None if it was deleted."""
        parsed = self.jobs.get(loop.uid)
        if parsed is None:
            return None
        try:
            body = await self.read_job(parsed.job.namespace, parsed.job.name)
        except NotFound:
            self.on_job_deleted(loop.uid)
            return None
        except KubeError as error:
            return self._record_failure(loop, error)
        if body["metadata"]["uid"] != loop.uid:
            self.on_job_deleted(loop.uid)
            self.on_job_updated(body)
            return None
        self.jobs.update(body)
        loop.failures += 1
        return 0.0 if loop.failures <= IMMEDIATE_CONFLICT_RETRIES else backoff_seconds(loop.failures, *BACKOFF_SECONDS)

    def _record_failure(self, loop: _Loop, error: Exception) -> _Backoff:
        self.metrics.record_error(error)
        loop.failures += 1
        message = f"{self._name(loop.uid)}: reconcile failed, retrying: {type(error).__name__}: {error}"
        loop.errors.log(message, bug=None if isinstance(error, KubeError) else error)
        requested_seconds = error.retry_after if isinstance(error, Unavailable) else 0.0
        seconds = max(backoff_seconds(loop.failures, *BACKOFF_SECONDS), requested_seconds)
        return _Backoff(seconds, min_seconds=min(seconds, max(MIN_RETRY_SECONDS, requested_seconds)))

    def _name(self, uid: str) -> str:
        parsed = self.jobs.get(uid)
        return uid if parsed is None else f"{parsed.job.namespace}/{parsed.job.name}"


def _measure_idle_seconds(world: World, plan: Plan) -> float:
    """Return the time until the TTL of a finished job if nothing else is left to do, and otherwise 0."""
    job = world.job
    if job.status.state not in TERMINAL or plan.status.state not in TERMINAL or plan.actions:
        return 0.0
    if not all(pod.has_terminated for pod in world.pods):
        return 0.0
    ttl = job.spec.run_policy.ttl_seconds_after_finished
    return math.inf if ttl is None else max(0.0, ttl - seconds_since(job.status.completion_time, world.now))


@contextmanager
def _count_planning(loop: _Loop) -> Iterator[None]:
    started_at = time.perf_counter()
    try:
        yield
    finally:
        loop.limits.count_planning(1000 * (time.perf_counter() - started_at))
