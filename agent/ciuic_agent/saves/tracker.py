"""Follows how a script changes its files in one pod and one attempt. Time is an argument, and paths are absolute.

Sizes and times only detect that a file has changed. What happens to it depends on how the script treats it:

- A *log* grows by appending. It is stored up to its length, and never makes or delays a checkpoint.
- A file that is *in use* stays open across steps and changes in place, as a database does. It delays nothing, and is
  not stored.
- A *restless* file is rewritten in every step or quiet period. It delays nothing, and is stored as it is found.
- Any other file is a *change*, which the next checkpoint waits for.

The *group* is the set of files that have changed since the ranks last moved on.
"""

import enum
import math
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from ciuic_agent.saves.patterns import Declarations, is_within, is_within_any
from ciuic_agent.saves.rules import PATIENCE_SECONDS, QUIET_SECONDS, Changes
from ciuic_store.parts import NO_STEP, SAMPLE_BYTES, FileEntry, FileRole, FileVersion, read_sample, read_version

RESTLESS_CHANGES = 3
SURVIVAL_SECONDS = 0.5
"""A kill closes files too, and is noticed a little later. A file counts as finished once the ranks have outlived it by
this."""
FAST_STEP_SECONDS = 1.0
RESTLESS_SECONDS = 60.0
"""A program without steps is restless if it has had no quiet period for this long, not counting the time with open
files."""

Listing = Mapping[str, FileVersion]


class Access(enum.IntEnum):
    """The mode in which a process has opened a file."""

    APPEND = 1
    WRITE = 2
    UPDATE = 3


@dataclass(frozen=True, kw_only=True)
class Scan:
    now: float
    listing: Listing
    open_files: Mapping[str, Access] = field(default_factory=dict)
    """These were looked for after the listing."""
    lowest_step: int | None = None
    """The lowest step of the pod's ranks before the listing."""
    highest_step: int | None = None
    """Their highest step after it."""
    reported: Sequence[str] = ()
    """The paths of the saves that are open, or finished and not yet taken."""
    is_starting: bool = False
    """Whether PyTorch is loaded and has computed nothing yet."""
    was_killed: bool = False


@dataclass
class _File:
    entry: FileEntry
    changed_at: float = -math.inf
    changed_step: int = NO_STEP
    begun_step: int = NO_STEP
    """The step at which the file was created or last replaced."""
    closed_at: float | None = -math.inf
    """The time since which this version has been seen closed."""
    access: Access | None = None
    """The mode in which the file was last seen open. It is cleared once the file is finished."""
    opened_at: float = 0.0
    opened_step: int = NO_STEP
    group: int = 0
    """The number of the group in which the file has last changed."""
    rewrites: int = 0
    is_log: bool = False
    is_in_use: bool = False

    @property
    def is_restless(self) -> bool:
        return self.rewrites >= RESTLESS_CHANGES


