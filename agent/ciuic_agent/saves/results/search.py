"""Finds the results that a command has left on the pod's own disk, outside the directories that are stored anyway.

The search covers the working directory, the paths in the command's arguments, a plain loop's output directories, and
the saves that the hook has reported. What the command has written there is a result, unless it is data or
`exclusions.py` rules it out.

Only early files (see `periods.py`) can be data. They are judged within a *top directory*, which is a place of the
search. The working directory and /tmp hold unrelated things, so each of their subdirectories is a top directory, and
their own files make another one. Early files are data if their top directory gets no later file, or if they are a part
of something that exceeds MAX_EARLY_BYTES: a file, a subdirectory, a numbered series of these, or all files of a type.
"""

import os
import posixpath
import stat
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from ciuic.ipc.checkpoint_directory import STATE_PREFIX
from ciuic_agent.saves import exclusions
from ciuic_agent.saves.patterns import find_container, find_match, is_within, list_ancestors
from ciuic_agent.saves.periods import MAX_EARLY_BYTES, Period, is_early, is_written
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.credential_files import has_credential_name
from ciuic_store.omissions import Cause, Omissions
from ciuic_store.parts import FileEntry, mask_numbers, read_version_and_mode
from ciuic_store.versions import is_model_file

MAX_FILES = 10_000
MAX_BYTES = 100 * 1024**3
MAX_SEARCHED_ENTRIES = 2_000_000
"""These three limits are for one pod. The saves that the hook has reported are exempt from them."""
MAX_CROWD = 200
"""A directory with more new files holds samples or a cache, and not just the shards and settings of a model."""


class Place(NamedTuple):
    """A file or a directory to search."""

    path: str
    is_recursive: bool = True
    is_shared: bool = False
    """Whether it holds unrelated things, as the working directory does."""


class Saves:
    """The files and directories that the hook has reported as saves. Of a model in shards, it reports only one."""

    def __init__(self, paths: Iterable[str] = ()) -> None:
        self.paths = set(paths)
        self._series = {(parent, mask_numbers(name)) for parent, name in map(posixpath.split, self.paths)}
        self._parents = {parent for parent, _ in self._series}

    def __contains__(self, path: str) -> bool:
        if not self.paths:
            return False
        parent, name = posixpath.split(path)
        is_shard = parent in self._parents and (parent, mask_numbers(name)) in self._series
        return is_shard or find_container(path, self.paths) is not None

    def is_in_directory(self, directory: str) -> bool:
        """Return whether a directory may have a save or a file of one as its entry."""
        return directory in self._parents or directory in self


@dataclass
class Findings:
    files: dict[str, FileEntry] = field(default_factory=dict)
    omitted: Omissions = field(default_factory=Omissions)


@dataclass
class _Series:
    """The early files in those entries of a top directory whose names differ only in their numbers."""

    first_entry: str
    size_bytes: int = 0
    sizes: dict[str, int] = field(default_factory=dict)
    """The size in bytes of each file. It stops growing once they are known to be data."""

    @property
    def is_data(self) -> bool:
        return self.size_bytes > MAX_EARLY_BYTES or len(self.sizes) > MAX_FILES


class EarlyFiles:
    """Tells the early files that are results from those that are data. It does not touch the disk."""

    def __init__(self, places: Collection[Place]) -> None:
        self._places = places
        self._tops: dict[str, set[str]] = {}
        self._series: dict[str, dict[str, _Series]] = defaultdict(dict)
        self._with_later_file: set[str] = set()
        self._count = 0

    def _list_tops(self, path: str) -> set[str]:
        """Return the top directories of a file. It has several if one place is within another."""
        parent = posixpath.dirname(path)
        if parent not in self._tops:
            tops = self._tops[parent] = set()
            for place in self._places:
                if parent == place.path:
                    tops.add(parent)
                elif place.is_recursive and is_within(parent, place.path):
                    tops.add(_find_entry(parent, place.path) if place.is_shared else place.path)
        return self._tops[parent]

    def note_later_file(self, path: str) -> None:
        self._with_later_file |= self._list_tops(path)

    def add(self, path: str, size_bytes: int) -> None:
        self._count += 1
        for top in self._list_tops(path) or [path]:
            known = self._series[top]
            entry = _find_entry(path, top)
            # A dataset may have millions of names that form no series.
            key = mask_numbers(entry) if len(known) < MAX_FILES else posixpath.splitext(entry)[1]
            series = known.setdefault(key, _Series(entry))
            if not series.is_data:
                series.size_bytes += size_bytes
                series.sizes[path] = size_bytes

    def select(self, omitted: Omissions) -> set[str]:
        """Return the results, and add the data to `omitted`."""
        results: set[str] = set()
        for top in self._with_later_file & self._series.keys():
            small = (series for series in self._series[top].values() if not series.is_data)
            results.update(_drop_large_types({path: size for series in small for path, size in series.sizes.items()}))
        entries = {series.first_entry for known in self._series.values() for series in known.values()}
        data = entries - results - list_ancestors(results)
        outermost = sorted(entry for entry in data if find_container(posixpath.dirname(entry), data) is None)
        omitted.add(Cause.DATA, *map(_make_printable, outermost), count=self._count - len(results))
        return results


