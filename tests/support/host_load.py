"""Keeps timings from a busy host out of the documentation.

Before a measurement, the whole host must be idle. During it, the benchmark's own processes and the local cluster may
use any amount of CPU time, but other programs and other virtual machines may not. One busy interval spoils the rest of
the run, unless the benchmark takes the mean of what other virtual machines use; see `average_stolen_time`.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from tools.localcluster import cgroups

MAX_BUSY_CORES = 0.5
"""This leaves room for the control plane of an idle local cluster."""
INTERVAL_SECONDS = 5.0
SETTLING_INTERVALS = 12
"""The intervals to wait for an idle host. A cluster that has just started is busy for a while."""
INIT_PID = 1
KERNEL_THREADS_PID = 2


class BusyHostError(Exception):
    """Other work on the host would distort a timing. The message names that work."""


@dataclass(frozen=True, kw_only=True)
class Sample:
    """CPU time counters, in seconds, at the monotonic time `at`."""

    at: float
    host_seconds: float
    """The time in which any core was busy, or was taken away by the hypervisor."""
    stolen_seconds: float
    foreign_seconds: dict[str, float]
    """The time of each process outside the benchmark and the local cluster, including that of its finished children."""


def find_load_before(first: Sample, last: Sample) -> str | None:
    """Describe the load on the whole host between two samples, or return None if it was idle."""
    return _describe_load(first, last, last.host_seconds - first.host_seconds)


def find_load_during(first: Sample, last: Sample) -> str | None:
    """Describe the load from other work between two samples, or return None if it was negligible."""
    # Only the sums are comparable, because the time of a process moves to its parent when it ends.
    foreign_seconds = sum(last.foreign_seconds.values()) - sum(first.foreign_seconds.values())
    return _describe_load(first, last, max(0.0, foreign_seconds) + last.stolen_seconds - first.stolen_seconds)


def _describe_load(first: Sample, last: Sample, busy_seconds: float) -> str | None:
    cores = busy_seconds / (last.at - first.at)
    if cores <= MAX_BUSY_CORES:
        return None
    used = {name: seconds - first.foreign_seconds.get(name, 0.0) for name, seconds in last.foreign_seconds.items()}
    used["other virtual machines"] = last.stolen_seconds - first.stolen_seconds
    used["the local cluster, the kernel or other containers"] = busy_seconds - sum(used.values())
    busiest = max(used, key=lambda name: used[name])
    return f"other work used {cores:.1f} cores (the limit is {MAX_BUSY_CORES}), led by {busiest}"


class Monitor:
    """Samples the host's load. `load` describes the first interval in which other work was found."""

    def __init__(self) -> None:
        self.load: str | None = None
        self.judges_stolen_time = True
        self._own = {psutil.Process()}  # Orphans of the benchmark stay in this set.
        self._lock = threading.Lock()
        self._last = self.take_sample()

    def take_sample(self) -> Sample:
        self._own = {process for process in self._own if process.is_running()}
        self._own.update(psutil.Process().children(recursive=True))
        foreign_seconds = {}
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError), process.oneshot():
                if process not in self._own and not _is_infrastructure(process):
                    times = process.cpu_times()
                    seconds = times.user + times.system + times.children_user + times.children_system
                    foreign_seconds[f"{process.name()} (PID {process.pid})"] = seconds
        host = psutil.cpu_times()
        return Sample(
            at=time.monotonic(),
            host_seconds=host.user + host.nice + host.system + host.irq + host.softirq + host.steal,
            stolen_seconds=host.steal,
            foreign_seconds=foreign_seconds,
        )

    def require_idle_host(self) -> None:
        """Wait until the host has been idle for one interval. Raises BusyHostError if it stays busy."""
        for _ in range(SETTLING_INTERVALS):
            time.sleep(INTERVAL_SECONDS)
            first = self._last
            self._last = self.take_sample()
            load = find_load_before(first, self._last)
            if load is None:
                return
        raise BusyHostError(f"The host is busy: {load}. Stop that work and start the benchmark again.")

    def update(self) -> None:
        """Judge the time since the last sample, unless it is so short that a brief spike would dominate it."""
        with self._lock:
            if time.monotonic() - self._last.at >= INTERVAL_SECONDS / 2:
                first = self._last
                self._last = self.take_sample()
                if not self.judges_stolen_time:
                    first = replace(first, stolen_seconds=self._last.stolen_seconds)
                self.load = self.load or find_load_during(first, self._last)

    def reset(self, load: str | None) -> None:
        """Begin a new interval, and replace what was found so far with `load`."""
        with self._lock:
            self._last = self.take_sample()
            self.load = load


def _is_infrastructure(process: psutil.Process) -> bool:
    """Return whether a process works for the benchmark without descending from it.

    These are the local cluster, kernel threads, and init, which inherits the CPU time of the benchmark's orphans.
    """
    if process.pid == INIT_PID or KERNEL_THREADS_PID in (process.pid, process.ppid()):
        return True
    return f":/{cgroups.GROUP}/" in Path(f"/proc/{process.pid}/cgroup").read_text()


_monitors: list[Monitor] = []


@contextmanager
def watch_host() -> Iterator[None]:
    """Monitor the host while a benchmark runs. Raises BusyHostError if it is busy before or during the context."""
    monitor = Monitor()
    finished = threading.Event()
    monitor.require_idle_host()

    def sample_periodically() -> None:
        while not finished.wait(INTERVAL_SECONDS):
            monitor.update()

    threading.Thread(target=sample_periodically, name="host-load", daemon=True).start()
    _monitors.append(monitor)
    try:
        yield
        require_undisturbed()
    finally:
        finished.set()
        _monitors.remove(monitor)


@contextmanager
def ignore_load() -> Iterator[None]:
    """Ignore other work during a part of the benchmark that is not timed. An earlier disturbance still counts."""
    earlier = take_disturbance()
    try:
        yield
    finally:
        for monitor in _monitors:
            monitor.reset(earlier)


@contextmanager
def average_stolen_time() -> Iterator[Callable[[], float]]:
    """Yield a function that returns the share of the CPU time that other virtual machines have taken in this context.

    The caller judges and publishes that share, instead of each interval. This suits a long run whose errors come from
    the spread of its own samples: on a shared host, hardly any quarter of an hour is free of brief peaks. Other
    programs still spoil the run.
    """
    before, began_at = psutil.cpu_times().steal, time.monotonic()
    for monitor in _monitors:
        monitor.judges_stolen_time = False
    try:
        yield lambda: (psutil.cpu_times().steal - before) / (time.monotonic() - began_at) / psutil.cpu_count()
    finally:
        for monitor in _monitors:
            monitor.update()
            monitor.reset(monitor.load)
            monitor.judges_stolen_time = True


def take_disturbance() -> str | None:
    """Describe other work since the last call, and forget it. This suits a benchmark whose samples are independent."""
    load = None
    for monitor in _monitors:
        monitor.update()
        load = load or monitor.load
        monitor.load = None
    return load


def require_undisturbed() -> None:
    """Raise BusyHostError if other work has disturbed the running benchmark. Call this before recording a result."""
    for monitor in _monitors:
        monitor.update()
        if monitor.load is not None:
            raise BusyHostError(
                f"The host was busy during the measurement: {monitor.load}. The disturbed results were not recorded. "
                "Stop that work and start the benchmark again."
            )
