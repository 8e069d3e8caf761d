"""Prepares the script's directories for an attempt, while no rank is running.

A new disk gets all files of the last stored version. A disk that has survived is left alone, as in a plain Job, except
that these saves are *undone*:

- One that is provably unfinished; see `Watcher._record_unfinished`.
- One that the operator has gone back from, as with `restart --from-step`.
- If the pods have several disks, one that has not become a checkpoint, because a lost disk had its other part.

Undoing a save moves its files aside, and puts back the files of the checkpoint that it has replaced, including
pointers. Nothing is undone unless the pods know which of them share the volume.
"""

import hashlib
import logging
import os
import shutil
import time
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import msgspec

from ciuic_agent.saves.disk import Disk, keep_directory_time, move_file
from ciuic_agent.saves.patterns import Declarations, is_pointer
from ciuic_agent.saves.plan import RestoredFile, RestorePlan, create_files
from ciuic_agent.saves.staging import StagingArea
from ciuic_agent.saves.tracker import has_been_appended_to
from ciuic_api.wire.lineage import CheckpointId, is_on_lineage
from ciuic_api.wire.messages import Directive
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.parts import FileRole, FileVersion, read_version

logger = logging.getLogger(__name__)

MAX_MOVED_ATTEMPTS = 2
"""A restart keeps what this many earlier restarts have moved aside. Each can be as large as a checkpoint."""
MAX_LOGGED_NAMES = 10


