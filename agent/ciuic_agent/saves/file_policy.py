"""Every case in which the agent moves, replaces or deletes a user's file. The functions are pure.

The rules are those of the table in docs/reference/files.md, in the same order. At a restart, `decide` tries the
first seven for each file, and the first that applies wins. A file to which none applies stays as it is.

A disk that outlives the pod may have other writers, so each rule names the `Evidence` that it needs there. A time or a
matching name is none. A pod's own disk has no other writer, so whatever has changed on it was written by the job.

`restore/preparer.py` collects the facts and carries out the decisions. `evidence.py` keeps the evidence.
"""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from ciuic_store.parts import FileRole

MAX_MOVED_ATTEMPTS = 2
"""A restart keeps what this many earlier restarts have moved aside. Each can be as large as a checkpoint."""


class Evidence(enum.IntEnum):
    """The evidence that the job has written the present version of a file."""

    NONE = 0
    """It is from before the job, from another program, or has changed since the job's processes ended."""
    SAVED = 1
    """It has not changed since it became part of a save. Another program may still have written it."""
    WRITTEN = 2
    """The hook has reported it, a marker has ended it, a process of the job had it open, or a restore has put it
    there."""


@dataclass(frozen=True, kw_only=True)
class File:
    """The facts about an existing file or link."""

    evidence: Evidence
    is_on_lasting_disk: bool
    role: FileRole | None = None
    """The role of its path in the checkpoint, or None if the checkpoint has no such path."""
    is_as_stored: bool = False
    """Whether it is the checkpoint's version, or has only grown since."""
    is_in_unfinished_save: bool = False
    is_in_later_save: bool = False
    """Whether it belongs to a save that has followed the checkpoint."""
    is_pointer: bool = False
    """Whether it names a save that is undone, or is the file in which a framework names its newest one."""
    is_in_unused_directory: bool = False
    is_copy: bool = False
    """Whether it is unchanged since a restore has copied it from another pod. No other fact matters then."""
    is_of_other_pod: bool = False
    """Whether the checkpoint has its path from another pod."""
    is_unchanged_input: bool = False
    """Whether it was uploaded, and the script has not changed it in this pod."""
    is_deleted_input: bool = False
    """Whether it was uploaded, and the script had deleted it in an earlier pod."""


@dataclass(frozen=True, kw_only=True)
class Restart:
    """The facts about one disk at a restart."""

    is_new_disk: bool = False
    goes_back: bool = False
    """Whether the operator has chosen a checkpoint that is older than the disk's newest one."""
    has_lost_other_disk: bool = False
    """Whether another disk was lost without its final update, so that it lacks its parts of the later saves."""
    undoes_finished_save: bool = False
    """Whether rule 2 or 3 applies to a save."""
    undoes_unfinished_save: bool = False

    @property
    def undoes_save(self) -> bool:
        return self.undoes_finished_save or self.undoes_unfinished_save


class Action(enum.Enum):
    MOVE = enum.auto()
    """Move the file aside at once. The checkpoint's version, if any, follows."""
    REPLACE = enum.auto()
    """Move the file aside only once the checkpoint's version has been fetched."""
    DELETE = enum.auto()


class Decision(NamedTuple):
    action: Action
    cause: str
    """Completes the sentence "The file was moved, because"."""


def decide(file: File, restart: Restart) -> Decision | None:
    """Return what a restart does with a file, or None if it stays."""
    if file.is_as_stored:
        return None
    for rule in RULES:
        if (decision := rule(file, restart)) is not None:
            return decision
    return None


def undo_unfinished_save(file: File, restart: Restart) -> Decision | None:
    """Rule 1. Move aside a file of an unfinished save.

    Example: The script was killed inside `torch.save`, or before `step-20/DONE` or the shard of another pod.
    """
    if file.is_in_unfinished_save and file.evidence >= Evidence.SAVED:
        return Decision(Action.MOVE, "its save was not finished")
    return None


def return_to_older_checkpoint(file: File, restart: Restart) -> Decision | None:
    """Rule 2. Undo a later save if the job returns to an older checkpoint.

    Example: After `restart --from-step 10`, the script must not find `step-20`, or the `last.pt` of step 20.
    """
    if restart.goes_back and file.evidence >= Evidence.SAVED:
        return _undo_later_save(file, "the job returns to an older checkpoint")
    return None


def follow_lost_disk(file: File, restart: Restart) -> Decision | None:
    """Rule 3. Undo a later save if another pod's disk was lost.

    Example: Pod 0 has its shard of step 20, but that of pod 1 was lost with its node before it was stored.
    """
    if restart.has_lost_other_disk and file.evidence is Evidence.WRITTEN:
        return _undo_later_save(file, "another pod was lost, and with it its part of this save")
    return None


