"""Who may read a rank's stacks. Called in ranks, at their start.

Where the node's `kernel.yama.ptrace_scope` is 1, as Ubuntu has it, only a process's ancestors may, and py-spy is none. So
ranks say that any process of their user may: all of those in the pod are the job's.
"""

import ctypes
import os

PR_SET_PTRACER = 0x59616D61
ANY = ctypes.c_ulong(-1)


def allow() -> None:
    """For this process, and those that it forks, such as data loaders' workers. Fails without harm where there is no Yama."""
    _say()
    os.register_at_fork(after_in_child=_say)


def _say() -> None:
    ctypes.CDLL(None).prctl(PR_SET_PTRACER, ANY, 0, 0, 0)
