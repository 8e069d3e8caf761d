"""A FUSE file system that passes each operation to a new NFS mount in the guest, and caches nothing itself.

Usage: `/usr/bin/python3 -I relay_mount.py PORT KEY_FILE VERSION VOLUME MOUNT_POINT`, with Debian's python3-fusepy.
"""

import importlib
import sys
from multiprocessing.connection import Client
from pathlib import Path
from typing import Any

NO_CACHE = {"attr_timeout": 0, "entry_timeout": 0, "negative_timeout": 0, "direct_io": True}


class Relay:
    use_ns = True

    def __init__(self, port: str, key_file: str, version: str, volume: str) -> None:
        self._guest = Client(("127.0.0.1", int(port)), authkey=Path(key_file).read_bytes())
        self._guest.send((version, volume))
        for operation in self._guest.recv():
            setattr(self, operation, self)  # fusepy registers the operations that it finds as attributes.

    def __call__(self, *request: Any) -> Any:
        self._guest.send(request)
        result = self._guest.recv()
        if isinstance(result, OSError):
            raise result
        return result


if __name__ == "__main__":
    *arguments, mount_point = sys.argv[1:]
    fusepy = importlib.import_module("fusepy")
    fusepy.FUSE(Relay(*arguments), mount_point, foreground=True, nothreads=True, use_ino=True, **NO_CACHE)
