"""Removes what earlier attempts have left in the pod, which would fill its volumes after enough restarts.

All calls block. The other things that are kept per attempt have their limits where they are written: diagnostics files
in `diagnostics/recorder.py`, records and moved checkpoints in `directories/volume.py`, and objects in
`ciuic_store.retention`.
"""

import os
import shutil
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from ciuic.ipc.atomic_files import write_atomically
from ciuic.system import procfs
from ciuic_api.wire.agent_config import SCRATCH_PATH, AgentConfig

MAX_ATTEMPT_DIRS = 2
"""An attempt's scratch directory can hold downloaded weights. The previous one may have a trace that is being
uploaded."""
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


class SharedMemoryCleaner:
    """Removes the top-level files that killed workers leave in a private /dev/shm.

    The next ones could not create them again.
    """

    def __init__(self, config: AgentConfig, memory_dir: Path) -> None:
        self._directory: Path | None = None
        if config.private_shm_directory not in (None, os.path.normpath(config.checkpoint_directory or "")):
            self._directory = Path(str(config.private_shm_directory))
        self._initial_list = memory_dir / "initial-shm-files"
        """Lists what was there before the first attempt, such as an init container's data. It outlives the
        container."""
        self._spared: list[Path] = []

    def clean_after_attempt(self, keep_before: float) -> None:
        """Remove the leftovers, except those last changed before the Unix time `keep_before`.

        A kept command needs these.
        """
        if self._directory is None:
            return
        with suppress(OSError):
            names = {path.name for path in self._directory.iterdir()}
            if not self._initial_list.exists():
                self._initial_list.parent.mkdir(parents=True, exist_ok=True)
                write_atomically(self._initial_list, os.fsencode("/".join(names)))
            names -= set(os.fsdecode(self._initial_list.read_bytes()).split("/"))
            paths = [self._directory / name for name in names]
            remove_unused_files(paths, keep_before)
            self._spared = list(filter(os.path.lexists, paths))

    def clean_before_cold_start(self) -> None:
        """Remove what was spared for a command that has since been killed."""
        remove_unused_files(self._spared)


def remove_unused_files(paths: Sequence[Path], keep_before: float = 0.0) -> None:
    """Delete the regular files among `paths`, which are in one directory, that no process has open or mapped."""
    if not paths:
        return
    used = set(_list_inodes_in_use(f"{paths[0].parent}/"))
    for path in paths:
        with suppress(OSError):
            info = path.lstat()
            if stat.S_ISREG(info.st_mode) and info.st_ino not in used and info.st_ctime >= keep_before:
                path.unlink()


def _list_inodes_in_use(prefix: str) -> Iterator[int]:
    """Yield inodes instead of paths, because a semaphore is mapped under a temporary name."""
    for pid in procfs.scan_processes():
        for line in procfs.read_file(pid, "maps").split(b"\n"):
            if os.fsencode(prefix) in line:
                yield int(line.split()[4])
        for path in procfs.list_open_files(pid) or ():
            if path.startswith(prefix):
                with suppress(OSError):
                    yield Path(path).lstat().st_ino
