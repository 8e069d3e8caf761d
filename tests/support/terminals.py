"""Runs a line of bash as a person would, on a terminal or on pipes, and collects what it prints."""

import os
import signal
import subprocess
import termios
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.support.local_runs import TIMEOUT_SECONDS, build_environ

MARKER = "TEST_SESSION"
_LOCAL_FLAGS = 3


def wait_until(is_reached: Callable[[], object], describe: Callable[[], object] = str) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS / 2
    while not is_reached():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.05)


class Session:
    def __init__(self, directory: Path, line: str, is_terminal: bool) -> None:
        self.output = bytearray()
        self.errors = bytearray()
        """On a terminal, `output` has these too."""
        self._directory = directory
        self._is_terminal = is_terminal
        if is_terminal:
            self.keyboard, device = os.openpty()
            termios.tcsetwinsize(device, (31, 97))
            settings = termios.tcgetattr(device)
            # The place of an echo in the output, and what Ctrl+C discards, would depend on timing.
            settings[_LOCAL_FLAGS] = settings[_LOCAL_FLAGS] & ~termios.ECHO | termios.NOFLSH
            termios.tcsetattr(device, termios.TCSANOW, settings)
            stdin = stdout = stderr = device
            sources = [(os.dup(self.keyboard), self.output)]
        else:
            stdin, self.keyboard = os.pipe()
            output, stdout = os.pipe()
            errors, stderr = os.pipe()
            sources = [(output, self.output), (errors, self.errors)]
        command = ["env", "--default-signal", "setsid", *["--ctty"] * is_terminal, "bash", "-c", line]
        environ = build_environ({MARKER: str(directory), "TERM": "dumb"})
        self.process = subprocess.Popen(command, cwd=directory, env=environ, stdin=stdin, stdout=stdout, stderr=stderr)
        for descriptor in {stdin, stdout, stderr}:
            os.close(descriptor)
        self._readers = [threading.Thread(target=_collect, args=source, daemon=True) for source in sources]
        for reader in self._readers:
            reader.start()

    @property
    def text(self) -> str:
        return (self.output + self.errors).decode(errors="replace")

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in self.text or not self._readers[0].is_alive(), lambda: self.text)
        assert text in self.text

    def type(self, keys: str) -> None:
        os.write(self.keyboard, keys.encode())

    def interrupt(self) -> None:
        if self._is_terminal:
            self.type("\x03")
        else:
            os.killpg(self.process.pid, signal.SIGINT)

    def wait(self) -> int:
        """Wait for the shell and for the end of the output, and return the exit code."""
        wait_until(lambda: self.process.poll() is not None, lambda: self.text)
        wait_until(lambda: not any(reader.is_alive() for reader in self._readers), lambda: self.text)
        return self.process.returncode

    def list_processes(self) -> list[psutil.Process]:
        """Return what the shell has started, including what has left its session."""
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.environ().get(MARKER) == str(self._directory):
                    found.append(process)
        return found


def _collect(descriptor: int, collected: bytearray) -> None:
    with suppress(OSError):
        while chunk := os.read(descriptor, 65536):
            collected.extend(chunk)
    os.close(descriptor)


@contextmanager
def start_session(directory: Path, line: str, is_terminal: bool = True) -> Iterator[Session]:
    """Start a line of bash, and kill all of its processes when the block ends."""
    session = Session(directory, line, is_terminal)
    try:
        yield session
    finally:
        for process in session.list_processes():
            with suppress(psutil.Error):
                process.kill()
        session.process.wait()
        os.close(session.keyboard)
