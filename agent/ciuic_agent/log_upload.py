"""Upload of experiment tracker files, such as TensorBoard events, to the run's `logs/` prefix in the store.

Uploads are best effort, so a store outage blocks nothing. When the ranks exit, all changed files are uploaded
immediately.
"""

import logging
import sqlite3
import tempfile
import time
from contextlib import closing
from pathlib import Path

from ciuic_agent.threads import Worker
from ciuic_api.aio.logs import OnceLogger
from ciuic_store.repository import CheckpointRepository

logger = logging.getLogger(__name__)

POLL_SECONDS = 1.0
UPLOAD_INTERVAL_SECONDS = 60.0
BYTES_PER_SECOND = 10_000
"""The average upload rate allowed per log file. Files are uploaded in full, so larger ones are uploaded less often."""

DATABASE_SUFFIX = ".db"
JOURNAL_SUFFIXES = (".db-journal", ".db-wal", ".db-shm")
"""SQLite's journal files are not uploaded, because a stale journal would roll back the uploaded database."""


class LogUploader:
    """Periodically uploads changed log files to the store in a background thread."""

    def __init__(self, repository: CheckpointRepository, directory: Path) -> None:
        self._repository = repository
        self._directory = directory
        self._uploaded: dict[Path, tuple[int, int, float]] = {}
        """Each file's size in bytes and modification time at its last upload, and the monotonic time of that upload."""
        self._read_errors = OnceLogger(logger)
        self._writing = True
        self._requested_flushes = 0
        """The number of log flushes requested. One is requested each time the ranks exit."""
        self._finished_flushes = 0
        """The number of log flushes that have finished, successfully or not."""
        self._worker = Worker("logs", self._upload_until_stopped)

    def start(self) -> None:
        self._worker.start()

    def poll_flush(self, *, writing: bool) -> bool:
        """Request a final log upload once the ranks are no longer `writing`, and return whether it has finished or
        failed."""
        if self._writing and not writing:
            self._requested_flushes += 1
            self._worker.wake()
        self._writing = writing
        return not writing and self._finished_flushes == self._requested_flushes

    def _upload_until_stopped(self) -> None:
        failing = False
        while not self._worker.stopping:
            # Read this before listing the files, so that the flush covers all earlier writes.
            requested = self._requested_flushes
            try:
                for file in self._list_due_files(flush=failing or requested != self._finished_flushes):
                    size_bytes, modified_ns = self._try_upload(file)
                    self._uploaded[file] = size_bytes, modified_ns, time.monotonic()
                failing = False
            except Exception as error:  # noqa: BLE001 - the thread must survive, because shutdown waits for it
                if not failing:
                    logger.warning("cannot upload log files to the store: %s", error)
                failing = True
            self._finished_flushes = requested
            self._worker.sleep(POLL_SECONDS)

    def _try_upload(self, file: Path) -> tuple[int, int]:
        """Upload a file and return its size and modification time, or zeros if it cannot be read."""
        status = file.stat()
        try:
            self._upload(file)
        except (OSError, sqlite3.Error) as error:  # This affects only this file. Store errors have other types.
            self._read_errors.log(f"cannot upload {file.name} to the store: {error}", key=file)
            return 0, 0
        return status.st_size, status.st_mtime_ns

    def _upload(self, file: Path) -> None:
        """Upload a file, or a consistent backup if it is a SQLite database."""
        name = f"logs/{file.relative_to(self._directory)}"
        if file.suffix != DATABASE_SUFFIX:
            self._repository.files.put_file(name, file)
            return
        with tempfile.NamedTemporaryFile(dir=self._directory.parent) as copy:
            with closing(sqlite3.connect(file)) as live, closing(sqlite3.connect(copy.name)) as backup:
                live.backup(backup)
            self._repository.files.put_file(name, Path(copy.name))

    def _list_due_files(self, *, flush: bool) -> list[Path]:
        now = time.monotonic()
        due = []
        files = {path for path in self._directory.rglob("*") if path.is_file() and path.suffix not in JOURNAL_SUFFIXES}
        self._uploaded = {file: upload for file, upload in self._uploaded.items() if file in files}
        for file in sorted(files):
            status = file.stat()
            size, mtime_ns, uploaded_at = self._uploaded.get(file, (0, 0, float("-inf")))
            # A database is modified in place, so its size alone does not reveal a change.
            has_changed = (status.st_size, status.st_mtime_ns) != (size, mtime_ns)
            if has_changed and (flush or now - uploaded_at > max(UPLOAD_INTERVAL_SECONDS, size / BYTES_PER_SECOND)):
                due.append(file)
        return due
