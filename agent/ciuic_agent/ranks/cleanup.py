"""Removal of the shared memory segments that killed ranks leave in /dev/shm.

SIGKILL prevents the normal cleanup, so the volume would fill up after a few in-place restarts.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from ciuic.system import procfs

SHM_DIR = Path("/dev/shm")
SEGMENT_PATTERNS = ("psm_*", "torch_*", "nccl-*", "deepspeed_allreduce_buffer*")
"""The file name patterns of shared memory segments created by Python, PyTorch, NCCL and DeepSpeed."""


def remove_unused_segments() -> None:
    """Delete the ranks' shared memory segments that no process has open or mapped."""
    segments = [path for name in SEGMENT_PATTERNS for path in SHM_DIR.glob(name)]
    used = set(_list_paths_in_use()) if segments else set()
    for path in segments:
        if str(path) not in used:
            with suppress(OSError):
                path.unlink()


def _list_paths_in_use() -> Iterator[str]:
    for pid in procfs.scan_processes():
        for line in procfs.read_file(pid, "maps").decode(errors="replace").splitlines():
            if f"{SHM_DIR}/" in line:
                yield line[line.index(f"{SHM_DIR}/") :]
        yield from procfs.list_open_files(pid) or ()
