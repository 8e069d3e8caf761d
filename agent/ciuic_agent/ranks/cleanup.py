"""Removes what earlier attempts have left in the pod, which would fill its volumes after enough restarts. All calls block.

The other things that are kept per attempt have their limits where they are written: diagnostics files in
`diagnostics/recorder.py`, records and moved checkpoints in `directories/volume.py`, and objects in `ciuic_store.retention`.
"""

import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from ciuic.system import procfs
from ciuic_api.wire.agent_config import SCRATCH_PATH

SHM_DIR = Path("/dev/shm")
SEGMENT_PATTERNS = ("psm_*", "torch_*", "nccl-*", "deepspeed_allreduce_buffer*")
"""The file name patterns of shared memory segments created by Python, PyTorch, NCCL and DeepSpeed."""
MAX_ATTEMPT_DIRS = 2
"""An attempt's scratch directory can hold downloaded weights. The previous one may have a trace that is being uploaded."""
MAX_LOG_DIRS = 32
"""Tracker files are small, and the pod has the only copy while the store is unreachable."""


def remove_old_attempts(directory: Path, keep: int) -> None:
    """Delete all but the newest `keep` of the `attempt-<number>` directories in `directory`."""
    for path in _list_attempts(directory)[:-keep]:
        shutil.rmtree(path, ignore_errors=True)


def find_latest_attempt(environ: Mapping[str, str]) -> Path | None:
    """Return the scratch directory of the pod's latest attempt, given the container's environment."""
    attempts = _list_attempts(Path(environ.get("CIUIC_SCRATCH_PATH") or SCRATCH_PATH))
    return attempts[-1] if attempts else None


def _list_attempts(directory: Path) -> list[Path]:
    numbers = (path.name.removeprefix("attempt-") for path in directory.glob("attempt-*"))
    return [directory / f"attempt-{number}" for number in sorted(filter(str.isdecimal, numbers), key=int)]


def remove_unused_segments() -> None:
    """Delete the ranks' shared memory segments that no process has open or mapped. SIGKILL leaves them behind."""
    segments = [path for name in SEGMENT_PATTERNS for path in SHM_DIR.glob(name)]
    if not segments:
        return
    used = set(_list_paths_in_use())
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
