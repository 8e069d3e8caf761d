"""Limits the CPU time that the operator spends on one job and on one namespace.

Decoding a job's reports, observing it and planning are charged to its account after they have run. While the job or its
namespace is over its budget, the job's next report and next pass wait. Nothing else follows from it: a slowed job gets a warning,
and is never failed or restarted for it.

Budgets grow with the number of pods, not with the number of jobs. They count the CPU time of the thread without garbage
collection, so neither a busy host nor the memory of other jobs uses them up. They are not repaid while the thread waits
for a core. An operator that gets half a core would otherwise grant all of it to the tenants that use their whole budgets.
See docs/design/tenants-and-upgrades.md.
"""

import abc
import asyncio
import gc
import math
import time
import types
from collections.abc import Callable, Coroutine, Generator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

Result = TypeVar("Result")


@dataclass(frozen=True)
class Allowance:
    """The share of one core that a budget grants on average."""

    base_cores: float
    cores_per_pod: float
    max_cores: float

    def compute_cores(self, pods: int) -> float:
        return min(self.base_cores + self.cores_per_pod * pods, self.max_cores)


JOB_ALLOWANCE = Allowance(base_cores=0.1, cores_per_pod=0.0005, max_cores=0.6)
NAMESPACE_ALLOWANCE = Allowance(base_cores=0.25, cores_per_pod=0.0002, max_cores=0.75)
BURST_SECONDS = 8.0
"""An idle budget saves up what it grants in this time."""
ROUTINE_SECONDS = 0.005
"""Writing the status of a typical job and parsing the response take less CPU time than this."""
NOTICEABLE_DELAY_SECONDS = 1.0
"""Shorter waits only merge the passes of a very large job, and are not worth a warning."""
SLOWED_SECONDS = 60.0
"""A job counts as slowed for this long after a noticeable wait."""
QUEUE_READ_INTERVAL_SECONDS = 0.05


class _CollectorTimer:
    """Adds up the CPU time of garbage collections, which interrupt whichever job happens to run."""

    def __init__(self) -> None:
        self.seconds = self._started_at = 0.0

    def __call__(self, phase: str, info: object) -> None:
        if phase == "start":
            self._started_at = time.thread_time()
        else:
            self.seconds += time.thread_time() - self._started_at


_collector = _CollectorTimer()
gc.callbacks.append(_collector)


def read_cpu_seconds() -> float:
    """Return the CPU time of this thread without garbage collection. Only differences are meaningful."""
    return time.thread_time() - _collector.seconds


def _read_queued_seconds() -> float:
    """Return how long the main thread has waited for a core, or 0 if the kernel does not report it."""
    try:
        return int(Path("/proc/self/schedstat").read_text().split()[1]) / 1e9
    except (OSError, IndexError, ValueError):
        return 0.0


class AvailableTime:
    """A monotonic clock that stands still while the main thread waits for a core."""

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, read_queued: Callable[[], float] = _read_queued_seconds
    ) -> None:
        self._clock, self._read_queued = clock, read_queued
        self._queued_seconds = 0.0
        self._next_read_at = self._latest = -math.inf

    def __call__(self) -> float:
        now = self._clock()
        if now >= self._next_read_at:
            self._queued_seconds, self._next_read_at = self._read_queued(), now + QUEUE_READ_INTERVAL_SECONDS
        self._latest = max(self._latest, now - self._queued_seconds)
        return self._latest


read_available_seconds = AvailableTime()


class CpuMeter(abc.ABC):
    """Something to which CPU time is charged. As a context manager, it measures a block that awaits nothing."""

    @abc.abstractmethod
    def charge(self, seconds: float) -> None: ...

    def __enter__(self) -> None:
        self._entered_at = read_cpu_seconds()

    def __exit__(self, *error: object) -> None:
        self.charge(read_cpu_seconds() - self._entered_at)

    @types.coroutine
    def measure(self, work: Coroutine[Any, Any, Result]) -> Generator[Any, None, Result]:
        """Await a coroutine and charge its CPU time, but not that of the tasks that run while it waits."""
        error: BaseException | None = None
        while True:
            try:
                with self:
                    awaited = work.send(None) if error is None else work.throw(error)
            except StopIteration as end:
                result: Result = end.value
                return result
            try:
                error = None
                yield awaited
            except BaseException as thrown:  # noqa: BLE001 - a cancellation is passed on to the coroutine
                error = thrown


class ExcessMeter(CpuMeter):
    """Charges only what each uninterrupted piece of work uses beyond ROUTINE_SECONDS, such as parsing a very large job."""

    def __init__(self, meter: CpuMeter) -> None:
        self._meter = meter

    def charge(self, seconds: float) -> None:
        if seconds > ROUTINE_SECONDS:
            self._meter.charge(seconds - ROUTINE_SECONDS)