def _find_entry(path: str, directory: str) -> str:
    """Return the entry of a directory that is a path or contains it."""
    end = path.find("/", len(directory) + 1)
    return path if end < 0 else path[:end]


def _drop_large_types(sizes: Mapping[str, int]) -> list[str]:
    """Return the files whose extension has at most MAX_EARLY_BYTES in all."""
    totals = Counter[str]()
    for path, size_bytes in sizes.items():
        totals[posixpath.splitext(path)[1]] += size_bytes
    return [path for path in sizes if totals[posixpath.splitext(path)[1]] <= MAX_EARLY_BYTES]


@dataclass
class Search:
    """One search of a pod's disk. Paths are absolute and resolved."""

    places: Collection[Place]
    periods: Sequence[Period]
    covered: Container[str] = ()
    """The files and directories that are kept in another way."""
    later_files: Iterable[str] = ()
    """The covered files that are not early."""
    excluded: Sequence[str] = ()
    """The user's patterns."""
    saves: Saves = field(default_factory=Saves)
    is_known_result: Callable[[str], bool] = lambda path: False
    """Whether a file counts even if it is early."""
    is_needed: Callable[[], bool] = lambda: True

    def find_files(self) -> Findings:
        """Return the results. Raises TransferCanceledError as soon as they are not needed."""
        findings = Findings()
        early = EarlyFiles(self.places)
        for path in self.later_files:
            early.note_later_file(path)
        for path, status in self._walk(findings.omitted):
            if not is_written(status.st_ctime_ns, self.periods):
                continue
            if is_early(status.st_ctime_ns, self.periods) and not self.is_known_result(path):
                early.add(path, status.st_size)
            elif _add_file(findings, path):
                early.note_later_file(path)
        for path in sorted(early.select(findings.omitted)):
            self._check_need()
            if not exclusions.is_secret_file(path):
                _add_file(findings, path)
            else:  # A login writes such a file, so it deserves no warning.
                findings.omitted.add(Cause.DATA, _make_printable(path))
        return findings

    def _check_need(self) -> None:
        if not self.is_needed():
            raise TransferCanceledError

    def _walk(self, omitted: Omissions) -> Iterator[tuple[str, os.stat_result]]:
        """Yield each file of the places once. Those near the top come first, so that a dataset cannot hide them."""
        foreign_paths = exclusions.list_foreign_paths()
        places = {place.path: place for place in sorted(self.places)}  # Of two with one path, the recursive one stays.
        pending = deque((place, path) for path, place in places.items() if not self._is_covered(path))
        seen: set[str] = set()  # A file is met twice only if it is a place, or in one that is not recursive.
        entry_count = 0
        while pending:
            place, parent = pending.popleft()
            self._check_need()
            for path in self._list_entries(parent, omitted):
                entry_count += 1
                if entry_count % 256 == 0:
                    self._check_need()
                if entry_count > MAX_SEARCHED_ENTRIES and path != parent and not self.saves.is_in_directory(parent):
                    omitted.add(Cause.SEARCH_LIMIT, _make_printable(parent))
                    break
                if self._is_covered(path) or find_match(path.removeprefix(f"{place.path}/"), self.excluded) is not None:
                    continue
                try:
                    status = os.lstat(path)
                except OSError:
                    continue
                if not stat.S_ISDIR(status.st_mode):
                    if path not in seen:
                        yield path, status
                    if path in places or not place.is_recursive:
                        seen.add(path)
                elif not place.is_recursive or (path in places and places[path].is_recursive):
                    continue
                elif not exclusions.is_skipped_directory(path, foreign_paths):
                    pending.append((place, path))
                elif path not in places and self._is_new_hidden_directory(path, status):
                    omitted.add(Cause.HIDDEN, _make_printable(path))

    def _is_covered(self, path: str) -> bool:
        return find_container(path, self.covered) is not None

    def _is_new_hidden_directory(self, path: str, status: os.stat_result) -> bool:
        is_hidden = posixpath.basename(path).startswith(".") and not exclusions.is_within_tool_directory(path)
        return is_hidden and is_written(status.st_ctime_ns, self.periods)

    def _list_entries(self, path: str, omitted: Omissions) -> Iterator[str]:
        """Yield the paths in a directory, or the path of a file."""
        try:
            with os.scandir(path) as entries:
                yield from (entry.path for entry in entries if not entry.name.startswith(STATE_PREFIX))
        except NotADirectoryError:
            yield path
        except OSError:
            with suppress(OSError):
                if is_written(os.lstat(path).st_ctime_ns, self.periods):
                    omitted.add(Cause.UNREADABLE, _make_printable(path))


