"""Finds what the command writes on the pod's own disk, besides its saves and the directories that the job owns.

The *places* are the working directory, the paths in the arguments, the output directories and the directories of saved
models. Their files are stored and restored with the checkpoints, but never make one. `walker.py` lists them, and
`early_files.py` takes the data out. The result is `Disk.found`, which every scan adds to its listing.

A volume is never searched, because a change there says nothing about who has made it.
"""

import math
import os
import posixpath
import sys
import tempfile
from collections import Counter, deque
from collections.abc import Collection, Container, Iterable, Sequence, Set
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from ciuic.protocol.records import Finding
from ciuic.protocol.units import format_bytes
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.saves import exclusions
from ciuic_agent.saves.disk import MAX_FILES, Disk, Listing, is_on_network_mount
from ciuic_agent.saves.named_paths import list_named_paths
from ciuic_agent.saves.patterns import MAX_NAMED_FILES, find_container, list_ancestors, name_files
from ciuic_agent.saves.periods import Period, PeriodLog, is_early, is_written
from ciuic_agent.saves.restore.plan import RestorePlan
from ciuic_agent.saves.watch import early_files
from ciuic_agent.saves.watch.early_files import Entry
from ciuic_agent.saves.watch.walker import Directory, File, Walker
from ciuic_api.names import AGENT_PATH
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import Directive
from ciuic_store.omissions import Cause, Omission, Omissions, describe_omission
from ciuic_store.parts import DEFAULT_MODE, CheckpointPart, FileEntry, FileVersion, Places, mask_numbers

MAX_WALKED_ENTRIES = 2_000_000
_SYSTEM_PATHS = ("/proc", "/sys", "/dev", AGENT_PATH)


class _Verdict(NamedTuple):
    version: FileVersion
    is_early: bool


