"""Brings the files that ranks write about themselves to S3, into `logs/` of the run. One thread; used by `runtime`.

They matter less than anything else: when the store is away, nothing waits for them. What ranks wrote before they ended goes
there at once, also while those of the next attempt write.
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
"""A file is sent whole each time: the larger it is the more seldom, so that it costs no more than this on average."""

DATABASE = ".db"
BESIDE_DATABASE = (".db-journal", ".db-wal", ".db-shm")
"""Of a change that is under way: with a copy of one, a finished database would go back to what it was."""


def _opened(file: Path, scratch: Path) -> IO[bytes]:
    """A database as sqlite copies it, between two changes, into `scratch`."""
    if file.suffix != DATABASE:
        return file.open("rb")
    copy = tempfile.NamedTemporaryFile(dir=scratch)  # noqa: SIM115 - who asked closes it
    with closing(sqlite3.connect(file)) as live, closing(sqlite3.connect(copy.name)) as to:
        live.backup(to)
    return copy


class LogUpload:
    def __init__(self, store: Store, prefix: str, folder: Path) -> None:
        self._store = store
        self._prefix = f"{prefix}/logs"
        self._folder = folder
        self._sent: dict[Path, tuple[int, int, float]] = {}
        """Size in bytes and time of the last change, as they were then, and when."""
        self._unreadable: set[Path] = set()
        """Of which it was said."""
        self._writing = True
        self._ends = 0
        """How often those who write have ended."""
        self._tried = 0
        """For which of these ends all there was has been sent, or could not be."""
        self._woken = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._work, name="logs", daemon=True).start()

    def done(self, *, writing: bool) -> bool:
        """Whether nothing is left to send, or nothing can be sent. `writing`: somebody may write still."""
        if self._writing and not writing:
            self._ends += 1
            self._woken.set()
        self._writing = writing
        return not writing and self._tried == self._ends

    def _work(self) -> None:
        failing = False
        while True:
            ends = self._ends  # before the look at the files: what was written until then is in them
            try:
                for file in self._due(everything=failing or ends != self._tried):
                    was = file.stat()
                    try:
                        with _opened(file, self._folder.parent) as opened:
                            self._store.upload(f"{self._prefix}/{file.relative_to(self._folder)}", opened)
                    except (OSError, sqlite3.Error) as error:  # of this file alone: the store has errors of its own
                        if file not in self._unreadable:
                            logger.warning("%s can not be brought to S3: %s", file.name, error)
                        self._unreadable.add(file)
                        self._sent[file] = 0, 0, time.monotonic()
                        continue
                    self._sent[file] = was.st_size, was.st_mtime_ns, time.monotonic()
                failing = False
            except Exception as error:  # noqa: BLE001 - the agent would wait for a thread that has ended
                if not failing:
                    logger.warning("log files can not be brought to S3: %s", error)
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
            # A database is written to in place: its last rows need not make it larger.
            news = (found.st_size, found.st_mtime_ns) != (size, changed)
            if news and (everything or now - at > max(SEND_SECONDS, size / BYTES_PER_SECOND)):
                due.append(file)
        return due
