"""Finds a save that the script has left on the pod's own disk, outside all directories that the job stores.

The hook reports each such save when it is written. Many are temporary: a script saves to /tmp/model.pt, and it or its
shell then moves the file to its place. A save therefore counts only if it is still there after the script has gone on.
"""

import itertools
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ciuic.ipc.checkpoint_directory import Observations, UnprotectedSave
from ciuic.system import procfs

MOVE_SECONDS = 5.0
"""A thread that saves in the background has this long to begin to move its file."""
MAX_SIBLINGS = 10_000


class _Sighting(NamedTuple):
    save: UnprotectedSave
    steps: tuple[int, ...]
    since: float
    """When the path was first seen. A script may overwrite it more often than every MOVE_SECONDS."""
    is_gone: bool = False


class UnprotectedSaves:
    """Follows the unprotected saves of one attempt."""

    def __init__(self) -> None:
        self._found = ""
        self._sightings: dict[str, _Sighting] = {}
        self._has_seen_move = False

    def find_abandoned(
        self,
        observations: Iterable[Observations],
        steps: tuple[int, ...],
        now: float,
        *,
        has_ended: bool,
        has_succeeded: bool,
    ) -> str:
        """Return the path of the first save that was left behind, or "". The result stays once there is one."""
        saves = [save for record in observations for save in record.unprotected_saves]
        self._sightings = {save.path: self._renew_sighting(save, steps, now) for save in saves}
        for seen in list(self._sightings.values()):
            if self._found or seen.is_gone:
                continue
            path = locate_save(seen.save)
            if path is None:
                self._has_seen_move = True
                self._sightings[seen.save.path] = seen._replace(is_gone=True)
                continue
            has_gone_on = steps != seen.steps and now - seen.since >= MOVE_SECONDS
            # A crash may have come between a save and its usual move.
            is_final = has_succeeded or (has_ended and not self._has_seen_move)
            if (has_gone_on or is_final) and not _is_open(path):
                self._found = str(path)
        return self._found

    def _renew_sighting(self, save: UnprotectedSave, steps: tuple[int, ...], now: float) -> _Sighting:
        seen = self._sightings.get(save.path)
        if seen is not None and seen.save == save:
            return seen
        return _Sighting(save, steps, now if seen is None or seen.is_gone else seen.since)


def locate_save(save: UnprotectedSave) -> Path | None:
    """Return where a save is now, also if it or its directory was renamed in place, as from last.tmp to last.pt."""
    path = Path(save.path)
    with suppress(OSError, ValueError, StopIteration):
        if path.exists():
            is_emptied = path.is_dir() and not any(path.iterdir())
            return None if is_emptied else path
        parent = next(parent for parent in path.parents if parent.exists())
        _, *rest = path.relative_to(parent).parts
        with os.scandir(parent) as siblings:
            for sibling in itertools.islice(siblings, MAX_SIBLINGS):
                candidate = Path(sibling.path, *rest)
                with suppress(OSError):
                    stat = candidate.lstat()
                    if (stat.st_ino, stat.st_mtime_ns) == (save.inode, save.modified_ns):
                        return None if _is_below(candidate, save.protected) else candidate
    return None


def _is_below(path: Path, directories: Iterable[str]) -> bool:
    return any(map(path.is_relative_to, directories))


def _is_open(path: Path) -> bool:
    """Return whether a process uses the save. A move to another file system can take minutes."""
    for pid in procfs.list_descendants(os.getpid()):
        with suppress(OSError):  # The process may have just exited.
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                if Path(procfs.read_link(pid, f"fd/{descriptor.name}") or "").is_relative_to(path):
                    return True
    return False
