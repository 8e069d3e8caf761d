"""Follows what a script changes in its directories, and composes checkpoints from that.

A *save* is the set of files that the script has changed and closed since the previous one. Its *main* files are the large
ones, and its *shape* is the set of their names and those of the files that follow them, without the step. A script usually
repeats the shape with each save.

A *checkpoint* is the save together with the newest version of all else that the run has written. Pointer files, a best model
and the outputs of earlier stages are therefore restored without any knowledge of the layout.

A *passive* file never makes or delays a save: one that grows by appending, a database, an image, or one that stays open.
"""

import enum
import math
import os
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Set
from dataclasses import dataclass
from typing import NamedTuple

from ciuic.ipc.checkpoint_directory import mask_timestamps
from ciuic_agent.directories.contents import Content, FileReader, Kind
from ciuic_agent.directories.names import find_match, is_pointer, is_within, is_within_any
from ciuic_agent.directories.series import Name, SeriesCatalog, get_template
from ciuic_store.archive import FileVersion, SeriesEvidence

SAVE_LEAD_NS = 2 * 10**9
"""Files that were written this long before the first main file are not part of the save."""
MAIN_FILE_FRACTION = 0.1
"""A main file has at least this fraction of the size of the save's largest file."""
NOISY_SCANS = 4
SMALL_FILE_BYTES = 1 << 20
"""A small file that has changed in NOISY_SCANS scans in a row is a progress report, and does not delay a save."""
STREAM_SECONDS = 10.0
STREAM_SECONDS_AFTER_STEP = 2.0
STREAM_BYTES_PER_SECOND = 1 << 20
"""A file that has been open or growing for one of these times, and at a lower rate, is a log and no save in progress."""

Listing = Mapping[str, FileVersion]
"""The version of each file by absolute path."""


def pick_files(files: Listing, paths: Iterable[str]) -> dict[str, FileVersion]:
    """Return those of the files that have one of these paths."""
    return {path: files[path] for path in paths if path in files}


def omit_files(files: Listing, paths: Container[str]) -> dict[str, FileVersion]:
    """Return those of the files that have none of these paths."""
    return {path: version for path, version in files.items() if path not in paths}


def select_unchanged(files: Listing, current: Listing) -> dict[str, FileVersion]:
    """Return those of the files that have the same version in `current`."""
    return {path: version for path, version in files.items() if current.get(path) == version}


def list_written_since(files: Listing, since_ns: float) -> set[str]:
    """Return the files that were modified at or after a time, and all links, because their time is unknown."""
    return {path for path, version in files.items() if version.link or version.modified_ns >= since_ns}


class Shape(enum.Enum):
    """The result of comparing the files of a save with those of the previous one."""

    SAME = enum.auto()
    INCOMPLETE = enum.auto()
    """The save lacks some files that the previous one had."""
    NEW = enum.auto()
    """The save is the first of its kind."""


class Writers(NamedTuple):
    """The activity of the processes on a volume right after its files were listed."""

    open_files: Set[str] = frozenset()
    is_probed: bool = True
    """Whether all pods have looked for open files since the last change."""
    steps: tuple[int, int] | None = None
    has_ended: bool = False
    was_killed: bool = False


class _BusyStart(NamedTuple):
    at: float
    size_bytes: int
    step: int


@dataclass
class _History:
    """How the script has treated one file in this attempt."""

    version: FileVersion
    content: Content
    sample: int | None
    has_rested: bool = False
    """Whether this version was seen closed and unchanged."""
    is_appended: bool = False
    is_rewritten: bool = False
    busy_since: _BusyStart | None = None
    """The scan since which the file has been open or growing."""
    is_stream: bool = False
    streak: int = 1
    """The number of scans in a row that have found the file changed."""


