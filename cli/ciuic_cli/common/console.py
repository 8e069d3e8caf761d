"""Console output. Rich markup and emoji codes are disabled, so that text from jobs is printed unchanged."""

import os
import sys
from typing import Any

from rich.console import Console
from rich.text import Text

PIPE_WIDTH = 1000
"""Piped output uses this line width, so that it is neither wrapped nor truncated."""


def create_console(**options: Any) -> Console:
    stream = sys.stderr if options.get("stderr") else sys.stdout
    if (stream is None or not stream.isatty()) and "COLUMNS" not in os.environ:
        options = {"width": PIPE_WIDTH} | options
    return Console(highlight=False, markup=False, emoji=False, **options)


out, err = create_console(), create_console(stderr=True)


def print_hint(text: str) -> None:
    """Print a hint to standard error without wrapping it, so that a command in it can be copied."""
    err.print(Text(text, style="dim"), soft_wrap=True)


def print_warning(text: str) -> None:
    err.print(Text(f"warning: {text}", style="yellow"), soft_wrap=True)


def print_error(text: str) -> None:
    err.print(Text.assemble(("error: ", "bold red"), text), soft_wrap=True)
