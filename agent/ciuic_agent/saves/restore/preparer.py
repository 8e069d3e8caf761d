"""Prepares the script's directories for an attempt, while no rank is running.

A new disk gets all files of the last stored version. A disk that has survived is left alone, as in a plain Job, except
for the cases in `file_policy.py`. This module collects the facts for that policy, and carries out its decisions.

*Undoing* a save moves its files aside, and puts back the files of the checkpoint that it has replaced. Nothing is
undone unless the pods know which of them share the volume.
"""

import hashlib
import logging
import os
import re
import shutil
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import msgspec

from ciuic.protocol.records import CheckpointId
from ciuic_agent.saves import file_policy
from ciuic_agent.saves.disk import Disk, has_been_appended_to, keep_directory_time, move_file
from ciuic_agent.saves.evidence import MAX_POINTER_BYTES, find_evidence, find_unfinished_files, settle_records
from ciuic_agent.saves.file_policy import Action, Evidence, File, Restart
from ciuic_agent.saves.patterns import Declarations, find_container, is_pointer, is_within
from ciuic_agent.saves.restore.plan import RestoredFile, RestorePlan, create_files
from ciuic_agent.saves.staging import StagingArea
from ciuic_api.wire.lineage import is_on_lineage
from ciuic_api.wire.messages import Directive
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.parts import PERMISSION_BITS, FileRole, FileVersion, read_version, read_version_and_mode

logger = logging.getLogger(__name__)

MAX_LOGGED_NAMES = 10
NEW_DISK = Restart(is_new_disk=True)


