"""Decides when a save is complete. It does no I/O of its own, and time is an argument.

A save is complete on the first of these kinds of evidence. The first three *confirm* it.

1. An adapter reports it for all ranks.
2. The marker file has changed.
3. No file is open or truncated, and every worker has since completed a step, or the script has succeeded.
4. No file is open or truncated, and nothing has changed for a while. The wait is shortest if the save has the shape of
   the previous one, and longest if it lacks some of its files.

A file that arrives after its save was taken to be complete produces another checkpoint that includes it. Changes that lack
the main files of the previous save, such as samples, produce none. They are carried by the next checkpoint, so they can
neither evict a model from the store nor be passed to the script as its checkpoint.

Only the volume of slot 0 has all the evidence, because rank 0 writes the last file of most layouts. On other volumes,
`follow` matches the local changes to the save that slot 0 has announced.
"""

import math
from collections.abc import Callable, Iterable, Sequence, Set
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

import msgspec

from ciuic.ipc.checkpoint_directory import Save, Scope
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.directories.changes import (
    MAIN_FILE_FRACTION,
    ChangeTracker,
    Listing,
    Shape,
    Writers,
    list_written_since,
    omit_files,
    pick_files,
)
from ciuic_agent.directories.contents import Kind
from ciuic_agent.directories.names import is_pointer, is_unfinished, is_within, is_within_any
from ciuic_store.archive import Part, SeriesEvidence

DEFAULT_MARKER = ".complete"
STEP_QUIET_SECONDS = 1.0
"""A background thread can save while steps continue, so a new shape needs this much quiet even after a step."""
FIRST_QUIET_SECONDS = 10.0
"""The quiet time for a save whose shape is new."""
LONG_QUIET_SECONDS = 120.0
"""The quiet time for a save that lacks files of the previous one, or whose script should have made another step."""
SHORT_QUIET_SECONDS = 2.0
"""The quiet time for a new shape if the ranks were then killed, or if slot 0 has already waited."""
NO_QUIET_SECONDS = -math.inf
"""The quiet time is negative if the last change was found after the ranks had exited."""
LARGER_SAVE_FACTOR = 1.5
OVERDUE_INTERVALS = 3
"""Other files take the place of the main ones if they are this much larger, or if this many saves were left out."""
MAX_SKEW_NS = 60 * 10**9
"""Pods write their parts of an unnumbered save within this time of each other."""


