"""A FUSE file system without rename and links, which stands for Mountpoint for Amazon S3.

Usage: `/usr/bin/python3 -I mount_without_rename.py SOURCE MOUNT_POINT`, with Debian's python3-fusepy.
"""

import errno
import importlib
import os
import sys
from collections.abc import Callable
from typing import Any

STATUS_FIELDS = ("st_mode", "st_nlink", "st_size", "st_uid", "st_gid", "st_atime", "st_mtime", "st_ctime")


def read_status(path: str, handle: int | None = None) -> dict[str, float]:
    status = os.lstat(path)
    return {name: getattr(status, name) for name in STATUS_FIELDS}


OPERATIONS: dict[str, Callable[..., Any]] = {
    "getattr": read_status,
    "statfs": lambda path: {"f_bsize": 4096, "f_frsize": 4096, "f_blocks": 2**40, "f_bavail": 2**40},
    "readdir": lambda path, handle: [".", "..", *(entry.name for entry in os.scandir(path))],
    "create": lambda path, mode: os.open(path, os.O_RDWR | os.O_CREAT, mode),
    "open": os.open,
    "read": lambda path, size, offset, handle: os.pread(handle, size, offset),
    "write": lambda path, data, offset, handle: os.pwrite(handle, data, offset),
    "truncate": lambda path, size, handle=None: os.truncate(path, size),
    "release": lambda path, handle: os.close(handle),
    "mkdir": os.mkdir,
    "rmdir": os.rmdir,
    "unlink": os.unlink,
}
"""FUSE answers every other operation with ENOSYS."""


class FileSystem:
    def __init__(self, source: str) -> None:
        self._source = source
        vars(self).update(OPERATIONS)  # fusepy registers the operations that it finds as attributes.

    def __call__(self, operation: str, path: str | None, *arguments: Any) -> Any:
        if path is None and operation == "getattr":  # The file was deleted while it was open.
            raise OSError(errno.ENOENT, "deleted")
        return OPERATIONS[operation](f"{self._source}{path}", *arguments)


if __name__ == "__main__":
    # Without hard_remove, FUSE would try to rename an open file instead of deleting it.
    importlib.import_module("fusepy").FUSE(FileSystem(sys.argv[1]), sys.argv[2], foreground=True, hard_remove=True)
