"""Matches paths against the patterns of the user and the adapters. It guesses nothing; see `series.py` and `contents.py`."""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

from ciuic.hook.adapters import ADAPTERS, pytorch


def find_match(relative_path: str, patterns: Iterable[str]) -> str | None:
    """Return the outermost directory of a path, or the path itself, whose name or relative path matches a glob pattern."""
    components = relative_path.split("/")
    for pattern in patterns:
        for depth, component in enumerate(components, 1):
            prefix = "/".join(components[:depth])
            subject = prefix if "/" in pattern else component
            if fnmatchcase(subject, pattern):
                return prefix
    return None


def is_within(path: str, directory: str) -> bool:
    """Return whether a normalized path is `directory` or below it."""
    return path == directory or path.startswith(f"{directory}/")


def is_within_any(path: str, directories: Iterable[str]) -> bool:
    return any(is_within(path, directory) for directory in directories)


def is_pointer(path: str) -> bool:
    """Return whether a file only names the newest checkpoint."""
    return any(adapter.pointer_files and re.search(adapter.pointer_files, path) for adapter in ADAPTERS)


def is_private(path: str) -> bool:
    """Return whether only the rank that wrote a file reads it, unless the topology changes."""
    return any(adapter.private_files and re.search(adapter.private_files, path) for adapter in ADAPTERS)


def is_read_by_range(path: str, disabled_adapters: tuple[str, ...] = ()) -> bool:
    """Return whether an adapter requests the parts of a file that a rank needs."""
    enabled = (adapter for adapter in ADAPTERS if adapter.name not in disabled_adapters)
    return any(adapter.ranged_files and re.search(adapter.ranged_files, path) for adapter in enabled)


def is_read_on_demand(path: str, disabled_adapters: tuple[str, ...]) -> bool:
    """Return whether the framework that has written a file loads it in a way that the hook can wait in."""
    if pytorch.ADAPTER.name in disabled_adapters:
        return False
    enabled = (adapter for adapter in ADAPTERS if adapter.name not in disabled_adapters)
    return any(adapter.on_demand_files and re.search(adapter.on_demand_files, path) for adapter in enabled)


def is_unfinished(paths: list[str]) -> bool:
    """Return whether the files of a save show that a known framework has yet to write its last file."""
    return any(adapter.is_unfinished(paths) for adapter in ADAPTERS)
