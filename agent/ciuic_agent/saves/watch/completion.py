"""Decides when the files of all pods make a checkpoint, and which pod stores each file. The functions are pure.

The first row that applies decides:

| The save is | It is complete when |
| --- | --- |
| Reported by a framework that owns the loop | All ranks have reported the same step. |
| Ended by a marker | The marker is closed, and no file of the save has changed after it. |
| Written through the hook, as by `torch.save` | All ranks have completed a later step. |
| Matched by the pattern, or any other change | The same, and its files are closed and unchanged. |

Without steps, a quiet period takes the place of the later step. Once all ranks have ended, in whatever way, every save
is complete unless it is provably unfinished. A loop that is killed between `last.pt` and `best.pt` therefore keeps its
new `last.pt`, as it would on a volume.

On a pod's own disk, the saves of a plain loop are taken at most every `LOOP_SAVE_SECONDS`, and when the ranks have
ended. A checkpoint then also has the files of the saves that were skipped.

Matches of the pattern that first appeared at different steps are different saves, so an open file delays only its own.
"""

import enum
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec

from ciuic.ipc.checkpoint_directory import Save, Scope, TrainingStage
from ciuic.protocol.records import CheckpointId, Finding
from ciuic_agent.checkpoints.source import FAILURES, Ending
from ciuic_agent.saves.patterns import list_numbers
from ciuic_store.parts import FileEntry, FileVersion, SaveKind

LOOP_SAVE_SECONDS = 5.0
QUIET_SECONDS = 10.0
BACKGROUND_QUIET_SECONDS = 2.0
"""Steps say nothing about a thread that saves in the background, so its files must also rest for this long."""
PATIENCE_SECONDS = 300.0
"""If the ranks make no further step, files that have not changed for this long are taken as they are."""


