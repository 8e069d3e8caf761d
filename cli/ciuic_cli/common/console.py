"""Console output. Text from jobs cannot give commands to the terminal, or to Rich through markup and emoji codes.

Escape sequences can write to the clipboard, hide a link's target or rewrite earlier output. The consoles remove them
from everything that they print, and text that bypasses them must go through `remove_controls`.
"""

import logging
import os
import sys
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Any

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.text import Text

from ciuic_api.names import localize_commands
from ciuic_api.terminal import remove_controls
from deepseekjob.notices import logger

PIPE_WIDTH = 1000
"""Piped output uses this line width, so that it is neither wrapped nor truncated."""


class _SafeConsole(Console):
    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        for text, style, control in super().render(renderable, options):
            if style and style.link:
                style = style.update_link(None)
            if not control:
                text = remove_controls(text)
            yield Segment(text, style, control)


def create_console(**options: Any) -> Console:
    stream = sys.stderr if options.get("stderr") else sys.stdout
    if (stream is None or not stream.isatty()) and "COLUMNS" not in os.environ:
        options = {"width": PIPE_WIDTH} | options
    return _SafeConsole(highlight=False, markup=False, emoji=False, **options)


out = create_console()
err = create_console(stderr=True)


is_local = ContextVar("is_local", default=False)
"""Whether the current command is about local runs."""
hint_prefix = ContextVar("hint_prefix", default="")
"""The beginning of hints and warnings while they share standard error with a user's command."""
COMMAND_PREFIX = "DeepSeekJob: "
"""The hook begins its lines in the same way."""


def adapt_commands(text: str) -> str:
    return localize_commands(text) if is_local.get() else text


def print_line(text: str) -> None:
    """Print a line to standard output at once, without a style and without wrapping it."""
    print(remove_controls(text), flush=True)


def print_result(text: str | Text) -> None:
    """Print a sentence to standard output without wrapping it, so that a name or a URI in it can be copied."""
    out.print(text, soft_wrap=True)


def print_hint(text: str, style: str = "dim") -> None:
    """Print a hint to standard error without wrapping it, so that a command in it can be copied."""
    err.print(Text(hint_prefix.get() + adapt_commands(text), style=style), soft_wrap=True)


def print_warning(text: str) -> None:
    err.print(Text(f"{hint_prefix.get()}warning: {adapt_commands(text)}", style="yellow"), soft_wrap=True)


def print_error(text: str) -> None:
    err.print(Text.assemble(("error: ", "bold red"), adapt_commands(text)), soft_wrap=True)


class _NoticePrinter(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING:
            print_warning(record.getMessage())
        else:
            print_hint(record.getMessage())


def show_notices() -> None:
    """Print the hints and warnings of the Python client from now on."""
    logger.handlers = [_NoticePrinter()]
    logger.setLevel(logging.INFO)
