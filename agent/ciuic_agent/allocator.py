"""Lets the agent reuse the buffers of a transfer while it runs, and returns them to the kernel afterwards.

The script needs that memory, because both share one limit. By default, glibc does neither well: it returns a buffer
that the next block needs again, which costs a fault for each page, and it keeps others for good. Here it returns
nothing by itself, and a thread trims the heap every few seconds. That covers every kind of transfer, also those that a
peer asks for.
"""

import ctypes
import platform
import time

from ciuic_agent.threads import Worker

TRIM_INTERVAL_SECONDS = 4.0
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_SETTINGS = {
    _M_ARENA_MAX: 1,  # `malloc_trim` does not shorten the other arenas.
    _M_MMAP_THRESHOLD: 32 * 1024**2,  # This is the maximum. A larger buffer is a mapping of its own.
    _M_TRIM_THRESHOLD: -1,  # Never.
}


def manage_heap() -> None:
    """Call this before any thread starts, because glibc fixes the number of arenas then. No rank inherits it."""
    if platform.libc_ver()[0] != "glibc":
        return
    libc = ctypes.CDLL(None)
    for parameter, value in _SETTINGS.items():
        libc.mallopt(parameter, value)

    def trim_forever() -> None:
        while True:
            time.sleep(TRIM_INTERVAL_SECONDS)
            libc.malloc_trim(ctypes.c_size_t(0))

    Worker("heap", trim_forever).start()
