"""Reading of the pipe that carries a rank's stdout and stderr.

A rank's exit is reported only after its last lines have been read, because they explain it. Progress is tracked in bytes,
since an orphaned child process can keep the pipe from ever reaching EOF.
"""

import fcntl
import os
import select
import sys
import termios
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from ciuic_store.redaction import split_outside_secrets

LINE_BYTES = 8192
"""Output lines longer than this may be split."""
LOOKAHEAD_BYTES = 4096
"""This much of an overlong line is held back, because it may end with the first part of a secret."""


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

    def read_lines(self, on_partial_line: Callable[[bytes], None] = lambda text: None) -> Iterator[bytes]:
        """Yield output lines until EOF. `on_partial_line` receives unterminated text, such as a progress bar."""
        rest = b""
        try:
            while chunk := self._read_chunk():
                *complete, rest = (rest + chunk).split(b"\n")
                yield from complete
                if len(rest) >= LINE_BYTES + LOOKAHEAD_BYTES:
                    piece, rest = split_outside_secrets(rest, len(rest) - LOOKAHEAD_BYTES)
                    yield piece
                if rest:
                    on_partial_line(rest)
                self._complete_line_bytes, self._processed_bytes = self._read_bytes - len(rest), self._read_bytes
            if rest:
                yield rest
        finally:
            with self._lock:
                self.at_eof = True
                os.close(self._descriptor)

    def _read_chunk(self) -> bytes:
        while True:
            _wait_readable(self._descriptor, None)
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
        """Return whether the first `size_bytes` of output are processed. An incomplete line counts if nothing follows it."""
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
