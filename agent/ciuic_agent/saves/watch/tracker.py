"""Follows how a script changes its files in one pod and one attempt. Time is an argument, and paths are absolute.

Sizes and times only detect that a file has changed. What happens to it depends on how the script treats it:

- A *log*, such as `train.log`, grows by appending. It is stored up to its length, and never makes a checkpoint.
- A file that is *in use*, such as `study.db`, stays open across steps and changes in place. It is stored only once it
  is closed, or its process has ended. Until then, `databases.py` has a backup in place of a SQLite database.
- A *volatile* file, such as `progress.json`, is rewritten in every step or quiet period. It is stored as it is found.
- A *lock file*, such as `train.pid`, is stored only once the last process has ended.
- Any other file is a *change*, which the next checkpoint waits for.

The *group* is the set of files that have changed since the ranks last moved on.
"""

import dataclasses
import math
import os
from collections.abc import Container, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

from ciuic_agent.saves.disk import has_been_appended_to
from ciuic_agent.saves.patterns import Declarations, find_container, is_lock_file, is_within, is_within_any
from ciuic_agent.saves.processes import Access
from ciuic_agent.saves.watch.completion import PATIENCE_SECONDS, QUIET_SECONDS, Changes, DeclaredSave
from ciuic_store.parts import (
    FILE_TIME_LAG_SECONDS,
    NO_STEP,
    FileEntry,
    FileRole,
    FileVersion,
    read_sample,
    read_version,
)

VOLATILE_CHANGES = 3
VOLATILE_SECONDS = 60.0
"""Without steps, files are volatile if they have had no quiet period for this long, not counting the time in which one
was open."""

Listing = Mapping[str, FileVersion]


@dataclass(frozen=True, kw_only=True)
class Scan:
    now: float
    listing: Listing
    open_files: Mapping[str, Access] = field(default_factory=dict)
    """These were looked for after the listing."""
    interrupted: Container[str] = ()
    """The files that were open at the previous scan, in a process that has ended since."""
    lowest_step: int | None = None
    """The lowest step of the pod's ranks before the listing."""
    highest_step: int | None = None
    """Their highest step after it."""
    reported: Sequence[str] = ()
    """The paths of the saves that are open, or finished and not yet taken."""
    open_saves: Sequence[str] = ()
    """Those that are open."""
    written: Container[str] = ()
    """The paths that the hook has seen the processes write in this attempt."""
    found: Container[str] = ()
    """The files that `found_files.py` has added to the listing. They make no checkpoint."""
    is_starting: bool = False
    """Whether PyTorch is loaded and has computed nothing yet."""
    has_failed: bool = False
    """Whether a rank has failed, so that quiet files prove nothing."""
    has_ended: bool = False
    """Whether no process is left."""


@dataclass(slots=True)
class _File:
    entry: FileEntry
    changed_at: float = -math.inf
    changed_step: int = NO_STEP
    begun_step: int = NO_STEP
    """The step at which the file was created or last replaced."""
    earliest_step: int = NO_STEP
    """A step that was complete before that."""
    is_proven: bool = False
    """Whether a process of the job is known to have written this version. See `Evidence.WRITTEN`."""
    is_closed: bool = True
    """Whether this version has been seen closed."""
    access: Access | None = None
    """The mode in which the file is open. It stays set if the process has ended instead of closing the file."""
    opened_at: float = 0.0
    opened_step: int = NO_STEP
    is_interrupted: bool = False
    rewrites: int = 0
    is_log: bool = False
    is_in_use: bool = False

    @property
    def is_at_rest(self) -> bool:
        """Whether a scan has nothing to note about the file, unless it changes or is opened."""
        return self.is_closed and self.access is None and not self.rewrites

    @property
    def is_volatile(self) -> bool:
        return self.rewrites >= VOLATILE_CHANGES

    @property
    def is_database(self) -> bool:
        """Whether the file stays open for reading and writing, as a database or a mapped file does."""
        return self.is_in_use and self.access is Access.UPDATE