class Activity(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the processes that write to a volume, from one pod or merged from all of them."""

    open_files: frozenset[str] = frozenset()
    open_saves: frozenset[str] = frozenset()
    is_saving: bool = False
    """Whether a process is inside a reported save and is not waiting for the agent."""
    is_waiting: bool = False
    """Whether a process waits for the agent before it begins another save."""
    save: Save | None = None
    """The newest reported save. With the scope RANK, all ranks have reported it."""
    reports_saves: bool = False
    is_after_stage: bool = False
    """Whether a stage that reported its saves has ended and no other loop has begun. A model saved now is an output."""
    steps: tuple[int, int] | None = None
    """The lowest and the highest step of the workers, or None if none has completed a step."""
    is_starting: bool = False
    """Whether the workers are observed and have not begun to train."""


def find_step_range(steps: Sequence[int]) -> tuple[int, int] | None:
    return (min(steps), max(steps)) if steps else None


def merge_activities(pods: Sequence[Activity]) -> Activity:
    """Combine the activities of the pods that share a volume."""
    steps = [step for pod in pods for step in pod.steps or ()]
    return Activity(
        open_files=frozenset().union(*(pod.open_files for pod in pods)),
        open_saves=frozenset().union(*(pod.open_saves for pod in pods)),
        is_saving=any(pod.is_saving for pod in pods),
        is_waiting=any(pod.is_waiting for pod in pods),
        save=select_newest_save([pod.save for pod in pods if pod.save is not None], len(pods)),
        reports_saves=any(pod.reports_saves for pod in pods),
        is_after_stage=any(pod.is_after_stage for pod in pods),
        steps=find_step_range(steps),
        is_starting=all(pod.is_starting for pod in pods),
    )


def select_newest_save(saves: Sequence[Save], reporters: int) -> Save | None:
    """Return the newest of the last saves of several ranks or pods. One with the scope RANK needs all `reporters`."""
    by_rank = [save.step for save in saves if save.scope is Scope.RANK]
    complete = [save for save in saves if save.scope is not Scope.RANK or by_rank.count(save.step) >= reporters]
    return max(complete, key=lambda save: (save.step or 0, save.scope is not Scope.FILES), default=None)


class SaveSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about a complete save that pods on other volumes need."""

    step: int
    """The step in the checkpoint's ID. It is raised if necessary, so that it increases with each checkpoint."""
    number: int | None = None
    """The number in the names of the save's entries."""
    scope: Scope | None = None
    """The scope with which an adapter has reported the save, if `step` is the reported one."""
    is_confirmed: bool = False
    written_ns: tuple[int, int] = (0, 0)
    """The modification times of the first and the last file."""
    skew_ns: int = MAX_SKEW_NS
    """A file that was written this far from these times belongs to another save."""


@dataclass(frozen=True, kw_only=True)
class CompleteSave:
    summary: SaveSummary
    name: str
    """The path that the script must load."""
    files: Listing
    """All files of the checkpoint."""
    saved: frozenset[str]
    """The files that the save itself has written."""
    consumed: Listing
    """The changes that this save accounts for."""
    saved_step: int | None
    script_step: int | None
    is_repeated: bool
    is_amendment: bool = False
    """Whether this adds late files to the previous save."""
    is_training_state: bool
    kept: tuple[str, ...]
    """The older checkpoints that a resume needs too."""
    interval_seconds: float
    report: Save | None = None
    """The report of the call that has written the save, if there is one."""


@dataclass(frozen=True, kw_only=True)
class Scan:
    """The state of a volume and its writers at one time. `activity` was read after `listing`."""

    now: float
    listing: Listing
    activity: Activity
    is_probed: bool = True
    """Whether all pods on the volume have looked for open files since the last change."""
    exited_at: float | None = None
    ending: Ending | None = None
    step: int | None = None
    """The job's step according to this pod's workers, real or counted."""
    counting_origin: int = 0
    """The job's step at which the workers began to count."""
    explicit_step: int | None = None
    """The job's step, if the script itself has reported it."""
    stage_offset: int = 0
    """The job's step at which the running stage began. The names of its saves count from there."""
    retained: tuple[str, ...] = ()
    """The checkpoints of earlier stages, which a restarted script needs again."""

    @property
    def was_killed(self) -> bool:
        return self.ending is Ending.KILLED

    @property
    def succeeded(self) -> bool:
        return self.ending is Ending.SUCCEEDED


class SaveDetector:
    """Pass each scan to `observe` and then to `decide` or `follow`. Call `accept` once the result has been staged."""

    def __init__(
        self, tracker: ChangeTracker, marker: str | None, is_step_taken: Callable[[int], bool] = lambda step: False
    ) -> None:
        """A save gets the next number if `is_step_taken`, so that its ID differs from that of an automatic save."""
        self._is_step_taken = is_step_taken
        self._tracker = tracker
        self._marker = marker
        self._check_end = tracker.reader.check_end
        self._step_before_change = 0
        """The job's step at the last scan before the newest change."""
        self._step_at_scan = 0
        self._saved_at = self._started_at = math.inf
        self._interval_seconds = 0.0
        self._has_training_state = False
        self._step_at_change = 0
        self._job_step_at_change: int | None = None
        self._explicit_step: int | None = None
        """The last step that the script had reported before the current changes began."""
        self._has_step_reset = False
        self._last_save: CompleteSave | None = None
        self._last_name = ""
        self._last_report: Save | None = None
        self._announced_step, self._announced_at = -1, 0.0
        """The step of the newest announcement, and the time at which it arrived."""
        self._reported_step = -1
        self.newest_step = -1

    def continue_from(self, part: Part) -> None:
        """Make the restored checkpoint the previous save."""
        self.newest_step = self._step_at_scan = part.checkpoint.step
        self._last_name = f"{part.root}/{part.name}"
        if part.stages and part.saved_step is not None:
            self._reported_step = part.saved_step
        self._interval_seconds, self._has_training_state = part.interval_seconds, part.is_training_state

    def has_new_report(self, activity: Activity) -> bool:
        """Return whether an adapter has reported a checkpoint that has not been taken yet."""
        return _is_checkpoint(self._get_new_report(activity))

    def observe(self, scan: Scan) -> None:
        """Pass a scan to the tracker, and note the times and steps at which the files have changed."""
        tracker, activity = self._tracker, scan.activity
        was_idle = not tracker.select_main(tracker.changes) or self._is_between_saves(scan)
        has_ended = scan.ending is not None
        writers = Writers(activity.open_files, scan.is_probed, activity.steps, has_ended, scan.was_killed)
        tracker.observe(scan.listing, writers, scan.now)

        self._started_at = min(self._started_at, scan.now)
        if self._saved_at == math.inf or (self._has_training_state and activity.is_starting):
            self._saved_at = scan.now
        self._follow_steps(scan, was_idle=was_idle)
        if self._is_between_saves(scan):
            tracker.mark_boundary(tracker.closed)
        if activity.is_starting and activity.save is None and not self._has_marker(tracker.changes):
            self._absorb_preparations()

    def _follow_steps(self, scan: Scan, *, was_idle: bool) -> None:
        """Remember the steps around the newest change, from which an unreported save gets its step."""
        if not self._tracker.is_settled and scan.activity.steps is not None:
            self._step_at_change, self._job_step_at_change = scan.activity.steps[1], scan.step
            if was_idle:
                self._step_before_change = self._step_at_scan
        self._step_at_scan = scan.step or self._step_at_scan
        if scan.explicit_step is not None and not self._tracker.list_state():
            self._has_step_reset |= scan.explicit_step < (self._explicit_step or 0)
            self._explicit_step = scan.explicit_step

    def _absorb_preparations(self) -> None:
        """Keep what a script writes before it trains, such as a tokenizer or a base model, from becoming a save."""
        tracker, prepared = self._tracker, {}
        for path, version in tracker.closed.items():
            may_be_save = tracker.is_recurring(path) or path in tracker.files or tracker.find_named_entry(path)
            if not may_be_save:
                prepared[path] = version
        tracker.absorb(prepared)

    def _is_between_saves(self, scan: Scan) -> bool:
        """Return whether the next file that appears belongs to another save than the closed ones."""
        tracker = self._tracker
        if scan.activity.is_saving or not tracker.is_settled or not tracker.list_state() <= tracker.closed.keys():
            return False
        if self._has_last_file(tracker.closed):
            return True
        if self._marker is not None or self._has_last_file(tracker.saved):
            return False
        has_continued = scan.activity.steps is None or self._has_stepped(scan)
        return has_continued and self._measure_quiet(scan) >= STEP_QUIET_SECONDS

    def _has_stepped(self, scan: Scan) -> bool:
        """Return whether every worker has completed a step since the newest change."""
        return scan.activity.steps is not None and scan.activity.steps[0] > self._step_at_change

    def _has_marker(self, paths: Iterable[str]) -> bool:
        return any(map(self._is_marker, paths))

    def _has_last_file(self, paths: Iterable[str]) -> bool:
        """Return whether one of the files is of a kind that ends a save."""
        return any(self._is_marker(path) or is_pointer(path) for path in paths)

    def has_pending_save(self, activity: Activity) -> bool:
        """Return whether the changes may still become a checkpoint."""
        return self.has_new_report(activity) or (self._may_infer(activity) and bool(self._tracker.list_state()))

    def _may_infer(self, activity: Activity) -> bool:
        """Return whether changes that no adapter has reported as a checkpoint can be one."""
        tracker, state = self._tracker, self._tracker.list_state()
        if activity.reports_saves:
            return self._is_amendment(state, self._saved_at)
        if activity.is_after_stage:
            is_sequence = any(tracker.is_numbered(path) and path not in tracker.files for path in state)
            return is_sequence or self._has_marker(tracker.changes)
        return True

    def accept(self, save: CompleteSave, scan: Scan) -> None:
        """Make a save the previous one."""
        self._last_save, self._last_report, self.newest_step = save, scan.activity.save, save.summary.step
        if save.summary.scope:
            self._reported_step = max(self._reported_step, save.saved_step or -1)
        self._saved_at, self._interval_seconds = scan.now, save.interval_seconds
        self._last_name, self._has_training_state = save.name, save.is_training_state
        self._tracker.accept(save.files, save.saved, save.consumed)

    def dismiss(self, changes: Listing, scan: Scan) -> None:
        """Continue without making a checkpoint of finished changes."""
        self._last_report = scan.activity.save
        self._tracker.absorb(changes)

    # --- Deciding on the volume of slot 0 ---

    def decide(self, scan: Scan) -> CompleteSave | None:
        """Return the save that has become complete, if any. The strongest evidence is tried first."""
        tracker, activity = self._tracker, scan.activity
        if save := self._take_report(scan):
            return save
        if not self._may_infer(activity):
            return None
        needs_marker = self._marker is not None or self._has_marker(tracker.saved)
        if save := self._take_superseded(scan, needs_marker=needs_marker):
            return save
        if activity.is_saving:
            return None
        if markers := [path for path in tracker.changes if self._is_marker(path)]:
            newest_marker = max(markers, key=lambda path: tracker.changes[path].modified_ns)
            return self._take_marker(scan, newest_marker)
        if needs_marker and not self._is_amendment(tracker.list_state(), scan.now):
            return None
        return self._infer(scan)

    def _get_new_report(self, activity: Activity) -> Save | None:
        """Return the newest reported save, unless it has been taken or dismissed."""
        if activity.save == self._last_report:
            return None
        return activity.save

    def _take_report(self, scan: Scan) -> CompleteSave | None:
        """Take the checkpoint that an adapter has reported, unless the next save has already replaced one of its files."""
        tracker, activity = self._tracker, scan.activity
        report = self._get_new_report(activity)
        if report is None or report.scope is Scope.FILES or (activity.is_saving and scan.exited_at is None):
            return None
        # A file system with coarse times, or the detection of repeats, can hide that a reported file has changed.
        # A restored copy of another pod's file stays out, because that pod has just replaced the original.
        written = tracker.changes.keys() | tracker.files.keys() | tracker.passive.keys()
        reported = pick_files(scan.listing, [path for path in written if is_within(path, report.path)])
        newer = {path for path in tracker.changes if is_within_any(path, activity.open_saves)}
        consumed = omit_files(tracker.list_finished(), newer) | reported

        is_repeat = report.step is not None and report.step <= self._reported_step  # An earlier stage is run again.
        if is_repeat or newer & reported.keys() or self._has_later_pointer(consumed, newer, activity):
            self._last_report = report
            return None

        # Files elsewhere that were written since the save began, such as a pointer, belong to it too.
        began_ns = min((version.modified_ns for version in reported.values() if not version.link), default=math.inf)
        series = {tracker.parse(path).series for path in reported}
        selected = {path for path in list_written_since(consumed, began_ns) if tracker.parse(path).series not in series}
        return self._build(scan, selected.union(reported), consumed, is_confirmed=True)

    def _has_later_pointer(self, consumed: Listing, newer: Set[str], activity: Activity) -> bool:
        """Return whether a save that was killed may have replaced an unnumbered file of the one before it."""
        tracker = self._tracker
        if not activity.is_saving or not newer:
            return False
        began_ns = min(tracker.changes[path].modified_ns for path in newer)
        shared = (path for path in tracker.list_state() & consumed.keys() if not tracker.is_numbered(path))
        return any(consumed[path].modified_ns >= began_ns for path in shared)

    def _take_superseded(self, scan: Scan, *, needs_marker: bool) -> CompleteSave | None:
        """Take a numbered save that only the beginning of the next one has shown to be over."""
        tracker = self._tracker
        files, tracker.superseded = tracker.superseded, {}
        selected = tracker.select_save(files)
        has_marker = self._has_marker(selected)
        if not has_marker and (needs_marker or not self._is_save(selected, scan)):
            return None
        if self._has_truncated_file(selected) or not selected.isdisjoint(tracker.changes):
            return None
        return self._build(scan, selected, files, is_confirmed=has_marker)

    def _take_marker(self, scan: Scan, marker: str) -> CompleteSave | None:
        """Take the files up to the marker, unless the next save has already replaced one of them."""
        tracker = self._tracker
        newer = self._list_files_after(marker)
        consumed = omit_files(tracker.list_finished(), newer)
        selected = tracker.select_save(consumed) | {marker}
        are_all_closed = marker in consumed and tracker.list_state() - newer <= consumed.keys()
        if not are_all_closed or any(map(tracker.is_emptied, selected)) or self._check_end(marker) is False:
            return None

        contents, marker_ns = selected - {marker}, consumed[marker].modified_ns
        main = tracker.select_main(pick_files(consumed, contents))
        has_later_main = any(version.modified_ns > marker_ns for version in main.values())
        if has_later_main and (newer or not tracker.is_numbered(marker)):
            return None
        if not newer and marker not in tracker.saved:
            # A pointer or another file may follow the marker.
            if tracker.compare_shape(selected) is Shape.INCOMPLETE and self._measure_quiet(scan) < FIRST_QUIET_SECONDS:
                return None
            if not self._is_at_rest(scan, contents, before_ns=marker_ns):
                return None
        return self._build(scan, selected, consumed, is_confirmed=True)

    def _list_files_after(self, marker: str) -> set[str]:
        """Return the changed files that do not belong to a marker's save, because they have followed it."""
        tracker, newer = self._tracker, self._list_later_in_series(marker)
        for path, version in tracker.select_main(tracker.changes).items():
            is_elsewhere = not is_within(path, marker.rpartition("/")[0]) and not tracker.is_recurring(path)
            if is_elsewhere and version.modified_ns > tracker.changes[marker].modified_ns:
                newer.add(path)  # A final model can follow the last save at once.
        return newer

    def _list_later_in_series(self, path: str) -> set[str]:
        """Return the changed files with a higher number than a path, if that has one."""
        if not self._tracker.is_numbered(path):
            return set()
        return self._tracker.list_newer(self._tracker.parse(path).number)

    def _is_marker(self, path: str) -> bool:
        pattern = self._marker or DEFAULT_MARKER
        return fnmatchcase(path.rpartition("/")[2], pattern) or fnmatchcase(self._tracker.relativize(path), pattern)

    def _infer(self, scan: Scan) -> CompleteSave | None:
        """Take the changed files as a save once the script has evidently moved on, although nothing has declared one."""
        tracker, activity = self._tracker, scan.activity
        newer: set[str] = set()
        if activity.is_waiting and activity.save is not None:
            newer = self._list_later_in_series(activity.save.path)
        consumed = omit_files(tracker.list_finished(), newer)
        selected, state = tracker.select_save(consumed), tracker.list_state() - newer
        if not state or not state <= consumed.keys():
            return None

        is_amendment = self._is_amendment(state, scan.now)
        shape = Shape.NEW
        if selected and not is_amendment:
            shape = tracker.compare_shape(selected)
        has_ended = self._has_save_ended(scan, shape)
        if not has_ended and not self._has_been_quiet(scan, selected, shape):
            return None
        if self._has_truncated_file(selected or state):
            return None

        whole = selected
        if is_amendment:
            selected |= state
            whole = selected | tracker.saved
        elif not self._is_save(selected & state, scan):
            self.dismiss(consumed, scan)
            return None
        # A program may resemble a framework and never write its last file, so an earlier save of this shape outranks that.
        if shape is not Shape.SAME and is_unfinished([tracker.relativize(path) for path in whole]):
            return None
        is_confirmed = has_ended or self._has_stepped(scan)
        return self._build(scan, selected, consumed, is_confirmed=is_confirmed, is_amendment=is_amendment)

    def _is_save(self, paths: Set[str], scan: Scan) -> bool:
        """Return whether changed files are worth a checkpoint, as opposed to metrics, samples or a final model."""
        tracker = self._tracker
        main = tracker.select_main(pick_files(tracker.listing, paths))
        if not main or tracker.pattern is not None:
            return bool(main)
        if scan.activity.steps is None and Kind.DATABASE in map(tracker.get_kind, tracker.passive):
            return False  # The database cannot be copied, and the files may be wrong without it.
        if tracker.repeats_main(main):
            return True
        if scan.succeeded and not any(map(tracker.is_numbered, main)):
            return False
        return any(self._may_hold_state(path, scan) for path in main) and self._displaces_main_files(main, scan)

    def _may_hold_state(self, path: str, scan: Scan) -> bool:
        """Return whether a script could resume from a file of this kind."""
        kind, has_explicit_steps = self._tracker.get_kind(path), scan.explicit_step is not None
        if kind is Kind.BINARY:
            return True
        if scan.activity.steps is not None and not has_explicit_steps:
            return False  # An optimizer's state is no text.
        if kind is Kind.VALUE or (kind is Kind.JSON and has_explicit_steps):
            return True
        return self._tracker.is_recurring(path)

    def _displaces_main_files(self, main: Listing, scan: Scan) -> bool:
        """Return whether a new kind of save takes the place of the previous kind."""
        tracker = self._tracker
        if tracker.main.keys().isdisjoint(tracker.listing):
            return True
        has_begun_training = scan.activity.steps is not None and not self._has_training_state
        is_larger = _sum_sizes(main) >= LARGER_SAVE_FACTOR * _sum_sizes(tracker.main)
        is_overdue = scan.now - self._saved_at > OVERDUE_INTERVALS * max(self._interval_seconds, FIRST_QUIET_SECONDS)
        is_too_small = self._has_training_state and _sum_sizes(main) < MAIN_FILE_FRACTION * _sum_sizes(tracker.main)
        return has_begun_training or is_larger or (is_overdue and not is_too_small)

    def _is_amendment(self, paths: Set[str], now: float) -> bool:
        """Return whether changed files are additions to the previous save."""
        tracker, previous = self._tracker, self._last_save
        if previous is None or not paths:
            return False
        series = {tracker.parse(path).series for path in tracker.saved}
        numbered = {path for path in paths if tracker.is_numbered(path) and tracker.parse(path).series in series}
        if numbered:
            numbers = {tracker.parse(path).number for path in numbered}
            return numbers == {previous.summary.number} and not numbered <= tracker.saved
        # No series is known after the first save, so its late files are recognized by their directory.
        is_recent = not previous.is_repeated and now - self._saved_at < LONG_QUIET_SECONDS
        return is_recent and all(is_within(path, previous.name) and not tracker.is_recurring(path) for path in paths)

    def _has_save_ended(self, scan: Scan, shape: Shape) -> bool:
        """Return whether the script has succeeded, or waits for the agent at one step before it begins the next save."""
        steps = scan.activity.steps
        is_between_saves = scan.activity.is_waiting and steps is not None and steps[0] == steps[1]
        return scan.succeeded or (is_between_saves and scan.is_probed and shape is not Shape.INCOMPLETE)

    def _has_been_quiet(self, scan: Scan, selected: Set[str], shape: Shape) -> bool:
        return self._is_at_rest(scan, selected) and self._measure_quiet(scan) >= self._choose_quiet_seconds(scan, shape)

    def _choose_quiet_seconds(self, scan: Scan, shape: Shape) -> float:
        """Return for how long nothing must change before a save without a report or marker is complete."""
        if shape is Shape.INCOMPLETE:
            return FIRST_QUIET_SECONDS if self._has_stepped(scan) else LONG_QUIET_SECONDS
        if self._has_stepped(scan):
            return STEP_QUIET_SECONDS if shape is Shape.NEW else NO_QUIET_SECONDS
        if scan.exited_at is not None:
            return SHORT_QUIET_SECONDS if shape is Shape.NEW and scan.was_killed else NO_QUIET_SECONDS
        if scan.activity.steps is not None:
            return LONG_QUIET_SECONDS
        return FIRST_QUIET_SECONDS if shape is Shape.NEW else 0.0

    def _measure_quiet(self, scan: Scan) -> float:
        """Return the seconds since the newest change in which the script could have written more."""
        until = scan.now if scan.exited_at is None else scan.exited_at
        return until - self._tracker.changed_at

    def _is_at_rest(self, scan: Scan, paths: Set[str], *, before_ns: int = -1) -> bool:
        """Return whether files are no longer being written, and were not cut off by a kill.

        Files that are not newer than `before_ns` are known to be finished.
        """
        tracker, report = self._tracker, self._get_new_report(scan.activity)
        if not scan.was_killed:
            return scan.ending is not None or (tracker.is_settled and scan.is_probed)
        for path in paths:
            if report is not None and is_within(path, report.path):
                continue
            version = scan.listing[path]
            was_finished = tracker.closed.get(path) == version or version.modified_ns <= before_ns
            if not (was_finished or version.link or self._check_end(path) or tracker.has_usual_size(path)):
                return False
        return True

    def _has_truncated_file(self, paths: Set[str]) -> bool:
        """Return whether one of the files was emptied for a write, or lacks the end that its format needs."""
        present = paths & self._tracker.listing.keys()
        return any(self._tracker.is_emptied(path) or self._check_end(path) is False for path in present)

    # --- Following on other volumes ---

    def follow(self, announced: SaveSummary | None, scan: Scan) -> CompleteSave | None:
        """Return this volume's part of a save that its ranks have reported or slot 0 has announced, once it is complete."""
        report = scan.activity.save
        has_own_step = report is not None and report.scope is Scope.RANK and (report.step or 0) > self.newest_step
        if has_own_step and (save := self._take_report(scan)):
            return save
        if announced is None or announced.step <= self.newest_step or announced.scope is Scope.RANK:
            return None
        if self._announced_step < announced.step:
            self._announced_step, self._announced_at = announced.step, scan.now
        return self._take_announced(announced, scan)

    def _take_announced(self, announced: SaveSummary, scan: Scan) -> CompleteSave | None:
        """Take the local files of an announced save, once they are closed and no more are expected."""
        tracker = self._tracker
        newer = tracker.list_newer(announced.number)
        consumed = omit_files(tracker.superseded | tracker.list_finished(), newer)
        selected, state = tracker.select_save(consumed), tracker.list_state() - newer
        is_open = any(is_within_any(path, scan.activity.open_saves) for path in selected)
        is_deleted = not selected <= scan.listing.keys()  # A superseded save is remembered until it is announced.
        if is_open or is_deleted or not state <= consumed.keys():
            return None
        if not all(self._matches(path, announced) for path in state & selected):
            return None

        previous = self._last_save
        is_amendment = (
            previous is not None and announced.number is not None and announced.number == previous.summary.number
        )
        shape = Shape.SAME if is_amendment else tracker.compare_shape(selected)
        if not announced.is_confirmed and not self._is_at_rest(scan, selected):
            return None
        if not scan.is_probed or not self._has_waited_for(announced, scan, shape):
            return None
        if any(self._check_end(path) is False for path in selected):
            return None

        if announced.number is not None:
            tracker.learn_step(selected, range(announced.number, announced.number + 1))
        save = self._build(scan, selected, consumed, is_confirmed=announced.is_confirmed, is_amendment=is_amendment)
        return replace(save, summary=announced)

    def _has_waited_for(self, announced: SaveSummary, scan: Scan, shape: Shape) -> bool:
        """Return whether this volume's ranks have had enough time to add their files to an announced save."""
        needed_seconds = 0.0
        if announced.is_confirmed:  # All ranks had passed the save, unless they do not wait for each other.
            if shape is Shape.INCOMPLETE and announced.scope is not Scope.JOB:
                needed_seconds = FIRST_QUIET_SECONDS
        elif shape is Shape.NEW:
            needed_seconds = SHORT_QUIET_SECONDS
        elif shape is Shape.INCOMPLETE:
            needed_seconds = LONG_QUIET_SECONDS
        if scan.was_killed and needed_seconds:  # Killed ranks never write the missing files, so waiting proves nothing.
            return shape is Shape.NEW and self._measure_quiet(scan) >= needed_seconds
        return scan.succeeded or scan.now - max(self._announced_at, self._tracker.changed_at) >= needed_seconds

    def _matches(self, path: str, announced: SaveSummary) -> bool:
        """Return whether a changed file belongs to the announced save, and not to an earlier or later one."""
        if announced.number is not None and self._tracker.parse(path).evidence >= SeriesEvidence.TRAINING:
            return self._tracker.parse(path).number == announced.number
        first_ns, last_ns = announced.written_ns
        version = self._tracker.listing[path]
        return bool(version.link) or first_ns - announced.skew_ns <= version.modified_ns <= last_ns + announced.skew_ns

    # --- The checkpoint of a save ---

    def _observe_steps(self, scan: Scan) -> tuple[int, int] | None:
        """Return the lowest and highest step that the workers may have completed at the save."""
        report = self._get_new_report(scan.activity)
        if report is not None and report.step is not None:
            return report.step, report.step
        if report is not None and report.observed_step is not None:
            return scan.counting_origin + report.observed_step, scan.counting_origin + report.observed_step
        step = scan.step if self._job_step_at_change is None else self._job_step_at_change
        if step is None:
            return None
        return min(self._step_before_change, step), step

    def _learn_names(self, scan: Scan, main: Listing, saved: Set[str], *, is_declared: bool) -> int | None:
        """Update the series from a complete save. Returns the step that its name gives, if any."""
        tracker, observed = self._tracker, self._observe_steps(scan)
        plausible = range(0)
        if observed is not None:
            # Scripts count from 0 or from 1, and may save before or after they report a step.
            plausible = range(observed[0] - scan.stage_offset - 1, observed[1] - scan.stage_offset + 2)
            if len(plausible) <= 5 + observed[1] // 10:  # A wide range would match numbers by chance.
                tracker.learn_step(main, plausible)
        step = None
        for path in sorted(filter(tracker.is_numbered, saved), key=main.__contains__):
            name = tracker.parse(path)
            is_named = tracker.find_named_entry(path) == name.entry
            if is_declared or is_named or name.number in plausible:
                evidence = SeriesEvidence.CHECKPOINT if path in main else SeriesEvidence.TRAINING
                tracker.catalog.strengthen(tracker.relativize(path), evidence)
            if path in main and (observed is None or name.number in plausible):
                step = name.number + scan.stage_offset
        return step

    def _choose_name(self, main: Listing, saved: Set[str], report: Save | None) -> str:
        """Return the path that the script must load. Without a series, a report or a marker may show the save's extent."""
        tracker = self._tracker
        if report is not None and report.scope is not Scope.FILES:
            return report.path
        if main and not any(tracker.is_numbered(path) or tracker.find_named_entry(path) for path in main):
            if self._last_name == max(main, key=lambda path: main[path].size_bytes):
                return self._last_name  # It was a whole save before, so the other files are optional.
            extents = [report.path] if report is not None else []
            markers = [path for path in saved if self._is_marker(path) and "/" in tracker.relativize(path)]
            extents += [marker.rpartition("/")[0] for marker in markers]
            for extent in extents:
                if all(is_within(path, extent) for path in main):
                    return extent
        return tracker.choose_name(main, saved)

    def _choose_step(self, scan: Scan, report: Save | None, named_step: int | None) -> tuple[int | None, int | None]:
        """Return the best known step of a save, and the step that the script or its framework has told, if any."""
        if report is not None and report.step is not None:
            return report.step, report.step
        told_step = None if self._has_step_reset else self._explicit_step
        observed = self._observe_steps(scan)
        if named_step is None and observed is not None:
            return observed[1], told_step
        return named_step, told_step

    def _summarize(
        self, saved: Listing, main: Listing, step: int | None, report: Save | None, *, is_confirmed: bool
    ) -> SaveSummary:
        """Give a save the step of its ID, and collect the facts by which other volumes recognize their part of it."""
        tracker = self._tracker
        scope = None
        if report is not None and (step or 0) > self.newest_step:
            scope = report.scope
        if step is None:
            step = 1  # The IDs then count the saves.
        id_step = max(self.newest_step + 1, step)
        if self._is_step_taken(id_step):
            id_step += 1
        times = [version.modified_ns for version in saved.values() if not version.link] or [0]
        skew_ns = MAX_SKEW_NS
        if self._last_save is not None:
            interval_ns = min(times) - self._last_save.summary.written_ns[1]
            skew_ns = min(MAX_SKEW_NS, abs(interval_ns) // 2)
        return SaveSummary(
            step=id_step,
            number=max((tracker.parse(path).number for path in main if tracker.is_numbered(path)), default=None),
            scope=scope,
            is_confirmed=is_confirmed,
            written_ns=(min(times), max(times)),
            skew_ns=skew_ns,
        )

    def _build(
        self, scan: Scan, selected: Set[str], consumed: Listing, *, is_confirmed: bool, is_amendment: bool = False
    ) -> CompleteSave:
        """Describe the checkpoint of a complete save: its files, its step and the path that the script must load."""
        tracker, report = self._tracker, self._get_new_report(scan.activity)
        saved, amended = frozenset(selected), None
        if is_amendment and self._last_save is not None and not _is_checkpoint(report):
            amended = self._last_save
            saved |= tracker.saved & scan.listing.keys()
        saved_files = {path: scan.listing[path] for path in saved}
        main = tracker.select_main(omit_files(saved_files, set(filter(self._is_marker, saved))))
        is_declared = _is_checkpoint(report) or self._has_last_file(saved)
        is_training_state = is_declared or scan.activity.steps is not None or tracker.pattern is not None

        named_step = self._learn_names(scan, main, saved, is_declared=is_declared)
        name = self._choose_name(main, saved, report)
        step, saved_step = self._choose_step(scan, report, named_step)
        summary = self._summarize(saved_files, main, step, report, is_confirmed=is_confirmed)

        is_same_kind = tracker.repeats_main(main)
        interval_start = self._saved_at if is_same_kind else self._started_at
        kept = scan.retained
        if scan.activity.save is not None:
            kept += scan.activity.save.companions
        # If no file has the reported path, the script may have renamed it. Further changes show a later save instead.
        is_elsewhere = report is not None and not any(is_within(path, report.path) for path in saved)
        if is_elsewhere and not tracker.list_state() <= consumed.keys():
            report = None
        save = CompleteSave(
            summary=summary,
            name=name,
            files=tracker.compose(saved, consumed, kept, is_training_state=is_training_state),
            saved=saved,
            consumed=consumed,
            saved_step=saved_step,
            script_step=None if step is None else step - scan.stage_offset,
            is_repeated=tracker.is_repeated or is_same_kind,
            is_training_state=is_training_state,
            kept=kept,
            interval_seconds=scan.now - interval_start,
            report=report,
        )
        return save if amended is None else _amend(amended, save)


def _amend(previous: CompleteSave, save: CompleteSave) -> CompleteSave:
    """Return a save that adds late files to the previous one, and is otherwise the same save."""
    return replace(
        save,
        summary=msgspec.structs.replace(save.summary, skew_ns=MAX_SKEW_NS),
        name=previous.name,
        saved_step=previous.saved_step,
        is_repeated=previous.is_repeated,
        is_amendment=True,
        interval_seconds=previous.interval_seconds,
        report=previous.report,
    )


def _is_checkpoint(report: Save | None) -> bool:
    """Return whether a report declares a whole checkpoint, and not only that some files were written."""
    return report is not None and report.scope is not Scope.FILES


def _sum_sizes(files: Listing) -> int:
    return sum(version.size_bytes for version in files.values())
