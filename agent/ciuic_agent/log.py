"""A thread-safe writer for the pod's log, which carries the agent's messages and the ranks' output.

Standard output can block, for example while containerd restarts. A dedicated thread does all writing, so that this
stalls neither the ranks nor the agent's event loop. `ciuic_api.pod_log` describes the format. Every line is redacted
and numbered here, and also kept for the run's archive, even if standard output drops it.
"""

import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from ciuic_agent.threads import Worker
from ciuic_api.names import SPARE
from ciuic_api.pod_log import AGENT_PREFIX, LINES_PER_MARKER, LONG_LINE_BYTES, Position, format_marker, has_position
from ciuic_store.redaction import redact_bytes

MAX_QUEUED_LINES = 1000
MAX_QUEUED_BYTES = 16 * 1024**2
LINES_PER_WRITE = 50
"""At most this many log lines are written to standard output in one call."""
BLOCK_TIMEOUT_SECONDS = 1.0
"""Rank output waits this long for space in the log queue. After that, lines are dropped until writing resumes."""
MAX_BACKLOG_BYTES = 16 * 1024**2
"""The memory for lines that wait for the archive. Beyond it, the oldest lines are dropped."""
ENTRY_OVERHEAD_BYTES = 200


class Entry(NamedTuple):
    """A redacted line of the log."""

    position: Position
    time: float
    attempt: int
    slot: int
    text: bytes


class Backlog:
    """A thread-safe queue of the newest lines that the archive has not taken yet."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entries: deque[Entry] = deque()
        self._size_bytes = 0
        self.on_filling: Callable[[], None] = lambda: None
        """This is called when a quarter of the memory is in use."""

    def append(self, entry: Entry) -> None:
        with self._lock:
            self._entries.append(entry)
            before = self._size_bytes
            self._size_bytes += len(entry.text) + ENTRY_OVERHEAD_BYTES
            if before < MAX_BACKLOG_BYTES // 4 <= self._size_bytes:
                self.on_filling()
            while self._size_bytes > MAX_BACKLOG_BYTES:
                self._size_bytes -= len(self._entries.popleft().text) + ENTRY_OVERHEAD_BYTES

    def take(self) -> deque[Entry]:
        with self._lock:
            entries = self._entries
            self._entries = deque()
            self._size_bytes = 0
            return entries


@dataclass
class _Gap:
    lines: int = 0


class _LogWriter:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._queue: list[bytes | _Gap] = []
        """The log lines, and markers for dropped lines, that are waiting to be written."""
        self._queued_bytes = 0
        self._is_blocked = False
        self._writer: threading.Thread | None = None
        self._next = Position(time.time_ns() // 1_000_000, 0)
        self._marked: tuple[int, int] | None = None
        """The line number and attempt of the last marker, or None if the next line needs one."""
        self.attempt = 0
        self.slot = SPARE
        self.backlog: Backlog | None = None

    def put(self, text: bytes, *, block: bool) -> None:
        first, *others = redact_bytes(text).split(b"\n")
        self._put_line(first, block=block)
        for line in others:
            self._put_line(AGENT_PREFIX.encode() + line, block=block)

    def _put_line(self, line: bytes, *, block: bool) -> None:
        if not has_position(line[:32].decode(errors="replace")):
            line = AGENT_PREFIX.encode() + line
        with self._changed:
            if self._writer is None:
                self._writer = Worker("log", self._write_forever)
                self._writer.start()
            if block and not self._has_space() and not self._is_blocked:
                self._is_blocked = not self._changed.wait_for(self._has_space, BLOCK_TIMEOUT_SECONDS)
            entry = Entry(self._next, time.time(), self.attempt, self.slot, line)
            self._next = Position(entry.position.boot, entry.position.number + 1)
            if self.backlog is not None:
                self.backlog.append(entry)
            if not block or self._has_space():
                self._queue_line(entry)
            else:
                self._drop_line()
            self._changed.notify_all()

    def _queue_line(self, entry: Entry) -> None:
        text = self._build_marker(entry) + entry.text
        if len(entry.text) >= LONG_LINE_BYTES:
            text += f"\n{format_marker(self._next, entry.attempt)}".encode()
        self._queue.append(text)
        self._queued_bytes += len(text)

    def _build_marker(self, entry: Entry) -> bytes:
        """Return the marker that must precede a line, with its newline. It is empty for most lines."""
        if self._marked is not None:
            number, attempt = self._marked
            if attempt == entry.attempt and entry.position.number - number < LINES_PER_MARKER:
                return b""
        self._marked = entry.position.number, entry.attempt
        return f"{format_marker(entry.position, entry.attempt)}\n".encode()

    def _has_space(self) -> bool:
        return len(self._queue) < MAX_QUEUED_LINES and self._queued_bytes < MAX_QUEUED_BYTES

    def _drop_line(self) -> None:
        last = self._queue[-1]
        if not isinstance(last, _Gap):
            last = _Gap()
            self._queue.append(last)
        last.lines += 1
        self._marked = None

    def flush(self, timeout_seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._queue, timeout_seconds)

    def _write_forever(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue)
                lines = [_render_entry(entry) for entry in self._queue[:LINES_PER_WRITE]]
                size_bytes = sum(len(entry) for entry in self._queue[:LINES_PER_WRITE] if isinstance(entry, bytes))
                self._queue[: len(lines)] = lines  # freeze the count of any gap that is being written
            with suppress(OSError, ValueError):  # the reader is gone or its disk is full
                sys.stdout.buffer.write(b"\n".join(lines) + b"\n")
                sys.stdout.buffer.flush()
            with self._changed:
                del self._queue[: len(lines)]
                self._queued_bytes -= size_bytes
                self._is_blocked = False
                self._changed.notify_all()


def _render_entry(entry: bytes | _Gap) -> bytes:
    if isinstance(entry, _Gap):
        # Without the prefix, the notice has no position. The store has the dropped lines instead.
        return f"WARNING standard output was blocked: {entry.lines} lines were dropped".encode()
    return entry


_LOG = _LogWriter()


def keep_backlog() -> Backlog:
    """Keep all lines from now on for the archive, and return the queue that receives them."""
    if _LOG.backlog is None:
        _LOG.backlog = Backlog()
    return _LOG.backlog


def label_lines(attempt: int, slot: int) -> None:
    """Set the attempt and the slot to which the following lines belong."""
    _LOG.attempt = attempt
    _LOG.slot = slot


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