class Tracker:
    """Pass each scan to `observe`, and each checkpoint to `accept`."""

    def __init__(
        self, declarations: Declarations, listing: Listing, owned: Set[str], known: Mapping[str, FileEntry]
    ) -> None:
        """Begin to track the files of a listing.

        `owned` are the files of the listing that the job has written. `known` are those of the restored checkpoint.
        """
        self._declarations = declarations
        self.scan = Scan(now=-math.inf, listing=listing)
        self._skipped_scans: list[tuple[float, Scan]] = []
        """The wall-clock time and the steps of each poll since the last scan."""
        self._has_listed_directories = False
        self._foreign: dict[str, FileVersion] = {}
        self.known = dict(known)
        """The files of the last checkpoint."""
        self.files: dict[str, _File] = {}
        for path in owned & listing.keys():
            self.adopt(path, listing[path])
        self.previous = {path: self._get_entry(path) for path in self.files}
        """The files of the last checkpoint or update. They stand in for those that are being written."""
        self.unfetched: Set[str] = frozenset()
        """The known files that are absent because they have not been downloaded yet. They are not deleted."""
        self.delayed: Set[str] = frozenset()
        """The declared saves that this pod or another one is still writing."""
        self._changed: set[str] = set()
        self._group: set[str] = set()
        self._is_group_closed = True
        self._saved = {path for path, entry in known.items() if entry.role is FileRole.SAVE}
        """The files of the last save."""
        self._deletion = _File(FileEntry(FileVersion(0, 0)))
        """When a file of the last save was last deleted."""
        self._alive_at = -math.inf
        self._busy_seconds = 0.0
        self._step_before = self._busy_steps = 0
        self.has_written = False

    def adopt(self, path: str, version: FileVersion) -> None:
        """Make a file the job's without counting it as a change."""
        known = self.known.get(path)
        entry = _carry(known) if known is not None and known.version == version else _read_entry(path, version)
        self.files[path] = _File(entry, is_log=known is not None and known.role is FileRole.LOG)

    def ignore(self, files: Listing) -> None:
        """Take note of files that are about to be listed for the first time, and that the job has not written.

        An older save that was downloaded since the last scan looks the same, but it is the job's.
        """
        self._foreign.update({path: version for path, version in files.items() if path not in self.unfetched})

    # --- Scans ---

    def may_have_open_files(self, listing: Listing) -> bool:
        """Return whether the next scan must look for open files, which is costly."""
        return listing != self.scan.listing or not all(file.is_closed for file in self.files.values())

    @property
    def is_at_rest(self) -> bool:
        """Whether all changes are closed, and the ranks have moved on since."""
        return self._is_group_closed

    def has_news(self, listing: Listing) -> bool:
        """Return whether some files have a change that the last scan has not seen, and that may be part of a save."""
        changed = [path for path, version in listing.items() if version != self.scan.listing.get(path)]
        if any(path not in self.files or self._is_declared(path) for path in changed):
            return True
        return bool(self._select_plain(changed))

    def skip_scan(self, steps: Sequence[int], wall_seconds: float, *, has_listed_directories: bool) -> None:
        """Note the steps of a poll that began at `wall_seconds`, so that the next scan can date the changes it finds.

        With `has_listed_directories`, the poll has found no news in the checkpoint directories.
        """
        lowest, highest = min(steps, default=None), max(steps, default=None)
        self.scan = dataclasses.replace(self.scan, lowest_step=lowest, highest_step=highest)
        self._skipped_scans.append((wall_seconds, self.scan))
        self._has_listed_directories = has_listed_directories

    def observe(self, scan: Scan) -> None:
        before = self.scan
        self.scan = scan
        if not scan.has_failed:
            self._alive_at = scan.now
        self._follow_steps(before)
        touched = self.files.keys() - scan.listing.keys()
        for path in touched:
            del self.files[path]
            if path in self._saved:
                self._note_change(self._deletion)
        changed = set()
        for path, version in scan.listing.items():
            file = self.files.get(path)
            last = file.entry.version if file else before.listing.get(path, self._foreign.get(path))
            if version == last and path not in scan.open_files and (file is None or file.is_at_rest):
                continue
            touched.add(path)
            if version != last and path in self.known and self.known[path].version == version:
                self.adopt(path, version)  # A caching mount shows another pod's file late.
            elif version != last:
                file = self._record_change(path, version, before)
                changed.add(path)
            if file is not None and self._follow_access(path, file):
                changed.add(path)
        not_plain = touched - self._select_plain(touched)
        self._changed -= not_plain
        self._group -= not_plain
        changed -= not_plain
        changed -= self._replay_skipped_scans(changed)
        self._follow_group(changed, before)
        for path in self._group if scan.reported else ():  # Another pod may have begun the save.
            self.files[path].is_proven |= is_within_any(path, scan.reported)

    def _replay_skipped_scans(self, changed: Set[str]) -> set[str]:
        """Give changes the step and the group that a scan in each poll would have given them, and return those.

        Otherwise, a file from the steps before a save would be undone with it. The clock of a network mount may be
        wrong, so no file that can make a save is dated in this way.
        """
        skipped_scans, self._skipped_scans = self._skipped_scans, []
        times = {}
        for path in changed if skipped_scans else ():
            was_listed = self._has_listed_directories and self._declarations.is_in_directory(path)
            if not was_listed and not self._is_declared(path):
                with suppress(FileNotFoundError):  # A copy may keep the other time of its source.
                    times[path] = os.lstat(path).st_ctime + FILE_TIME_LAG_SECONDS
        present = self.scan
        dated: set[str] = set()
        for wall_seconds, scan in skipped_scans if times else ():
            self.scan = scan
            found = {path for path, seconds in times.items() if seconds < wall_seconds} - dated
            for path in found:
                self.files[path].changed_step = self._step
            self._follow_group(found, scan)
            dated |= found
        self.scan = present
        return dated

    def _follow_steps(self, before: Scan) -> None:
        scan = self.scan
        has_begun = before.highest_step is None and scan.highest_step is not None
        if has_begun or scan.is_starting:  # What precedes the training, such as a tokenizer, is no progress.
            self._changed = set(filter(self._is_declared, self._changed))
        if (scan.highest_step or 0) < (before.highest_step or 0):  # The next training counts from the beginning.
            for file in (self._deletion, *self.files.values()):
                file.changed_step = file.begun_step = file.earliest_step = file.opened_step = NO_STEP

    @property
    def _step(self) -> int:
        return NO_STEP if self.scan.highest_step is None else self.scan.highest_step

    def _note_change(self, file: _File) -> None:
        file.changed_at = self.scan.now
        file.changed_step = self._step

    def _record_change(self, path: str, version: FileVersion, before: Scan) -> _File:
        file = self.files.get(path)
        entry = _read_entry(path, version)
        if file is None:
            file = self.files[path] = _File(entry)
            self._note_beginning(file, before)
        elif not has_been_appended_to(path, file.entry, version) or self._is_declared(path):
            file.is_log = False
            file.rewrites += file.is_closed
            if file.is_closed:
                self._note_beginning(file, before)
        elif file.is_closed and file.entry.version.size_bytes:
            # Within one step, another pod may be writing a save.
            file.is_log |= before.lowest_step is None or before.lowest_step > file.begun_step
        was_open = file.is_proven and not file.is_closed
        # A directory counts only while its save is reported. Another program may add a file to it later.
        file.is_proven = was_open or path in self.scan.written or is_within_any(path, self.scan.reported)
        file.entry = entry
        file.is_closed = False
        self._note_change(file)
        self.has_written |= path not in self.scan.found
        return file

    def _note_beginning(self, file: _File, before: Scan) -> None:
        file.begun_step = self._step
        file.earliest_step = NO_STEP if before.lowest_step is None else min(before.lowest_step, self._step)

    def _follow_access(self, path: str, file: _File) -> bool:
        """Note whether a file is open. Returns True if one that had stayed open is now closed, which is a change."""
        scan = self.scan
        if (access := scan.open_files.get(path)) is not None:
            if file.access is None or file.is_interrupted:
                file.opened_at = scan.now
                file.opened_step = self._step
            file.access = access
            file.is_proven = True
            file.is_closed = file.is_interrupted = False
            self._classify_open_file(path, file)
            return False
        if not file.is_closed:
            file.is_closed = read_version(path) == file.entry.version
        if file.rewrites and self._has_settled(file):
            file.rewrites = 0
        if file.access is None:
            return False
        if path in scan.interrupted:
            file.is_interrupted = True
            self._note_change(file)
        # A helper process may write a file and exit. The ranks then go on, which they do not after a kill.
        may_be_cut_off = file.is_interrupted and (scan.has_failed or not self._has_settled(file))
        if may_be_cut_off and not (scan.has_ended and self._is_saved_database_changed(path, file)):
            return False
        had_stayed_open = file.is_in_use or (file.is_log and file.access is not Access.APPEND)
        file.access = None
        file.is_interrupted = False
        if had_stayed_open:
            file.is_log = file.is_in_use = False
            file.changed_at = scan.now
        return had_stayed_open

    def _is_saved_database_changed(self, path: str, file: _File) -> bool:
        """Return whether the script has reopened and changed a database that the last checkpoint has in a save.

        Its last version needs a checkpoint, because the loss of another pod's disk would bring back the saved one.
        """
        known = self.known.get(path)
        return file.is_database and known is not None and known.role.is_saved and known.version != file.entry.version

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
            replaces_stored_file = path in self.known and self.known[path].role is not FileRole.LOG
            file.is_log = file.access is Access.WRITE and not replaces_stored_file
            file.is_in_use = not file.is_log

    def _follow_group(self, changed: set[str], before: Scan) -> None:
        scan = self.scan
        if self._is_group_closed:
            if not changed:
                return
            self._group = set()
            self._step_before = before.lowest_step or 0
        self._changed = self._changed | changed
        self._group = self._group | changed
        awaited = [self.files[path] for path in self._drop_volatile(self._group) if not self._is_delayed(path)]
        have_settled = all(map(self._has_settled, awaited))
        self._is_group_closed = have_settled and not scan.reported and not changed
        if have_settled:
            self._busy_steps = 0
            self._busy_seconds = 0.0
            return
        self._busy_steps += scan.lowest_step != before.lowest_step
        if scan.lowest_step is None and not any(file.access for file in awaited):
            self._busy_seconds += min(QUIET_SECONDS, scan.now - before.now)

    def _select_plain(self, paths: Iterable[str]) -> set[str]:
        files = self.files
        present = (path for path in paths if path in files and not is_lock_file(path))
        return {path for path in present if not files[path].is_log and not files[path].is_in_use}

    def _is_delayed(self, path: str) -> bool:
        return bool(self.delayed) and find_container(path, self.delayed) is not None

    def _drop_volatile(self, paths: Iterable[str]) -> set[str]:
        return {path for path in paths if not self.files[path].is_volatile}

    def _is_declared(self, path: str) -> bool:
        return self._declarations.declares(path) or is_within_any(path, self.scan.reported)

    def _has_settled(self, file: _File) -> bool:
        """Return whether the ranks have moved on since a file was closed."""
        if not file.is_closed:
            return False
        if self.scan.lowest_step is None:
            return self._alive_at - file.changed_at >= QUIET_SECONDS
        return self.scan.lowest_step > file.changed_step

    # --- The next save ---

    def list_matches(self, older: Set[str]) -> list[DeclaredSave]:
        """Return the saves that match the pattern and are in no checkpoint yet, with absolute names.

        A file that is added to one of the `older` saves, such as `step-10/score.json`, does not declare that again.
        """
        matches: dict[str, list[str]] = {}
        for path in self._changed:
            if (name := self._declarations.find_entry(path)) is not None:
                matches.setdefault(name, []).append(path)
        saves: dict[int, DeclaredSave] = {}
        for name, paths in sorted(matches.items()):
            if name in older and not any(path in self.known or self._declarations.is_marker(path) for path in paths):
                continue
            first = min((self.files[path] for path in paths), key=lambda file: file.begun_step)
            is_open = any(path in self.scan.open_files or is_within_any(path, self.scan.open_saves) for path in paths)
            other = saves.get(first.begun_step, DeclaredSave((), first.earliest_step, first.begun_step, False))
            saves[first.begun_step] = replace(other, names=(*other.names, name), is_open=other.is_open or is_open)
        return list(saves.values())

    def list_declared(self, matches: Container[str], newest: str) -> list[str]:
        """Return the saves that the pattern or a marker has declared and that are not delayed, the newest first.

        The `newest` declared save stays declared if the script overwrites it, unless it has a marker.
        """
        declared = [path for path in self._changed if self._declarations.declares(path) and not self._is_delayed(path)]
        newest_first = sorted(declared, key=lambda path: (self.files[path].entry.version.modified_ns, path))[::-1]
        markers = list(filter(self._declarations.is_marker, newest_first))
        marked = list(filter(None, map(self._declarations.find_entry, markers)))
        if marked:
            return list(dict.fromkeys(marked))
        names = [name for name in map(self._declarations.find_entry, newest_first) if name and name in matches]
        names = names or [marker.rpartition("/")[0] for marker in markers]
        if not names and self.has_overwritten(newest) and not self.had_marker and newest not in self.delayed:
            return [newest]
        return list(dict.fromkeys(names))

    def has_overwritten(self, save: str) -> bool:
        """Return whether the script has changed a file that an earlier save has written below this path."""
        stored = (path for path in self._changed & self.known.keys() if self.known[path].role.is_saved)
        return bool(save) and any(is_within(path, save) for path in stored)

    def list_overwritten(self, *, in_any_step: bool) -> list[tuple[str, FileRole]]:
        """Return the files that were written with the last save and again since the last step, with their roles.

        With `in_any_step`, any change since that save counts.
        """
        overwritten = []
        for path in (self._changed if in_any_step else self._group) & self.known.keys():
            file = self.files[path]
            role = self.known[path].role
            is_auxiliary = role is FileRole.AUXILIARY and self._step != NO_STEP and file.access is not Access.UPDATE
            if (role is FileRole.SAVE or is_auxiliary) and (in_any_step or file.changed_step == self._step):
                overwritten.append((path, role))
        return overwritten

    @property
    def had_marker(self) -> bool:
        """Whether the last save has ended with a marker in this pod."""
        return any(map(self._declarations.is_marker, self._saved))

    def select_save(self, paths: Sequence[str]) -> set[str]:
        """Return the files of the save with these declared or reported paths.

        Without any, all changes in the checkpoint directories make the save. A `torch.save` to `last.tmp` that is then
        renamed leaves no file at its path, so the group makes that save.
        """
        if not paths:
            return set() if self._declarations.pattern else self._drop_volatile(self._list_mirrored())
        inner = [path for path in paths if path not in self._declarations.roots]
        files = self._select_plain(path for path in self.files if is_within_any(path, inner))
        was_renamed = any(
            path in self.scan.reported and not any(is_within(file, path) for file in files) for path in inner
        )
        if len(inner) < len(paths) or (was_renamed and not self._declarations.pattern):
            group = self._group & self._changed
            files |= self._drop_volatile(group) or group
        return files

    def _list_mirrored(self) -> set[str]:
        unreported = (path for path in self._changed if not is_within_any(path, self.scan.reported))
        return {path for path in unreported if self._declarations.is_in_directory(path) and path not in self.scan.found}

    def describe_changes(self, saved: Set[str]) -> Changes:
        """Summarize the files from `select_save` for the coordinator."""
        scan = self.scan
        markers = {path for path in self._changed if self._declarations.is_marker(path) and not self._is_delayed(path)}
        is_mirrored = not self._declarations.pattern and not scan.reported
        paths = saved | markers or (self._list_mirrored() if is_mirrored else set())
        files = [self.files[path] for path in paths]
        if not files:
            return Changes(lacks_part=bool(self._saved))
        last_ns = max(file.entry.version.modified_ns for file in files)
        is_busy = self._busy_steps > VOLATILE_CHANGES or self._busy_seconds > VOLATILE_SECONDS
        is_volatile = all(file.is_volatile for file in files) or (is_busy and not all(map(self._has_settled, files)))
        may_be_cut_off = any(file.is_interrupted for file in files)  # A kill closes files before it is reported.
        declared = [self.files[path] for path in paths if self._declarations.declares(path)]
        is_emptied = scan.has_ended and bool(declared)  # A kill may have followed `open(path, "w")`.
        earliest_steps = (file.earliest_step for file in declared if file.earliest_step != NO_STEP)
        return Changes(
            exist=bool(markers) or is_emptied or any(file.entry.version.size_bytes for file in files),
            has_marker=bool(markers),
            is_marker_last=not markers
            or any(self.files[path].entry.version.modified_ns == last_ns for path in markers),
            step_before=min([self._step_before, *earliest_steps]),
            step_at_first=max(0, min(self.files[path].changed_step for path in paths & self._group or paths)),
            step_after=max(0, *(file.changed_step for file in files)),
            quiet_seconds=min(PATIENCE_SECONDS, scan.now - max(file.changed_at for file in files)),
            has_open_file=not scan.open_files.keys().isdisjoint(paths),
            is_volatile=is_volatile and not scan.reported and not may_be_cut_off,
            lacks_part=not markers and self.had_marker,
        )

    # --- Versions of the directories ---

    def describe_files(
        self, saved: Set[str], step: int, matches: Container[str], observed_step: int | None = None
    ) -> tuple[dict[str, FileEntry], set[str]]:
        """Return the files of the checkpoint that a save makes, and those that have no finished version right now.

        The `matches` that are not among the `saved` files are saves that have yet to be finished.
        """
        entries = {path: _carry(entry) for path, entry in self._list_unfetched().items()}
        unfinished = set()
        # The group never ends if the script writes a file in every step.
        steps = (observed_step, *(self.files[path].earliest_step for path in saved & self.files.keys()))
        first_step = min((item for item in steps if item is not None), default=NO_STEP)
        for path, file in self._list_unlocked().items():
            if path in saved:
                entries[path] = replace(file.entry, role=FileRole.SAVE, step=step)
            elif file.is_log:
                entries[path] = replace(file.entry, role=FileRole.LOG)
            elif self._is_being_written(path, file) or find_container(path, matches) is not None:
                unfinished.add(path)
                if path in self.previous:
                    entry = _carry(self.previous[path])
                    # As a part of a save, this stand-in would replace the database's later versions at a restart.
                    entries[path] = replace(entry, role=FileRole.OTHER) if file.is_database else entry
            elif path in self._group and path in self._changed and file.changed_step >= first_step:
                entries[path] = replace(file.entry, role=FileRole.AUXILIARY, step=step)
            else:
                entries[path] = file.entry
        return entries, unfinished

    def _list_unlocked(self) -> dict[str, _File]:
        return {path: file for path, file in self.files.items() if not is_lock_file(path)}

    def _is_being_written(self, path: str, file: _File) -> bool:
        is_open = file.access is not None and not self.scan.has_ended
        return is_open or file.is_in_use or is_within_any(path, self.scan.reported)

    def describe_update(self) -> dict[str, FileEntry] | None:
        """Return the last checkpoint with the logs, finished files and deletions since, while the script runs.

        The files of earlier saves change only between saves. While the script may be replacing its save, for example
        after deleting `step-10` and before finishing `step-20`, this returns None. A new pod would get neither.
        """
        pending = set(filter(self._is_declared, self._changed))
        recent = (self._deletion, *(self.files[path] for path in self._drop_volatile(self._changed)))
        is_between_saves = not pending and all(map(self._has_settled, recent))
        if not is_between_saves and not self._saved - self.unfetched <= self.files.keys():
            return None
        entries = self._list_unfetched()
        for path, file in self._list_unlocked().items():
            is_of_save = path in self.known and self.known[path].role not in (FileRole.OTHER, FileRole.LOG)
            must_wait = path in pending or (is_of_save and not is_between_saves) or not file.is_closed
            if file.is_log or not (must_wait or self._is_being_written(path, file)):
                entries[path] = self._get_entry(path)
            elif path in self.previous:
                entries[path] = self.previous[path]
        return entries

    def describe_final_update(self, unfinished: Sequence[str], *, restores_save: bool) -> dict[str, FileEntry]:
        """Return all files as the last process has left them, except that the `unfinished` paths are undone.

        With `restores_save`, the last checkpoint also gets back the files of its save that the script has deleted to
        make room for the unfinished one.
        """
        entries = {path: self._get_entry(path) for path in self.files if not is_within_any(path, unfinished)}
        for path, entry in self.known.items():
            was_replaced = restores_save and entry.role is FileRole.SAVE and path not in self.files
            if was_replaced or is_within_any(path, unfinished) or path in self.unfetched:
                entries[path] = entry
        return entries

    def _list_unfetched(self) -> dict[str, FileEntry]:
        return {path: self.known[path] for path in self.unfetched & self.known.keys()}

    def _get_entry(self, path: str) -> FileEntry:
        """Return the present version of a file. If the last checkpoint has that, it keeps its role."""
        file = self.files[path]
        if file.access is Access.UPDATE:  # A write through a memory mapping need not change the time.
            return _read_entry(path, file.entry.version)
        if path in self.known and self.known[path].version == file.entry.version:
            return self.known[path]
        return replace(file.entry, role=FileRole.LOG) if file.is_log else file.entry

    def accept(self, entries: Mapping[str, FileEntry]) -> None:
        """Continue from a checkpoint. It has the files of all pods on the volume."""
        self.known = self.previous = dict(entries)
        self._saved = {path for path, entry in entries.items() if entry.role is FileRole.SAVE}
        self._busy_steps = 0
        self._busy_seconds = 0.0
        markers = filter(self._declarations.is_marker, self._saved)
        marked = {self._declarations.find_entry(path) or path.rpartition("/")[0] for path in markers}
        marked = {directory for directory in marked if directory not in self._declarations.roots}
        for path, file in self.files.items():
            entry = entries.get(path)
            if entry is None or entry.version != file.entry.version:
                continue
            file.entry = _carry(entry)
            if entry.role is FileRole.SAVE:
                file.is_log = file.is_interrupted = False
                file.access = None
                file.is_proven |= find_container(path, marked) is not None
            self._changed.discard(path)
        self._group &= self._changed
        self._is_group_closed = not self._group

    def dismiss(self, paths: Sequence[str]) -> None:
        """Stop waiting for a save that is no checkpoint. The next checkpoint still has its files."""
        self._changed = {path for path in self._changed if not is_within_any(path, paths)}

    def list_in_use(self) -> set[str]:
        """Return the files that a process may have mapped to its memory."""
        return {path for path, file in self.files.items() if file.access is Access.UPDATE}

    def list_unstorable(self) -> list[str]:
        """Return the files that only the final update can have."""
        return [path for path, file in self.files.items() if file.is_in_use or is_lock_file(path)]

    def list_unstored(self) -> list[str]:
        """Return the files that have been open for so long that people must know."""
        unstored = []
        for path in self.scan.open_files:
            file = self.files.get(path)
            if file is None or file.is_log or is_lock_file(path) or self._is_declared(path):
                continue
            patience_seconds = QUIET_SECONDS if file.is_database else PATIENCE_SECONDS
            is_outside_steps = file.is_in_use or self.scan.lowest_step is None
            if is_outside_steps and self.scan.now - file.opened_at > patience_seconds:
                unstored.append(path)
        return sorted(unstored)


def _carry(entry: FileEntry) -> FileEntry:
    """Return the entry that an unchanged file has in later checkpoints."""
    role = FileRole.OLDER_SAVE if entry.role.is_saved else FileRole.OTHER
    return replace(entry, role=role, crc32s=(), extents=())


def _read_entry(path: str, version: FileVersion) -> FileEntry:
    return FileEntry(version, sample=None if version.link else read_sample(path, version.size_bytes))
