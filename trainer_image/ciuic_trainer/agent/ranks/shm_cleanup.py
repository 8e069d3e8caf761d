"""What killed ranks leave in /dev/shm. Called by `runtime` between two attempts.

Who makes a block there mostly removes it at its end, or has a helper process that does. SIGKILL to all leaves it, and after some
restarts in place the volume would be full.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

FOLDER = Path("/dev/shm")
OF_RANKS = ("psm_*", "torch_*", "nccl-*", "deepspeed_allreduce_buffer*")
"""As Python, torch, NCCL and DeepSpeed name theirs."""


def clear() -> None:
    """Those that no process has open or mapped."""
    found = [path for name in OF_RANKS for path in FOLDER.glob(name)]
    used = set(_used()) if found else set()
    for path in found:
        if str(path) not in used:
            with suppress(OSError):
                path.unlink()


def _used() -> Iterator[str]:
    for process in Path("/proc").iterdir():
        if process.name.isdecimal():
            with suppress(OSError):  # it has ended, or is somebody else's
                for line in (process / "maps").read_text(errors="replace").splitlines():
                    if f"{FOLDER}/" in line:
                        yield line[line.index(f"{FOLDER}/") :]
                for descriptor in (process / "fd").iterdir():
                    with suppress(OSError):
                        yield str(descriptor.readlink())
