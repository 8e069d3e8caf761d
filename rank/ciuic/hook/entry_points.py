"""Finds the adapters that installed packages name in the entry point group `ciuic.adapters`.

Every Python process looks for them. This module reads their files itself, because importing and asking
`importlib.metadata` takes many times as long. `make bench NAME=hook-overhead` measures both.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress

_SECTION = b"[ciuic.adapters]"
_ENTRY_POINT = r"(?m)^ *([\w.]+) *= *([\w.]+:[\w.]+)"


def list_distributions() -> Iterator[tuple[str, str]]:
    """Yield the parent and the name of each metadata directory, in the order in which Python searches for modules."""
    for directory in sys.path:
        with suppress(OSError):
            for name in os.listdir(directory or "."):  # noqa: PTH208 - pathlib would double the time
                if name.endswith((".dist-info", ".egg-info")):
                    yield directory or ".", name


def find_entry_points() -> dict[str, str]:
    """Return the `module:attribute` of each installed adapter by its name. This imports nothing."""
    found: dict[str, str] = {}
    for directory, name in list_distributions():
        try:
            with open(f"{directory}/{name}/entry_points.txt", "rb", buffering=0) as file:  # noqa: PTH123
                section = file.read().partition(_SECTION)[2].partition(b"\n[")[0]
        except OSError:
            continue
        if section:
            found = dict(re.findall(_ENTRY_POINT, section.decode(errors="replace"))) | found
    return found
