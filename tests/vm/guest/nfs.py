"""Runs an NFS server.

For each connection from `relay_mount.py`, it makes a new mount and does file operations there.
"""

import os
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection, Listener
from pathlib import Path
from typing import Any

from tests.vm.guest.shell import require_guest, run

MOUNT_OPTIONS = "nosharecache,acdirmin=3600,acdirmax=3600"
"""A mount remembers a missing file for an hour instead of 30 s, so a wait for that cache cannot pass for slow
emulation."""
EXPORTS = {"3": "127.0.0.1:/run/export", "4.1": "127.0.0.1:/"}
START_SERVER = """
mkdir -p /run/export /run/rpcbind /var/lib/nfs/v4recovery
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
mount -t tmpfs none /run/export
mount -t nfsd none /proc/fs/nfsd
echo _rpc:x:990:65534::/run/rpcbind:/bin/false >> /etc/passwd
rpcbind
exportfs -i -o rw,no_root_squash,fsid=0,no_subtree_check,insecure 127.0.0.1:/run/export
rpc.mountd
rpc.nfsd --grace-time 10 2
"""


def read_status(path: str, handle: int | None = None) -> dict[str, int]:
    status = os.fstat(handle) if handle else os.lstat(path)
    fields = {f"st_{name}": getattr(status, f"st_{name}") for name in ("mode", "ino", "nlink", "size", "blocks")}
    return fields | {"st_mtime": status.st_mtime_ns, "st_ctime": status.st_ctime_ns}


def read_capacity(path: str) -> dict[str, int]:
    status = os.statvfs(path)
    return {name: getattr(status, name) for name in ("f_bsize", "f_frsize", "f_blocks", "f_bfree", "f_bavail")}


def build_operations(root: str) -> dict[str, Callable[..., Any]]:
    """Return the operations with the signatures of fusepy. The first path of each one already begins with `root`."""
    return {
        "getattr": read_status,
        "statfs": read_capacity,
        "readdir": lambda path, handle: [".", "..", *(entry.name for entry in os.scandir(path))],
        "create": lambda path, mode: os.open(path, os.O_RDWR | os.O_CREAT, mode),
        "read": lambda path, size, offset, handle: os.pread(handle, size, offset),
        "write": lambda path, data, offset, handle: os.pwrite(handle, data, offset),
        "truncate": lambda path, size, handle=None: os.truncate(path, size),
        "flush": lambda path, handle: os.close(os.dup(handle)),
        "fsync": lambda path, only_data, handle: os.fsync(handle),
        "release": lambda path, handle: os.close(handle),
        "utimens": lambda path, times: os.utime(path, ns=times) if times else os.utime(path),
        "rename": lambda path, new: os.rename(path, root + new),  # noqa: PTH104
        "link": lambda path, existing: os.link(root + existing, path),
        "symlink": lambda path, target: Path(path).symlink_to(target),
        **{name: getattr(os, name) for name in ("open", "mkdir", "rmdir", "unlink", "readlink", "chmod")},
    }


def serve(host: Connection) -> None:
    with host, suppress(EOFError, ConnectionError):
        version, volume = host.recv()
        Path("/run/export", volume, "out").mkdir(parents=True, exist_ok=True)
        mount = tempfile.mkdtemp(dir="/run")
        run(f"mount.nfs {EXPORTS[version]} {mount} -o vers={version},nolock,{MOUNT_OPTIONS}")
        Path(mount, "grace-period-is-over").touch()  # A new server makes its first clients wait.
        root = f"{mount}/{volume}"
        operations = build_operations(root)
        host.send(list(operations))
        while True:
            operation, path, *arguments = host.recv()
            try:
                result = operations[operation](f"{root}{path}", *arguments)
            except OSError as error:
                result = error
            host.send(result)


def main() -> None:
    require_guest()
    programs, address, port, key_file = sys.argv[1:]
    os.environ["PATH"] += f":{programs}/sbin:{programs}/usr/sbin"
    run("modprobe -a virtio_net nfsd nfsv3 nfsv4")
    run(f"ip link set lo up; ip link set eth0 up; ip address add {address}/24 dev eth0")
    run(START_SERVER)
    with Listener((address, int(port)), authkey=Path(key_file).read_bytes()) as listener:
        print("ready", flush=True)
        while True:
            threading.Thread(target=serve, args=(listener.accept(),)).start()


if __name__ == "__main__":
    main()
