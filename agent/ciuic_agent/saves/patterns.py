"""Matches paths against the patterns of the user and the adapters. No other name has a meaning."""

import re
from collections.abc import Container, Iterable, Sequence
from fnmatch import fnmatchcase

from ciuic.hook.adapters import ADAPTERS, pytorch

DEFAULT_MARKER = ".complete"
MAX_NAMED_FILES = 3
_POINTER_FILES = re.compile("|".join(adapter.pointer_files for adapter in ADAPTERS if adapter.pointer_files))


def find_match(relative_path: str, patterns: Iterable[str]) -> str | None:
    """Return the outermost directory of a path, or the path itself, whose name or relative path matches a glob
    pattern."""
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
    for directory in directories:  # noqa: SIM110 - it runs for each file, and mostly without any directory
        if is_within(path, directory):
            return True
    return False


def is_top_level(path: str) -> bool:
    """Return whether a normalized path is directly in `/`. As the directory of a save, that contains nothing else."""
    return path.rfind("/") == 0


def is_pointer(path: str) -> bool:
    """Return whether a file only names the newest checkpoint."""
    return _POINTER_FILES.search(path) is not None


def is_lock_file(path: str) -> bool:
    """Return whether a file may only say that a process is running. A copy from that time could block the next one."""
    return path.endswith((".lock", ".pid"))


def find_database(path: str) -> str | None:
    """Return the database to which SQLite would apply a file. It does not check that the two belong together."""
    if path.endswith(("-wal", "-shm", "-journal")):
        return path.rpartition("-")[0]
    return None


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


def find_container(path: str, candidates: Container[str]) -> str | None:
    """Return the one of many candidates that is an absolute path itself, or the innermost directory above it."""
    while path and path not in candidates:
        path = path.rpartition("/")[0]
    return path or None


def list_ancestors(paths: Iterable[str]) -> set[str]:
    """Return the directories above some absolute paths, except `/`."""
    ancestors: set[str] = set()
    for path in paths:
        while (path := path.rpartition("/")[0]) and path not in ancestors:
            ancestors.add(path)
    return ancestors


def list_numbers(names: Iterable[str]) -> list[int]:
    """Return the numbers in declared names."""
    return [int(digits) for name in names for digits in re.findall(r"\d{1,15}", name)]


def name_files(paths: Sequence[str]) -> str:
    names = ", ".join(paths[:MAX_NAMED_FILES])
    return f"{names} and {len(paths) - MAX_NAMED_FILES} more" if len(paths) > MAX_NAMED_FILES else names


class Declarations:
    """The saves that `checkpoint.pattern` and `checkpoint.completionMarker` declare. Paths are absolute."""

    def __init__(self, pattern: str | None, marker: str | None, roots: Container[str]) -> None:
        self.roots = roots
        self._marker = marker or DEFAULT_MARKER
        self.pattern = pattern or self._marker.rpartition("/")[0]
        """A marker such as `step-*/DONE` also names the directories of the saves."""

    def _split(self, path: str) -> tuple[str, str]:
        root = find_container(path, self.roots) or ""
        return root, path.removeprefix(f"{root}/")

    def find_entry(self, path: str) -> str | None:
        """Return the file or directory around a path that the pattern matches."""
        if not self.pattern:
            return None
        root, relative = self._split(path)
        match = find_match(relative, [self.pattern]) if root else None
        return f"{root}/{match}" if match else None

    def is_marker(self, path: str) -> bool:
        name = self._split(path)[1] if "/" in self._marker else path.rpartition("/")[2]
        return fnmatchcase(name, self._marker) and self.is_in_directory(path)

    def is_in_directory(self, path: str) -> bool:
        """Return whether a path is in a checkpoint directory, and not just in the working directory."""
        return find_container(path, self.roots) is not None

    def declares(self, path: str) -> bool:
        return self.is_marker(path) or self.find_entry(path) is not None