def _make_printable(path: str) -> str:
    return os.fsencode(path).decode(errors="replace")


def _add_file(findings: Findings, path: str) -> bool:
    """Add a regular file or a link to the files or to the omissions, and return whether it is among the files."""
    try:
        version, mode = read_version_and_mode(path)
    except OSError:
        findings.omitted.add(Cause.UNREADABLE, _make_printable(path))
        return False
    if version is None:
        return False
    if _make_printable(path + version.link) != path + version.link:  # An index can only hold UTF-8.
        cause = Cause.ENCODING
    elif exclusions.is_secret_file(path):
        cause = Cause.CREDENTIAL_NAME if has_credential_name(path.lstrip("/")) else Cause.CORE_DUMP
    elif not version.link and not os.access(path, os.R_OK):
        cause = Cause.UNREADABLE
    else:
        findings.files[path] = FileEntry(version, mode=mode)
        return True
    findings.omitted.add(cause, _make_printable(path))
    return False


def select_files(found: Findings, saves: Saves) -> Findings:
    """Return the saves and the other files that fit into the limits, with the links that lead to them.

    Models come first with the files beside them, the newest first. The files of crowded directories come last.
    """
    regular = {path: entry for path, entry in found.files.items() if not entry.version.link}
    neighbors = Counter(path.rpartition("/")[0] for path in regular)
    model_times = {}
    for path, entry in sorted(regular.items(), key=lambda item: item[1].version.modified_ns):
        if is_model_file(path):
            model_times[path.rpartition("/")[0]] = entry.version.modified_ns

    def rank(path: str) -> tuple[bool, bool, int, bool, int]:
        directory = path.rpartition("/")[0]
        is_model = is_model_file(path)
        is_crowded = neighbors[directory] > MAX_CROWD
        belongs_to_model = is_model or (directory in model_times and not is_crowded)
        newest_first = -regular[path].version.modified_ns
        return not belongs_to_model, is_crowded, -model_times.get(directory, 0), not is_model, newest_first

    files = {path: entry for path, entry in regular.items() if path in saves}
    max_files = len(files) + MAX_FILES
    free_bytes = MAX_BYTES
    excess = []
    for path in sorted(regular.keys() - files.keys(), key=lambda path: (rank(path), path)):
        size_bytes = regular[path].version.size_bytes
        if len(files) < max_files and size_bytes <= free_bytes:
            files[path] = regular[path]
            free_bytes -= size_bytes
        else:
            excess.append(path)
    targets = files.keys() | list_ancestors(files)
    omitted = Omissions(found.omitted.list_all())
    for path in sorted(found.files.keys() - regular.keys()):
        if os.path.realpath(path) not in targets:
            omitted.add(Cause.LINK, path)
        elif len(files) < max_files:
            files[path] = found.files[path]
        else:
            excess.append(path)
    omitted.add(Cause.LIMIT, *excess)
    return Findings(files, omitted)
