"""Finds the results that a command has left on the pod's own disk, outside the directories that are stored anyway.

The search covers the working directory, the paths in the command's arguments, and the saves that the hook has reported.
A file is a result if its status has changed since the first training step, which leaves out downloaded data. Unlike the
modification time, that time is also new after `cp -p` or a rename. `result_filter.py` has the other conditions.
"""

import os
import re
import stat
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from ciuic.ipc.checkpoint_directory import STATE_PREFIX
from ciuic_agent.saves import result_filter
from ciuic_agent.saves.patterns import find_match, list_ancestors
from ciuic_agent.saves.periods import Period, is_early, is_written
from ciuic_store.parts import FileEntry, read_version_and_mode

MAX_FILES = 10_000
MAX_BYTES = 100 * 1024**3
MAX_SEARCHED_ENTRIES = 2_000_000
"""These three limits are for one pod."""
MAX_CROWD = 200
"""A directory with more new files holds samples or a cache, and not just the shards and settings of a model."""
_MODEL_FILE = re.compile(
    r"\.(safetensors|pt|pth|ckpt|bin|distcp|gguf|onnx|pkl|joblib|h5|keras|msgpack|pdparams|model)$"
)


class Place(NamedTuple):
    """A file or a directory to search."""

    path: str
    is_recursive: bool = True
    includes_startup: bool = False
    """Whether files from before an attempt's first step count too."""


@dataclass
class Findings:
    files: dict[str, FileEntry] = field(default_factory=dict)
    omitted: dict[str, str] = field(default_factory=dict)
    """The reason for each path that is left out."""


def is_result_time(changed_ns: int, periods: Sequence[Period], *, includes_startup: bool = False) -> bool:
    """Return whether a file that has changed at this time is a result. The periods are in ascending order."""
    return is_written(changed_ns, periods) and (includes_startup or not is_early(changed_ns, periods))


def search_places(
    places: Iterable[Place], periods: Sequence[Period], is_covered: Callable[[str], bool], excluded: Sequence[str]
) -> Findings:
    """Return the new files of some places, without looking at their content.

    `is_covered` is true for a file or directory that is kept in another way, and `excluded` has the user's patterns.
    """
    findings = Findings()
    foreign_paths = result_filter.list_foreign_paths()
    pending = deque((place, place.path) for place in sorted(places) if not is_covered(place.path))
    searched: set[Place] = set()
    entry_count = 0
    while pending:  # Breadth first, so that a large dataset cannot hide the files near the top.
        place, parent = pending.popleft()
        if place._replace(path=parent) in searched:
            continue
        searched.add(place._replace(path=parent))
        for path in _list_entries(parent):
            entry_count += 1
            if entry_count > MAX_SEARCHED_ENTRIES:
                findings.omitted[parent] = f"the search ends after {MAX_SEARCHED_ENTRIES:,} files"
                break
            if is_covered(path) or find_match(path.removeprefix(f"{place.path}/"), excluded) is not None:
                continue
            with suppress(OSError):
                status = os.lstat(path)
                if stat.S_ISDIR(status.st_mode):
                    if place.is_recursive and not result_filter.is_skipped_directory(path, foreign_paths):
                        pending.append((place, path))
                elif is_result_time(status.st_ctime_ns, periods, includes_startup=place.includes_startup):
                    add_file(findings, path)
    return findings


def _list_entries(path: str) -> Iterator[str]:
    """Yield the paths in a directory, or the path of a file."""
    try:
        with os.scandir(path) as entries:
            yield from (entry.path for entry in entries if not entry.name.startswith(STATE_PREFIX))
    except NotADirectoryError:
        yield path
    except OSError:
        return


def add_file(findings: Findings, path: str) -> None:
    """Add a path if it is a regular file or a link. Raises OSError."""
    version, mode = read_version_and_mode(path)
    printable = os.fsencode(path).decode(errors="replace")
    if version is not None and printable != path:  # An index can only hold UTF-8.
        findings.omitted[printable] = "its name is not valid UTF-8"
    elif version is not None and version.link == os.fsencode(version.link).decode(errors="replace"):
        findings.files[path] = FileEntry(version, mode=mode)


def select_files(found: Findings) -> Findings:
    """Return the files that hold no credential and fit into the limits, with the links that lead to them.

    Models come first with the files beside them, the newest first. The files of crowded directories come last.
    """
    regular = {path: entry for path, entry in found.files.items() if not entry.version.link}
    neighbors = Counter(path.rpartition("/")[0] for path in regular)
    model_times = {}
    for path, entry in sorted(regular.items(), key=lambda item: item[1].version.modified_ns):
        if _MODEL_FILE.search(path):
            model_times[path.rpartition("/")[0]] = entry.version.modified_ns

    def rank(path: str) -> tuple[bool, bool, int, bool, int]:
        directory = path.rpartition("/")[0]
        is_model = _MODEL_FILE.search(path) is not None
        is_crowded = neighbors[directory] > MAX_CROWD
        belongs_to_model = is_model or (directory in model_times and not is_crowded)
        newest_first = -regular[path].version.modified_ns
        return not belongs_to_model, is_crowded, -model_times.get(directory, 0), not is_model, newest_first

    selected = Findings(omitted=dict(found.omitted))
    free_bytes = MAX_BYTES
    for path in sorted(regular, key=rank):
        size_bytes = regular[path].version.size_bytes
        if reason := _find_obstacle(path, len(selected.files) < MAX_FILES and size_bytes <= free_bytes):
            selected.omitted[path] = reason
        else:
            selected.files[path] = regular[path]
            free_bytes -= size_bytes
    targets = selected.files.keys() | list_ancestors(selected.files)
    for path in sorted(found.files.keys() - regular.keys()):
        if len(selected.files) < MAX_FILES and os.path.realpath(path) in targets:
            selected.files[path] = found.files[path]
    return selected


def _find_obstacle(path: str, fits: bool) -> str:
    if not fits:
        return f"a pod stores at most {MAX_FILES:,} such files and {MAX_BYTES // 1024**3} GiB"
    try:
        return "it holds a credential" if result_filter.holds_credential(path) else ""
    except OSError:
        return "it cannot be read"
