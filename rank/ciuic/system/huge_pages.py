"""Gives a file in a memory-backed volume huge pages, which halves the time of each later write.

A pod cannot mount its volumes with `huge=`, but `MADV_COLLAPSE` (Linux 6.1) needs no privilege. It acts on a mapping,
which exists only during the call and through which no data passes. The pages belong to the file as usual, so deleting
it frees them.
"""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
import sys
from contextlib import suppress

HUGE_PAGE_BYTES = 2 * 2**20
_F_GET_SEALS = 1034
_MADV_COLLAPSE = 25
_MAP_FIXED = 0x10


def allocate_huge_pages(descriptor: int, start_bytes: int, end_bytes: int) -> None:
    """Allocate the huge pages that lie within a range of a file, which is open for reading and writing.

    The file grows if necessary, and keeps its content. On a disk, or without room or huge pages, the later writes
    allocate ordinary pages as they would without this call.
    """
    start_bytes += -start_bytes % HUGE_PAGE_BYTES
    end_bytes -= end_bytes % HUGE_PAGE_BYTES
    if sys.platform != "linux" or start_bytes >= end_bytes:
        return
    with suppress(OSError):
        fcntl.fcntl(descriptor, _F_GET_SEALS)  # This fails unless the file is in memory.
        for page_end in range(start_bytes + HUGE_PAGE_BYTES, end_bytes + 1, HUGE_PAGE_BYTES):
            os.posix_fallocate(descriptor, page_end - 1, 1)  # The kernel skips a range without any page.
        _collapse(descriptor, start_bytes, end_bytes - start_bytes)


def _collapse(descriptor: int, offset_bytes: int, size_bytes: int) -> None:
    """The mapping must be aligned, so it replaces a part of a larger one. Python's `mmap` cannot choose an address."""
    libc = ctypes.CDLL(None)
    with mmap.mmap(-1, size_bytes + HUGE_PAGE_BYTES, flags=mmap.MAP_PRIVATE) as reserved:
        first_byte = ctypes.addressof(ctypes.c_char.from_buffer(reserved))
        address = ctypes.c_void_p(first_byte + -first_byte % HUGE_PAGE_BYTES)
        size = ctypes.c_size_t(size_bytes)
        libc.mmap.restype = ctypes.c_void_p
        flags = mmap.MAP_SHARED | _MAP_FIXED
        if libc.mmap(address, size, mmap.PROT_READ, flags, descriptor, ctypes.c_long(offset_bytes)) == address.value:
            libc.madvise(address, size, _MADV_COLLAPSE)
