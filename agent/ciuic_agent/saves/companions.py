"""Adds the small files beside a plain loop's save, such as `meta.json` or `latest`, to the paths that the job owns.

The hook reports only what PyTorch writes, and the save's directory may be /tmp or full of data. A *companion* is a
small file or a link in that directory which has changed since the step that the save follows. A file of exactly the
size of a saved one counts too, because the script has renamed or copied its save.

Only a disk that ends with the pod is searched. On a volume, a change says nothing about who has made it.
"""

import os
import time
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from ciuic_agent.saves import result_filter
from ciuic_agent.saves.disk import MAX_FILES, Disk
from ciuic_store.parts import FileEntry, FileVersion, read_version

MAX_COMPANION_BYTES = 1024**2
MAX_COMPANIONS = 64
"""If more files have changed in one directory and step, the agent takes those that changed closest to the save."""
MAX_STEPS = 4096
CLOCK_TICK_NS = 20_000_000
"""The times of files come from a coarse clock, which can be this far behind."""


class Companions:
    """The companions of one attempt in one pod. The methods block on the disk."""

    def __init__(self, disk: Disk, restored: Mapping[str, FileEntry]) -> None:
        """`restored` are this pod's files in the checkpoint of a plain loop."""
        self._disk = disk
        self._seen_ns: deque[tuple[int, int]] = deque([(-1, time.time_ns())], MAX_STEPS)
        """Each step that a scan has seen, with the last time at which no rank was beyond it."""
        self._checked: dict[str, FileVersion | None] = {}
        """The version of each companion that has passed the filter."""
        for path, entry in restored.items():
            is_small = entry.version.size_bytes <= MAX_COMPANION_BYTES
            if is_small and not entry.role.is_saved and self._find_root(path) is not None:
                self._checked[path] = None

    def note_steps(self, steps: Sequence[int], read_after_ns: int) -> None:
        """Remember the steps of the pod's ranks, so that a save can be traced back to the time of its step."""
        step = max(steps, default=-1)
        if self._seen_ns[-1][0] == step:
            self._seen_ns.pop()
        self._seen_ns.append((step, read_after_ns))

    def collect(self, saves: Iterable[str], step: int, sizes_bytes: Container[int]) -> None:
        """Own the companions of the files that any pod has saved after a step. This pod's have `sizes_bytes`."""
        if self._seen_ns[-1][0] < 0:  # Without steps, downloaded data would look the same.
            return
        earlier_ns = (seen_ns for seen, seen_ns in reversed(self._seen_ns) if seen < step)
        since_ns = next(earlier_ns, self._seen_ns[0][1]) - CLOCK_TICK_NS
        saves = set(saves)
        saved_ns = max((version.modified_ns for version in map(read_version, saves) if version), default=since_ns)
        for directory in {directory for save in saves for directory in self._list_directories(save)}:
            changed = _list_changed(directory, since_ns)
            for path in saves & changed.keys():
                del changed[path]
            small = [path for path in changed if changed[path].st_size <= MAX_COMPANION_BYTES]
            small.sort(key=lambda path: abs(changed[path].st_ctime_ns - saved_ns))
            accepted = {path: read_version(path) for path in small[:MAX_COMPANIONS] if _may_store(path)}
            self._checked |= accepted
            copies = [path for path in changed.keys() - small if changed[path].st_size in sizes_bytes]
            self._disk.add_written([*accepted, *copies])

    def drop_unfit(self, reported: Container[str]) -> None:
        """Give up the companions that have since become large or got a credential, unless the hook reports them."""
        for path, checked in list(self._checked.items()):
            version = read_version(path)
            if version is None or version == checked:
                continue
            if path in reported or (version.size_bytes <= MAX_COMPANION_BYTES and _may_store(path)):
                self._checked[path] = version
            else:
                del self._checked[path]
                self._disk.journal.written.discard(path)

    def _find_root(self, path: str) -> str | None:
        """Return the discovered directory of a path, if that ends with the pod and is not the job's as a whole."""
        root = self._disk.find_root(path)
        is_partly_owned = root is not None and self._disk.journal.roots.get(root) is False
        return root if is_partly_owned and not self._disk.is_persistent(path) else None

    def _list_directories(self, save: str) -> Iterator[str]:
        """Yield the directories from that of a save up to its root. `latest` is beside `step-10`, and not in it."""
        if (root := self._find_root(save)) is not None:
            yield from (str(parent) for parent in Path(save).parents if parent.is_relative_to(root))


def _list_changed(directory: str, since_ns: int) -> dict[str, os.stat_result]:
    """Return the files and links of a directory that were written, created or renamed since a time."""
    changed = {}
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError), os.scandir(directory) as entries:
        for entry in islice(entries, MAX_FILES):
            with suppress(FileNotFoundError):
                if entry.is_symlink() or entry.is_file():
                    status = entry.stat(follow_symlinks=False)
                    if status.st_ctime_ns >= since_ns:
                        changed[entry.path] = status
    return changed


def _may_store(path: str) -> bool:
    with suppress(OSError):
        return not result_filter.holds_credential(path)
    return False