class Tracker:
    """Pass each scan to `observe`, and each checkpoint to `accept`."""

    def __init__(
        self, declarations: Declarations, listing: Listing, owned: Set[str], known: Mapping[str, FileEntry]
    ) -> None:
        """`owned` are the files of the listing that the job has written.

        `known` are those of the restored checkpoint.
        """
        self._declarations = declarations
        self.scan = Scan(now=-math.inf, listing=listing)
        self._foreign: dict[str, FileVersion] = {}
        self.known = dict(known)
        """The files of the last checkpoint."""
        self.files: dict[str, _File] = {}
        for path in owned & listing.keys():
            self.adopt(path, listing[path])
        self._changed: set[str] = set()
        self._group: set[str] = set()
        self._is_group_closed = True
        self._group_count = 0
        self._earlier_groups: dict[str, int] = {}
        """The groups of the known files that were saved before the last group of their checkpoint. Each is a save of
        its own."""
        self._saves = [{path for path, entry in known.items() if entry.role is FileRole.SAVE}]
        """The files of the last two saves."""
        self._repeated: set[str] = set()
        """The files that more than one save has written."""
        self._alive_at = self._stepped_at = self._overwritten_at = -math.inf
        self._step_seconds = self._busy_seconds = self._longest_pause_seconds = 0.0
        self._step_before = self._busy_steps = 0
        self.has_written = False

    def adopt(self, path: str, version: FileVersion) -> None:
        """Make a file the job's without counting it as a change."""
        known = self.known.get(path)
        entry = _carry(known) if known is not None and known.version == version else _read_entry(path, version)
        self.files[path] = _File(entry, is_log=known is not None and known.role is FileRole.LOG)

    def ignore(self, files: Listing) -> None:
        """Take note of files that are about to be listed for the first time, and that the job has not written."""
        self._foreign.update(files)

    # --- Scans ---

    def may_have_open_files(self, listing: Listing) -> bool:
        """Return whether the next scan must look for open files, which is costly."""
        return listing != self.scan.listing or any(file.closed_at is None for file in self.files.values())

    def observe(self, scan: Scan) -> None:
        before = self.scan
        self.scan = scan
        if not scan.was_killed:
            self._alive_at = scan.now
        has_stepped = self._follow_steps(before)
        self.files = {path: file for path, file in self.files.items() if path in scan.listing}
        changed = set()
        for path, version in scan.listing.items():
            file = self.files.get(path)
            last = file.entry.version if file else before.listing.get(path, self._foreign.get(path))
            if version != last and path in self.known and self.known[path].version == version:
                self.adopt(path, version)  # A caching mount shows another pod's file late.
            elif version != last:
                self._record_change(path, version, before)
                changed.add(path)
            if path in self.files and self._follow_access(path, self.files[path]):
                changed.add(path)
        self._follow_group(changed, before, has_stepped=has_stepped)

    def _follow_steps(self, before: Scan) -> bool:
        """Return whether the ranks have completed a step since the previous scan."""
        scan = self.scan
        has_begun = before.highest_step is None and scan.highest_step is not None
        if has_begun or scan.is_starting:  # What precedes the training, such as a tokenizer, is no progress.
            self._changed = set(filter(self._is_declared, self._changed))
        if (scan.highest_step or 0) < (before.highest_step or 0):  # The next training counts from the beginning.
            for file in self.files.values():
                file.changed_step = file.begun_step = file.opened_step = NO_STEP
        if scan.lowest_step == before.lowest_step:
            return False
        self._step_seconds = scan.now - self._stepped_at
        self._stepped_at = scan.now
        return True

    def _record_change(self, path: str, version: FileVersion, before: Scan) -> None:
        scan = self.scan
        file = self.files.get(path)
        entry = _read_entry(path, version)
        if file is None:
            file = self.files[path] = _File(entry, begun_step=_or_no_step(scan.highest_step))
        elif not has_been_appended_to(path, file.entry, version) or self._is_declared(path):
            file.is_log = False
            file.begun_step = _or_no_step(scan.highest_step)
            file.rewrites += file.closed_at is not None
            if not file.is_restless:
                self._overwritten_at = scan.now
        elif file.closed_at is not None and file.entry.version.size_bytes:
            # Within one step, another pod may be writing a save.
            file.is_log |= before.lowest_step is None or before.lowest_step > file.begun_step
        if file.closed_at is not None:
            file.access = None
        file.entry = entry
        file.closed_at = None
        self.has_written = True
        file.changed_at = scan.now
        file.changed_step = _or_no_step(scan.highest_step)

    def _follow_access(self, path: str, file: _File) -> bool:
        """Note whether a file is open. Returns True if one that had stayed open is now finished, which is a change."""
        scan = self.scan
        access = self.scan.open_files.get(path)
        if scan.was_killed:
            return False
        if access is not None:
            if file.access is None or file.closed_at is not None:
                file.opened_at = scan.now
                file.opened_step = _or_no_step(scan.highest_step)
            file.access = access
            file.closed_at = None
            self._classify_open_file(path, file)
            return False
        if file.closed_at is None and read_version(path) == file.entry.version:
            file.closed_at = scan.now
        if self._has_settled(file):
            file.rewrites = 0
        if file.access is None or not self._is_finished(file):
            return False
        had_stayed_open = file.is_in_use or (file.is_log and file.access is not Access.APPEND)
        file.access = None
        if had_stayed_open:
            file.is_log = file.is_in_use = False
            file.changed_at = scan.now
        return had_stayed_open

    def _classify_open_file(self, path: str, file: _File) -> None:
        scan = self.scan
        if file.access is Access.APPEND:
            file.is_log = True
        elif self._is_declared(path):
            return
        elif scan.lowest_step is None:
            # Without steps, a file that keeps growing cannot be told from a long save.
            has_rested = file.access is Access.UPDATE or scan.now - file.changed_at > QUIET_SECONDS
            file.is_in_use |= has_rested and scan.now - file.opened_at > PATIENCE_SECONDS
        elif scan.lowest_step > file.opened_step:
            file.is_log = file.access is Access.WRITE and not self._replaces_stored_file(path)
            file.is_in_use = not file.is_log

    def _follow_group(self, changed: set[str], before: Scan, *, has_stepped: bool) -> None:
        scan = self.scan
        changed = self._select_plain(changed)
        if changed and self._is_group_closed:
            self._group = set()
            self._step_before = before.lowest_step or 0
            self._group_count += 1
        for path in changed:
            self.files[path].group = self._group_count
        self._changed = self._select_plain(self._changed | changed)
        self._group = self._select_plain(self._group | changed)
        awaited = [self.files[path] for path in self._drop_restless(self._group)]
        if changed or not self._is_group_closed:
            self._is_group_closed = not scan.reported and not changed and all(map(self._has_settled, awaited))
        if all(map(self._has_settled, awaited)):
            self._busy_steps = 0
            self._busy_seconds = 0.0
            self._longest_pause_seconds = 0.0
        else:
            pause_seconds = scan.now - max(file.changed_at for file in awaited)
            self._longest_pause_seconds = max(self._longest_pause_seconds, pause_seconds)
            self._busy_steps += has_stepped
            if scan.lowest_step is None and not any(file.access for file in awaited):
                self._busy_seconds += min(QUIET_SECONDS, scan.now - before.now)

    def _select_plain(self, paths: Iterable[str]) -> set[str]:
        files = self.files
        return {path for path in paths if path in files and not files[path].is_log and not files[path].is_in_use}

    def _drop_restless(self, paths: Iterable[str]) -> set[str]:
        return {path for path in paths if not self.files[path].is_restless}

    def _is_declared(self, path: str) -> bool:
        return self._declarations.declares(path) or is_within_any(path, self.scan.reported)

    def _replaces_stored_file(self, path: str) -> bool:
        return path in self.known and self.known[path].role is not FileRole.LOG

    def _has_settled(self, file: _File) -> bool:
        """Return whether the ranks have moved on since a file was closed."""
        if file.closed_at is None:
            return False
        if self.scan.lowest_step is None:
            return self._alive_at - file.changed_at >= QUIET_SECONDS
        return self.scan.lowest_step > file.changed_step

    def _is_finished(self, file: _File) -> bool:
        if file.closed_at is None:
            return False
        return self._alive_at - file.closed_at >= SURVIVAL_SECONDS or self._has_settled(file)

    # --- The next save ---

    def list_declared(self, older: Set[str], newest: str) -> list[str]:
        """Return the saves that the pattern or a marker has declared, the newest first.

        A file that is added to one of the `older` saves, such as the result of an evaluation, does not declare that
        again. The `newest` declared save stays declared if the script overwrites it, unless it has a marker.
        """
        newest_first = sorted(self._changed, key=lambda path: (self.files[path].entry.version.modified_ns, path))[::-1]
        markers = list(filter(self._declarations.is_marker, newest_first))
        marked = list(filter(None, map(self._declarations.find_entry, markers)))
        if marked:
            return list(dict.fromkeys(marked))
        names = []
        for path in newest_first:
            name = self._declarations.find_entry(path)
            if name is not None and (name not in older or path in self.known):
                names.append(name)
        names = names or [marker.rpartition("/")[0] for marker in markers]
        saved = self._saves[-1]
        if not names and newest and any(is_within(path, newest) for path in saved & self._changed):
            return [] if any(map(self._declarations.is_marker, saved)) else [newest]
        return list(dict.fromkeys(names))

    def select_save(self, paths: Sequence[str]) -> set[str]:
        """Return the files of the save with these declared or reported paths.

        Without any, all changes make the save.
        """
        if not paths:
            return set() if self._declarations.pattern else self._drop_restless(self._changed)
        inner = [path for path in paths if path not in self._declarations.roots]
        files = self._select_plain(path for path in self.files if is_within_any(path, inner))
        was_renamed = any(
            path in self.scan.reported and not any(is_within(file, path) for file in files) for path in inner
        )
        if len(inner) < len(paths) or (was_renamed and not self._declarations.pattern):
            group = self._group & self._changed
            files |= self._drop_restless(group) or group
        return files

    def describe_changes(self, saved: Set[str]) -> Changes:
        """Summarize the files from `select_save` for the coordinator."""
        scan = self.scan
        markers = set(filter(self._declarations.is_marker, self._changed))
        is_mirrored = not self._declarations.pattern and not scan.reported and not markers
        paths = saved | markers or (self._changed if is_mirrored else set())
        files = [self.files[path] for path in paths]
        if not files:
            return Changes(lack_files=all(self._saves))
        last_ns = max(file.entry.version.modified_ns for file in files)
        changed_at = max(file.changed_at for file in files)
        are_all_restless = all(file.is_restless for file in files)
        is_busy = self._busy_steps > RESTLESS_CHANGES or self._busy_seconds > RESTLESS_SECONDS
        return Changes(
            exist=bool(markers) or any(file.entry.version.size_bytes for file in files),
            has_marker=bool(markers),
            is_marker_last=not markers
            or any(self.files[path].entry.version.modified_ns == last_ns for path in markers),
            step_before=self._step_before,
            step_at_first=max(0, min(self.files[path].changed_step for path in paths & self._group or paths)),
            step_after=max(0, *(file.changed_step for file in files)),
            quiet_seconds=min(PATIENCE_SECONDS, scan.now - changed_at),
            has_open_file=not scan.open_files.keys().isdisjoint(paths),
            is_restless=not scan.reported
            and (are_all_restless or (is_busy and not all(map(self._has_settled, files)))),
            is_calm=self._is_calm(changed_at),
            are_finished=bool(scan.reported or markers) or all(map(self._is_finished, files)),
            lack_files=len(paths) < min(map(len, self._saves)) or bool(self.list_half_overwritten(set())),
        )

    def _is_calm(self, changed_at: float) -> bool:
        """Return whether nothing hints at a save in progress. A step that takes longer than the previous one does."""
        now = self.scan.now
        if self.scan.lowest_step is None:
            return self._overwritten_at < now and now - changed_at >= self._longest_pause_seconds / 2
        if now - self._stepped_at > self._step_seconds:
            return False
        if self._step_seconds < FAST_STEP_SECONDS:
            return self._stepped_at == now and self._overwritten_at < now
        return changed_at < now

    def describe_files(self, saved: Set[str], step: int) -> tuple[dict[str, FileEntry], set[str]]:
        """Return the files of the checkpoint that a save makes, and those that have no finished version right now."""
        entries = {}
        unfinished = set()
        for path, file in self.files.items():
            if path in saved:
                entries[path] = replace(file.entry, role=FileRole.SAVE, step=step)
            elif file.is_log:
                entries[path] = replace(file.entry, role=FileRole.LOG)
            elif self._is_being_written(path, file):
                unfinished.add(path)
                if path in self.known:
                    entries[path] = _carry(self.known[path])
            elif path in self._group and path in self._changed:
                entries[path] = replace(file.entry, role=FileRole.AUXILIARY, step=step)
            else:
                entries[path] = file.entry
        return entries, unfinished

    def _is_being_written(self, path: str, file: _File) -> bool:
        if file.is_in_use or path in self.scan.open_files or is_within_any(path, self.scan.reported):
            return True
        return self.scan.was_killed and self._is_cut_off(path, file)

    def describe_update(self, previous: Mapping[str, FileEntry]) -> dict[str, FileEntry] | None:
        """Return the last checkpoint with the logs and finished files since, or None if its save has been deleted."""
        if not self._saves[-1] <= self.files.keys():
            return None
        entries = {}
        for path, file in self.files.items():
            is_of_save = path in self.known and self.known[path].role not in (FileRole.OTHER, FileRole.LOG)
            is_of_next_save = path in self._changed and self._is_declared(path)
            has_rested = self._is_finished(file) or (file.is_restless and not self.scan.was_killed)
            if file.is_log:
                entries[path] = replace(file.entry, role=FileRole.LOG)
            elif is_of_save:
                entries[path] = self.known[path]
            elif has_rested and not is_of_next_save and not self._is_being_written(path, file):
                entries[path] = file.entry
            elif path in previous:
                entries[path] = previous[path]
        return entries

    def accept(self, entries: Mapping[str, FileEntry]) -> None:
        """Continue from a checkpoint. It has the files of all pods on the volume."""
        saved = {path for path, entry in entries.items() if entry.role is FileRole.SAVE}
        self._repeated = (self._repeated & entries.keys()) | (saved & self.known.keys())
        self._earlier_groups = {
            path: group for path, group in self._earlier_groups.items() if path in entries and path not in saved
        }
        for path in saved & (self._changed - self._group):
            if not self._is_declared(path):
                self._earlier_groups[path] = self.files[path].group
        self.known = dict(entries)
        self._saves = [*filter(None, self._saves[-1:]), saved]
        self._busy_steps = 0
        self._busy_seconds = 0.0
        for path, file in self.files.items():
            entry = entries.get(path)
            if entry is None or entry.version != file.entry.version:
                continue
            file.entry = _carry(entry)
            file.is_log = file.is_log and not entry.role.is_saved
            if entry.role is FileRole.SAVE or self._declarations.find_entry(path) is None:
                self._changed.discard(path)
        self._group &= self._changed
        self._is_group_closed = not self._group

    def dismiss(self, paths: Sequence[str]) -> None:
        """Stop waiting for a save that is no checkpoint. The next checkpoint still has its files."""
        self._changed = {path for path in self._changed if not is_within_any(path, paths)}

    # --- What a kill would leave ---

    def list_cut_off(self) -> set[str]:
        return {path for path, file in self.files.items() if self._is_cut_off(path, file)}

    def _is_cut_off(self, path: str, file: _File) -> bool:
        """Return whether a file was seen unfinished. Results that a script may continue, and databases, never are."""
        if file.is_log or self._is_finished(file):
            return False
        if file.access is not None:
            if is_within_any(path, self.scan.reported):
                return False  # The hook knows better.
            if self._declarations.declares(path):
                return True
            is_of_save = self.scan.lowest_step is not None or self._replaces_stored_file(path)
            has_stepped = self.scan.lowest_step is not None and self.scan.lowest_step > file.opened_step
            return file.access is Access.WRITE and is_of_save and (file.is_in_use or not has_stepped)
        # A short write can fall between two scans. The file has then been truncated, and has not regained its length.
        if not self.scan.was_killed or not self._replaces_stored_file(path) or self.scan.reported:
            return False
        size_bytes = file.entry.version.size_bytes
        known = self.known[path]
        return size_bytes < known.version.size_bytes and (known.role.is_saved or not size_bytes)

    def list_half_overwritten(self, torn: Set[str]) -> set[str]:
        """Return the new files of each save that the current step has begun to overwrite, and has not finished."""
        changed = self._drop_restless(self._changed)
        saves: dict[tuple[int, int | None], set[str]] = {}
        for path, entry in self.known.items() if changed else ():
            if entry.role.is_saved:
                saves.setdefault((entry.step, self._earlier_groups.get(path)), set()).add(path)
        overwritten: set[str] = set()
        for save in saves.values():
            if all(self._has_settled(self.files[path]) for path in save & changed):
                continue
            save = self._drop_restless(self._select_plain(save))
            if repeated := save & self._repeated:
                lacks_files = not repeated <= changed
            else:  # Some files of the save may get new names each time.
                lacks_files = len(changed & (save | self._group)) < len(save)
            if lacks_files or not save.isdisjoint(torn):
                overwritten |= save & changed
                overwritten.update(self._list_new_files_of_step()[: len(save - repeated - changed)])
        return overwritten

    def list_half_written(self, torn: Set[str]) -> set[str]:
        """Return the directories in which the current step has begun to repeat the files of a save, and has torn
        one."""
        new = set(self._list_new_files_of_step())
        directories = set()
        for directory in {path.rpartition("/")[0] for path in torn & new}:
            inside = {path for path in self.scan.listing if is_within(path, directory)}
            saved = {path.rpartition("/")[2] for path, entry in self.known.items() if entry.role.is_saved}
            if inside <= new and all(path.rpartition("/")[2] in saved for path in inside):
                directories.add(directory)
        return directories

    def _list_new_files_of_step(self) -> list[str]:
        """Return the files that the current step has created, newest first.

        A save may have both fixed and new names.
        """
        new = [
            path for path in self._group - self.known.keys() if self.files[path].begun_step == self.scan.highest_step
        ]
        return sorted(new, key=lambda path: self.files[path].entry.version.modified_ns, reverse=True)

    def list_unstored(self) -> list[str]:
        """Return the files that have been open for so long that people must know."""
        unstored = []
        for path, access in self.scan.open_files.items():
            file = self.files.get(path)
            if file is None or file.is_log or self._is_declared(path):
                continue
            is_database = file.is_in_use and access is Access.UPDATE
            is_outside_steps = file.is_in_use or self.scan.lowest_step is None
            if is_outside_steps and self.scan.now - file.opened_at > (
                QUIET_SECONDS if is_database else PATIENCE_SECONDS
            ):
                unstored.append(path)
        return sorted(unstored)


def has_been_appended_to(path: str, before: FileEntry, present: FileVersion | None) -> bool:
    """A pointer that goes from `step-10` to `step-100` also keeps its start, but a log gains more than a few digits."""
    if not before.is_start_of(path, present):
        return False
    with suppress(OSError), Path(path).open("rb") as file:
        file.seek(max(0, before.version.size_bytes - 1))
        return not file.read(SAMPLE_BYTES).isdigit()
    return False


def _carry(entry: FileEntry) -> FileEntry:
    """Return the entry that an unchanged file has in later checkpoints."""
    return FileEntry(
        entry.version, FileRole.OLDER_SAVE if entry.role.is_saved else FileRole.OTHER, entry.step, entry.sample
    )


def _read_entry(path: str, version: FileVersion) -> FileEntry:
    return FileEntry(version, sample=None if version.link else read_sample(path, version.size_bytes))


def _or_no_step(step: int | None) -> int:
    return NO_STEP if step is None else step
