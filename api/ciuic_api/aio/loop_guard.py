"""A test mode that reports code that blocks the event loop.

A blocked loop sends no heartbeats, so a healthy pod can be declared lost. Wall time cannot detect this in tests,
because an overloaded host delays a healthy loop just as much. The guard uses two signals that do not depend on the
load:

- Computing: the CPU time that the loop's thread uses between two runs of a timer.
- Waiting: the thread sleeps in the kernel and uses no CPU time at all, although the timer is due. A thread that waits
  for a CPU is runnable, not sleeping, and one that waits for the interpreter lock wakes up every few milliseconds.

A sampling thread captures the stack of the offending code. It needs Linux.
"""

import asyncio
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from ciuic.system import procfs

REPORT_FILE_ENV = "CIUIC_BLOCKED_LOOP_FILE"
"""If this variable is set, the process appends a report to the named file each time that its event loop is blocked."""
LIMIT_SECONDS = 1.0
SAMPLES_PER_LIMIT = 10


class LoopGuard:
    """Watches the running event loop until it is closed or `stop` is called. `report` may be called from any thread."""

    def __init__(self, report: Callable[[str], None], limit_seconds: float = LIMIT_SECONDS) -> None:
        self._report = report
        self._limit_seconds = limit_seconds
        self._interval_seconds = limit_seconds / SAMPLES_PER_LIMIT
        self._loop = asyncio.get_running_loop()
        self._thread_id = threading.get_ident()
        self._cpu_clock = time.pthread_getcpuclockid(self._thread_id)
        self._native_id = threading.get_native_id()
        self._cpu_seconds_at_tick = time.thread_time()
        self._is_reported = False
        """Whether the current blockage has been reported."""
        self._stopped = threading.Event()
        self._tick()
        threading.Thread(target=self._sample, name="loop guard", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def _tick(self) -> None:
        if self._stopped.is_set():
            return
        # The sampling thread cannot run while a C function holds the interpreter lock.
        used_seconds = time.thread_time() - self._cpu_seconds_at_tick
        if used_seconds > self._limit_seconds and not self._is_reported:
            self._report(f"The event loop was blocked by {used_seconds:.1f} s of computing.\n")
        self._cpu_seconds_at_tick = time.thread_time()
        self._is_reported = False
        self._loop.call_later(self._interval_seconds, self._tick)

    def _sample(self) -> None:
        previous_cpu_seconds = 0.0
        sleeping_samples = 0
        while not self._stopped.wait(self._interval_seconds) and not self._loop.is_closed():
            try:
                cpu_seconds = time.clock_gettime(self._cpu_clock)
            except OSError:
                return  # The loop's thread has ended.
            stat = procfs.read_stat(self._native_id)
            is_sleeping = stat is not None and stat.state == "S" and cpu_seconds == previous_cpu_seconds
            sleeping_samples = sleeping_samples + 1 if is_sleeping else 0
            previous_cpu_seconds = cpu_seconds
            if self._is_reported or not self._loop.is_running():
                continue
            if sleeping_samples >= SAMPLES_PER_LIMIT:
                self._report_stack("waiting")
            elif cpu_seconds - self._cpu_seconds_at_tick > self._limit_seconds:
                self._report_stack("computing")

    def _report_stack(self, activity: str) -> None:
        self._is_reported = True
        stack = "".join(traceback.format_stack(sys._current_frames().get(self._thread_id)))
        self._report(f"The event loop was blocked by over {self._limit_seconds} s of {activity} in:\n{stack}")


def guard_loop_if_requested() -> None:
    """Start a guard for the running event loop if the environment names a report file."""
    path = os.environ.get(REPORT_FILE_ENV)
    if not path:
        return

    def append_report(report: str) -> None:
        with Path(path).open("a") as file:
            file.write(report)

    LoopGuard(append_report)
