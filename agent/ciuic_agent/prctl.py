"""Settings of the calling process. See prctl(2)."""

import ctypes
import os
import signal

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
PR_SET_THP_DISABLE = 41

_libc = ctypes.CDLL(None, use_errno=True)


def prctl(option: int, value: int) -> None:
    if _libc.prctl(option, value, 0, 0, 0) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"prctl({option}): {os.strerror(number)}")


def become_subreaper() -> None:
    prctl(PR_SET_CHILD_SUBREAPER, 1)


def disable_transparent_huge_pages() -> None:
    """Disable transparent huge pages for this process and for every rank that it starts."""
    prctl(PR_SET_THP_DISABLE, 1)


def die_with_parent() -> None:
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