class FoundFiles:
    """The found files of one disk, across the attempts of a run. The methods block on the disk."""

    def __init__(
        self,
        config: AgentConfig,
        disk: Disk,
        periods: PeriodLog,
        working_directory: str,
        own_directories: Iterable[Path],
    ) -> None:
        """`own_directories` are those of the agent."""
        self._config = config
        self._disk = disk
        self.periods = periods
        self.working_directory = os.path.realpath(working_directory)
        self.named = list_named_paths(config.command, self.working_directory)
        temporary = {"/tmp", os.path.realpath(tempfile.gettempdir())}
        self._flat = {"/", *(temporary - {self.working_directory, *self.named})}
        """The places whose subdirectories belong to other programs."""
        common = {self.working_directory, os.path.realpath(os.path.expanduser("~")), *temporary}  # noqa: PTH111 - it never raises
        self.common = {"/", *common, *list_ancestors(common)}
        """The directories that hold unrelated things."""
        self._barriers = {*_SYSTEM_PATHS, *map(os.path.realpath, own_directories), *config.persistent_paths}
        self.walker = Walker(disk, self._is_own)
        self._is_enabled = config.store is not None and not disk.is_persistent("/")
        self._run_start = -1
        self._started_at = math.inf
        self._periods: Sequence[Period] = ()
        self.findings: tuple[Finding, ...] = ()
        self.omitted_text = ""
        """These two describe what is left out. Other threads may read them."""

    def begin(self, directive: Directive, plan: RestorePlan | None) -> None:
        """Take over what a restore has brought, before the watcher of an attempt lists anything."""
        own = plan.parts.get(directive.slot) if plan else None
        stored = own.places if own else None
        if directive.run_start != self._run_start:
            self._run_start = directive.run_start
            self._verdicts: dict[str, _Verdict] = {}
            self._models: set[str] = set()
            self._restored_directories: Container[str] = plan.directories if plan else ()
            self._held_back = dict(plan.held_back) if plan else {}
            self._stored = stored or Places()
            has_earlier_pod = directive.attempt > max(1, directive.run_start) and self._is_enabled
            is_clean = has_earlier_pod and directive.restore is None
            self._first_attempt = directive.attempt if is_clean else self._stored.first_attempt
            has_saved_step = plan is not None and (plan.part.observed_step or plan.part.saved_step)
            self._has_stepped = self._stored.has_stepped or bool(has_saved_step)
            self._places = Places(working_directory=self.working_directory)
            self._had_files = False
            self._inputs: Container[str] = ()
            self._early: Container[str] = ()
            self._saved: Container[str] = ()
        for path, file in plan.files.items() if plan else ():
            if file.entry.is_found and file.is_own:
                self._verdicts.setdefault(path, _Verdict(file.entry.version, file.entry.is_early))
        self.collect(0.0, is_full=True)
        self._started_at = math.inf

    def has_data(self, directory: str) -> bool:
        """Return whether a framework's new directory has so much that the job must not own it whole."""
        if not self._is_enabled or self._disk.is_persistent(directory):
            return False
        files = (file for listed in self.walker.walk(directory) for file in listed.files.values())
        totals = accumulate(early_files.weigh(file.version.size_bytes) for file in files)
        return any(total > early_files.MAX_EARLY_BYTES for total in totals)

    def _is_own(self, path: str, version: FileVersion | None, changed_ns: int) -> bool:
        if version is not None and self._disk.journal.copies.get(path) == version:
            return False
        is_restored = path in self._verdicts and self._verdicts[path].version == version
        return is_restored or is_written(changed_ns, self._periods)

    # --- Collecting ---

    def collect(
        self,
        now: float,
        *,
        models: Iterable[str] = (),
        upcoming: Collection[str] = (),
        is_full: bool = False,
        ending: Ending | None = None,
        has_model: bool = False,
    ) -> None:
        """Update `Disk.found`.

        Args:
            now: The monotonic time.
            models: Saves that the hook has reported outside the watched directories.
            upcoming: Directories such as `step-20` whose save has yet to begin. They are left out.
            is_full: Whether every directory must be read again.
            ending: How the command has ended, if it has.
            has_model: Whether it has loaded PyTorch. If it then fails before a step, it has only downloaded its inputs.
        """
        disk = self._disk
        self._periods = periods = self.periods.read()
        if not self._is_enabled or not (periods or self._verdicts):
            return
        has_stepped = bool(periods) and periods[-1].stepped_ns > 0
        self._has_stepped |= has_stepped
        was_to_train = ending is not Ending.SUCCEEDED and (has_model or self._has_stepped)
        is_stepless = ending is not None and not has_stepped and not was_to_train
        if is_stepless and not self._has_stepped:
            self._verdicts = {path: item._replace(is_early=False) for path, item in self._verdicts.items()}
        if periods and not has_stepped and not is_stepless:
            periods = (*periods[:-1], periods[-1]._replace(stepped_ns=sys.maxsize))
        self._models = set(filter(os.path.lexists, self._models.union(models)))
        disk.places = self._list_places()
        self.walker.begin(now, is_full=is_full)
        pending_ns = sys.maxsize
        if not has_stepped and (ending is None or self._has_stepped):
            pending_ns = max((period.stepped_ns for period in self._periods), default=0)
        walk = _Walk(self, periods, disk.journal.written, self._models, pending_ns, is_stepless=is_stepless)
        stops = {*self._barriers, *upcoming, *disk.journal.written, disk.workspace}
        stops.update(root for root, is_whole in disk.journal.roots.items() if is_whole)
        for place in sorted(disk.places):
            if find_container(place, stops) is None:
                walk.add_place(place, stops, is_flat=place in self._flat)
        self._started_at = min(self._started_at, now)
        self._select(walk, now - self._started_at, is_decided=has_stepped)

    def _list_places(self) -> set[str]:
        disk = self._disk
        named = (path for path in self.named if os.path.exists(path) and not exclusions.is_within_tool_directory(path))  # noqa: PTH110 - it never raises
        places = {self.working_directory, *named, *disk.places} - {"/"}
        places.update(disk.journal.roots, map(posixpath.dirname, disk.journal.written))
        places.update(path if os.path.isdir(path) else posixpath.dirname(path) for path in self._models)  # noqa: PTH112
        volumes = {place for place in places if disk.is_persistent(place) or is_on_network_mount(place)}
        return {place for place in places - volumes if not _is_read_only(place)}

    def _select(self, walk: "_Walk", age_seconds: float, *, is_decided: bool) -> None:
        """Leave out the data and the crowded directories, and publish the rest."""
        disk = self._disk
        entries, files, omitted = walk.entries, walk.files, walk.omitted
        empty = (path for path, file in files.items() if not file.version.size_bytes and not file.version.link)
        data, pending = early_files.select_data(entries, empty, age_seconds)
        for name in (*data, *pending):
            dropped = [files.pop(path) for path in (*entries[name].early, *entries[name].pending)]
            omitted.add(Cause.DATA, name, count=len(dropped) + entries[name].forgotten_count)
        others = files.keys() - walk.saved if len(files) > MAX_FILES else ()
        crowded = early_files.select_largest(Counter(map(posixpath.dirname, others)), MAX_FILES)
        omitted.add(Cause.CROWDED, *crowded)
        skipped = set(crowded)
        for path in others:
            if posixpath.dirname(path) in skipped:
                del files[path]

        self._held_back = {path: entry for path, entry in self._held_back.items() if path not in files}
        needed = list_ancestors(files)
        absent = list_ancestors(self._held_back).union(self._held_back)
        incomplete = {*data, *pending, *absent.intersection(self._stored.incomplete)}
        for name, entry in entries.items() if self._has_stepped else ():  # A new pod must not find half a download.
            incomplete.update([name] if entry.pending and not entry.early and not entry.later else entry.pending)
        undescribed = self.common.union(disk.journal.roots)
        directories = {
            path: directory.mode
            for path, directory in walk.directories.items()
            if (path in needed or self._is_new_and_empty(path, directory)) and path not in undescribed
        }
        disk.found = Listing(
            {path: file.version for path, file in files.items()},
            {path: file.mode for path, file in files.items() if file.mode != DEFAULT_MODE and not file.version.link},
            {path: mode for path, mode in directories.items() if find_container(path, incomplete) is None},
        )
        self._had_files |= bool(files)
        self._saved = walk.saved
        self._early = early = {path for entry in entries.values() for path in (*entry.early, *entry.pending)}
        outside = {path: entry for path, entry in entries.items() if disk.find_root(path) is None}
        self._inputs = early_files.list_inputs(outside, self.common, walk.saves)
        if is_decided:
            self._verdicts = {path: _Verdict(file.version, path in early) for path, file in files.items()}
        stored = needed.union(files, absent)
        self._name_omissions(omitted, sorted(incomplete & stored), data if self._has_stepped else [], crowded)

    def _is_new_and_empty(self, path: str, directory: Directory) -> bool:
        is_new = is_written(directory.changed_ns, self._periods) or path in self._restored_directories
        return is_new and not directory.entry_count

    def _name_omissions(self, omitted: Omissions, incomplete: list[str], data: list[str], crowded: list[str]) -> None:
        disk = self._disk
        for reason, paths in ((Cause.CROWDED, disk.skipped), (Cause.ENCODING, disk.unreadable)):
            omitted.add(reason, *sorted(path for path in paths if not disk.is_persistent(path)))
        omitted.extend(_drop_present(self._stored.omitted))
        self._places = Places(
            working_directory=self.working_directory,
            incomplete=tuple(incomplete),
            omitted=omitted.list_all(),
            has_stepped=self._has_stepped,
        )
        texts = (describe_omission(omission, MAX_NAMED_FILES) for omission in omitted.list_unexpected())
        self.omitted_text = " ".join(f"Pod {disk.slot} has not stored {text}." for text in texts)
        findings = []
        if data and disk.slot == 0:  # All pods run the same script, and each would repeat the warning.
            limit = format_bytes(early_files.MAX_EARLY_BYTES)
            cause = (
                f"A new pod would lack {name_files(data)}, because the files from before the first step exceed {limit}."
            )
            remedy = "If the script creates it again, add it to checkpoint.exclude. Otherwise, put it on a volume."
            findings.append(Finding(cause, remedy))
        if crowded:
            cause = f"{name_files(crowded)} is not stored, because the limit is {MAX_FILES:,} files."
            findings.append(
                Finding(cause, "If you need it, pack its files into archives. Otherwise add it to checkpoint.exclude.")
            )
        self.findings = tuple(findings)

    def is_early(self, path: str, file: File, periods: Sequence[Period]) -> bool:
        """Return whether a file is early. One that was ever changed after a step stays a later one."""
        verdict = self._verdicts.get(path)
        if verdict is not None and (verdict.version == file.version or not verdict.is_early):
            return verdict.is_early  # A hard link gives a file a new change time.
        # A file from the clock tick of the first step counts, because it may be a marker.
        return is_early(file.changed_ns, periods) or any(file.changed_ns == item.stepped_ns for item in periods)

    def is_in_model(self, path: str) -> bool:
        return path in self._saved

    def is_known(self, path: str) -> bool:
        return path in self._verdicts

    # --- The index ---

    @property
    def has_index(self) -> bool:
        """Whether there is anything to say about the places, if only that their files were deleted."""
        found = self._disk.found
        return bool(found.files or found.directories or self._places.omitted or self._first_attempt or self._had_files)

    def mark(self, path: str, entry: FileEntry) -> FileEntry:
        """Return the entry of a listed file with what is known about its origin."""
        is_found = path in self._disk.found.files
        marks = is_found, is_found and path in self._early, is_found and path in self._inputs
        if marks == (entry.is_found, entry.is_early, entry.is_input):
            return entry
        return replace(entry, is_found=is_found, is_early=marks[1], is_input=marks[2])

    def complete_part(self, part: CheckpointPart) -> CheckpointPart:
        """Add the stored files that no restore has put here, and what the index must say about the places."""
        disk = self._disk
        prefix = f"{part.root}/" if part.root in disk.journal.roots else ""
        held_back = {path.removeprefix(prefix): entry for path, entry in self._held_back.items()}
        part = replace(part, files=held_back | part.files)
        found = [part.get_path(name) for name, entry in part.files.items() if entry.is_found]
        if not found and not self.has_index:
            return part
        outside = (path for path in (*found, *disk.found.directories) if disk.find_root(path) is None)
        tops = sorted(filter(None, set(map(disk.find_place, outside))))
        places = replace(self._places, first_attempt=self._first_attempt, signatures=dict.fromkeys(tops, ""))
        return replace(part, places=places)


