"""Reading of the pipe that carries a rank's stdout and stderr.

A rank's exit is reported only after its last lines have been read, because they explain it. Progress is tracked in
bytes, since an orphaned child process can keep the pipe from ever reaching EOF.

A long line is analyzed in pieces, which bounds the time and the memory for each. Only the log gets it whole.
"""

import fcntl
import math
import os
import select
import sys
import termios
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

from ciuic_api.pod_log import CONTINUED_SUFFIX, MAX_LINE_BYTES
from ciuic_store.redaction import split_outside_secrets

LINE_BYTES = 8192
"""Output lines longer than this may be read in pieces."""
LOOKAHEAD_BYTES = 4096
"""This much of an overlong line is held back, because it may end with the first part of a secret."""
UNFINISHED_LINE_SECONDS = 3.0


class Piece(NamedTuple):
    """A line, or a part of a long one that divides no secret and no character."""

    data: bytes
    ends_line: bool = True


class LineJoiner:
    """Joins the pieces of one rank's lines for the log."""

    def __init__(self) -> None:
        self.held = bytearray()
        """The beginning of a line that has not ended."""

    def add(self, piece: Piece) -> Iterator[bytes]:
        """Yield what can be logged now: a line that has ended, and the marked parts of one that is too long."""
        if len(self.held) + len(piece.data) > MAX_LINE_BYTES:
            yield self._take().rstrip(b"\r") + CONTINUED_SUFFIX.encode()
        self.held += piece.data
        if piece.ends_line:
            yield self._take()

    def _take(self) -> bytes:
        line = bytes(self.held)
        self.held.clear()
        return line


class RankOutput:
    """A rank's output pipe. One thread reads it, and other threads can query how much has been processed."""

    def __init__(self, descriptor: int) -> None:
        os.set_blocking(descriptor, False)  # another reader, such as a debugging user, may drain the pipe first
        self._descriptor = descriptor
        self._lock = threading.Lock()
        """Makes reading from the pipe and updating the byte count atomic."""
        self._read_bytes = 0
        self._complete_line_bytes = 0
        """The number of bytes in the complete lines that have been processed."""
        self._processed_bytes = 0
        """The number of bytes processed, including a trailing incomplete line."""
        self.read_at = time.monotonic()
        """The monotonic time of the rank's last output, even if that was an incomplete line."""
        self.at_eof = False
        """Whether the pipe has reached EOF and all output has been processed."""

    def read_lines(
        self,
        on_partial_line: Callable[[bytes], None] = lambda text: None,
        on_lasting_line: Callable[[bytes], None] = lambda text: None,
    ) -> Iterator[Piece]:
        """Yield output lines until EOF, which also ends a line.

        `on_partial_line` receives each state of unterminated text, such as a progress bar. `on_lasting_line` receives
        the latest state UNFINISHED_LINE_SECONDS after a change, unless the line has ended by then.
        """
        rest = b""
        is_line_open = False
        show_at: float | None = None
        try:
            while (chunk := self._read_chunk(show_at)) != b"":
                if chunk is None:
                    show_at = None
                    on_lasting_line(rest)
                    continue
                *complete, rest = (rest + chunk).split(b"\n")
                is_line_open = not chunk.endswith(b"\n")
                yield from map(Piece, complete)
                if complete or show_at is None:
                    show_at = time.monotonic() + UNFINISHED_LINE_SECONDS if rest else None
                if len(rest) >= LINE_BYTES:  # A progress bar has overwritten its earlier states.
                    rest = rest[max(rest.rstrip(b"\r").rfind(b"\r"), 0) :]
                if len(rest) >= LINE_BYTES + LOOKAHEAD_BYTES:
                    piece, rest = split_outside_secrets(rest, len(rest) - LOOKAHEAD_BYTES)
                    yield Piece(piece, ends_line=False)
                if rest:
                    on_partial_line(rest)
                self._complete_line_bytes = self._read_bytes - len(rest)
                self._processed_bytes = self._read_bytes
            if is_line_open:
                yield Piece(rest)
        finally:
            with self._lock:
                self.at_eof = True
                os.close(self._descriptor)

    def _read_chunk(self, deadline: float | None) -> bytes | None:
        """Return the next output, which is empty at EOF, or None once the monotonic `deadline` has passed."""
        while True:
            timeout_milliseconds = None
            if deadline is not None:
                timeout_milliseconds = math.ceil(1000 * (deadline - time.monotonic()))
                if timeout_milliseconds <= 0:
                    return None
            _wait_readable(self._descriptor, timeout_milliseconds)
            with suppress(BlockingIOError), self._lock:
                chunk = os.read(self._descriptor, LINE_BYTES)
                self._read_bytes += len(chunk)
                self.read_at = time.monotonic()
                return chunk

    def count_written_bytes(self) -> int:
        """Return the total number of bytes written to the pipe, including those not read yet."""
        with self._lock:
            if self.at_eof:
                return self._read_bytes
            waiting = fcntl.ioctl(self._descriptor, termios.FIONREAD, bytes(4))
            return self._read_bytes + int.from_bytes(waiting, sys.byteorder)

    def has_processed(self, size_bytes: int) -> bool:
        """Return whether the first `size_bytes` of output are processed.

        An incomplete line counts if nothing follows it.
        """
        with self._lock:
            if self.at_eof or self._complete_line_bytes >= size_bytes:
                return True
            return self._processed_bytes >= size_bytes and not _wait_readable(self._descriptor, 0)


def render_line(line: bytes) -> str:
    """Return a line as a terminal would show it, dropping text that a progress bar overwrote with carriage returns."""
    return line.rstrip(b"\r").rpartition(b"\r")[2].decode(errors="replace")


def _wait_readable(descriptor: int, timeout_milliseconds: int | None) -> bool:
    """Return whether the pipe has data or reaches EOF within the timeout. A timeout of None waits indefinitely."""
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(timeout_milliseconds))
