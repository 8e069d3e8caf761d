"""A thread-safe writer for the pod's log, which carries the agent's messages and the ranks' output.

Standard output can block, for example while containerd restarts. A dedicated thread does all writing, so that this stalls
neither the ranks nor the agent's event loop.
"""

import logging
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass

from ciuic_trainer.system.redaction import redact_bytes

HELD_LINES = 1000
AT_ONCE = 50
"""At most this many log lines are written to standard output in one call."""
STUCK_SECONDS = 1.0
"""Rank output waits this long for space in the log queue. After that, lines are dropped until writing resumes."""


@dataclass
class _Gap:
    lines: int = 0


class _Log:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._held: list[bytes | _Gap] = []
        """The log lines, and markers for dropped lines, that are waiting to be written."""
        self._is_stuck = False
        self._writer: threading.Thread | None = None

    def put(self, line: bytes, *, waits: bool) -> None:
        line = redact_bytes(line)
        with self._changed:
            if self._writer is None:
                self._writer = threading.Thread(target=self._write, name="log", daemon=True)
                self._writer.start()
            if waits and not self._has_room():
                self._is_stuck = self._is_stuck or not self._changed.wait_for(self._has_room, STUCK_SECONDS)
            if not waits or self._has_room():
                self._held.append(line)
            else:
                self._leave_out()
            self._changed.notify_all()

    def _has_room(self) -> bool:
        return len(self._held) < HELD_LINES

    def _leave_out(self) -> None:
        last = self._held[-1]
        if not isinstance(last, _Gap):
            self._held.append(last := _Gap())
        last.lines += 1

    def finish(self, seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._held, seconds)

    def _write(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._held)
                lines = [_written(one) for one in self._held[:AT_ONCE]]
                self._held[: len(lines)] = lines  # freeze the count of any gap that is being written
            with suppress(OSError, ValueError):  # the reader is gone or its disk is full
                sys.stdout.buffer.write(b"\n".join(lines) + b"\n")
                sys.stdout.buffer.flush()
            with self._changed:
                del self._held[: len(lines)]
                self._is_stuck = False
                self._changed.notify_all()


def _written(one: bytes | _Gap) -> bytes:
    if isinstance(one, _Gap):
        return f"[agent] WARNING standard output was blocked: {one.lines} lines were dropped".encode()
    return one


_LOG = _Log()


def write_line(line: bytes) -> None:
    """Queue a line of rank output for the pod's log, blocking briefly if the queue is full."""
    _LOG.put(line, waits=True)


class PodLogHandler(logging.Handler):
    """A logging handler that queues records for standard output and never blocks the caller."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            _LOG.put(self.format(record).encode(errors="replace"), waits=False)
        except Exception:  # noqa: BLE001 - a logging call must not raise
            self.handleError(record)


def configure_logging() -> None:
    """Write the agent's records (INFO and above) and those of libraries (WARNING and above) to the pod's log."""
    logging.basicConfig(level=logging.WARNING, format="[agent] %(levelname)s %(message)s", handlers=[PodLogHandler()])
    logging.getLogger("ciuic_trainer").setLevel(logging.INFO)


def finish(seconds: float) -> None:
    """Wait until all queued log lines have been written or the timeout expires."""
    _LOG.finish(seconds)
