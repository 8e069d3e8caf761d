"""Keeps the notices that concern only programmers away from the terminal of a local run.

These are deprecation warnings, and whatever a library warns about while it is imported. A rank writes them to its log
with a prefix that the terminal leaves out. An offline command has no log, and drops them.
"""

import logging
import sys
import traceback
import warnings
from typing import Any

from ciuic_api.pod_log import NOTICE_PREFIX

DEPRECATIONS = (DeprecationWarning, PendingDeprecationWarning, FutureWarning)


def redirect(*, has_log: bool) -> None:
    """Call this before the libraries are imported."""

    def write(source: str, text: object) -> None:
        if has_log:
            print(f"{NOTICE_PREFIX}{source}: {' '.join(str(text).split())}", file=sys.stderr, flush=True)

    class Logger(logging.Logger):
        def handle(self, record: logging.LogRecord) -> None:
            if record.levelno == logging.WARNING and _is_importing():
                write(self.name, record.getMessage())
            else:
                super().handle(record)

    def show_warning(message: Warning | str, category: type[Warning], filename: str, *_: Any, **__: Any) -> None:
        if issubclass(category, DEPRECATIONS) or _is_importing():
            write(f"{filename}: {category.__name__}", message)
        else:
            print(f"warning: {message}", file=sys.stderr, flush=True)

    logging.setLoggerClass(Logger)
    warnings.showwarning = show_warning


def _is_importing() -> bool:
    return any(frame.f_code.co_name == "_find_and_load" for frame, _ in traceback.walk_stack(None))