class _Walk:
    """Sorts the files of one walk into entries."""

    def __init__(
        self,
        found: FoundFiles,
        periods: Sequence[Period],
        written: Set[str],
        models: Set[str],
        pending_ns: int,
        *,
        is_stepless: bool,
    ) -> None:
        """Early files after `pending_ns` are pending. The disk lists the `written` saves by itself."""
        self._found = found
        self._periods = periods
        self._written = written
        self._models = models
        self._pending_ns = pending_ns
        self._is_stepless = is_stepless
        self.saves = written | models
        self._series = {(parent, mask_numbers(name)) for parent, name in map(posixpath.split, models)}
        """The name patterns that find all shards of a model, because the hook reports only one shard."""
        self._divided = found.common | self.saves | list_ancestors(self.saves)
        """The directories whose files and subdirectories are entries of their own."""
        self._entry_count = 0
        self.entries: dict[str, Entry] = {}
        self.files: dict[str, File] = {}
        self.saved: set[str] = set()
        """The files of the models, to which no limit applies."""
        self.directories: dict[str, Directory] = {}
        self.omitted = Omissions()

    def add_place(self, place: str, stops: Container[str], *, is_flat: bool) -> None:
        """Add a place, unless an outer one has reached it. With `is_flat`, its subdirectories are left out."""
        pending = deque([(place, "")])
        while pending:
            path, name = pending.popleft()
            if path in self.directories or path in self.files or path in stops:
                continue
            if self._entry_count > MAX_WALKED_ENTRIES and path not in self._divided:
                self.omitted.add(Cause.SEARCH_LIMIT, path)
                continue
            name = "" if path in self._divided else name or path
            room_bytes = math.inf if self._is_stepless else self.entries.get(name, Entry(False)).room_bytes
            if (directory := self._found.walker.read(place, path, room_bytes)) is not None:
                self._add_directory(path, name, directory)
                pending += ((child, name) for child in directory.subdirectories if not is_flat)

    def _add_directory(self, path: str, name: str, directory: Directory) -> None:
        """`name` is the entry that contains the directory, or empty if each of its files is one."""
        self._entry_count += directory.entry_count
        if path not in directory.files:  # A place may be a single file.
            self.directories[path] = directory
        early = {}
        for child, file in directory.files.items():
            if child in self._written or child in self.files:
                continue
            self.files[child] = file
            entry = self._get_entry(name or child, is_file=name in ("", child))
            if self._is_in_model(child):
                self.saved.add(child)
            if child in self.saved or not self._found.is_early(child, file, self._periods):
                entry.later.append(child)
                continue
            early[child] = early_files.weigh(file.version.size_bytes)
            is_pending = file.changed_ns > self._pending_ns and not self._found.is_known(child)
            (entry.pending if is_pending else entry.early).append(child)
            entry.add_bytes(early[child], is_pending=is_pending)
        for cause, child, changed_ns in directory.omitted:
            is_login = cause is Cause.CREDENTIAL_NAME and is_early(changed_ns, self._periods)
            if not (cause is Cause.HIDDEN and (child in self._found.named or child in self._divided)):
                self.omitted.add(Cause.LOGIN if is_login else cause, child)
        if directory.entry_count > MAX_FILES and not directory.is_only_data and not early:
            self.omitted.add(Cause.CROWDED, path)
        if name and path in self.directories:
            entry = self._get_entry(name, is_file=False)
            entry.forgotten_count += directory.data_count
            entry.add_bytes(directory.data_bytes, is_pending=directory.changed_ns > self._pending_ns)
            if early and entry.room_bytes < 0:
                self._found.walker.forget(path, early)

    def _get_entry(self, name: str, *, is_file: bool) -> Entry:
        if name not in self.entries:
            self.entries[name] = Entry(is_file)
        return self.entries[name]

    def _is_in_model(self, path: str) -> bool:
        if not self._models:
            return False
        parent, name = posixpath.split(path)
        is_shard = parent in self._divided and (parent, mask_numbers(name)) in self._series
        return is_shard or find_container(path, self._models) is not None


def _is_read_only(path: str) -> bool:
    """Return whether a path is on a read-only mount, or cannot be examined.

    The kubelet updates the files of a Secret or a ConfigMap, but the command cannot have written them.
    """
    with suppress(OSError):
        return bool(os.statvfs(path).f_flag & os.ST_RDONLY)
    return True


def _drop_present(omissions: Sequence[Omission]) -> list[Omission]:
    """Return an earlier pod's omissions without the paths that this pod has, because its own walk judges those."""
    remaining = []
    for omission in omissions:
        names = tuple(name for name in omission.names if not os.path.lexists(name))
        if names:  # If all examples are back, the files that were only counted are probably back too.
            remaining.append(replace(omission, names=names, count=omission.count - len(omission.names) + len(names)))
    return remaining
