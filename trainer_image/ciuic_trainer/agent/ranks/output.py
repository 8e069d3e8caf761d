"""The pipe that a rank prints into. Used by `processes`.

The last lines of a rank say why it ended, and its end is told together with them, however slowly they are read. The end of the
pipe may never come: a process that the rank left behind can hold it open, and print on for ever.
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

from ciuic_trainer.system.redaction import split_outside_secrets

LINE_BYTES = 8192
"""What is longer may come in pieces."""
LOOKAHEAD_BYTES = 4096
"""This much of an overlong line is held back, because it may end with the first part of a secret."""


class RankOutput:
    """Read by one thread, while another asks how far that is."""

    def __init__(self, descriptor: int) -> None:
        os.set_blocking(descriptor, False)  # a curious person in the pod may read it, too, and be quicker
        self._descriptor = descriptor
        self._lock = threading.Lock()
        """No byte is on its way from the pipe into the count while it is held."""
        self._read = 0
        self._in_lines = 0
        """Bytes of all lines that the reader is done with."""
        self._looked_at = 0
        """The same with the beginning of a line that has no end yet."""
        self.read_at = time.monotonic()
        """When it printed for the last time, with or without the end of a line."""
        self.ended = False
        """Whether the end of the pipe has come, and all before it is told."""

    def lines(self, begun: Callable[[bytes], None] = lambda text: None) -> Iterator[bytes]:
        """`begun` is given what there is of a line that has no end yet, as that of a progress bar."""
        rest = b""
        try:
            while chunk := self._next():
                *whole, rest = (rest + chunk).split(b"\n")
                yield from whole
                if len(rest) >= LINE_BYTES + LOOKAHEAD_BYTES:
                    piece, rest = split_outside_secrets(rest, len(rest) - LOOKAHEAD_BYTES)
                    yield piece
                if rest:
                    begun(rest)
                self._in_lines, self._looked_at = self._read - len(rest), self._read
            if rest:
                yield rest
        finally:
            with self._lock:
                self.ended = True
                os.close(self._descriptor)

    def _next(self) -> bytes:
        while True:
            _readable(self._descriptor, None)
            with suppress(BlockingIOError), self._lock:
                chunk = os.read(self._descriptor, LINE_BYTES)
                self._read += len(chunk)
                self.read_at = time.monotonic()
                return chunk

    def printed(self) -> int:
        """Bytes until now, whether they have been read or not."""
        with self._lock:
            if self.ended:
                return self._read
            waiting = fcntl.ioctl(self._descriptor, termios.FIONREAD, bytes(4))
            return self._read + int.from_bytes(waiting, sys.byteorder)

    def told(self, count: int) -> bool:
        """Whether the reader is done with so many bytes. A line without an end counts when nothing follows it."""
        with self._lock:
            if self.ended or self._in_lines >= count:
                return True
            return self._looked_at >= count and not _readable(self._descriptor, 0)


def shown(line: bytes) -> str:
    """As a terminal would in the end: a progress bar writes over itself, again and again, before a line of its own follows."""
    return line.rstrip(b"\r").rpartition(b"\r")[2].decode(errors="replace")


def _readable(descriptor: int, milliseconds: int | None) -> bool:
    """Also at the end of the pipe."""
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(milliseconds))
