"""A thread-safe writer for the pod's log, which carries the agent's messages and the ranks' output.

Standard output can block, for example while containerd restarts. A dedicated thread does all writing, so that this stalls
neither the ranks nor the agent's event loop.
"""

import logging
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass

from ciuic_agent.threads import Worker
from ciuic_store.redaction import redact_bytes

MAX_QUEUED_LINES = 1000
LINES_PER_WRITE = 50
"""At most this many log lines are written to standard output in one call."""
BLOCK_TIMEOUT_SECONDS = 1.0
"""Rank output waits this long for space in the log queue. After that, lines are dropped until writing resumes."""


@dataclass
class _Gap:
    lines: int = 0


class _LogWriter:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._queue: list[bytes | _Gap] = []
        """The log lines, and markers for dropped lines, that are waiting to be written."""
        self._is_blocked = False
        self._writer: threading.Thread | None = None

    def put(self, line: bytes, *, block: bool) -> None:
        line = redact_bytes(line)
        with self._changed:
            if self._writer is None:
                self._writer = Worker("log", self._write_forever)
                self._writer.start()
            if block and not self._has_space():
                self._is_blocked = self._is_blocked or not self._changed.wait_for(
                    self._has_space, BLOCK_TIMEOUT_SECONDS
                )
            if not block or self._has_space():
                self._queue.append(line)
            else:
                self._drop_line()
            self._changed.notify_all()

    def _has_space(self) -> bool:
        return len(self._queue) < MAX_QUEUED_LINES

    def _drop_line(self) -> None:
        last = self._queue[-1]
        if not isinstance(last, _Gap):
            self._queue.append(last := _Gap())
        last.lines += 1

    def flush(self, timeout_seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._queue, timeout_seconds)

    def _write_forever(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue)
                lines = [_render_entry(entry) for entry in self._queue[:LINES_PER_WRITE]]
                self._queue[: len(lines)] = lines  # freeze the count of any gap that is being written
            with suppress(OSError, ValueError):  # the reader is gone or its disk is full
                sys.stdout.buffer.write(b"\n".join(lines) + b"\n")
                sys.stdout.buffer.flush()
            with self._changed:
                del self._queue[: len(lines)]
                self._is_blocked = False
                self._changed.notify_all()


def _render_entry(entry: bytes | _Gap) -> bytes:
    if isinstance(entry, _Gap):
        return f"[agent] WARNING standard output was blocked: {entry.lines} lines were dropped".encode()
    return entry


_LOG = _LogWriter()


def write_line(line: bytes) -> None:
    """Queue a line of rank output for the pod's log, blocking briefly if the queue is full."""
    _LOG.put(line, block=True)


class PodLogHandler(logging.Handler):
    """A logging handler that queues records for standard output and never blocks the caller."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            _LOG.put(self.format(record).encode(errors="replace"), block=False)
        except Exception:  # noqa: BLE001 - a logging call must not raise
            self.handleError(record)


def configure_logging() -> None:
    """Write the agent's records (INFO and above) and those of libraries (WARNING and above) to the pod's log."""
    logging.basicConfig(level=logging.WARNING, format="[agent] %(levelname)s %(message)s", handlers=[PodLogHandler()])
    for package in ("ciuic_agent", "ciuic_store"):
        logging.getLogger(package).setLevel(logging.INFO)


def flush(timeout_seconds: float) -> None:
    """Wait until all queued log lines have been written or the timeout expires."""
    _LOG.flush(timeout_seconds)