class CpuBudget(CpuMeter):
    """CPU time that is charged after use and repaid at a steady rate."""

    def __init__(self, cores: float, clock: Callable[[], float] = read_available_seconds) -> None:
        self.cores = cores
        self._clock = clock
        self._used_seconds = 0.0
        self._updated_at = clock()

    def charge(self, seconds: float) -> None:
        """Add used CPU time. A negative value is a refund."""
        now = self._clock()
        self._used_seconds = max(0.0, self._used_seconds - (now - self._updated_at) * self.cores) + seconds
        self._updated_at = now

    def compute_delay_seconds(self) -> float:
        """Return the time until the budget allows more work, or 0 if it does now."""
        excess_seconds = self._used_seconds / self.cores - BURST_SECONDS
        if excess_seconds <= 0:
            return 0.0
        return max(0.0, excess_seconds - (self._clock() - self._updated_at))


class _SharedBudget(CpuBudget):
    """A budget that grows with pods, and that serves its waiters one at a time in the order of their arrival."""

    def __init__(self, allowance: Allowance, clock: Callable[[], float]) -> None:
        super().__init__(allowance.base_cores, clock)
        self._allowance = allowance
        self.pods = 0
        self.queue = asyncio.Lock()

    def add_pods(self, count: int) -> None:
        self.charge(0.0)  # The time so far is repaid at the old rate.
        self.pods += count
        self.cores = self._allowance.compute_cores(self.pods)

    async def sleep_until_repaid(self) -> None:
        while seconds := self.compute_delay_seconds():  # noqa: ASYNC110 - running work can add to the debt
            await asyncio.sleep(seconds)


class CpuAccount(CpuMeter):
    """The CPU time of one job, which also counts for its namespace."""

    def __init__(self, namespace: _SharedBudget, on_delay: Callable[[float], None], clock: Callable[[], float]) -> None:
        self._own = _SharedBudget(JOB_ALLOWANCE, clock)
        self._namespace = namespace
        self._on_delay = on_delay
        self._clock = clock
        self._slowed_until = 0.0

    @property
    def is_slowed(self) -> bool:
        """Return whether the job has recently waited so long that its reports may be late."""
        return self._clock() < self._slowed_until

    @property
    def must_wait(self) -> bool:
        """Return whether a budget is used up, or earlier work is still waiting for it."""
        own, namespace = self._own, self._namespace
        is_exhausted = own.compute_delay_seconds() > 0 or namespace.compute_delay_seconds() > 0
        return is_exhausted or own.queue.locked() or namespace.queue.locked()

    def set_pods(self, count: int) -> None:
        if change := count - self._own.pods:
            self._own.add_pods(change)
            self._namespace.add_pods(change)

    def charge(self, seconds: float) -> None:
        self._own.charge(seconds)
        self._namespace.charge(seconds)

    async def wait(self) -> None:
        """Wait until both budgets allow more work. A job has one place in the queue of its namespace."""
        if not self.must_wait:
            return
        started_at = self._clock()
        async with self._own.queue:
            await self._own.sleep_until_repaid()
            async with self._namespace.queue:
                await self._namespace.sleep_until_repaid()
        now = self._clock()
        self._on_delay(now - started_at)
        if now - started_at >= NOTICEABLE_DELAY_SECONDS:
            self._slowed_until = now + max(SLOWED_SECONDS, 2 * (now - started_at))


class CpuAccounts:
    """The accounts of all jobs. `on_delay` receives the namespace and the duration in seconds of each wait."""

    def __init__(
        self,
        on_delay: Callable[[str, float], None] = lambda namespace, seconds: None,
        clock: Callable[[], float] = read_available_seconds,
    ) -> None:
        self._on_delay = on_delay
        self._clock = clock
        self._jobs: dict[str, CpuAccount] = {}
        self._namespaces: dict[str, _SharedBudget] = {}
        """These outlive their jobs, so that deleting and creating a job does not clear a debt."""

    def open(self, namespace: str, job_uid: str) -> CpuAccount:
        """Return a job's account, which is created at its first use."""
        if job_uid not in self._jobs:
            if namespace not in self._namespaces:
                self._namespaces[namespace] = _SharedBudget(NAMESPACE_ALLOWANCE, self._clock)
            self._jobs[job_uid] = CpuAccount(
                self._namespaces[namespace], lambda seconds: self._on_delay(namespace, seconds), self._clock
            )
        return self._jobs[job_uid]

    def close(self, job_uid: str) -> None:
        if (account := self._jobs.pop(job_uid, None)) is not None:
            account.set_pods(0)