class Changes(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The files of one pod that would make the next save. Logs are not among them."""

    exist: bool = False
    names: tuple[str, ...] = ()
    """The paths that the pattern or a marker declares. The one that was written last comes first."""
    has_marker: bool = False
    is_marker_last: bool = True
    step_before: int = 0
    """A step that was complete before the first change."""
    step_at_first: int = 0
    step_after: int = 0
    """The highest step of the pod's ranks when the first and the last file were seen to change."""
    quiet_seconds: float = PATIENCE_SECONDS
    has_open_file: bool = False
    is_volatile: bool = False
    """Whether files change in every step or quiet period, so that waiting would never end."""
    lacks_part: bool = False
    """Whether the pod has no files or no marker now, although it had them in the previous save."""


class DeclaredSave(msgspec.Struct, frozen=True):
    """The matches of the pattern that first appeared in one pod at the same step, and are in no checkpoint yet."""

    names: tuple[str, ...]
    earliest_step: int
    latest_step: int
    """The steps before and after the scan that has found them."""
    is_open: bool

    def may_be_part_of(self, other: "DeclaredSave") -> bool:
        """Return whether this and the save of another pod may be one. The pods do not scan at the same moments."""
        is_simultaneous = self.earliest_step <= other.latest_step and other.earliest_step <= self.latest_step
        return is_simultaneous or not set(self.names).isdisjoint(other.names)


class View(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of one pod. Paths are relative to its root, and steps are the job's."""

    root: str = ""
    probe: str = ""
    """The file by which the other pods find out whether they share this pod's volume."""
    volume: int | None = None
    """The lowest slot on that volume or UNKNOWN_VOLUME, once the pod has looked for the probes."""
    lowest_step: int | None = None
    has_explicit_steps: bool = False
    repeated_steps: int = 0
    """The number by which counted steps are ahead, because the script has loaded an older save than the restored
    one."""
    ending: Ending | None = None
    is_saving: bool = False
    """Whether a process is writing a reported save, or was killed in one."""
    background_step: int | None = None
    """The step at which that save began, if it is written in the background."""
    declared: tuple[DeclaredSave, ...] = ()
    delayed: tuple[str, ...] = ()
    """The names among them that `changes` leaves out, because the orders say that their save is still open."""
    report: Save | None = None
    """The newest reported save that has not been taken."""
    stages: tuple[TrainingStage, ...] = ()
    is_stage_running: bool = False
    reports_saves: bool = False
    """Whether a framework reports each save, and the script has begun no loop of its own since."""
    skips_saves: bool = False
    """Whether the pod has taken a loop's save so recently that it lets the next ones pass."""
    changes: Changes = Changes()
    concluded: str = ""
    pending: tuple[CheckpointId, ...] = ()
    """The checkpoints of which the pod has yet to upload its part."""
    deleted: dict[str, CheckpointId] = {}
    """The declared saves that the script has deleted."""
    originals: dict[str, FileVersion] = {}
    """Some changed files of which other pods may have a copy, once the pod has trained. See `copies.py`."""
    written: tuple[str, ...] = ()
    """The paths that the processes have written in a discovered directory. They are sent once the ranks have
    ended."""
    unfinished: tuple[str, ...] = ()
    """The paths of a save that the end of the ranks has provably cut off."""


class Settings(NamedTuple):
    declares_saves: bool
    """Whether there is a pattern, or a library or a marker has declared a save. An export is then no checkpoint."""
    has_marker: bool
    may_mirror: bool
    """Whether undeclared changes make a checkpoint now. They do not once the hook has seen a save, or right after
    one."""


class Completion(enum.Enum):
    WAITING = enum.auto()
    ASSUMED = enum.auto()
    CONFIRMED = enum.auto()


class CompleteSave(msgspec.Struct, frozen=True, kw_only=True):
    kind: SaveKind | None
    """This is None for a reported save that is no checkpoint."""
    reason: str
    is_confirmed: bool = True
    may_be_torn: bool = False
    name: str = ""
    paths: tuple[str, ...] = ()
    defect: Finding | None = None
    kept: tuple[str, ...] = ()
    step: int | None = None
    saved_step: int | None = None
    """See `CheckpointPart.saved_step`."""
    observed_step: int | None = None
    model_files: tuple[str, ...] = ()
    full_files: tuple[str, ...] = ()
    unclear_files: tuple[str, ...] = ()
    """See `Save` for these three."""


def select_report(saves: Sequence[Save], reporters: int) -> Save | None:
    """Combine the reports of several ranks or pods by their step. One with the scope RANK needs all `reporters`."""
    by_rank = [save.step for save in saves if save.scope is Scope.RANK]
    complete = [save for save in saves if save.scope is not Scope.RANK or by_rank.count(save.step) >= reporters]
    if not complete:
        return None
    newest = max(complete, key=lambda save: (save.scope is not Scope.FILES, save.known_step, save.is_declared))
    return replace(
        newest,
        paths=tuple(sorted({path for save in complete for path in save.paths})),
        model_files=tuple(sorted({path for save in complete for path in save.model_files})),
        full_files=tuple(sorted({path for save in complete for path in save.full_files})),
        unclear_files=tuple(sorted({path for save in complete for path in save.unclear_files})),
        is_background=any(save.is_background for save in complete),
    )


def find_complete_save(views: Sequence[View], settings: Settings) -> CompleteSave | None:
    """Return the save that has become complete, if any. `views` are those of all pods, in slot order."""
    report = select_report([view.report for view in views if view.report], len(views))
    if any(_may_be_writing(view, report) for view in views) or not have_heard_of_delays(views):
        return None
    if report is not None and report.scope is not Scope.FILES:
        return _describe(views, SaveKind.FRAMEWORK, "all ranks have reported it", report)
    if any(view.reports_saves for view in views):
        if report is not None and not any(view.is_stage_running for view in views):
            return CompleteSave(kind=None, reason="it follows the training, and is a result")
        return None
    if report is not None and any(view.skips_saves for view in views) and not any(view.ending for view in views):
        return None

    is_named = any(view.changes.names for view in views)
    has_changes = any(view.changes.exist for view in views)
    has_marker = any(view.changes.has_marker for view in views)
    if has_marker:
        completion, reason = _judge_marker(views)
    elif settings.has_marker:
        return None
    elif report is not None:
        completion, reason = _judge_report(views, report)
    elif has_changes and (is_named or settings.may_mirror):
        completion, reason = _judge_changes(views)
    else:
        return None
    if completion is Completion.WAITING:
        return None

    if (is_named or report is not None) and _lacks_part(views):
        return None

    if is_named or (report is not None and report.is_declared):
        kind = SaveKind.DECLARED
    elif settings.declares_saves:
        return CompleteSave(kind=None, reason="it is not one of the declared saves")
    else:
        kind = SaveKind.MIRRORED if report is None else SaveKind.OBSERVED
    save = _describe(views, kind, reason, report)
    is_confirmed = completion is Completion.CONFIRMED
    # Only the pattern has declared this save, and a failure has come before the next step.
    may_be_torn = is_named and report is None and not is_confirmed and not has_marker and _has_failed(views)
    saved_step = None if may_be_torn else save.saved_step  # The script may rightly resume from the save before.
    return msgspec.structs.replace(save, is_confirmed=is_confirmed, may_be_torn=may_be_torn, saved_step=saved_step)


def _may_be_writing(view: View, report: Save | None) -> bool:
    """Return whether a pod is inside the reported save. Two pods can see the start of one save a step apart."""
    if view.is_saving and view.background_step is not None and report is not None:
        return view.background_step <= report.known_step + 1
    return view.is_saving


def _lacks_part(views: Sequence[View]) -> bool:
    """Return whether a rank has failed and a pod lacks its part of the save.

    For example, pod 1 has crashed before it began its shard.
    """
    return _has_failed(views) and any(view.changes.lacks_part for view in views)


def list_delayed(views: Sequence[View]) -> set[str]:
    """Return the names of the declared saves of which any pod has a file open."""
    writers: dict[DeclaredSave, set[int]] = {}
    for slot, view in enumerate(views):
        for save in view.declared:
            if save.is_open:
                writers.setdefault(save, set()).add(slot)
    delayed: set[str] = set()
    for slot, view in enumerate(views):
        for save in view.declared:
            elsewhere = (other for other, slots in writers.items() if slots != {slot})
            if save.is_open or any(map(save.may_be_part_of, elsewhere)):
                delayed.update(save.names)
    return delayed


def have_heard_of_delays(views: Sequence[View]) -> bool:
    """Return whether the changes of each pod leave out exactly the saves that are delayed now."""
    delayed = list_delayed(views)
    for view in views:
        if set(view.delayed) != delayed.intersection(name for save in view.declared for name in save.names):
            return False
    return True


def list_unfinished(views: Sequence[View]) -> set[str]:
    """Return the paths that all pods must undo, once the ranks have ended and all complete saves have been taken."""
    unfinished = {path for view in views for path in view.unfinished}
    lacks_part = _lacks_part(views)
    is_cut_off = any(view.is_saving for view in views)
    for view in views:
        if lacks_part or (is_cut_off and not view.is_saving):
            unfinished.update(view.changes.names, view.delayed, view.report.paths if view.report else ())
    return unfinished


_WAITING = Completion.WAITING, ""


def _judge_marker(views: Sequence[View]) -> tuple[Completion, str]:
    """Decide whether a save with a marker is complete, and say why.

    A marker such as `step-20/DONE` ends its save at once, unless a file of the save has changed after it.
    """
    is_marker_last = all(view.changes.is_marker_last for view in views)
    # Each pod may write a marker of its own, so several pods also wait for the next step.
    needs_step = len(views) > 1 and _find_lowest_step(views) is not None and _measure_quiet(views) < QUIET_SECONDS
    if needs_step or not is_marker_last:
        return _judge_changes(views)
    has_rested = _measure_quiet(views) > 0 or all(view.ending for view in views)
    if any(view.changes.has_open_file for view in views) or not has_rested:
        return _WAITING
    return Completion.CONFIRMED, "its marker has been written"


def _judge_report(views: Sequence[View], report: Save) -> tuple[Completion, str]:
    """Decide whether a save that the hook has reported is complete, and say why.

    A loop may follow `torch.save(model)` with `torch.save(optimizer)`, so only its next step ends the save.
    """
    may_go_on = report.is_background and _measure_quiet(views) < BACKGROUND_QUIET_SECONDS
    if _have_passed(views, report.observed_step or 0) and not may_go_on:
        return Completion.CONFIRMED, "the ranks have moved on"
    return _judge_without_step(views)


def _judge_changes(views: Sequence[View]) -> tuple[Completion, str]:
    """Decide whether the changed files are a complete save, and say why.

    Files such as `state.pkl` are complete after the next step. A new `sample-N.png` in every step never is.
    """
    changes = [view.changes for view in views]
    if any(item.has_open_file for item in changes):
        return _WAITING
    if any(item.is_volatile for item in changes) and not any(view.ending for view in views):
        return Completion.ASSUMED, "its files change all the time"
    if _have_passed(views, max(item.step_after for item in changes)) and _measure_quiet(views) > 0:
        return Completion.CONFIRMED, "its files are closed and the ranks have moved on"
    return _judge_without_step(views)


def _judge_without_step(views: Sequence[View]) -> tuple[Completion, str]:
    """Decide whether a save is complete although no step has followed it, and say why.

    No step follows the save of a SIGTERM handler, or of a script that only prepares data.
    """
    if any(view.changes.has_open_file for view in views):
        return _WAITING
    has_failed = _has_failed(views)
    if all(view.ending for view in views):
        return Completion.ASSUMED if has_failed else Completion.CONFIRMED, "the ranks have ended"
    needed_seconds = QUIET_SECONDS if _find_lowest_step(views) is None else PATIENCE_SECONDS
    if _measure_quiet(views) >= needed_seconds and not has_failed:
        return Completion.ASSUMED, f"nothing has changed for {needed_seconds:.0f} s"
    return _WAITING


def _has_failed(views: Sequence[View]) -> bool:
    return any(view.ending in FAILURES for view in views)


def _measure_quiet(views: Sequence[View]) -> float:
    return min(view.changes.quiet_seconds for view in views)


def _find_lowest_step(views: Sequence[View]) -> int | None:
    steps = (view.lowest_step for view in views if view.ending is not Ending.SUCCEEDED)
    return min((step for step in steps if step is not None), default=None)


def _have_passed(views: Sequence[View], step: int) -> bool:
    lowest = _find_lowest_step(views)
    return lowest is not None and lowest > step


def _describe(views: Sequence[View], kind: SaveKind, reason: str, report: Save | None) -> CompleteSave:
    """Give a complete save its paths and its step."""
    names = [name for view in views for name in view.changes.names]
    if report is not None and (kind is SaveKind.FRAMEWORK or (report.is_declared and not names)):
        names = [report.path]
    step, saved_step = _find_step(views, report, names[0] if names else "")
    return CompleteSave(
        kind=kind,
        reason=reason,
        name=names[0] if names else "",
        paths=tuple(dict.fromkeys((*names, *(report.paths if report else ())))),
        kept=report.kept if report else (),
        defect=report.defect if report else None,
        step=step,
        saved_step=saved_step,
        observed_step=report.observed_step if report else None,
        model_files=report.model_files if report else (),
        full_files=report.full_files if report else (),
        unclear_files=report.unclear_files if report else (),
    )


def _find_step(views: Sequence[View], report: Save | None, name: str) -> tuple[int | None, int | None]:
    """Return the step of a save, and its `saved_step`.

    A number in its declared name counts if it fits the observed steps.
    """
    changes = [view.changes for view in views if view.changes.exist]
    if report is not None and report.step is not None:
        return report.step, report.step
    if report is not None and report.observed_step is not None:
        lowest = likely = highest = report.observed_step
    elif changes and any(view.lowest_step is not None for view in views):
        lowest = min(item.step_before for item in changes)
        highest = max(item.step_after for item in changes)
        likely = min(item.step_at_first for item in changes) if name else highest
    else:
        return None, None
    # Scripts count from 0 or from 1, and may save before they report the step.
    named = [number for number in list_numbers([name]) if lowest - 1 <= number <= highest + 1]
    step = min(named, key=lambda number: abs(number - likely), default=likely)
    if not name or not any(view.has_explicit_steps for view in views):
        return step, None
    return step, step if named and lowest <= step <= highest else lowest


# --- Pods that share a volume ---


class Offer(msgspec.Struct, frozen=True, kw_only=True):
    """The files that one pod sees through its own mount. Only its own writes are certain to be up to date there."""

    view: View
    has_save: bool
    files: dict[str, FileEntry] = {}
    """They are sent only if other pods share the volume."""
    unfinished: frozenset[str] = frozenset()
    """The files that the pod is writing. It offers their previous version, if there is one."""
    held: frozenset[str] = frozenset()
    """The files that are unchanged since this pod's previous part."""
    has_finished: bool = False
    """Whether the job may complete without this pod, which must therefore get no new files to store."""


def divide_files(offers: Mapping[int, Offer]) -> dict[str, tuple[int, FileEntry]]:
    """Return the newest version of each file on a volume, with the slot that stores it. New bytes are spread evenly."""
    writers = {name: slot for slot, offer in offers.items() for name in offer.unfinished}
    seen: dict[str, dict[int, FileEntry]] = {}
    for slot, offer in offers.items():
        for name, entry in offer.files.items():
            # Of a file that is being written, only a pod that has stored the previous version can provide that.
            if name not in writers or (writers[name] == slot and name in offer.held):
                seen.setdefault(name, {})[slot] = entry

    newest = {}
    for name, entries in seen.items():
        newest[name] = max(
            entries.values(), key=lambda item: (item.version.modified_ns, item.version, item.role, item.step)
        )
    loads = dict.fromkeys(offers, 0)
    divided = {}
    for name in sorted(newest, key=lambda name: (-newest[name].version.size_bytes, name)):
        slots = [slot for slot, entry in seen[name].items() if entry.version == newest[name].version]
        owner = next((slot for slot in slots if name in offers[slot].held), None)
        if owner is None:
            owner = min(slots, key=lambda slot: (offers[slot].has_finished, loads[slot]))
            loads[owner] += newest[name].version.size_bytes
        divided[name] = owner, newest[name]
    return divided
