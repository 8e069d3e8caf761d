"""The CPU priority of threads.

On Linux, each thread has its own nice value, and a new thread inherits that of its creator. Without privileges, a
thread can never raise its priority again. A thread that yields must therefore do only background work.
"""

import os
import sys
from contextlib import suppress

BACKGROUND_NICENESS = 10
"""Beside a busy rank, such a thread gets a tenth of the core. With the 1.5 % of the lowest priority, a checkpoint would
stay unprotected for too long, and a preempted holder of the GIL would delay the agent's heartbeats."""
_CALLING_THREAD = 0


def get_niceness() -> int:
    """Return the nice value of the calling thread, or 0 on other systems than Linux."""
    if sys.platform != "linux":
        return 0
    return os.getpriority(os.PRIO_PROCESS, _CALLING_THREAD)


def yield_to_ranks() -> None:
    """Lower the priority of the calling thread and of those that it starts. A second call changes nothing."""
    if sys.platform == "linux":
        with suppress(OSError):  # A sandbox may forbid this.
            process_niceness = os.getpriority(os.PRIO_PROCESS, os.getpid())
            os.setpriority(os.PRIO_PROCESS, _CALLING_THREAD, process_niceness + BACKGROUND_NICENESS)
