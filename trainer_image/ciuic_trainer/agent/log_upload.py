"""Upload of experiment tracker files, such as TensorBoard events, to the run's `logs/` prefix in S3.

Uploads are best effort, so an S3 outage blocks nothing. When the ranks exit, all changed files are uploaded immediately.
"""

import logging
import sqlite3
import tempfile
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import IO

from ciuic_trainer.storage.s3 import Store

logger = logging.getLogger(__name__)

LOOK_SECONDS = 1.0
SEND_SECONDS = 60.0
BYTES_PER_SECOND = 10_000
"""The average upload rate allowed per log file. Files are uploaded in full, so larger ones are uploaded less often."""

DATABASE = ".db"
BESIDE_DATABASE = (".db-journal", ".db-wal", ".db-shm")
"""SQLite's journal files are not uploaded, because a stale journal would roll back the uploaded database."""


def _opened(file: Path, scratch: Path) -> IO[bytes]:
    """Open a file for upload. For a SQLite database, return a consistent temporary backup in `scratch_dir`."""
    if file.suffix != DATABASE:
        return file.open("rb")
    copy = tempfile.NamedTemporaryFile(dir=scratch)  # noqa: SIM115 - the caller closes it
    with closing(sqlite3.connect(file)) as live, closing(sqlite3.connect(copy.name)) as to:
        live.backup(to)
    return copy


class LogUpload:
    """Periodically uploads changed log files to S3 in a background thread."""

    def __init__(self, store: Store, prefix: str, folder: Path) -> None:
        self._store = store
        self._prefix = f"{prefix}/logs"
        self._folder = folder
        self._sent: dict[Path, tuple[int, int, float]] = {}
        """Each file's size in bytes and modification time at its last upload, and the monotonic time of that upload."""
        self._unreadable: set[Path] = set()
        """The files whose read error has already been logged."""
        self._writing = True
        self._ends = 0
        """The number of log flushes requested. One is requested each time the ranks exit."""
        self._tried = 0
        """The number of log flushes that have finished, successfully or not."""
        self._woken = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._work, name="logs", daemon=True).start()

    def done(self, *, writing: bool) -> bool:
        """Request a final log upload once the ranks are no longer `writing`, and return whether it has finished or failed."""
        if self._writing and not writing:
            self._ends += 1
            self._woken.set()
        self._writing = writing
        return not writing and self._tried == self._ends

    def _work(self) -> None:
        failing = False
        while True:
            ends = self._ends  # read before listing the files, so that the flush covers all earlier writes
            try:
                for file in self._due(everything=failing or ends != self._tried):
                    was = file.stat()
                    try:
                        with _opened(file, self._folder.parent) as opened:
                            self._store.upload(f"{self._prefix}/{file.relative_to(self._folder)}", opened)
                    except (OSError, sqlite3.Error) as error:  # affects only this file; S3 errors have other types
                        if file not in self._unreadable:
                            logger.warning("cannot upload %s to S3: %s", file.name, error)
                        self._unreadable.add(file)
                        self._sent[file] = 0, 0, time.monotonic()
                        continue
                    self._sent[file] = was.st_size, was.st_mtime_ns, time.monotonic()
                failing = False
            except Exception as error:  # noqa: BLE001 - the thread must survive, because shutdown waits for it
                if not failing:
                    logger.warning("cannot upload log files to S3: %s", error)
                failing = True
            self._tried = ends
            self._woken.wait(LOOK_SECONDS)
            self._woken.clear()

    def _due(self, *, everything: bool) -> list[Path]:
        now = time.monotonic()
        due = []
        for file in sorted(
            path for path in self._folder.rglob("*") if path.is_file() and path.suffix not in BESIDE_DATABASE
        ):
            found = file.stat()
            size, changed, at = self._sent.get(file, (0, 0, float("-inf")))
            # A database is modified in place, so its size alone does not reveal a change.
            news = (found.st_size, found.st_mtime_ns) != (size, changed)
            if news and (everything or now - at > max(SEND_SECONDS, size / BYTES_PER_SECOND)):
                due.append(file)
        return due