class ChangeTracker:
    """The changes of one attempt on one volume. Pass each scan to `observe`, and each staged save to `accept`."""

    def __init__(self, reader: FileReader, pattern: str | None = None) -> None:
        """`pattern` is `checkpoint.pattern`. Only the files that it matches can then be main files."""
        self.reader, self.pattern = reader, pattern
        self.catalog = SeriesCatalog()
        self._roots: list[str] = []
        self._known: dict[str, FileVersion] = {}
        """The files that need no further attention."""
        self._histories: dict[str, _History] = {}
        self._earlier: dict[str, set[str]] = {}
        """The relative paths of the previous save, by template. New files are compared with them."""
        self._rewritten_templates: set[str] = set()
        self._shape: set[str] | None = None
        """The files of the previous save that the next one is expected to repeat."""
        self._open_files: Set[str] = frozenset()
        self.listing: Listing = {}
        self.changes: dict[str, FileVersion] = {}
        self.passive: dict[str, FileVersion] = {}
        self.closed: dict[str, FileVersion] = {}
        """The changed files that were seen closed while the ranks ran. A kill closes unfinished files too."""
        self.superseded: dict[str, FileVersion] = {}
        """The intact files of a save that was never accepted, once the next one has begun."""
        self.changed_at = -math.inf
        self.is_settled = True
        """Whether the last two scans have found the same changes."""
        self.is_repeated = False
        self.files: dict[str, FileVersion] = {}
        """The files that the next checkpoint carries unless they are replaced."""
        self.saved: frozenset[str] = frozenset()
        """The files of the previous save, which may be the restored one."""
        self.main: dict[str, FileVersion] = {}
        """The main files of that save."""

    def add_root(self, root: str) -> None:
        """Add a watched directory. The names in it are interpreted relative to it."""
        self._roots.append(root)

    def add_existing(self, files: Listing) -> None:
        """Take note of files that are older than the attempt, and are therefore no changes."""
        self._known = {**files, **self._known}

    def add_restored(self, files: Listing, saved: Set[str]) -> None:
        """Continue from a restored checkpoint. Call this before reads of its files are monitored."""
        for path in saved:
            self._record_version(path, files[path], None)
        self.accept({**self.files, **files}, saved, {})

    # --- Names and contents ---

    def parse(self, path: str) -> Name:
        """Interpret an absolute path. The entry, series and pattern of the result are absolute too."""
        root, relative = self._split(path)
        name, prefix = self.catalog.parse(relative), mask_timestamps(root)
        return name._replace(
            entry=f"{root}/{name.entry}", series=f"{prefix}/{name.series}", pattern=f"{prefix}/{name.pattern}"
        )

    def _split(self, path: str) -> tuple[str, str]:
        """Return the innermost watched directory that contains a path, and the path relative to it."""
        root = max((root for root in self._roots if is_within(path, root)), key=len, default="")
        return root, path[len(root) + 1 :]

    def relativize(self, path: str) -> str:
        return self._split(path)[1]

    def is_numbered(self, path: str) -> bool:
        """Return whether a file is in an entry of a series."""
        return self.catalog.parse(self.relativize(path)).evidence > SeriesEvidence.NONE

    def find_named_entry(self, path: str) -> str | None:
        """Return the file or directory around a path that `checkpoint.pattern` matches."""
        if not self.pattern:
            return None
        root, relative = self._split(path)
        match = find_match(relative, [self.pattern])
        return f"{root}/{match}" if match else None

    def get_kind(self, path: str) -> Kind:
        """Return what a file holds. One that this attempt has not written counts as binary."""
        history = self._histories.get(path)
        return history.content.kind if history else Kind.BINARY

    def is_recurring(self, path: str) -> bool:
        """Return whether a file has replaced an earlier version of itself, or follows one in a series."""
        history = self._histories.get(path)
        return (history is not None and history.is_rewritten) or self.is_numbered(path)

    def list_patterns(self, paths: Iterable[str]) -> set[str]:
        """Return the names of files without their step, which are the same in each save."""
        return {self.parse(path).pattern for path in paths}

    def repeats_main(self, paths: Iterable[str]) -> bool:
        """Return whether one of the files has the pattern of a main file of the previous save."""
        return not self.list_patterns(paths).isdisjoint(self.list_patterns(self.main))

    # --- Scans ---

    def observe(self, listing: Listing, writers: Writers, now: float) -> None:
        """Record a scan: learn from the names of new files, classify the changed ones, and note which have come to rest."""
        touched = {path: version for path, version in listing.items() if self._known.get(path) != version}
        created = {path for path in touched if path not in self._known and path not in self._histories}
        self._histories = {path: history for path, history in self._histories.items() if path in listing}
        self._learn_series(created, writers)
        for path, version in touched.items():
            self._follow_file(path, version, writers, now)

        self.passive = pick_files(touched, filter(self._is_passive, touched))
        changes = omit_files(touched, self.passive)
        candidates = (changes.keys() | self.changes.keys()) - self.passive.keys()
        changed_since_scan = {path for path in candidates if changes.get(path) != self.changes.get(path)}
        self.listing, self.changes, self._open_files = listing, changes, writers.open_files

        self.closed = omit_files(self.closed, self.passive)
        if changed_since_scan and self._has_next_save_begun(changed_since_scan, created & changes.keys()):
            self._learn_from_closed_files()
        self.is_settled = changed_since_scan <= self._list_noisy()
        if not self.is_settled:
            self.changed_at = now
        if not writers.was_killed:
            self.closed = self.list_finished()

    def _learn_series(self, created: Set[str], writers: Writers) -> None:
        """Compare new files with the previous save. One file of each template is enough, however many ranks there are."""
        evidence = SeriesEvidence.PAUSE if writers.steps is None else SeriesEvidence.TRAINING
        paths = sorted(map(self.relativize, created), reverse=True)
        examples = {get_template(path): path for path in paths}
        for template, path in examples.items():
            if template not in self._rewritten_templates:
                self.catalog.compare(path, self._earlier.get(template, ()), evidence)

    def learn_step(self, paths: Iterable[str], steps: range) -> None:
        """Learn which number of a save is its step. In a path that the previous save had too, one matches only by chance."""
        repeated = set(map(mask_timestamps, self.saved))
        new = [self.relativize(path) for path in paths if mask_timestamps(path) not in repeated]
        self.catalog.learn_step(new, steps)

    def _follow_file(self, path: str, version: FileVersion, writers: Writers, now: float) -> None:
        """Update the history of a file that differs from the previous checkpoint."""
        history, is_open = self._histories.get(path), path in writers.open_files
        has_grown = False
        if history is not None and history.version == version:
            history.streak = 0
            history.has_rested |= writers.is_probed and not is_open
        else:
            history, has_grown = self._record_version(path, version, history)
        if writers.has_ended:
            history.is_stream |= has_grown and history.content.kind is Kind.LINES
        elif is_open or has_grown:
            _, highest_step = writers.steps or (0, 0)
            history.busy_since = history.busy_since or _BusyStart(now, version.size_bytes, highest_step)
            history.is_stream = self._is_stream(path, history, writers, now)
        elif writers.is_probed:
            history.busy_since, history.is_stream = None, False

    def _record_version(self, path: str, version: FileVersion, before: _History | None) -> tuple[_History, bool]:
        """Read a file that has changed. Returns its history, and whether it has only grown since the last scan."""
        if version.link:
            self._histories[path] = _History(version, Content(Kind.VALUE), None)
            return self._histories[path], False
        history = _History(version, self.reader.read_content(path), self.reader.read_sample(path, version.size_bytes))
        self._histories[path] = history
        if before is None:
            return history, False
        old_bytes = before.version.size_bytes
        has_grown = version.size_bytes > old_bytes and self.reader.read_sample(path, old_bytes) == before.sample
        was_finished = old_bytes > 0 and (before.has_rested or self._known.get(path) == before.version)
        if not was_finished:
            history.streak = before.streak + 1
        history.is_rewritten = before.is_rewritten
        history.busy_since, history.is_stream = before.busy_since, before.is_stream
        if has_grown:
            history.is_appended = before.is_appended or (was_finished and not before.is_rewritten)
        elif was_finished or before.is_appended:
            self._note_rewrite(path, history)
        return history, has_grown

    def _note_rewrite(self, path: str, history: _History) -> None:
        """Record that a file was replaced, which shows that the numbers in its path do not count saves."""
        history.is_rewritten = True
        is_side_file = self.parse(path).entry != path and history.version.size_bytes and path not in self.main
        if is_side_file and history.content.kind in (Kind.JSON, Kind.LINES):
            return  # A script may update a metric in an old save.
        relative = self.relativize(path)
        self._rewritten_templates.add(get_template(relative))
        self.catalog.forget(relative)

    def _is_stream(self, path: str, history: _History, writers: Writers, now: float) -> bool:
        """Return whether a file that is open or growing is a log, and no save in progress."""
        start = history.busy_since
        if start is None or self.find_named_entry(path) or self.repeats_main([path]):
            return False
        if history.content.kind is Kind.LINES:
            return True
        has_stepped = writers.steps is not None and writers.steps[0] > start.step
        needed_seconds = STREAM_SECONDS_AFTER_STEP if has_stepped else STREAM_SECONDS
        busy_seconds = now - start.at
        is_slow = history.version.size_bytes - start.size_bytes < STREAM_BYTES_PER_SECOND * busy_seconds
        return is_slow and busy_seconds >= needed_seconds

    def _is_passive(self, path: str) -> bool:
        history = self._histories[path]
        return history.is_appended or history.is_stream or history.content.kind in (Kind.DATABASE, Kind.MEDIA)

    def _list_noisy(self) -> set[str]:
        """Return the small files that the script rewrites too often for a save, such as its latest metrics."""
        sizes = [version.size_bytes for version in (*self.main.values(), *self.changes.values())]
        minor_bytes = MAIN_FILE_FRACTION * max(sizes, default=0)
        noisy = set()
        for path, version in self.changes.items():
            history = self._histories[path]
            is_text = history.content.kind in (Kind.JSON, Kind.LINES)
            is_report = is_text and history.is_rewritten and version.size_bytes < minor_bytes
            is_frequent = history.streak >= NOISY_SCANS and history.busy_since is None
            if version.size_bytes < SMALL_FILE_BYTES and (is_report or is_frequent) and not self.is_numbered(path):
                noisy.add(path)
        return noisy

    def mark_boundary(self, paths: Iterable[str]) -> None:
        """Record that files belong to an earlier save than any that the script creates from now on."""
        by_template: dict[str, set[str]] = {}
        for relative in map(self.relativize, paths):
            by_template.setdefault(get_template(relative), set()).add(relative)
        self._earlier |= by_template

    def _has_next_save_begun(self, changed: Set[str], created: Set[str]) -> bool:
        """Return whether the latest changes follow the closed main files in their series, or overwrite one of them."""
        main = self.select_main(self.closed)
        names = [self.parse(path) for path in main if self.is_numbered(path)]
        if names:
            series = {name.series for name in names}
            entries = {(name.series, name.number) for name in names}
            new_names = map(self.parse, created)
            return any(name.series in series and (name.series, name.number) not in entries for name in new_names)
        histories = [self._histories[path] for path in changed & main.keys() & self.changes.keys()]
        return any(history.is_rewritten and history.streak == 1 for history in histories)

    def _learn_from_closed_files(self) -> None:
        """Take the shape from a save that has ended before anything showed that it was complete."""
        ended = pick_files(self.closed, self.select_save(self.closed))
        if not self.main or self.repeats_main(ended):
            self._shape, self.is_repeated = self._measure_shape(ended), True
        intact = select_unchanged(self.closed, self.changes)
        if ended.keys() <= intact.keys() and any(map(self.is_numbered, ended)):
            self.superseded = intact
        self.absorb(intact)
        self.closed = {}

    def absorb(self, files: Listing) -> None:
        """Stop treating files as changes. The next checkpoint carries them unless they are replaced."""
        self._known |= files
        self.files |= files
        self.changes = omit_files(self.changes, files)
        self.closed = pick_files(self.closed, self.changes)
        self.mark_boundary(files)

    def list_state(self) -> set[str]:
        """Return the changed files that may be a save."""
        return self.changes.keys() - self._list_noisy()

    def list_finished(self) -> dict[str, FileVersion]:
        """Return the changed files that are not open."""
        return omit_files(self.changes, self._open_files)

    def list_newer(self, number: int | None) -> set[str]:
        """Return the changed files that belong to a later save than the one with this number."""
        if number is None:
            return set()
        return {path for path in self.changes if self.is_numbered(path) and self.parse(path).number > number}

    def is_emptied(self, path: str) -> bool:
        """Return whether a file has been truncated for a write that has not happened."""
        version = self.listing[path]
        if version.size_bytes or version.link:
            return False
        if path in self._known:
            return self._known[path].size_bytes > 0
        return is_pointer(path)

    def has_usual_size(self, path: str) -> bool:
        """Return whether a file is at least as large as those of the same pattern in the previous save."""
        pattern, previous = self.parse(path).pattern, pick_files(self.files, self.saved)
        sizes = [version.size_bytes for other, version in previous.items() if self.parse(other).pattern == pattern]
        return self.listing[path].size_bytes >= max(sizes, default=math.inf)

    # --- Saves and checkpoints ---

    def select_main(self, files: Listing) -> dict[str, FileVersion]:
        """Return the files that hold the state, as opposed to pointers, markers, metadata and the best model."""
        data = {path for path, version in files.items() if version.size_bytes and not is_pointer(path)}
        if self.pattern is not None:
            data = set(filter(self.find_named_entry, data))
        # Each preference applies only if it leaves a file.
        data = {path for path in data if self.get_kind(path) is Kind.BINARY} or data
        data = {path for path in data if self.get_kind(path) is not Kind.LINES} or data
        data = {path for path in data if not _is_best(path)} or data
        largest_bytes = max((files[path].size_bytes for path in data), default=0)
        return {path: files[path] for path in data if files[path].size_bytes >= MAIN_FILE_FRACTION * largest_bytes}

    def select_save(self, changes: Listing) -> set[str]:
        """Separate the newest save from what was written before it, such as a configuration or prepared data."""
        newest = self._drop_older_entries(changes, SeriesEvidence.PAUSE)
        main = self.select_main(newest)
        if not main:
            return set()
        leading = list(filter(self.is_numbered, main)) or list(main)
        began_ns = min(main[path].modified_ns for path in leading) - SAVE_LEAD_NS
        entries = {self.parse(path).entry for path in leading}
        return list_written_since(newest, began_ns) | {path for path in newest if self.parse(path).entry in entries}

    def _drop_older_entries(self, files: Listing, evidence: SeriesEvidence) -> dict[str, FileVersion]:
        """Keep only the most recently written number of each series for which there is this much evidence."""
        names = {path: self.parse(path) for path in files}
        newest: dict[str, tuple[int, int]] = {}
        for path, name in names.items():
            candidate = files[path].modified_ns // SAVE_LEAD_NS, name.number
            newest[name.series] = max(candidate, newest.get(name.series, candidate))
        older = set()
        for path, name in names.items():
            _, newest_number = newest[name.series]
            if name.evidence >= evidence and name.number != newest_number:
                older.add(path)
        return omit_files(files, older)

    def _measure_shape(self, files: Listing) -> set[str]:
        """Return the main files and those that came after them, which a save in progress may lack."""
        main = self.select_main(files)
        began_ns = min((version.modified_ns for version in main.values()), default=0)
        shape = set(main)
        for path in list_written_since(files, began_ns) - self.passive.keys() - self._list_noisy():
            may_be_log = self.get_kind(path) is Kind.LINES and not (is_pointer(path) or self.is_numbered(path))
            if not (may_be_log or _is_best(path)):
                shape.add(path)
        return shape

    def compare_shape(self, selected: Set[str]) -> Shape:
        """Compare the files of a save with those of the previous one."""
        if self._shape is None:
            return Shape.NEW
        names = [self.parse(path) for path in selected]
        expected = Counter(self.parse(path).pattern for path in self._shape)
        missing = expected - Counter(name.pattern for name in names)
        # A file of the previous save may have turned out to be a log.
        if not missing or missing.keys() <= self.list_patterns(self.passive) - self.list_patterns(self.main):
            return Shape.SAME
        series = {name.series for name in names}
        if not selected or any(is_within_any(pattern, series) for pattern in expected):
            return Shape.INCOMPLETE
        return Shape.NEW

    def compose(
        self, saved: Set[str], consumed: Listing, kept: tuple[str, ...], *, is_training_state: bool
    ) -> dict[str, FileVersion]:
        """Return the files of the checkpoint that a save completes.

        `consumed` are all changes that it accounts for. `kept` are older checkpoints that it must include too. Training
        state does without logs. Other state may refer to them, as an offset refers to a file of results.
        """
        candidates = select_unchanged(self.files, self.listing)
        candidates |= consumed
        if not is_training_state:
            candidates |= self.passive
        newest = self._drop_older_entries(omit_files(candidates, saved), SeriesEvidence.TRAINING)
        replaced_series = set()
        for name in map(self.parse, saved):
            # Without a number, the same series means the same path except for a timestamp.
            if name.evidence >= SeriesEvidence.TRAINING or (is_training_state and not name.evidence):
                replaced_series.add(name.series)

        files = {}
        for path, version in self.listing.items():
            if path in saved or (path in newest and self.parse(path).series not in replaced_series):
                files[path] = version
            elif is_within_any(path, kept) and self._known.get(path, version) == version:
                # A restored copy of another pod's file may be outdated, unless its name has a number.
                is_current = path in candidates or self.is_numbered(path)
                if is_current:
                    files[path] = version
        return files

    def choose_name(self, main: Listing, saved: Set[str]) -> str:
        """Return the path that a script must load to resume from a save with these main files."""
        sizes: Counter[str] = Counter()
        for path, version in main.items():
            if entry := self.find_named_entry(path):
                sizes[entry] += version.size_bytes
            elif self.is_numbered(path):
                sizes[self.parse(path).entry] += version.size_bytes
        if sizes:
            return max(sizes, key=lambda entry: (self.parse(entry).evidence, sizes[entry], entry))
        return os.path.commonpath(self._list_loaded_files(main, saved) or self._roots[-1:])

    def _list_loaded_files(self, main: Listing, saved: Set[str]) -> list[str]:
        """Return the main files of a save and the binary files beside them. Of several hard links, the shortest stays."""
        folders = {path.rpartition("/")[0] for path in main}
        by_inode: dict[int | str, str] = {}
        for path in sorted(saved, key=len, reverse=True):
            folder, _, name = path.rpartition("/")
            is_sibling = folder in folders and self.get_kind(path) is Kind.BINARY and not _is_best(path)
            if (path in main or is_sibling) and not name.startswith("."):
                inode = self._histories[path].content.inode if path in self._histories else 0
                by_inode[inode or path] = path
        return list(by_inode.values())

    def accept(self, files: Listing, saved: Set[str], consumed: Listing) -> None:
        """Continue from a checkpoint that was staged or restored. Its save becomes the previous one."""
        saved_files = pick_files(files, saved)
        self.main = self.select_main(saved_files)
        self._shape = self._measure_shape(saved_files)
        self.absorb(consumed)
        if consumed:  # A restored checkpoint precedes the first listing.
            self._known = pick_files(self._known, self.listing)
        self.files = omit_files(files, self.passive.keys() - saved)
        self.saved, self.superseded = frozenset(saved), {}
        self.mark_boundary(saved)


def _is_best(path: str) -> bool:
    """Return whether a file's own name marks it as a copy that only some saves write. This only ranks the files of a save."""
    return "best" in path.rpartition("/")[2].lower()
