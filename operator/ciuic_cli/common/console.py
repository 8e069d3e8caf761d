"""Where the commands print. What jobs and scripts say is shown as it is: `[/usr/lib]` is no markup, `:x:` no picture."""

import os
import sys
from typing import Any

from rich.console import Console

PIPE_WIDTH = 1000
"""What is read by programs is neither wrapped nor cut."""


def console(**options: Any) -> Console:
    stream = sys.stderr if options.get("stderr") else sys.stdout
    if (stream is None or not stream.isatty()) and "COLUMNS" not in os.environ:
        options = {"width": PIPE_WIDTH} | options
    return Console(highlight=False, markup=False, emoji=False, **options)
