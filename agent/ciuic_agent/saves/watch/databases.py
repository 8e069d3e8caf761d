"""Backs up the SQLite databases that a script keeps open, so that checkpoints and updates have their committed rows.

A backup begins as a copy of the database and its journal as a crash would leave them. SQLite then recovers that copy,
which gives one file without a journal. The script's own database is never opened with SQLite: in rollback mode, even
the read lock of SQLite's backup interface makes a commit wait or fail with "database is locked".

See https://www.sqlite.org/fileformat2.html for the headers that reveal a change during the copy.
"""

import logging
import os
import sqlite3
import tempfile
import time
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from ciuic_agent.saves.disk import Disk, copy_file
from ciuic_agent.saves.patterns import find_database
from ciuic_agent.saves.processes import Access
from ciuic_agent.saves.staging import StagingArea, identify_file
from ciuic_agent.saves.watch.tracker import Tracker
from ciuic_api.aio.logs import OnceLogger
from ciuic_store.parts import FileEntry, FileRole, FileVersion, apply_version, read_version

logger = logging.getLogger(__name__)

BACKUP_SECONDS = 5.0
BACKUP_PAUSE_FACTOR = 10
"""Backups take at most this part of the time."""
RETRY_SECONDS = 1.0
"""A copy that a commit has interrupted is repeated for this long."""
_MAGIC = b"SQLite format 3\0"
_HEADER_BYTES = 32
"""These have the change counter of a database, the nonce of a rollback journal, and the salts of a write-ahead log."""
_SUFFIXES = ("", "-journal", "-wal")
"""A journal is copied after its database, because SQLite writes it first."""


class _State(NamedTuple):
    """The versions and headers of a database and its journals, in the order of `_SUFFIXES`."""

    versions: tuple[FileVersion | None, ...]
    headers: tuple[bytes, ...]

    @property
    def log_header(self) -> bytes:
        return self.headers[-1]

    @property
    def size_bytes(self) -> int:
        return sum(version.size_bytes for version in self.versions if version)

    def matches(self, entry: FileEntry) -> bool:
        """Return whether a version of the database file has all rows by itself."""
        return entry.version == self.versions[0] and not self.log_header


class _Backup(NamedTuple):
    entry: FileEntry
    source: _State


class DatabaseBackups:
    """The newest backup of each database in one pod and one attempt. Only one thread may call `refresh`."""

    def __init__(self, disk: Disk, staging: StagingArea, tracker: Tracker) -> None:
        self._disk = disk
        self._staging = staging
        self._tracker = tracker
        self._backups: dict[str, _Backup] = {}
        self._protected: set[str] = set()
        self._errors = OnceLogger(logger)

    def refresh(self) -> None:
        """Back up the open databases that have changed. The watcher continues during the copies."""
        tracker = self._tracker
        with self._disk.access():
            backups = {path: backup for path, backup in self._backups.items() if path in tracker.scan.listing}
            paths = [path for path, access in tracker.scan.open_files.items() if access is Access.UPDATE]
        protected = set()
        for path in paths:
            try:
                if (backup := self._update(path, backups)) is not None:
                    backups[path] = backup
                    protected.add(path)
            except (OSError, sqlite3.Error) as error:
                self._errors.log(f"the open database {path} cannot be backed up: {error}", key=path)
        with self._disk.access():
            replaced = self._backups
            self._backups = backups
            self._protected = protected
            # A checkpoint that is being taken, or an update that waits for its upload, may have an older backup.
            needed = [(path, backup.entry) for path, backup in (*backups.items(), *replaced.items())]
            needed += [(path, tracker.previous[path]) for path in backups.keys() & tracker.previous.keys()]
            self._staging.keep_backups({identify_file(path, entry) for path, entry in needed})

    def _update(self, path: str, backups: Mapping[str, _Backup]) -> _Backup | None:
        """Return a backup of a file's present rows, or None if it is no database that the job has changed."""
        state = _read_state(path)
        is_written = path in self._tracker.files or (f"{path}-wal" in self._tracker.files and state.log_header)
        if not state.headers[0].startswith(_MAGIC) or not is_written:
            return None
        if path in backups and backups[path].source == state:
            return backups[path]
        with self._disk.access():
            if not self._staging.has_room(state.size_bytes):
                raise OSError("the script needs the space that a copy would take")
            directory = self._disk.get_own_dir(path)
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=directory) as temporary:
            copy = Path(temporary, "database")
            started_ns = time.time_ns()
            state = _copy_between_commits(path, copy)
            _recover(copy)
            entry = FileEntry(FileVersion(copy.stat().st_size, started_ns))
            with suppress(OSError):  # Some mounts cannot set times.
                apply_version(copy, entry.version)
            with self._disk.access():
                self._staging.add_backup(path, entry, copy)
        return _Backup(entry, state)

    def substitute(self, files: Mapping[str, FileEntry]) -> dict[str, FileEntry]:
        """Return the files of a checkpoint or an update, with backups for the databases that are not finished.

        Their journals are left out, because SQLite would apply them to the backup and damage it.
        """
        scan = self._tracker.scan
        used = {}
        for path in self._backups.keys() & scan.listing.keys():
            backup = self._backups[path].entry
            entry = files.get(path)
            if entry is None:
                used[path] = backup
                continue
            is_closed = entry.version == scan.listing[path] and path not in scan.open_files
            is_whole_save = entry.role is FileRole.SAVE and self._backups[path].source.matches(entry)
            if not is_closed and not is_whole_save and entry.version.modified_ns <= backup.version.modified_ns:
                used[path] = backup
        return {path: entry for path, entry in files.items() if find_database(path) not in used} | used

    def drop_protected(self, paths: Iterable[str]) -> list[str]:
        """Return the paths except the databases with a current backup, and their journals."""
        return [path for path in paths if self._protected.isdisjoint((path, find_database(path)))]


def _read_state(path: str) -> _State:
    versions = tuple(read_version(path + suffix) for suffix in _SUFFIXES)
    return _State(versions, tuple(_read_header(path + suffix) for suffix in _SUFFIXES))


def _read_header(path: str) -> bytes:
    if not os.path.isfile(path):  # noqa: PTH113 - opening a named pipe would block
        return b""
    with suppress(FileNotFoundError), Path(path).open("rb") as file:
        return file.read(_HEADER_BYTES)
    return b""


def _copy_between_commits(path: str, target: Path) -> _State:
    """Copy a database with its journal, and return the state that the copy has at least. Raises OSError."""
    deadline = time.monotonic() + RETRY_SECONDS
    while time.monotonic() < deadline:
        before = _read_state(path)
        for suffix in _SUFFIXES:
            with suppress(FileNotFoundError):
                copy_file(Path(path + suffix), Path(f"{target}{suffix}"))
        after = _read_state(path)
        # Until a write-ahead log begins again with other salts, it has every page that has changed during the copy.
        has_same_log = bool(before.log_header) and before.log_header == after.log_header
        if (before == after or has_same_log) and target.exists():
            return before
    raise OSError("the script has committed during each copy; `PRAGMA journal_mode=WAL` allows that")


def _recover(copy: Path) -> None:
    """Apply the journal of a copy, which leaves its committed rows in one file. Raises sqlite3.Error."""
    with closing(sqlite3.connect(copy)) as database:
        database.execute("PRAGMA locking_mode=EXCLUSIVE")  # This needs no shared memory, which some mounts lack.
        database.execute("PRAGMA schema_version").fetchall()
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
