"""The container's original environment, stderr and termination message.

In a pod, the agent is started by agent/launcher.c, which hides the environment and redirects stderr.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from ciuic_store.redaction import redact_bytes

SAVED_PREFIX = "_CIUIC_SAVED_"
STDERR_FD_ENV = "_CIUIC_STDERR_FD"
TERMINATION_LOG = Path("/dev/termination-log")


def read_original_environ(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment that the launcher saved, or a copy of `environ` if the agent was started directly."""
    saved = {name.removeprefix(SAVED_PREFIX): value for name, value in environ.items() if name.startswith(SAVED_PREFIX)}
    return saved or dict(environ)


def restore_stderr() -> None:
    """Send stderr to the container's log again, and discard any loader warnings from the termination message."""
    if descriptor := os.environ.pop(STDERR_FD_ENV, None):
        with suppress(OSError):
            os.ftruncate(2, 0)
        os.dup2(int(descriptor), 2)
        os.close(int(descriptor))


def report_fatal_error(error: Exception) -> None:
    """Write an error to the file that the kubelet copies into the pod's status, if that file exists."""
    with suppress(OSError), TERMINATION_LOG.open("r+b") as file:
        file.write(redact_bytes(f"{type(error).__name__}: {error}".encode(errors="replace")))
        file.truncate()