def _undo_later_save(file: File, cause: str) -> Decision | None:
    if file.is_in_later_save:
        return Decision(Action.MOVE, cause)
    if file.role is not None and file.role.is_saved:
        return Decision(Action.REPLACE, cause)
    return None


def follow_undone_save(file: File, restart: Restart) -> Decision | None:
    """Rule 4. Undo a file that points to an undone save, or was written with it.

    Example: `latest` names the save that was undone, and `meta.json` describes it.
    """
    if restart.undoes_save and file.is_pointer and file.evidence >= Evidence.SAVED:
        action = Action.MOVE if file.role is None else Action.REPLACE
        return Decision(action, "it points to a save that was undone")
    is_own_auxiliary = file.role is FileRole.AUXILIARY and not file.is_on_lasting_disk
    if restart.undoes_finished_save and is_own_auxiliary and file.evidence is Evidence.WRITTEN:
        return Decision(Action.REPLACE, "it was written with a save that was undone")
    return None


def empty_unused_directory(file: File, restart: Restart) -> Decision | None:
    """Rule 5. Move aside a file of a framework's directory that has no save.

    Example: A Trainer script has crashed before its first save, and would now refuse its used directory.
    """
    if file.is_in_unused_directory and not file.is_on_lasting_disk and file.evidence is Evidence.WRITTEN:
        return Decision(Action.MOVE, "the directory has no save, and may have to be empty")
    return None


def refresh_copy(file: File, restart: Restart) -> Decision | None:
    """Rule 6. Delete or replace an outdated copy of another pod's file.

    Example: All ranks load the `last.pt` of pod 0, which has saved again since pod 1 got its copy.
    """
    if file.is_copy:
        return Decision(Action.DELETE, "it is an outdated copy of another pod's file")
    is_loaded = file.role in (FileRole.SAVE, FileRole.AUXILIARY) or file.is_pointer or file.is_unchanged_input
    may_replace = file.evidence is Evidence.WRITTEN or not file.is_on_lasting_disk
    if file.is_of_other_pod and is_loaded and may_replace:
        return Decision(Action.REPLACE, "another pod has saved it")
    return None


def follows_original(*, is_unchanged: bool, is_open_for_writing: bool) -> bool:
    """Return whether rule 6 deletes an outdated copy on a pod's own disk while the script runs.

    Both pods must have trained, or a resume could still need the copy.
    """
    return is_unchanged and not is_open_for_writing


def fill_new_disk(file: File, restart: Restart) -> Decision | None:
    """Rule 7. Replace or delete a file of a new disk, as the script had done on the old one.

    Example: The script had edited or deleted `config.yaml`, which a new pod gets again from its image or upload.
    """
    may_replace = file.evidence is Evidence.WRITTEN or not file.is_on_lasting_disk
    if not restart.is_new_disk or not may_replace:
        return None
    if file.role is not None:
        return Decision(Action.REPLACE, "the checkpoint has another version")
    if file.is_deleted_input:
        return Decision(Action.DELETE, "the script had deleted it")
    return None


RULES = (
    undo_unfinished_save,
    return_to_older_checkpoint,
    follow_lost_disk,
    follow_undone_save,
    empty_unused_directory,
    refresh_copy,
    fill_new_disk,
)


def follows_deletion(evidence: Evidence, *, has_changed_since_save: bool) -> bool:
    """Rule 8. Return whether a pod deletes a file of a save that the script has deleted in pod 0.

    Frameworks apply a limit such as `save_total_limit` only in rank 0. It applies while the script runs.
    """
    return evidence is Evidence.WRITTEN and not has_changed_since_save


def may_delete(evidence: Evidence) -> bool:
    """Rule 9. Return whether a file that is moved aside may ever be deleted. A torn one is, if space is short."""
    return evidence is Evidence.WRITTEN


def list_expired_moves(highest_steps: Mapping[int, int], restored_step: int) -> list[int]:
    """Rule 10. Return the attempts whose moved files a restart deletes, if rule 9 allows it. A success deletes all.

    `highest_steps` has the highest step among the saves that were moved aside before each attempt. The newest moves
    stay, and so does the one with the highest step until training has reached that step again.
    """
    attempts = sorted(highest_steps)
    highest = max(reversed(attempts), key=highest_steps.__getitem__, default=None)
    older = attempts[:-MAX_MOVED_ATTEMPTS]
    return [attempt for attempt in older if attempt != highest or highest_steps[attempt] <= restored_step]