class Leftovers(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state in which the previous attempts have left a pod's disk. Paths are relative to its root."""

    probe: str = ""
    has_survived: bool = False
    unfinished: tuple[str, ...] = ()
    passed_over: tuple[str, ...] = ()
    later: tuple[str, ...] = ()
    """The finished saves that follow the checkpoint, and stay if all pods see them."""
    unused: tuple[str, ...] = ()
    must_rewind: bool = False
    step: int = -1
    marks: tuple[str, ...] = ()


class Outcome(msgspec.Struct, frozen=True):
    """The decision that the first pod of a volume has made for all pods on it."""

    outdated: tuple[str, ...] = ()
    is_withdrawn: bool = False
    """Whether the script has deleted its checkpoint without a successor, as a sweep does before its next run."""


def describe_leftovers(
    disk: Disk, declarations: Declarations, directive: Directive, checkpoint: CheckpointId | None
) -> Leftovers:
    journal = disk.journal

    def is_passed_over(other: CheckpointId | None) -> bool:
        if other is None or other == checkpoint:
            return False
        is_newer = checkpoint is None or other > checkpoint or other.attempt > checkpoint.attempt
        return is_newer and not is_on_lineage(other, directive.attempt, directive.lineage)

    def name(paths: Iterable[str]) -> tuple[str, ...]:
        return tuple(disk.shorten(path) for path in paths if not disk.is_apart(path))

    passed_over = [path for path, save in journal.saves.items() if is_passed_over(save.checkpoint)]
    later = list(journal.untaken)
    if passed_over:
        passed_over += later
    if checkpoint is None and not journal.is_refilled:  # The script starts as it would by itself.
        later = [] if directive.keep.pins.abandoned else [*later, *passed_over]
        passed_over = []
    unfinished = set(journal.unfinished)
    if journal.left is None:  # The pod was lost, and its script may have gone on after the last scan.
        unfinished = {path for path in unfinished if not _ends_with_marker(disk, declarations, path)}
    elif journal.left != disk.list_below(*unfinished):  # A person has changed these files.
        unfinished = set()
    is_resolved = bool(journal.unfinished) and not unfinished
    # A disk that has never had the checkpoint is like a new one. The job may have gone back, and then forward again.
    has_survived = journal.attempt > 0
    if checkpoint is not None:
        has_survived = (
            journal.newest is not None and journal.newest >= checkpoint and journal.attempt >= checkpoint.attempt
        )
    return Leftovers(
        has_survived=has_survived,
        unfinished=name(unfinished),
        passed_over=name(passed_over),
        later=name(later),
        unused=name(journal.unused) if checkpoint is None and not journal.untaken else (),
        must_rewind=(journal.has_unfinished_save and not is_resolved) or is_passed_over(journal.newest),
        step=journal.newest.step if journal.newest else -1,
        marks=journal.marks,
    )


def _ends_with_marker(disk: Disk, declarations: Declarations, path: str) -> bool:
    """Return whether the save around a path has a marker, such as `step-20/DONE`, and no newer file."""
    files = disk.list_below(declarations.find_entry(path) or path)
    last_ns = max((version.modified_ns for version in files.values()), default=0)
    return any(declarations.is_marker(file) and version.modified_ns == last_ns for file, version in files.items())


class Preparer:
    """Changes the directories for one attempt. Its methods raise the errors of `CheckpointSource.prepare`."""

    def __init__(self, disk: Disk, staging: StagingArea, attempt: int, plan: RestorePlan | None) -> None:
        self._disk = disk
        self._staging = staging
        self._attempt = attempt
        self._plan = plan
        self._files = {path: file for path, file in plan.files.items() if not file.is_remote} if plan else {}
        self.missing: list[str] = []
        """The files besides the save that no place has anymore."""
        self.unfetched: set[str] = set()
        """The files that the ranks start without."""

    # --- Deciding, in the first pod of a volume ---

    def undo(self, pods: Sequence[Leftovers], *, has_other_disks: bool) -> Outcome:
        """Move aside the saves that must be undone, and return what must be written.

        `pods` are those on this volume.
        """
        self._delete_old_moves(max(pod.step for pod in pods))
        self._delete_copies()
        unfinished = self._move_saves((name for pod in pods for name in pod.unfinished), "it was seen unfinished")
        undone = self._move_saves((name for pod in pods for name in pod.passed_over), "the job has passed over it")
        if has_other_disks:
            undone |= self._move_saves((name for pod in pods for name in pod.later), "other pods may lack their part")
        for directory in {self._disk.expand(name) for pod in pods for name in pod.unused}:
            self._move_aside(self._list_own_files(directory), "the directory has no save, and may have to be empty")
            for child in Path(directory).glob("*"):
                remove_empty_directories(str(child))
        if undone or (unfinished and any(pod.must_rewind for pod in pods)):
            pointers = [path for path in self._disk.owned - self._files.keys() if is_pointer(path)]
            self._move_aside(pointers, "it may point to a save that was undone")
        if self._plan is None:
            return Outcome()
        must_rewind = bool(undone) or any(pod.must_rewind for pod in pods)
        # The directory of another torn file may be one that the script expects to exist.
        for path in undone | unfinished if must_rewind else undone:
            self._remove_empty_parents(path)
        if not any(pod.has_survived for pod in pods):
            return Outcome(self._name(filter(self._differs, self._files)), self._plan.has_deleted_save)

        saved = self._list_saved(FileRole.SAVE)
        if has_other_disks:  # A save may have been overwritten on only some disks.
            must_rewind |= any(map(self._differs, saved))
            undone |= set(filter(self._differs, filter(os.path.lexists, self._list_saved(FileRole.OLDER_SAVE))))
        if saved and not must_rewind and not any(map(os.path.lexists, saved)):
            if not self._plan.stages:
                logger.warning("checkpoint %s is not restored, because it was deleted", self._plan.part.checkpoint)
                return Outcome(is_withdrawn=not any(pod.later for pod in pods))
            self._refuse_removed_save(self._plan)
        outdated = (path for path in self._files if self._is_outdated(path, unfinished | undone, must_rewind))
        return Outcome(self._name(outdated))

    def _list_saved(self, role: FileRole) -> list[str]:
        paths = (path for path, file in self._files.items() if file.entry.role is role and file.is_own)
        return [path for path in paths if not self._disk.is_apart(path)]

    def _refuse_removed_save(self, plan: RestorePlan) -> None:
        """Make the job go back if a person has deleted `checkpoint-500` while it was stopped, and kept an older one."""
        journal = self._disk.journal
        was_left_in_place = journal.left is not None and plan.name in journal.saves
        if was_left_in_place and not os.path.lexists(plan.name) and any(map(os.path.lexists, journal.saves)):
            raise DamagedCheckpointError(f"{plan.name} was deleted while no rank was running")

    def list_missing(self) -> Outcome:
        """Return what can be written without knowing who else uses the volume."""
        return Outcome(self._name(path for path in self._files if not os.path.lexists(path)))

    def _name(self, paths: Iterable[str]) -> tuple[str, ...]:
        return tuple(self._disk.shorten(path) for path in paths if not self._disk.is_apart(path))

    def list_lost_workspace(self) -> list[str]:
        """Return what a new workspace lacks, if it does not share the fate of the checkpoint directory."""
        if not self._disk.workspace or self._disk.restored_marker.exists():
            return []
        return list(filter(self._differs, filter(self._disk.is_apart, self._files)))

    def _differs(self, path: str) -> bool:
        entry = self._files[path].entry
        present = read_version(path)
        has_grown = entry.role is not FileRole.SAVE and has_been_appended_to(path, entry, present)
        return present != entry.version and not has_grown

    def _is_outdated(self, path: str, moved: Set[str], must_rewind: bool) -> bool:
        assert self._plan is not None
        file = self._files[path]
        if path in moved:
            return True
        if not os.path.lexists(path):  # The script may have deleted it on purpose, but an adapter cannot do without it.
            is_required = self._plan.is_required(path) and (must_rewind or bool(self._plan.stages))
            return not file.is_own or is_required or (must_rewind and is_pointer(path))
        follows_save = file.entry.role in (FileRole.SAVE, FileRole.AUXILIARY) or is_pointer(path)
        return follows_save and (must_rewind or not file.is_own) and self._differs(path)

    def _move_saves(self, names: Iterable[str], reason: str) -> set[str]:
        """Move the files of some saves aside, except for those that the checkpoint has unchanged."""
        saves = set(map(self._disk.expand, names)) - self._disk.journal.roots.keys()
        files = {path for save in saves for path in self._list_own_files(save)}
        files = {path for path in files if path not in self._files or self._differs(path)}
        self._move_aside(files, reason)
        for save in saves:
            remove_empty_directories(save)
        return files

    def _list_own_files(self, top: str) -> list[str]:
        return [path for path, version in self._disk.list_below(top).items() if self._is_own(path, version)]

    def _is_own(self, path: str, version: FileVersion) -> bool:
        return path in self._disk.owned or version.modified_ns >= self._disk.journal.started_ns

    def _delete_copies(self) -> None:
        """Delete the unchanged copies of other pods' files that the checkpoint has no longer, or in another version."""
        for path, version in self._disk.journal.copies.items():
            if read_version(path) == version and (path not in self._files or self._differs(path)):
                with keep_directory_time(Path(path).parent):
                    Path(path).unlink()
                self._remove_empty_parents(path)

    def _remove_empty_parents(self, path: str) -> None:
        with suppress(OSError):
            for parent in Path(path).parents:
                if self._disk.find_root(str(parent)) in (None, str(parent)):
                    return
                with keep_directory_time(parent.parent):
                    parent.rmdir()

    # --- Moving aside ---

    def _move_aside(self, paths: Iterable[str], reason: str) -> None:
        """Files from before the job go to a directory that is never deleted.

        A torn file is deleted if space is short.
        """
        files = {path: version for path in paths if (version := read_version(path))}
        if not files:
            return
        disk = self._disk
        has_room = disk.has_room(0, max(self._count_saved_bytes(), sum(item.size_bytes for item in files.values())))
        for path, version in files.items():
            if path in disk.journal.torn and not has_room:
                logger.warning("deleting %s, because it is torn and the script needs the space", path)
                Path(path).unlink()
                continue
            folder = str(self._attempt) if self._is_own(path, version) else "original"
            target = disk.get_own_dir(path).with_name("moved") / folder / os.path.relpath(path, disk.find_root(path))
            if os.path.lexists(target):
                target = target.with_name(f"{target.name}.{time.time_ns()}")
            move_file(Path(path), target)
        names = sorted(map(disk.shorten, files))
        if len(names) > MAX_LOGGED_NAMES:
            names[MAX_LOGGED_NAMES:] = [f"and {len(names) - MAX_LOGGED_NAMES} more"]
        place = disk.get_own_dir(disk.base).with_name("moved")
        logger.warning("moved %s from %s to %s, because %s", ", ".join(names), disk.root, place, reason)

    def _count_saved_bytes(self) -> int:
        return sum(file.entry.version.size_bytes for file in self._files.values() if file.entry.role is FileRole.SAVE)

    def _delete_old_moves(self, newest_step: int) -> None:
        """Keep the newest moves, and the one with the highest step until training has reached that step again."""
        disk = self._disk
        directories = {disk.get_own_dir(root).with_name("moved") for root in disk.list_roots()}
        present = {path.name for directory in directories for path in directory.glob("*")}
        moved = {attempt: step for attempt, step in sorted(disk.journal.moved.items()) if str(attempt) in present}
        highest = max(reversed(moved), key=moved.__getitem__, default=None)
        restored_step = self._plan.part.checkpoint.step if self._plan else -1
        for attempt in list(moved)[:-MAX_MOVED_ATTEMPTS]:
            if attempt != highest or moved[attempt] <= restored_step:
                logger.info("deleting what was moved aside before attempt %s", attempt)
                for directory in directories:
                    shutil.rmtree(directory / str(attempt), ignore_errors=True)
        disk.journal.moved = {self._attempt: newest_step} | moved

    # --- Writing, in each pod ---

    def write(self, paths: Sequence[str]) -> None:
        """Fetch files, and put them in place only once all are complete. What they replace is moved aside."""
        fetched = self.fetch([path for path in paths if read_version(path) != self._files[path].entry.version])
        # The links come first, because a path that leads through one is not a file of this directory.
        self._move_aside(_find_links_above(fetched, self._disk), "the checkpoint has a directory there")
        self._move_aside(fetched, "the checkpoint has another version")
        # Scripts find their newest save by the times of its files or its directory.
        for path in sorted(fetched, key=lambda path: self._files[path].entry.version.modified_ns):
            move_file(fetched[path], Path(path))
        folders = {path.rpartition("/")[0] for path in (*fetched, *self.unfetched)}
        self.restore_directory_times(_list_ancestors(folders))

    def restore_directory_times(self, directories: Iterable[Path]) -> None:
        """Give each directory below a root the time of its newest file in the checkpoint.

        Call this after adding files. The result does not depend on what other pods on the volume add meanwhile.
        """
        times_ns = {directory: self._directory_times_ns.get(directory, 0) for directory in directories}
        for directory in sorted(times_ns, key=times_ns.__getitem__):
            if times_ns[directory] and self._disk.find_root(str(directory.parent)):
                with suppress(OSError):
                    os.utime(directory, ns=(times_ns[directory],) * 2)

    @cached_property
    def _directory_times_ns(self) -> dict[Path, int]:
        newest_ns: dict[str, int] = {}
        for path, file in self._files.items():
            folder = path.rpartition("/")[0]
            newest_ns[folder] = max(newest_ns.get(folder, 0), file.entry.version.modified_ns)
        times_ns: dict[Path, int] = {}
        for folder, time_ns in newest_ns.items():
            for parent in _list_ancestors([folder]):
                times_ns[parent] = max(times_ns.get(parent, 0), time_ns)
        return times_ns

    def fetch(self, paths: Sequence[str]) -> dict[str, Path]:
        """Create files under temporary names. After an error, another call continues where this one has stopped."""
        if not paths:
            return {}
        plan = self._plan
        disk = self._disk
        assert plan is not None
        files: dict[str, RestoredFile] = {}
        fetched = {}
        for path in paths:
            files[path] = msgspec.structs.replace(
                self._files[path], copy=self._staging.find_copy(path, self._files[path].entry)
            )
            fetched[path] = disk.get_own_dir(path) / "fetched" / hashlib.sha256(path.encode()).hexdigest()[:24]
        size_bytes = sum(file.entry.version.size_bytes for file in files.values())
        may_link = not disk.has_room(size_bytes, size_bytes)

        def create(selected: Iterable[str]) -> None:
            create_files({fetched[path]: files[path] for path in selected}, plan.fetcher, may_link=may_link)

        create(filter(plan.is_required, paths))
        others = [path for path in paths if not plan.is_required(path)]
        try:
            create(others)
        except (DamagedCheckpointError, ObjectNotFoundError):
            for path in others:  # A lost log or sample must not cost the checkpoint.
                try:
                    create([path])
                except (DamagedCheckpointError, ObjectNotFoundError) as error:
                    logger.warning("%s is not restored: %s", path, error)
                    self.missing.append(path)
                    fetched.pop(path).unlink(missing_ok=True)
        if may_link:  # A copy that is linked to the script's file would change with it.
            self._staging.release({file.copy.stem for file in files.values() if file.copy})
        return fetched

    def finish(self, pods: Sequence[Leftovers]) -> None:
        """Record that the directories are ready. `pods` are those on this volume."""
        journal = self._disk.journal
        plan = self._plan
        journal.attempt = self._attempt
        journal.has_unfinished_save = False
        journal.unfinished = set()
        journal.torn = set()
        journal.untaken = set()
        journal.left = None
        journal.unfetched = self.unfetched | (journal.unfetched & self._files.keys())
        journal.unused = set()
        journal.newest = plan.checkpoint if plan else None
        journal.saves = {}
        if plan is not None:
            journal.is_refilled |= plan.checkpoint is not None and not any(pod.has_survived for pod in pods)
            journal.saves = dict(plan.saves)
            for path, file in self._files.items():
                is_copy = not file.is_own and (path not in self._disk.owned or not self._differs(path))
                if is_copy:
                    journal.copies[path] = read_version(path) or file.entry.version
        journal.copies = {path: version for path, version in journal.copies.items() if path in self._files}
        self._disk.store_journal()
        if self._disk.workspace:
            self._disk.restored_marker.parent.mkdir(parents=True, exist_ok=True)
            self._disk.restored_marker.touch()


def remove_empty_directories(top: str) -> None:
    """A script would take an empty directory for a checkpoint."""
    for directory, _, _ in os.walk(top, topdown=False) if not Path(top).is_symlink() else ():
        with suppress(OSError):
            Path(directory).rmdir()


def _list_ancestors(folders: Iterable[str]) -> set[Path]:
    """Return some directories with all that contain them."""
    return {ancestor for folder in map(Path, folders) for ancestor in (folder, *folder.parents)}


def _find_links_above(paths: Mapping[str, Path], disk: Disk) -> set[str]:
    """Return the first link on the way from its root to each path."""
    links = set()
    for folder in map(Path, {path.rpartition("/")[0] for path in paths}):
        for ancestor in reversed((folder, *folder.parents)):
            if disk.find_root(str(ancestor)) and ancestor.is_symlink():
                links.add(str(ancestor))
                break
    return links
