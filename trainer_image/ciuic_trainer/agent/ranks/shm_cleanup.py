"""Removal of the shared memory segments that killed ranks leave in /dev/shm.

SIGKILL prevents the normal cleanup, so the volume would fill up after a few in-place restarts.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

FOLDER = Path("/dev/shm")
OF_RANKS = ("psm_*", "torch_*", "nccl-*", "deepspeed_allreduce_buffer*")
"""The file name patterns of shared memory segments created by Python, PyTorch, NCCL and DeepSpeed."""


def clear() -> None:
    """Delete the ranks' shared memory segments that no process has open or mapped."""
    found = [path for name in OF_RANKS for path in FOLDER.glob(name)]
    used = set(_used()) if found else set()
    for path in found:
        if str(path) not in used:
            with suppress(OSError):
                path.unlink()


def _used() -> Iterator[str]:
    for process in Path("/proc").iterdir():
        if process.name.isdecimal():
            with suppress(OSError):  # the process has exited or belongs to another user
                for line in (process / "maps").read_text(errors="replace").splitlines():
                    if f"{FOLDER}/" in line:
                        yield line[line.index(f"{FOLDER}/") :]
                for descriptor in (process / "fd").iterdir():
                    with suppress(OSError):
                        yield str(descriptor.readlink())
