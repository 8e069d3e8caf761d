"""Lists what the command has written in directories that are not the job's own, at a cost that follows the changes.

The walker remembers each directory. It reads one again if it has gained or lost an entry, or if it is small and has a
written file. All others are read only in a *full* walk, which finds a file that was changed in place. Full walks take
at most about 5% of the time.

It leaves out what `exclusions.py` and `checkpoint.exclude` rule out, and the files from before the command.
"""

import math
import os
import stat
import time
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from ciuic_agent.saves import exclusions
from ciuic_agent.saves.disk import MAX_FILES, Disk
from ciuic_store.credential_files import has_credential_name
from ciuic_store.omissions import Cause
from ciuic_store.parts import PERMISSION_BITS, FileVersion, read_version_and_mode

SMALL_WALK_ENTRIES = 2000
"""A walk with fewer entries is always a full one."""
SMALL_DIRECTORY_ENTRIES = 200
PAUSE_SECONDS_PER_ENTRY = 0.0002
"""This is 20 times the time that an entry takes."""
TICK_NS = 20 * 10**6
"""A directory can change again without a new time during one tick of the kernel's clock."""


class File(NamedTuple):
    version: FileVersion
    mode: int
    changed_ns: int


class Directory(NamedTuple):
    changed_ns: int
    mode: int
    entry_count: int
    files: dict[str, File]
    subdirectories: list[str]
    omitted: list[tuple[Cause, str, int]]
    """The written paths that the user should hear of, each with the cause and its time."""
    has_old_file: bool = False
    is_settled: bool = True
    """Whether any later change of its entries gives it another time."""
    data_count: int = 0
    data_bytes: int = 0
    """These two count the early files that `forget` has taken out of `files`."""

    @property
    def is_only_data(self) -> bool:
        return self.data_count > 0 and not self.files


class Walker:
    """The directories that one pod has read. The methods block on the disk."""

    def __init__(self, disk: Disk, is_own: Callable[[str, FileVersion | None, int], bool]) -> None:
        """`is_own` gets a path, its version and its change time, and tells whether the command has written it."""
        self._disk = disk
        self._is_own = is_own
        self._known: dict[str, Directory] = {}
        self._seen: dict[str, Directory] = {}
        self._full_at = -math.inf
        self._is_full = True
        self._foreign_paths: Container[str] = exclusions.list_foreign_paths()

    def begin(self, now: float, *, is_full: bool) -> None:
        """Begin a walk, and forget the directories that the last one has not reached."""
        self._known, self._seen = self._seen, {}
        entry_count = sum(directory.entry_count for directory in self._known.values() if not directory.is_only_data)
        is_due = entry_count < SMALL_WALK_ENTRIES or now - self._full_at > entry_count * PAUSE_SECONDS_PER_ENTRY
        self._is_full = is_full or is_due
        if self._is_full:
            self._full_at = now

    def read(self, top: str, path: str, room_bytes: float) -> Directory | None:
        """Return a directory of this walk at or below `top`, or None if it is gone.

        Its forgotten files come back if they fit into `room_bytes`.
        """
        try:
            status = os.lstat(path)
        except OSError:
            return None
        known = self._known.get(path)
        if known is None or not known.is_settled or known.changed_ns != status.st_ctime_ns:
            is_outdated = True
        elif known.data_count and (known.is_only_data or known.data_bytes <= room_bytes):
            is_outdated = known.data_bytes <= room_bytes
        else:
            is_outdated = self._is_full or (bool(known.files) and known.entry_count <= SMALL_DIRECTORY_ENTRIES)
        self._seen[path] = self._list(top, path, status) if known is None or is_outdated else known
        return self._seen[path]

    def forget(self, path: str, early: Mapping[str, int]) -> None:
        """Keep only the number and bytes of a directory's early files, because a dataset may have millions."""
        directory = self._seen[path]
        files = {name: file for name, file in directory.files.items() if name not in early}
        self._seen[path] = directory._replace(files=files, data_count=len(early), data_bytes=sum(early.values()))

    def walk(self, top: str) -> Iterator[Directory]:
        """Yield a directory and those below it, the outer ones first, without remembering any."""
        paths = [top]
        for path in paths:
            with suppress(OSError):
                directory = self._list(top, path, os.lstat(path))
                paths += directory.subdirectories
                yield directory

    def _list(self, top: str, path: str, status: os.stat_result) -> Directory:
        """List a directory. A file counts as a directory that holds only that file."""
        is_settled = time.time_ns() - status.st_ctime_ns > TICK_NS and stat.S_ISDIR(status.st_mode)
        directory = Directory(status.st_ctime_ns, status.st_mode & PERMISSION_BITS, 0, {}, [], [])
        paths = [path]
        if stat.S_ISDIR(status.st_mode):
            try:
                with os.scandir(path) as entries:
                    paths = [entry.path for entry in islice(entries, MAX_FILES + 1)]
            except OSError:
                paths = []
                if self._is_own(path, None, status.st_ctime_ns) and os.path.lexists(path):
                    directory.omitted.append((Cause.UNREADABLE, path, status.st_ctime_ns))
        has_old_file = False
        for child in paths:
            with suppress(OSError):  # The script may have just deleted it.
                has_old_file |= self._add(directory, top, child)
        return directory._replace(entry_count=len(paths), has_old_file=has_old_file, is_settled=is_settled)

    def _add(self, directory: Directory, top: str, path: str) -> bool:
        """Add an entry to the lists of its directory, and return whether it is a file from before the command."""
        if self._disk.is_ruled_out(top, path):
            return False
        status = os.lstat(path)
        is_directory = stat.S_ISDIR(status.st_mode)
        version = None if is_directory else FileVersion(status.st_size, status.st_mtime_ns)
        if not is_directory and not stat.S_ISREG(status.st_mode):
            version = read_version_and_mode(path)[0]
        is_own = self._is_own(path, version, status.st_ctime_ns)
        text = path + (version.link if version else "")
        cause = None
        if not text.isascii() and os.fsencode(text).decode(errors="replace") != text:  # An index can only hold UTF-8.
            cause = Cause.ENCODING
        elif path in self._foreign_paths or (is_directory and exclusions.is_tool_directory(path)):
            return False
        elif is_directory and exclusions.is_hidden_directory(top, path):
            cause = Cause.HIDDEN
        elif is_directory:
            directory.subdirectories.append(path)
        elif version is None or not is_own:
            return version is not None and not exclusions.is_secret_file(path)
        elif exclusions.is_secret_file(path):
            cause = Cause.CREDENTIAL_NAME if has_credential_name(path.lstrip("/")) else Cause.CORE_DUMP
        elif not version.link and not status.st_mode & stat.S_IROTH and not os.access(path, os.R_OK):
            cause = Cause.UNREADABLE
        else:
            directory.files[path] = File(version, status.st_mode & PERMISSION_BITS, status.st_ctime_ns)
        if cause is not None and is_own:
            directory.omitted.append((cause, os.fsencode(path).decode(errors="replace"), status.st_ctime_ns))
        return False
