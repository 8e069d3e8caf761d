"""Allows py-spy to read a rank's stack traces.

If `kernel.yama.ptrace_scope` is 1, as on Ubuntu, only ancestors may trace a process, and py-spy is not one. Ranks
therefore allow tracing by any process of the same user. All such processes in the pod belong to the job.
"""

import ctypes
import os

PR_SET_PTRACER = 0x59616D61
ANY = -1
TRACER_ENV = "CIUIC_TRACER_PID"
"""On a shared machine, only this process and its descendants are allowed."""


def allow_tracing() -> None:
    """Allow tracing of this process and its forked children, such as data loader workers.

    Has no effect without Yama.
    """
    _set_ptracer()
    os.register_at_fork(after_in_child=_set_ptracer)


def _set_ptracer() -> None:
    ctypes.CDLL(None).prctl(PR_SET_PTRACER, ctypes.c_ulong(int(os.environ.get(TRACER_ENV, ANY))), 0, 0, 0)
