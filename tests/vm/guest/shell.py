"""Helpers for the programs that run inside the virtual machine."""

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
TIMEOUT_SECONDS = 900


def require_guest() -> None:
    """Exit unless this is the virtual machine, because the caller changes kernel settings."""
    if "deepseekjob.guest" not in Path("/proc/cmdline").read_text().split():
        sys.exit("This program only runs in the test virtual machine. Use `pytest tests/vm`.")


def run(script: str) -> None:
    """Run shell commands with their output on the console, and raise if one fails."""
    subprocess.run(["sh", "-ec", script], stdout=sys.stderr, check=True)


def wait_until(read: Callable[[], T | None]) -> T:
    """Return the first result of `read` that is true."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := read()):
        if time.monotonic() > deadline:
            raise TimeoutError
        time.sleep(1)
    return result
