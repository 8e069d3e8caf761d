"""Passes an attached command's output on, byte for byte, and gives the agent a copy.

The command writes to a pseudoterminal where the runner has a terminal, and otherwise to a pipe. If the runner's output
and error go to the same place, they share one of these, which keeps their order. Input needs no relay, because the
command inherits it.
"""

import errno
import fcntl
import math
import os
import select
import subprocess
import termios
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from .process_group import using_terminal

CHUNK_BYTES = 64 * 1024
LAST_BYTES = 1024**2
"""No pipe holds more. Further output after the command's end is that of a process that it has left running."""
SIGNAL_SECONDS = 0.5
"""If Ctrl+C has ended the reader of the output, the runner knows of that signal within this time."""
_OUTPUT_FLAGS = 1


def list_inherited_descriptors() -> tuple[int, ...]:
    """Return the caller's descriptors above the standard ones. Those that Python opens are not inheritable."""
    inherited = []
    for path in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            if int(path.name) > 2 and os.get_inheritable(int(path.name)):
                inherited.append(int(path.name))
    return tuple(inherited)


class OutputRelay:
    """Copies what the command writes to `writer` to one of the runner's descriptors, in a thread."""

    def __init__(self, target: int, find_copy: Callable[[], Path | None], is_stopping: Callable[[], bool]) -> None:
        self._target = target
        self._find_copy = find_copy
        self._is_stopping = is_stopping
        self.is_at_line_start = True
        self.is_broken = False
        """Whether the reader has left, as `head` does."""
        self.writing_since = math.inf
        """The monotonic time at which the current write began. A pager or Ctrl+S can block it for any time."""
        if os.isatty(target):
            self._reader, self.writer = os.openpty()
            settings = termios.tcgetattr(target)
            settings[_OUTPUT_FLAGS] &= ~termios.OPOST  # The real terminal translates the line ends.
            termios.tcsetattr(self.writer, termios.TCSANOW, settings)
            self.copy_window_size()
        else:
            self._reader, self.writer = os.pipe()
        self._end_reader, self._end_writer = os.pipe()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def copy_window_size(self) -> None:
        with suppress(OSError):
            fcntl.ioctl(self.writer, termios.TIOCSWINSZ, fcntl.ioctl(self._target, termios.TIOCGWINSZ, bytes(8)))

    def close(self) -> None:
        """Pass on the last output. Like the command itself, this waits for as long as the reader does."""
        os.close(self.writer)
        os.close(self._end_writer)
        self._thread.join()

    def _run(self) -> None:
        with using_terminal():
            has_writers = self._relay_until_end()
        if has_writers:  # They would fail at their next write.
            subprocess.Popen(
                ["cat"], stdin=self._reader, stdout=self._target, stderr=subprocess.DEVNULL, start_new_session=True
            )
        os.close(self._reader)

    def _relay_until_end(self) -> bool:
        """Returns whether processes that outlive the command may still write."""
        late_bytes = 0
        while late_bytes < LAST_BYTES:
            ready, _, _ = select.select([self._reader, self._end_reader], [], [])
            if self._reader not in ready:
                break
            try:
                chunk = os.read(self._reader, CHUNK_BYTES)
            except OSError:  # This is how a pseudoterminal ends.
                return False
            if not chunk:
                return False
            if self._end_reader in ready:
                late_bytes += len(chunk)
            self._copy(chunk)
            if not self.is_broken:
                self._write(chunk)
            if self.is_broken and not self._is_stopping():  # A save before a signal must not fail for lack of `tee`.
                return False
        return True

    def _copy(self, chunk: bytes) -> None:
        path = self._find_copy()
        if path is not None:
            with suppress(OSError):  # The command does not wait for an agent that is behind or gone.
                descriptor = os.open(path, os.O_WRONLY | os.O_NONBLOCK)
                try:
                    os.write(descriptor, chunk)
                finally:
                    os.close(descriptor)

    def _write(self, chunk: bytes) -> None:
        self.is_at_line_start = chunk.endswith(b"\n")
        self.writing_since = time.monotonic()
        while chunk:
            try:
                chunk = chunk[os.write(self._target, chunk) :]
            except BlockingIOError:
                select.select([], [self._target], [])
            except OSError as error:  # After a closed terminal or on a full disk, the training may go on.
                if error.errno == errno.EPIPE:
                    self.is_broken = True
                    time.sleep(SIGNAL_SECONDS)
                break
        self.writing_since = math.inf
