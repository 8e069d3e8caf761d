"""The container's original environment and stderr.

In a pod, the agent and the store command are started by agent/launcher.c, which hides the environment and redirects
stderr.
"""

import os
from collections.abc import Mapping
from contextlib import suppress

SAVED_PREFIX = "_CIUIC_SAVED_"
STDERR_FD_ENV = "_CIUIC_STDERR_FD"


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
