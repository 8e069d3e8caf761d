"""The container's termination message."""

import os
from contextlib import suppress
from pathlib import Path

from ciuic_store.redaction import redact_bytes

TERMINATION_LOG = Path(os.environ.get("CIUIC_TERMINATION_PATH") or "/dev/termination-log")


def report_fatal_error(error: Exception) -> None:
    """Write an error to the file that the kubelet copies into the pod's status, if that file exists."""
    with suppress(OSError), TERMINATION_LOG.open("r+b") as file:
        file.write(redact_bytes(f"{type(error).__name__}: {error}".encode(errors="replace")))
        file.truncate()


def redact_termination_message(path: Path) -> None:
    """Redact what ranks have written to the file that the kubelet copies into the pod's status."""
    with suppress(OSError):
        path.write_bytes(redact_bytes(path.read_bytes()))