class Leftovers(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state in which the previous attempts have left a pod's disk. Paths are relative to its root."""

    probe: str = ""
    has_survived: bool = False
    final_attempt: int = 0
    """See `CheckpointPart.final_attempt`. For a new disk, it is that of the stored update."""
    serves_final_update: bool = False
    """Whether this is pod 0, and the other pods can fetch from it what has changed since the checkpoint."""
    unfinished: dict[str, Evidence] = {}
    has_unfinished_save: bool = False
    passed_over: tuple[str, ...] = ()
    goes_back: bool = False
    later: tuple[str, ...] = ()
    """The finished saves that follow the checkpoint, and stay unless another disk was lost."""
    unused: tuple[str, ...] = ()
    step: int = -1
    marks: tuple[str, ...] = ()


class Move(NamedTuple):
    cause: str
    evidence: Evidence


class Outcome(msgspec.Struct, frozen=True):
    """The decision that the first pod of a volume has made for all pods on it."""

    outdated: tuple[str, ...] = ()
    replaced: dict[str, Move] = {}
    """The outdated files that exist, and are moved aside once they have been fetched."""
    obstacles: tuple[str, ...] = ()
    """The first files that stay in place of the checkpoint's save, because the job has not written them."""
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
    goes_back = bool(passed_over) or is_passed_over(journal.newest)
    if goes_back:
        passed_over += later
    if checkpoint is None and not journal.is_refilled:  # The script starts as it would by itself.
        later = [] if directive.keep.pins.abandoned else [*later, *passed_over]
        passed_over = []
        goes_back = False
    unfinished = set(journal.unfinished)
    if not journal.has_ended:  # The pod was lost, and its script may have gone on after the last scan.
        unfinished = {path for path in unfinished if not _ends_with_marker(disk, declarations, path)}
    files = find_unfinished_files(disk, unfinished)
    is_resolved = files is None or (bool(journal.unfinished) and not unfinished)
    # A disk that has never had the checkpoint is like a new one. The job may have gone back, and then forward again.
    has_survived = journal.attempt > 0
    if checkpoint is not None:
        has_survived = (
            journal.newest is not None and journal.newest >= checkpoint and journal.attempt >= checkpoint.attempt
        )
    return Leftovers(
        has_survived=has_survived,
        final_attempt=journal.final_attempt,
        unfinished={disk.shorten(path): item for path, item in (files or {}).items() if not disk.is_apart(path)},
        has_unfinished_save=journal.has_unfinished_save and not is_resolved,
        passed_over=name(passed_over),
        goes_back=goes_back,
        later=name(later),
        unused=name(journal.unused) if checkpoint is None and not journal.untaken else (),
        step=journal.newest.step if journal.newest else -1,
        marks=journal.marks,
    )


def _ends_with_marker(disk: Disk, declarations: Declarations, path: str) -> bool:
    """Return whether the save around a path has a marker, such as `step-20/DONE`, and no newer file."""
    files = disk.list_below(declarations.find_entry(path) or path)
    last_ns = max((version.modified_ns for version in files.values()), default=0)
    return any(declarations.is_marker(file) and version.modified_ns == last_ns for file, version in files.items())


def _read_target(path: str, version: FileVersion) -> str:
    """Return the target of a link or the single line of a small text file, or else an empty string."""
    if version.link or version.size_bytes > MAX_POINTER_BYTES:
        return version.link or ""
    with suppress(OSError, ValueError):
        if (text := Path(path).read_text().strip()).isprintable():
            return text
    return ""


def _names_save(target: str, save: str) -> bool:
    """Return whether a text ends with the name of a save, or is a number in it, such as 20 for `iter_0000020`."""
    name = Path(save).name
    return Path(target).name in (name, *re.findall(r"\d+", name), *re.findall(r"0*(\d+)", name))


class Preparer:
    """Changes the directories for one attempt. Its methods raise the errors of `CheckpointSource.prepare`."""

    def __init__(self, disk: Disk, staging: StagingArea, attempt: int, plan: RestorePlan | None) -> None:
        self._disk = disk
        self._staging = staging
        self._attempt = attempt
        self._plan = plan
        self._files = {path: file for path, file in plan.files.items() if not file.is_remote} if plan else {}
        self._directories = plan.directories if plan else {}
        self.missing: list[str] = []
        """The files besides the save that no place has anymore."""
        self.unfetched: set[str] = set()
        """The files that the ranks start without."""

    # --- Deciding, in the first pod of a volume ---

    def undo(self, pods: Sequence[Leftovers], *, has_lost_other_disk: bool, has_first_pod: bool) -> Outcome:
        """Move aside the saves that must be undone, and return what must be written.

        `pods` are those on this volume.
        """
        disk = self._disk
        self._delete_old_moves(max(pod.step for pod in pods))
        unfinished: dict[str, Evidence] = {}
        for name, evidence in sorted((item for pod in pods for item in pod.unfinished.items()), key=lambda i: i[1]):
            unfinished[disk.expand(name)] = evidence
        later = {disk.expand(name) for pod in pods for name in pod.passed_over}
        if has_lost_other_disk:
            later.update(disk.expand(name) for pod in pods for name in pod.later)
        later -= disk.journal.roots.keys()
        unused = {disk.expand(name) for pod in pods for name in pod.unused}
        saved = self._list_saved(FileRole.SAVE)
        is_new_disk = not any(pod.has_survived for pod in pods)
        goes_back = any(pod.goes_back for pod in pods)
        is_ahead_of_lost_disk = has_lost_other_disk and not is_new_disk and any((*later, *filter(self._differs, saved)))
        restart = Restart(
            is_new_disk=is_new_disk,
            goes_back=goes_back,
            has_lost_other_disk=has_lost_other_disk,
            undoes_finished_save=goes_back or is_ahead_of_lost_disk,
            undoes_unfinished_save=any(pod.has_unfinished_save for pod in pods),
        )

        undone = later | unfinished.keys()
        paths = {*self._files, *disk.journal.copies, *disk.list_below(*undone, *unused)}
        if restart.undoes_save:
            paths.update(disk.owned)
        files = {}
        for path in paths:
            if not disk.is_apart(path) and (version := read_version(path)):
                files[path] = self._describe_file(path, version, unfinished, later, unused)
        moved, replaced = self._carry_out(files, restart)
        for save in undone | ({find_container(path, disk.journal.unfinished) or path for path in moved}):
            remove_empty_directories(save)
        for child in (child for directory in unused for child in Path(directory).glob("*")):
            remove_empty_directories(str(child))
        if self._plan is None:
            return Outcome()
        # The directory of another torn file may be one that the script expects to exist.
        for path in moved if restart.undoes_save else ():
            self._remove_empty_parents(path)
        return self._list_outdated(restart, moved, replaced, has_first_pod=has_first_pod)

    def _describe_file(
        self, path: str, version: FileVersion, unfinished: Mapping[str, Evidence], later: Set[str], unused: Set[str]
    ) -> File:
        disk = self._disk
        stored = self._files.get(path)
        is_on_lasting_disk = disk.is_persistent(path)
        if stored is not None and not self._differs(path):
            return File(evidence=Evidence.NONE, is_on_lasting_disk=is_on_lasting_disk, is_as_stored=True)
        if disk.journal.copies.get(path) == version:
            return File(evidence=Evidence.NONE, is_on_lasting_disk=is_on_lasting_disk, is_copy=True)
        unfinished_save = find_container(path, unfinished)
        evidence = find_evidence(disk, path, version)
        return File(
            evidence=max(evidence, unfinished[unfinished_save]) if unfinished_save else evidence,
            is_on_lasting_disk=is_on_lasting_disk,
            role=stored.entry.role if stored else None,
            is_in_unfinished_save=unfinished_save is not None,
            is_in_later_save=find_container(path, later) is not None,
            is_pointer=self._is_pointer(path, version, evidence, later | unfinished.keys()),
            is_in_unused_directory=find_container(path, unused) is not None,
            is_of_other_pod=stored is not None and not stored.is_own,
            is_unchanged_input=path in disk.inputs and path not in disk.owned,
        )

    def _is_pointer(self, path: str, version: FileVersion, evidence: Evidence, undone: Set[str]) -> bool:
        """Return whether a file is the job's own `latest`, or names one of the `undone` saves."""
        directory = path.rpartition("/")[0]
        is_own = evidence is Evidence.WRITTEN or not self._disk.is_persistent(path)
        if is_pointer(path):
            is_beside_saves = any(save.rpartition("/")[0] == directory for save in (*undone, *self._disk.journal.saves))
            may_be_own = is_own or not _read_target(path, version)  # A torn or binary pointer names nothing.
            if not self._disk.is_persistent(path) or (is_beside_saves and may_be_own):
                return True
        if version.link:
            return find_container(os.path.normpath(Path(directory, version.link)), undone) is not None
        if not undone or not (path in self._files or is_pointer(path)):
            return False
        target = _read_target(path, version)
        resolved = os.path.realpath(Path(directory, target))
        if is_own:
            return any(_names_save(target, save) for save in undone)
        # Another experiment may have the same steps and names, so the place must fit too.
        if os.path.lexists(resolved):
            return bool(target) and resolved in undone
        return any(is_within(save, directory) and _names_save(target, save) for save in undone)

    def _carry_out(self, files: Mapping[str, File], restart: Restart) -> tuple[set[str], dict[str, Move]]:
        """Apply the policy. Return the files that were moved aside, and those that are to be replaced later."""
        moves: dict[Action, dict[str, Move]] = {action: {} for action in Action}
        for path, file in files.items():
            if (decision := file_policy.decide(file, restart)) is not None:
                moves[decision.action][path] = Move(decision.cause, file.evidence)
        for path in moves[Action.DELETE]:
            with keep_directory_time(Path(path).parent):
                Path(path).unlink()
            self._remove_empty_parents(path)
        self._move_aside(moves[Action.MOVE])
        return set(moves[Action.MOVE]), moves[Action.REPLACE]

    def _list_outdated(
        self, restart: Restart, moved: Set[str], replaced: Mapping[str, Move], *, has_first_pod: bool
    ) -> Outcome:
        plan = self._plan
        assert plan is not None
        saved = self._list_saved(FileRole.SAVE)
        if saved and not restart.is_new_disk and not restart.undoes_save and not any(map(os.path.lexists, saved)):
            if plan.stages:
                self._refuse_removed_save(plan)
            elif has_first_pod:
                logger.warning("checkpoint %s is not restored, because it was deleted", plan.part.checkpoint)
                return Outcome(is_withdrawn=not self._disk.journal.untaken)

        outdated = {*replaced, *(moved & self._files.keys())}
        for path, file in self._files.items():
            # The script may have deleted a file on purpose, but an adapter cannot do without its checkpoint.
            is_required = plan.is_required(path) and (restart.undoes_save or bool(plan.stages))
            is_wanted = restart.is_new_disk or not file.is_own or is_required
            if (is_wanted or (restart.undoes_save and is_pointer(path))) and not os.path.lexists(path):
                outdated.add(path)
        obstacles = []
        if restart.is_new_disk or restart.goes_back:
            obstacles = [path for path in saved if path not in outdated and self._differs(path)]
        if obstacles and restart.is_new_disk:  # The rest of the save would be mixed with another one.
            outdated.difference_update(saved)
        return Outcome(
            outdated=self._name(sorted(outdated)),
            replaced={self._disk.shorten(path): move for path, move in replaced.items()},
            obstacles=tuple(obstacles[:MAX_LOGGED_NAMES]),
            is_withdrawn=plan.has_deleted_save,
        )

    def _list_saved(self, role: FileRole) -> list[str]:
        paths = (path for path, file in self._files.items() if file.entry.role is role and file.is_own)
        return [path for path in paths if not self._disk.is_apart(path)]

    def _refuse_removed_save(self, plan: RestorePlan) -> None:
        """Make the job go back if a person has deleted `checkpoint-500` while it was stopped, and kept an older one."""
        journal = self._disk.journal
        was_left_in_place = journal.has_ended and plan.name in journal.saves
        if was_left_in_place and not os.path.lexists(plan.name) and any(map(os.path.lexists, journal.saves)):
            raise DamagedCheckpointError(f"{plan.name} was deleted while no rank was running")

    def list_missing(self) -> Outcome:
        """Return what can be written without knowing who else uses the volume."""
        return Outcome(self._name(path for path in self._files if not os.path.lexists(path)))

    def _name(self, paths: Iterable[str]) -> tuple[str, ...]:
        return tuple(self._disk.shorten(path) for path in paths if not self._disk.is_apart(path))

    @property
    def has_new_workspace(self) -> bool:
        return bool(self._disk.workspace) and not self._disk.restored_marker.exists()

    def prepare_new_workspace(self) -> tuple[list[str], dict[str, Move]]:
        """Delete the inputs that the script had deleted, and return what the workspace lacks and what that replaces.

        The result is empty if the workspace shares the fate of the checkpoint directory.
        """
        disk = self._disk
        if self._plan is None or not self.has_new_workspace:
            return [], {}
        apart = (path for path in self._files if disk.is_apart(path) and not disk.is_outside(path))
        outdated = list(filter(self._differs, apart))
        files = {}
        for path in outdated:
            if version := read_version(path):
                files[path] = self._describe_file(path, version, {}, set(), set())
        part = self._plan.parts.get(disk.slot, self._plan.part)
        for path, digest in part.deleted_inputs.items():
            if disk.inputs.get(path) == digest and path not in self._files and read_version(path):
                files[path] = File(evidence=Evidence.NONE, is_on_lasting_disk=False, is_deleted_input=True)
        return outdated, self._carry_out(files, NEW_DISK)[1]

    def prepare_places(self) -> tuple[list[str], dict[str, Move]]:
        """Delete the outdated copies outside all roots, and return what is to be written there and what it replaces.

        A file of a new image stays if it is newer than the stored one, or if that is early. The script then makes its
        early changes again, and old code never replaces corrected code.
        """
        disk = self._disk
        present = {}
        wanted = set()
        for path in filter(disk.is_outside, {*self._files, *disk.journal.copies}):
            stored = self._files.get(path)
            version = read_version(path)
            if disk.is_persistent(path) or not _is_writable(path) or (stored is not None and not self._differs(path)):
                continue
            if version is not None and disk.journal.copies.get(path) == version:
                present[path] = File(evidence=Evidence.NONE, is_on_lasting_disk=False, is_copy=True)
            elif stored is None or (stored.is_own and not disk.is_new):
                continue
            elif version is not None:
                if not disk.is_new or stored.entry.is_early or version.modified_ns > stored.entry.version.modified_ns:
                    continue
                present[path] = File(evidence=Evidence.NONE, is_on_lasting_disk=False, role=stored.entry.role)
            wanted.add(path)
        return sorted(wanted & self._files.keys()), self._carry_out(present, NEW_DISK)[1]

    def withhold(self, paths: Iterable[str]) -> None:
        """Move restored files aside, unless they have changed."""
        move = Move("the script has failed with it before its first step", Evidence.WRITTEN)
        withheld = dict.fromkeys(filter(self._is_in_place, paths), move)
        self._move_aside(withheld)
        self._directories = {}
        for path in withheld:  # The script may take a directory for its content.
            self._remove_empty_parents(path)

    def _differs(self, path: str) -> bool:
        """Return whether a file differs from its stored version, other than by appended lines.

        A file that the script appends to may have been taken for a save while it had its first lines.
        """
        if self._is_in_place(path):
            return False
        file = self._files[path]
        present = read_version(path)
        has_grown = present != file.entry.version and file.is_own and has_been_appended_to(path, file.entry, present)
        return not has_grown

    def _is_in_place(self, path: str) -> bool:
        """Return whether a file has its stored version, and an input also its stored mode.

        Each pod gets an upload with the same times, so the script may have changed only the mode of an input.
        """
        entry = self._files[path].entry
        version, mode = read_version_and_mode(path)
        return version == entry.version and (mode == entry.mode or path not in self._disk.inputs)

    def _remove_empty_parents(self, path: str) -> None:
        with suppress(OSError):
            for parent in Path(path).parents:
                if self._disk.find_place(str(parent)) in (None, str(parent)) or str(parent) in self._directories:
                    return
                with keep_directory_time(parent.parent):
                    parent.rmdir()

    # --- Moving aside ---

    def _move_aside(self, moves: Mapping[str, Move]) -> None:
        """Move files to the hidden directory, and tell the user."""
        files = {path: version for path in moves if (version := read_version(path))}
        if not files:
            return
        disk = self._disk
        has_room = disk.has_room(0, max(self._count_saved_bytes(), sum(item.size_bytes for item in files.values())))
        names: dict[tuple[str, Path, str], set[str]] = {}
        for path in files:
            cause, evidence = moves[path]
            may_delete = file_policy.may_delete(evidence)
            if may_delete and path in disk.journal.torn and not has_room:
                logger.warning("deleting %s, because it is torn and the script needs the space", path)
                Path(path).unlink()
                continue
            root = disk.find_root(path) or "/"
            folder = disk.get_own_dir(path).with_name("moved" if may_delete else "kept") / str(self._attempt)
            target = folder / os.path.relpath(path, root)
            if os.path.lexists(target):
                target = target.with_name(f"{target.name}.{time.time_ns()}")
            with suppress(FileNotFoundError):  # A caching mount may still show a file that another pod has moved.
                move_file(Path(path), target)
                names.setdefault((root, folder, cause), set()).add(os.path.relpath(path, root))
        for (root, folder, cause), moved in names.items():
            logger.warning("moved %s from %s to %s, because %s", _summarize_names(moved), root, folder, cause)

    def _count_saved_bytes(self) -> int:
        return sum(file.entry.version.size_bytes for file in self._files.values() if file.entry.role is FileRole.SAVE)

    def _delete_old_moves(self, newest_step: int) -> None:
        disk = self._disk
        directories = {disk.get_own_dir(root).with_name("moved") for root in disk.list_roots()}
        present = {path.name for directory in directories for path in directory.glob("*")}
        moved = {attempt: step for attempt, step in sorted(disk.journal.moved.items()) if str(attempt) in present}
        restored_step = self._plan.part.checkpoint.step if self._plan else -1
        for attempt in file_policy.list_expired_moves(moved, restored_step):
            logger.info("deleting what was moved aside before attempt %s", attempt)
            for directory in directories:
                shutil.rmtree(directory / str(attempt), ignore_errors=True)
        disk.journal.moved = {self._attempt: newest_step} | moved

    # --- Writing, in each pod ---

    def write(self, paths: Sequence[str], replaced: Mapping[str, Move], directories: Mapping[str, int]) -> None:
        """Fetch files, and put them in place only once all are complete. `directories` has the modes of directories."""
        disk = self._disk
        fetched = self.fetch([path for path in paths if not self._is_in_place(path)])
        # The links come first, because a path that leads through one is not a file of this directory.
        links = self._remove_links(_find_links_above(fetched, disk))
        for path in [path for path in fetched if find_container(path, links) is not None]:
            logger.warning("%s is not restored, because %s is a link", path, find_container(path, links))
            fetched.pop(path).unlink()
        unexpected = Move("the checkpoint has another version", Evidence.NONE)
        self._move_aside({path: replaced.get(path, unexpected) for path in fetched})
        created = self._create_directories(directories)
        # Scripts find their newest save by the times of its files or its directory.
        for path in sorted(fetched, key=lambda path: self._files[path].entry.version.modified_ns):
            self.put_in_place(fetched[path], path)
            disk.owned.add(path)
        for directory in created:
            _set_mode(Path(directory), directories[directory])
        folders = {path.rpartition("/")[0] for path in (*fetched, *self.unfetched)}
        self.restore_directory_times(_list_ancestors(folders))

    def _remove_links(self, links: Set[str]) -> set[str]:
        """Move aside the links in place of the checkpoint's directories, and return those that must stay."""
        files = {}
        for path in links:
            evidence = find_evidence(self._disk, path, read_version(path) or FileVersion(0, 0))
            files[path] = File(
                evidence=evidence, is_on_lasting_disk=self._disk.is_persistent(path), role=FileRole.OTHER
            )
        _, replaced = self._carry_out(files, NEW_DISK)
        self._move_aside(replaced)
        return set(links - replaced.keys())

    def _create_directories(self, directories: Iterable[str]) -> list[str]:
        """Create directories, but never through a link. Return the new ones, the innermost first."""
        created = []
        for directory in sorted(directories):
            if not os.path.lexists(directory) and not _find_links_above([directory], self._disk):
                with suppress(FileExistsError, NotADirectoryError):
                    Path(directory).mkdir(parents=True)
                    created.append(directory)
        return created[::-1]

    def put_in_place(self, fetched: Path, path: str) -> None:
        entry = self._files[path].entry
        if not entry.version.link:
            _set_mode(fetched, entry.mode)
        move_file(fetched, Path(path))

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

    def fetch_changed_copies(self) -> None:
        """Fetch the files of pod 0 that are newer than the checkpoint. `write` then finds them."""
        changed = (path for path, file in self._files.items() if file.is_of_update and not file.is_own)
        copies = self._disk.journal.copies
        inputs = self._disk.inputs.keys() - self._disk.owned
        outdated = (path for path in changed if path in inputs or read_version(path) in (None, copies.get(path)))
        self.fetch(list(filter(self._differs, outdated)))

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

    def finish(self, pods: Sequence[Leftovers], outcome: Outcome, final_attempt: int) -> None:
        """Record that the directories are ready. `pods` are those on this volume."""
        journal = self._disk.journal
        plan = self._plan
        restored = [path for path in map(self._disk.expand, outcome.outdated) if path in self._files]
        settle_records(self._disk, restored)
        journal.final_attempt = final_attempt
        journal.attempt = self._attempt
        journal.has_unfinished_save = False
        journal.unfinished = set()
        journal.torn = set()
        journal.untaken = set()
        journal.unfetched = self.unfetched | (journal.unfetched & self._files.keys())
        journal.unused = set()
        journal.newest = plan.checkpoint if plan else None
        journal.saves = {}
        if plan is not None:
            journal.is_refilled |= plan.checkpoint is not None and not any(pod.has_survived for pod in pods)
            journal.saves = dict(plan.saves)
            written = set(restored)
            for path, file in self._files.items():
                is_copy = not file.is_own and (path in written or not self._differs(path))
                if is_copy:
                    journal.copies[path] = read_version(path) or file.entry.version
        journal.copies = {path: version for path, version in journal.copies.items() if path in self._files}
        self._disk.is_new = False
        self._disk.store_journal()
        if self._disk.workspace:
            self._disk.restored_marker.parent.mkdir(parents=True, exist_ok=True)
            self._disk.restored_marker.touch()


def remove_empty_directories(top: str) -> None:
    """Remove the empty directories at and below a path. A script would take an empty directory for a checkpoint."""
    for directory, _, _ in os.walk(top, topdown=False) if not Path(top).is_symlink() else ():
        with suppress(OSError):
            Path(directory).rmdir()


def _is_writable(path: str) -> bool:
    """Return whether a file can be created. A new image or an edit of the job may have ruled that out."""
    return os.access(next(parent for parent in Path(path).parents if parent.exists()), os.W_OK)


def _set_mode(path: Path, mode: int) -> None:
    """Set the permission bits. A directory keeps the setgid bit that it has inherited."""
    with suppress(OSError):  # Some mounts have no modes.
        path.chmod(path.stat().st_mode & 0o7000 | mode & PERMISSION_BITS)


def _summarize_names(names: Set[str]) -> str:
    if len(names) > MAX_LOGGED_NAMES:
        counts = Counter("".join(name.partition("/")[:2]) for name in names)
        names = {name if count == 1 and name in names else f"{name} ({count} files)" for name, count in counts.items()}
    shown = sorted(names)
    if len(shown) > MAX_LOGGED_NAMES:
        shown[MAX_LOGGED_NAMES:] = [f"and {len(shown) - MAX_LOGGED_NAMES} more"]
    return ", ".join(shown)


def _list_ancestors(folders: Iterable[str]) -> set[Path]:
    """Return some directories with all that contain them."""
    return {ancestor for folder in map(Path, folders) for ancestor in (folder, *folder.parents)}


def _find_links_above(paths: Iterable[str], disk: Disk) -> set[str]:
    """Return the first link on the way from its root to each path."""
    links = set()
    for folder in map(Path, {path.rpartition("/")[0] for path in paths}):
        for ancestor in reversed((folder, *folder.parents)):
            if disk.find_place(str(ancestor)) and ancestor.is_symlink():
                links.add(str(ancestor))
                break
    return links
