"""Print messages, progress and errors to the terminal."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

STARTED = time.monotonic()
TAIL_LINES = 15  # An error shows this many lines of its log.
QUIET_SECONDS = 3.0  # Faster steps show no progress.
LOG_SECONDS = 30.0  # This is the interval between progress lines when stdout is not a terminal.


class Failure(Exception):
    """An error whose message states the cause and the remedy. If `log` is set, the end of that file is shown too."""

    def __init__(self, message: str, log: Path | None = None) -> None:
        super().__init__(message)
        self.log = log


def print_message(text: str) -> None:
    """Print a message prefixed with the seconds since the command started."""
    print(f"[{time.monotonic() - STARTED:6.1f}s] {text}", flush=True)


def tail(path: Path) -> str:
    """Return the last lines of a log file, indented, or a note that the file is missing or empty."""
    if not path.exists():
        return f"    ({path} does not exist)"
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - 64 * 1024))
        last = file.read().decode(errors="replace").splitlines()[-TAIL_LINES:]
    return "\n".join(f"    {line[:400]}" for line in last) or f"    ({path} is empty)"


def report(failure: Failure) -> None:
    """Print an error and the end of its log to stderr."""
    print(f"error: {failure}", file=sys.stderr)
    if failure.log is not None:
        print(f"Last lines of {failure.log}:\n{tail(failure.log)}", file=sys.stderr)
    sys.stderr.flush()


class Progress:
    """A progress indicator that updates one line on a terminal and prints periodic lines elsewhere."""

    def __init__(self, description: str) -> None:
        self.description = description
        self.started = time.monotonic()
        self._shown = self.started
        self._on_line = False

    @property
    def seconds(self) -> float:
        return time.monotonic() - self.started

    def tick(self, detail: str = "") -> None:
        """Update the indicator. The output is rate-limited."""
        now = time.monotonic()
        text = f"{self.description}: {detail}{', ' if detail else ''}{now - self.started:.0f} s"
        if sys.stdout.isatty():
            if now - self.started > QUIET_SECONDS and now - self._shown > 0.5:
                print(f"\r\033[K[{now - STARTED:6.1f}s] {text}", end="", flush=True)
                self._shown = now
                self._on_line = True
        elif now - self._shown > LOG_SECONDS:
            print_message(text)
            self._shown = now

    def close(self) -> None:
        if self._on_line:
            print("\r\033[K", end="", flush=True)


@contextmanager
def progress(description: str, quiet: bool = False) -> Iterator[Progress]:
    """Yield a progress indicator and print the duration on success. With `quiet`, print it only for slow steps."""
    step = Progress(description)
    try:
        yield step
    finally:
        step.close()
    if not quiet or step.seconds > QUIET_SECONDS:
        print_message(f"{description}: done in {step.seconds:.1f} s")


def run_logged(
    command: list[str], log: Path, step: Progress, cwd: Path | None = None, environment: dict[str, str] | None = None
) -> int:
    """Run a command with its output in `log`, show the latest line as progress, and return the exit code."""
    with log.open("w") as file:
        process = subprocess.Popen(command, stdout=file, stderr=subprocess.STDOUT, cwd=cwd, env=environment)
    try:
        while True:
            try:
                return process.wait(0.2)
            except subprocess.TimeoutExpired:
                step.tick(_read_last_line(log))
    finally:
        process.terminate()


def _read_last_line(log: Path) -> str:
    """Return the last nonempty line of a log, truncated to 100 characters."""
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - 2000))
        lines = [line.strip() for line in file.read().decode(errors="replace").splitlines() if line.strip()]
    return lines[-1][:100] if lines else ""
