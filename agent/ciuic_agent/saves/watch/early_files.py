"""Decides which early files are data, which a new pod downloads again. The functions are pure.

An *entry* is a file or a subdirectory of a place, or of a directory on the way to a save. Entries whose names differ
only in their numbers count as one. An entry is kept whole or not at all, and the largest ones go first.
"""

import posixpath
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from ciuic_store.parts import mask_numbers

MAX_EARLY_BYTES = 256 * 1024**2
MAX_EARLY_FILES = 2**16
"""Each file counts with at least this fraction of MAX_EARLY_BYTES."""
MAX_PENDING_BYTES = 4 * 1024**2
PENDING_SECONDS = 300.0
"""This lower limit lasts until the first step or for this long, while a download still looks like a small one."""


@dataclass
class Entry:
    is_file: bool
    early: list[str] = field(default_factory=list)
    pending: list[str] = field(default_factory=list)
    """The new files of the attempts that have yet to take a step."""
    later: list[str] = field(default_factory=list)
    early_bytes: int = 0
    pending_bytes: int = 0
    forgotten_count: int = 0
    """The number of its early files that are in no list, because the entry is data whatever the others have."""

    def add_bytes(self, size_bytes: int, *, is_pending: bool) -> None:
        if is_pending:
            self.pending_bytes += size_bytes
        else:
            self.early_bytes += size_bytes

    @property
    def room_bytes(self) -> int:
        return MAX_EARLY_BYTES - self.early_bytes - self.pending_bytes


def weigh(size_bytes: int) -> int:
    """Return the bytes with which a file counts toward a limit."""
    return max(size_bytes, MAX_EARLY_BYTES // MAX_EARLY_FILES)


def select_largest(amounts: Mapping[str, int], limit: int) -> list[str]:
    """Return the entries that must go so that the rest is within a limit, the largest first."""
    excess = sum(amounts.values()) - limit
    series: dict[tuple[str, str], list[str]] = {}
    for path in sorted(filter(amounts.get, amounts)) if excess > 0 else ():
        parent, name = posixpath.split(path)
        series.setdefault((parent, mask_numbers(name)), []).append(path)
    selected = []
    for paths in sorted(series.values(), key=lambda paths: -sum(amounts[path] for path in paths)):
        if excess > 0:
            selected += paths
            excess -= sum(amounts[path] for path in paths)
    return selected


def select_data(
    entries: Mapping[str, Entry], empty_files: Iterable[str], age_seconds: float
) -> tuple[list[str], list[str]]:
    """Return the entries that are data, and the new ones that may become data before the first step.

    An empty early file goes with them, because it may be a marker such as `data.done`. `age_seconds` is the time
    since the command has started.
    """
    new = {path: entry.pending_bytes for path, entry in entries.items() if not entry.early_bytes and not entry.later}
    known = {path: entry.early_bytes + entry.pending_bytes for path, entry in entries.items() if path not in new}
    data = select_largest(known, MAX_EARLY_BYTES)
    limit = MAX_PENDING_BYTES if age_seconds < PENDING_SECONDS else MAX_EARLY_BYTES
    pending = select_largest(new, min(limit, MAX_EARLY_BYTES))
    markers = {path for path in empty_files if path in entries and not entries[path].later}.difference(data, pending)
    if data:
        return data + sorted(markers), pending
    return data, pending + sorted(markers.intersection(new) if pending else ())


def list_inputs(entries: Mapping[str, Entry], common: Iterable[str], saves: Iterable[str]) -> set[str]:
    """Return the early files that have no later one beside them, and are therefore not published.

    In a `common` directory, such as the working directory, that also holds for its own files.
    """
    later = (path for path, entry in entries.items() if entry.is_file and entry.later)
    only_early = set(common).difference(map(posixpath.dirname, (*later, *saves)))
    inputs: set[str] = set()
    for path, entry in entries.items():
        if posixpath.dirname(path) in only_early if entry.is_file else not entry.later:
            inputs.update(entry.early, entry.pending)
    return inputs
