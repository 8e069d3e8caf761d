"""Watches the script's directories in one pod during one attempt, and answers the coordinator.

Each pod lists the files through its own mount, because a caching mount shows the writes of other nodes late. Polling is
used instead of inotify, which does not work on such mounts either.

A pod is *quiet* once its ranks have only trained and logged for a while. It then reads just the processes' records
between two occasional scans, and lists the checkpoint directories only if a save could appear there without a report.

Invariant: the script's files are never changed while it runs. Only `_mirror_deletions` and `copies.py` remove any.
"""

import dataclasses
import logging
import math
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc.checkpoint_directory import MAX_STAGES, Digest, Save, Scope, TrainingStage, list_stage_directories
from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.source import FAILURES, Ending
from ciuic_agent.saves import file_policy, states
from ciuic_agent.saves.disk import UNKNOWN_VOLUME, Disk, is_awaited, list_members
from ciuic_agent.saves.file_policy import Evidence
from ciuic_agent.saves.patterns import Declarations, find_container, is_within_any, list_ancestors, list_numbers
from ciuic_agent.saves.processes import Activity, ProcessObserver
from ciuic_agent.saves.restore.plan import RestorePlan
from ciuic_agent.saves.restore.preparer import remove_empty_directories
from ciuic_agent.saves.resume_files import choose_resume_files, needs_resume_path, watches_volumes
from ciuic_agent.saves.staging import StagingArea
from ciuic_agent.saves.watch import completion
from ciuic_agent.saves.watch.completion import DeclaredSave, Offer, View
from ciuic_agent.saves.watch.coordinator import Assignment, Orders, Proposal
from ciuic_agent.saves.watch.copies import Copies
from ciuic_agent.saves.watch.databases import DatabaseBackups
from ciuic_agent.saves.watch.found_files import FoundFiles
from ciuic_agent.saves.watch.outputs import Outputs
from ciuic_agent.saves.watch.parts import PartBuilder
from ciuic_agent.saves.watch.records import continue_records, judge_tracked_file, record_files
from ciuic_agent.saves.watch.tracker import Listing, Scan, Tracker
from ciuic_agent.saves.watch.unprotected import locate_save
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import Directive
from ciuic_store.parts import (
    CheckpointPart,
    FileEntry,
    FileRole,
    SaveKind,
    SaveRecord,
)

logger = logging.getLogger(__name__)

IDLE_SCAN_SECONDS = 5.0
"""While the pod is quiet or a framework reports the saves, the directories are only listed for their other files."""
MAX_DELETED = 64
MAX_OLDER_DIGESTS = 2
MAX_ATTEMPTS_WITH_BATCHES = 8


@dataclasses.dataclass
class _Candidate:
    """A proposal that the coordinator has yet to conclude."""

    proposal: Proposal
    reports: tuple[Save, ...]
    paths: Sequence[str]
    files: dict[str, FileEntry]
    stages: dict[str, TrainingStage]
    kept: Sequence[str]
    digests: tuple[Digest, ...]
    unclear_files: tuple[str, ...]
    states: dict[str, FileEntry]
    part: CheckpointPart | None = None


class Watcher:
    """The `WatcherEndpoint` of this pod.

    Other threads may read the public attributes and call `look`. The other methods block on the volume.
    """

    def __init__(
        self,
        config: AgentConfig,
        directive: Directive,
        disk: Disk,
        staging: StagingArea,
        plan: RestorePlan | None,
        found: FoundFiles,
        on_orders: Callable[[], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Take the prepared directories as the baseline. `plan` is what was restored to them.

        `on_orders` is called in another thread when new orders await a poll.
        """
        self._on_orders = on_orders
        self._config = config
        self._disk = disk
        self._staging = staging
        self._clock = clock
        self.attempt = directive.attempt
        self.slot = directive.slot
        self._started_ns = time.time_ns()
        known = {path: file.entry for path, file in plan.files.items() if file.is_own} if plan else {}
        self._declarations = Declarations(config.checkpoint_pattern, config.completion_marker, disk.journal.roots)
        self.found = found
        found.begin(directive, plan)
        owned = (disk.owned | known.keys() | disk.found.files.keys()) - disk.journal.copies.keys()
        self.tracker = Tracker(self._declarations, disk.list_files(), owned, known)
        self.backups = DatabaseBackups(disk, staging, self.tracker)
        self.copies = Copies(config, disk, plan, owned)
        self._first_modes = disk.modes
        continue_records(disk, self.tracker)
        self.tracker.unfetched = disk.journal.unfetched
        self.stages = {stage.identity: stage for stage in plan.stages} if plan else {}
        self.outputs = Outputs(config, disk, found)
        if plan is not None and not self.stages:
            self.outputs.add_saves(path for path, file in plan.files.items() if file.entry.role is FileRole.SAVE)
        self.newest = plan.part if plan and plan.checkpoint else None
        """A part of the last checkpoint that was taken or restored."""
        self.name = plan.name if plan else ""
        self._kept: Sequence[str] = plan.list_kept() if plan else ()
        self._digests = plan.list_own_digests(self.slot) if plan else ()
        self._states = plan.list_own_states() if plan else {}
        self._announced_home = ""
        self._parts = PartBuilder(
            config, directive, disk, found, self.tracker, self._declarations, lambda: self.members
        )
        self.unlimited_save = ""
        """The name, with `#` for its numbers, of undeclared saves that the store has more of than `keep` allows."""
        self.large_directory = ""
        """The directory with most of the bytes, if the store has many besides the saves."""
        self.processes: ProcessObserver | None = None
        self.ending: Ending | None = None
        self.has_failed_rank = False
        self.has_finished = False
        self.repeated_steps = 0
        self.orders = Orders()
        self.heard_at = clock()
        self.view = View()
        self.candidate: _Candidate | None = None
        self.is_asked = False
        """Whether the coordinator has asked for an offer since its last orders."""
        self.activity = Activity()
        self._handled: tuple[Save, ...] = ()
        self._begun: set[str] = set()
        self._concluded = ""
        self._applied_orders: Orders | None = None
        """The orders of the last poll, unless that has failed."""
        self._busy_at = clock()
        self._skips_saves_until = -math.inf
        self._skipped: set[str] = set()
        """The paths of the saves since the last checkpoint, if one of them did not have to wait for the agent."""
        self._new_directories: set[str] = set()
        """The directories such as `step-20` that the open and the untaken saves have begun."""
        self._deleted: dict[str, CheckpointId] = {}

    @property
    def members(self) -> tuple[int, ...]:
        """The pods that are known to share this pod's volume."""
        return list_members(self.orders.volumes, self.slot) if self.orders.volumes else (self.slot,)

    @property
    def has_own_disk(self) -> bool:
        volumes = self.orders.volumes
        return bool(volumes) and not {None, UNKNOWN_VOLUME} & set(volumes) and len(self.members) == 1

    # --- Polling ---

    def poll(self) -> None:
        """Apply pod 0's latest decision, scan the directories, and update `view`."""
        processes = self.processes
        if processes is None:
            return
        with self._disk.access():
            orders = self.orders
            wall_seconds = time.time()
            activity = processes.read_activity(has_exited=self.ending is not None)
            is_training = bool(activity.steps) and self.ending is None
            outdated = self.copies.list_due(has_own_disk=self.has_own_disk) if is_training else []
            if outdated or self._is_busy(activity, orders):
                self._busy_at = self._clock()
            elif self._may_skip_scan(activity):
                self.activity = activity
                has_listed = not self._expects_reports(activity)
                self.tracker.skip_scan(activity.steps, wall_seconds, has_listed_directories=has_listed)
                self.view = replace(self.view, lowest_step=self.tracker.scan.lowest_step)
                self._staging.make_room()
                return
            self._applied_orders = None
            self._staging.uploading = orders.upload
            if self.candidate is not None and self.candidate.proposal.token == orders.concluded:
                self._conclude(self.candidate)
            self._concluded = orders.concluded
            if self.candidate is not None and self.candidate.proposal.token == orders.dropped:
                self.candidate = None
            self._scan(processes, is_forced=orders.is_final or bool(outdated))
            self.copies.remove(outdated, self.tracker.scan.open_files)
            self._mirror_deletions(orders)
            self._record_batches()
            self._staging.make_room()
            self._disk.store_journal()
            self._applied_orders = orders

    def _is_busy(self, activity: Activity, orders: Orders) -> bool:
        """Return whether anything but training and logging is under way, or has happened since the last poll."""
        view = self.view
        has_news = orders != self._applied_orders or not activity.only_continues(self.activity)
        is_saving = activity.is_saving_state or activity.open_saves or activity.waiting or self._list_reports()
        is_taking = self.candidate or view.declared or view.pending or self._disk.journal.unfetched
        is_ending = self.ending is not None or self.has_failed_rank
        return bool(has_news or is_saving or is_taking or is_ending or not self.tracker.is_at_rest)

    def _may_skip_scan(self, activity: Activity) -> bool:
        """Return whether the pod is quiet, has scanned lately, and has no save that only a scan would find."""
        now = self._clock()
        if now - self._busy_at <= completion.QUIET_SECONDS or now - self.tracker.scan.now > IDLE_SCAN_SECONDS:
            return False
        if self._expects_reports(activity):
            return True
        roots = self._disk.journal.roots
        # A directory that the job does not own as a whole may be a team's volume, of which only a scan lists a part.
        return all(roots.values()) and not self.tracker.has_news(self._disk.list_below(*roots))

    def _expects_reports(self, activity: Activity) -> bool:
        """Return whether the hook will report the next save."""
        is_declared = self._config.checkpoint_pattern or self._config.completion_marker
        is_observed = self.newest is not None and self.newest.kind is SaveKind.OBSERVED and not is_declared
        return activity.reports_saves or is_observed

    def try_to_finish(self) -> None:
        """Set `has_finished` if the ranks have succeeded, and the pod has no duty for the pods that still run.

        Slot 0 commits and publishes. The first pod on a shared volume stores what the others have yet to write there,
        and all pods on it share the upload of a save that is waiting.
        """
        with self._disk.access():
            view = self.view
            has_waiting_save = view.report is not None or bool(view.changes.names)
            is_free = self.has_own_disk or not view.root or (self.slot != self.members[0] and not has_waiting_save)
            if view.ending is Ending.SUCCEEDED and self.slot > 0 and is_free and self.candidate is None:
                self.has_finished = True

    @property
    def holds_next_save(self) -> bool:
        """Whether a process that is about to save must wait, because the previous save may still become a
        checkpoint."""
        awaits_marker = self._config.completion_marker is not None and not self.view.changes.has_marker
        holds_files = not awaits_marker and not self.view.skips_saves
        return any(report.scope is not Scope.FILES or holds_files for report in self._list_reports())

    @property
    def resume_files(self) -> Sequence[str]:
        """The files from which a plain loop can resume without a pattern, the best one first."""
        is_loop = self.newest is not None and self.newest.kind is SaveKind.OBSERVED and not self.stages
        return self._kept if is_loop else ()

    def _list_reports(self) -> tuple[Save, ...]:
        return tuple(save for save in self.activity.saves if save not in self._handled)

    def _scan(self, processes: ProcessObserver, *, is_forced: bool) -> None:
        """List the directories, read the processes' records, and update `view`.

        The records are read before and after the listing, to be sure that they describe it.
        """
        disk = self._disk
        tracker = self.tracker
        ending = self.ending
        orders = self.orders
        tracker.delayed = set(map(disk.expand, orders.delayed))
        before = processes.read_activity(has_exited=ending is not None)
        self._open_directories(before)
        if disk.home != self._announced_home:
            processes.announce_states(states.get_directory(disk))
            self._announced_home = disk.home
        is_idle = before.reports_saves and before.saves == self.activity.saves and ending is None
        is_due = is_forced or not is_idle or self._clock() - tracker.scan.now > IDLE_SCAN_SECONDS
        self.activity = before
        after = before
        reports = self._list_reports()
        if is_due:
            self._find_other_files(processes)
            listing = disk.list_files()
            reports = self._add_skipped_saves(reports, listing)
            may_be_open = ending is None and (is_forced or tracker.may_have_open_files(listing))
            open_files = processes.list_open_files(disk.find_place) if may_be_open else {}
            after = processes.read_activity(has_exited=ending is not None)
            scan = Scan(
                now=self._clock(),
                listing=listing,
                open_files=open_files,
                interrupted=processes.interrupted if may_be_open else tracker.scan.open_files,
                lowest_step=min(before.steps, default=None),
                highest_step=max(after.steps, default=None),
                reported=(*after.open_saves, *(path for report in reports for path in report.paths)),
                open_saves=after.open_saves,
                written=set(after.written) - disk.journal.roots.keys(),
                found=disk.found.files,
                is_starting=after.is_starting,
                has_failed=self.ending in FAILURES or (self.has_failed_rank and ending is None),
                has_ended=ending is not None,
            )
            tracker.observe(scan)
            self._adopt_inputs_with_new_modes()
        matches = self._list_matches()
        names = {name for save in matches for name in save.names}
        declared = tracker.list_declared(names, self.name)
        delayed = sorted(names & tracker.delayed)
        report = completion.select_report(reports, before.reporters)
        changes = tracker.describe_changes(tracker.select_save([*declared, *(report.paths if report else ())]))
        has_seen_save = self.newest is not None and self.newest.kind > SaveKind.MIRRORED
        self._update_journal(reports, [*declared, *delayed])
        self._record_unfinished(reports, matches, [*declared, *delayed], has_marker=changes.has_marker)
        disk.journal.has_ended = ending is not None
        disk.journal.final_attempt = self.attempt if orders.is_agreed else 0
        is_dying = self.has_failed_rank and ending is None and not before.reports_saves
        is_cut_off = ending is not None and disk.journal.has_unfinished_save
        self.view = View(
            root=disk.root,
            probe=disk.create_probe() if self._config.nodes > 1 else "",
            volume=self._find_volume(),
            lowest_step=min(before.steps, default=None),
            has_explicit_steps=before.has_explicit_steps,
            repeated_steps=self.repeated_steps if before.has_counted_steps else 0,
            ending=ending,
            is_saving=before.is_saving or after.is_saving or after.saves != before.saves or is_dying,
            background_step=after.background_step if (before.saves, is_dying) == (after.saves, False) else None,
            declared=tuple(replace(save, names=tuple(map(disk.shorten, save.names))) for save in matches),
            delayed=tuple(map(disk.shorten, delayed)),
            report=report and self._shorten_report(report),
            stages=before.stages,
            is_stage_running=before.is_stage_running,
            reports_saves=before.reports_saves,
            skips_saves=self._clock() < self._skips_saves_until and ending is None,
            changes=replace(
                changes, names=tuple(map(disk.shorten, declared)), lacks_part=changes.lacks_part and has_seen_save
            ),
            concluded=self._concluded,
            pending=tuple(self._staging.list_pending()),
            deleted=dict(self._deleted) if self.slot == 0 else {},
            originals=self.copies.list_changed(tracker.scan.listing) if before.steps else {},
            written=tuple(map(disk.shorten, before.written)) if ending is not None else (),
            unfinished=tuple(map(disk.shorten, disk.journal.unfinished)) if is_cut_off else (),
        )

    def _find_other_files(self, processes: ProcessObserver) -> None:
        """Look for the files that the hook does not report."""
        activity = self.activity
        has_ended = self.ending is not None
        saves = [path for report in self._list_reports() for path in report.paths]
        if has_ended and not activity.stages and not self.stages:  # These may be undone, and then never be offered.
            self.outputs.add_saves([*saves, *activity.open_saves])
        # A process that waits to begin `step-30/model.pt` may have written the other files of that directory.
        awaited = (path for record in activity.waiting for path in record.checkpoints.written[-1:])
        models = (locate_save(save) for record in processes.observations for save in record.unprotected_saves)
        self._disk.saves = {*self._disk.journal.saves, *activity.written} - self._disk.journal.roots.keys()
        self.found.collect(
            self._clock(),
            models=(str(path) for path in models if path and str(path) not in self.found.common),
            upcoming=self.outputs.list_new_directories(awaited, [*saves, *self.tracker.known]),
            is_full=has_ended and not self.view.ending,
            ending=self.ending,
            has_model=processes.count_forward_passes() > 0,
        )

    def _add_skipped_saves(self, reports: Sequence[Save], listing: Listing) -> tuple[Save, ...]:
        """Return the reports with the paths of all saves since the last checkpoint, if the pod has skipped any.

        They become a checkpoint together, or are undone together.
        """
        if not reports or not (self._skipped or self.view.skips_saves):
            return tuple(reports)
        known = self.tracker.known
        written = self._skipped.union(self.activity.written).difference(self._disk.journal.roots)
        changed = (path for path, version in listing.items() if path not in known or known[path].version != version)
        self._skipped = {save for path in changed if (save := find_container(path, written))}
        skipped = sorted(self._skipped.difference(self.activity.open_saves))
        return tuple(dataclasses.replace(report, paths=(*report.paths, *skipped)) for report in reports)

    def _adopt_inputs_with_new_modes(self) -> None:
        """Track uploaded files whose permissions the script has changed, so that a new pod gets the new ones."""
        listing = self.tracker.scan.listing
        for path, _ in self._disk.modes.items() ^ self._first_modes.items():
            if path in self._disk.inputs and path in listing and path not in self.tracker.files:
                self.tracker.adopt(path, listing[path])

    def _find_volume(self) -> int | None:
        probes = self.orders.probes
        if self._config.nodes == 1:
            return 0
        if not probes or probes[self.slot] != self._disk.create_probe():
            return None
        return self._disk.find_volume(probes)

    def _list_matches(self) -> list[DeclaredSave]:
        return self.tracker.list_matches(self._disk.journal.saves.keys() - {self.name})

    def _shorten_report(self, report: Save) -> Save:
        shorten = self._disk.shorten
        observed_step = report.observed_step
        if observed_step is not None:  # The next training may count from the beginning.
            highest = max(self.activity.steps, default=observed_step)
            observed_step = observed_step if observed_step <= highest else highest - 1
        return dataclasses.replace(
            report,
            path=shorten(report.path),
            paths=tuple(map(shorten, report.paths)),
            kept=tuple(map(shorten, report.kept)),
            model_files=tuple(map(shorten, report.model_files)),
            full_files=tuple(map(shorten, report.full_files)),
            unclear_files=tuple(map(shorten, report.unclear_files)),
            observed_step=observed_step,
        )

    def _open_directories(self, activity: Activity, more: Sequence[str] = ()) -> None:
        """Watch the directories and paths that the processes have named.

        Files from before the attempt are not the job's.
        """
        disk = self._disk
        roots = set(self._disk.journal.roots)
        directories = activity.directories
        is_loop = bool(directories) and not activity.stages
        if not directories and self.orders.root and not self._config.checkpoint_directory:
            directories = (self.orders.root,)
        for directory in directories:
            is_stage = directory in list_stage_directories(activity.stages)
            root = self.outputs.choose(directory, activity.written, self.orders.root) if is_loop else directory
            is_stage = is_stage and (root in self._begun or not self.found.has_data(root))
            disk.open(root, is_stage=is_stage, since_ns=self._started_ns)
            has_saves = any(stage.directory == directory for stage in activity.stages)
            is_first = has_saves and directory not in self._begun
            if is_first and not disk.is_persistent(directory) and disk.is_empty(directory):
                disk.journal.unused.add(directory)
            self._begun.add(directory)
        if len(self.members) > 1:
            more = (*more, *self.orders.written)
        if disk.add_written([*activity.written, *map(disk.expand, more)]) or roots != disk.journal.roots.keys():
            old = {path: item for path, item in disk.list_files().items() if 0 < item.modified_ns < self._started_ns}
            saves = [*activity.open_saves, *(save.path for save in activity.saves)]
            # A save may copy files with their times.
            inner = [path for path in saves if path not in disk.journal.roots]
            self.tracker.ignore({path: item for path, item in old.items() if not is_within_any(path, inner)})

    def _update_journal(self, reports: Sequence[Save], declared: Sequence[str]) -> None:
        """Record what a restart must know if the attempt ends now."""
        journal = self._disk.journal
        tracker = self.tracker
        activity = self.activity
        journal.unfetched -= {path for path in journal.unfetched if not is_awaited(path)}
        for path, save in list(journal.saves.items()):
            if not os.path.lexists(path) and path not in journal.unfetched:
                del journal.saves[path]
                if save.modified_ns and save.kind >= SaveKind.DECLARED:
                    self._deleted[self._disk.shorten(path)] = save.checkpoint
        self._deleted = dict(list(self._deleted.items())[-MAX_DELETED:])
        reported = [path for report in reports for path in report.paths]
        self._new_directories = set()
        if self.newest is not None:
            self._new_directories = self.outputs.list_new_directories([*reported, *activity.open_saves], tracker.known)
        journal.untaken = {*declared, *reported, *self._new_directories}
        journal.marks = tuple(dict.fromkeys((*journal.marks, *activity.marks)))[-2 * MAX_STAGES :]
        journal.unused -= {
            stage.directory for stage in activity.stages if f"finished/{stage.identity}" in journal.marks
        }
        journal.copies = {path: item for path, item in journal.copies.items() if path not in tracker.files}

    def _record_unfinished(
        self, reports: Sequence[Save], matches: Sequence[DeclaredSave], declared: Sequence[str], *, has_marker: bool
    ) -> None:
        """Record the saves that are provably unfinished if the attempt ends now. Only these are ever undone:

        - The hook is inside the save, as during `torch.save`. Earlier files of the same step belong to it.
        - The marker is missing, as while `step-20/DONE` has yet to follow `step-20/model`.
        - The report of another rank is missing, as while the Trainer has saved only in rank 0.
        - The coordinator has found one of these in another pod, or that the part of another pod is missing.

        Such a save includes the files of the previous one that the same step has overwritten, such as `meta.json`.
        It also includes the saves that were skipped before it, because no copy of their files exists.
        """
        journal = self._disk.journal
        activity = self.activity
        needs_marker = self._config.completion_marker is not None or self.tracker.had_marker
        unmarked = set()
        if needs_marker and not has_marker and self.ending is not Ending.SUCCEEDED:
            unmarked = {*declared, *filter(self.tracker.has_overwritten, journal.saves)}
        saves = {*unmarked, *map(self._disk.expand, self.orders.unfinished)}
        for match in matches:
            if any(is_within_any(path, match.names) for path in activity.open_saves):
                saves.update(match.names)
        is_reported = self._config.nodes == 1 and completion.select_report(reports, activity.reporters) is not None
        for report in reports if self.ending is not Ending.SUCCEEDED else ():
            is_unfinished = not is_reported
            if report.scope is Scope.FILES:
                is_undone_with_next = bool(self._skipped) or report.observed_step in activity.steps
                is_unfinished = activity.is_saving_state and is_undone_with_next
            if is_unfinished:
                saves.update(report.paths)
        journal.torn = set(activity.open_saves)
        journal.has_unfinished_save = activity.is_saving_state or bool(saves)
        if journal.has_unfinished_save:
            overwritten = self.tracker.list_overwritten(in_any_step=bool(self._skipped))
            saves |= {path for path, role in overwritten if role is FileRole.SAVE or not self._disk.is_persistent(path)}
            saves |= self._new_directories & list_ancestors(saves | journal.torn)
        journal.unfinished = (saves | journal.torn) - journal.roots.keys()
        record_files(self._disk, self.tracker, unmarked, decides_for_volume=self.slot == self.members[0])

    def _record_batches(self) -> None:
        """Keep the digests of the batches after this attempt's saves. They are known only once the save is complete."""
        batches = self._disk.journal.batches
        if reported := self.activity.batches:
            older = list(batches.items())[1 - MAX_ATTEMPTS_WITH_BATCHES :]
            self._disk.journal.batches = {**dict(older), self.attempt: reported}

    def _mirror_deletions(self, orders: Orders) -> None:
        """Delete this pod's files of the saves that are gone in slot 0. Frameworks apply their limit only in rank 0."""
        for name, checkpoint in orders.deleted.items():
            path = self._disk.expand(name)
            save = self._disk.journal.saves.get(path)
            if save is None or save.checkpoint != checkpoint or not self.has_own_disk:
                continue
            logger.info("deleting this pod's part of %s, because the script has deleted it in pod 0", path)
            del self._disk.journal.saves[path]
            for file, version in self._disk.list_below(path).items():
                evidence = judge_tracked_file(self._disk, self.tracker, file)
                has_changed = version.modified_ns > save.modified_ns
                if self._disk.journal.copies.get(file) == version:
                    evidence = Evidence.WRITTEN
                    has_changed = False
                if file_policy.follows_deletion(evidence, has_changed_since_save=has_changed):
                    Path(file).unlink(missing_ok=True)
            remove_empty_directories(path)

    # --- The coordinator's calls ---

    def look(self, orders: Orders) -> View:
        is_probing = orders.probes != self.orders.probes and self._config.nodes > 1
        is_new = orders != self.orders
        self.copies.hear(orders.originals, self.view.originals)
        self.orders = orders
        self.heard_at = self._clock()
        self.is_asked = False
        if is_probing:
            self.view = replace(self.view, volume=None)
        if is_new:
            self._on_orders()
        return self.view

    def offer(self, proposal: Proposal) -> Offer | None:
        disk = self._disk
        save = proposal.save
        self.is_asked = True
        with disk.access():
            if self.processes is None:
                return None
            self._open_directories(self.activity, save.paths)
            paths = list(map(disk.expand, save.paths))
            if save.observed_step is not None and save.kind in (SaveKind.OBSERVED, SaveKind.DECLARED):
                self.outputs.add_saves(paths if not self.activity.stages and not self.stages else ())
            # This precedes the scan, which then shows whether a later save may have deleted some of the files.
            written = states.list_written(disk, save.step) if save.kind is SaveKind.FRAMEWORK else {}
            held = self._staging.hold_states(self._states | written)
            self._scan(self.processes, is_forced=True)
            saved = self.tracker.select_save(paths)
            matches = {name for match in self._list_matches() for name in match.names}
            files, unfinished = self.tracker.describe_files(
                saved, proposal.checkpoint.step, matches, save.observed_step
            )
            files = self.backups.substitute(files)
            saved &= files.keys()
            stages = self._assign_to_stage(proposal)
            kept = [*map(disk.expand, save.kept), *filter(None, (stage.checkpoint for stage in stages.values()))]
            unclear: tuple[str, ...] = ()
            may_choose = watches_volumes(self._config) or not disk.is_persistent(disk.base)
            if save.kind is SaveKind.OBSERVED and not stages and may_choose:
                full = list(map(disk.expand, save.full_files))
                models = list(map(disk.expand, save.model_files))
                is_unclear = bool(save.unclear_files)
                kept += choose_resume_files(
                    self.resume_files, full=full, models=models, saved=paths, is_unclear=is_unclear
                )
                if not kept and needs_resume_path(self._config):
                    unclear = save.unclear_files
            if save.may_be_torn:  # A script that rejects this save must find the one before it in every pod.
                kept += self._list_last_whole_save()
            record = SaveRecord(SaveKind.DECLARED, proposal.checkpoint, 0)
            files = self._parts.drop_replaced_saves(files, [*paths, *kept], dict.fromkeys(paths, record))
            digests = self._collect_digests(proposal, files)
            held = states.select_current(held, stages.values())
            reports = self._list_reports()
            self.candidate = _Candidate(proposal, reports, paths, files, stages, kept, digests, unclear, held)
            has_bytes = any(files[path].version.size_bytes for path in saved)
            has_save = save.kind is SaveKind.MIRRORED or save.may_be_torn or has_bytes
            if len(list_members(proposal.volumes, self.slot)) == 1:
                return Offer(view=self.view, has_save=has_save)
            part = self._get_own_part()
            previous = {part.get_path(name): entry.version for name, entry in part.files.items()} if part else {}
            return Offer(
                view=self.view,
                has_save=has_save,
                files={disk.shorten(path): entry for path, entry in files.items() if not disk.is_apart(path)},
                unfinished=frozenset(map(disk.shorten, unfinished)),
                held=frozenset(disk.shorten(path) for path in files if previous.get(path) == files[path].version),
                has_finished=self.has_finished,
            )

    def _list_last_whole_save(self) -> list[str]:
        if self.newest is None:
            return []
        if self.newest.may_be_torn:
            return list(self._kept)
        return [path for path, save in self._disk.journal.saves.items() if save.checkpoint == self.newest.checkpoint]

    def hold(self, assignment: Assignment) -> bool:
        disk = self._disk
        with disk.access():
            candidate = self.candidate
            if candidate is None or candidate.proposal.token != assignment.token or self.processes is None:
                return False
            own = {disk.shorten(path): entry for path, entry in candidate.files.items()}
            if assignment.files is not None:
                self.tracker.dismiss(list(map(disk.expand, assignment.open_elsewhere)))
                apart = {path: entry for path, entry in candidate.files.items() if disk.is_apart(path)}
                candidate.files = apart | {disk.expand(name): entry for name, (_, entry) in assignment.files.items()}
                own = apart | {name: entry for name, (slot, entry) in assignment.files.items() if slot == self.slot}
            part = self._describe_part(candidate, own)
            # Only the second save shows whether the script overwrites its files, unless a declared name has the step.
            is_unknown = self.newest is None or self.newest.kind < part.kind
            may_repeat = is_unknown and part.script_step not in list_numbers([part.name])
            overwritten = {name for name in own if may_repeat or disk.expand(name) in self.tracker.known}
            if self._staging.hold(part, overwritten):
                candidate.part = part
            self.heard_at = self._clock()
            return candidate.part is not None

    def _conclude(self, candidate: _Candidate) -> None:
        journal = self._disk.journal
        part = candidate.part
        self._handled = tuple(save for save in self.activity.saves if save in (*self._handled, *candidate.reports))
        self.candidate = None
        self._skipped = set()
        if part is None:
            self.tracker.dismiss(candidate.paths)
            return
        self.tracker.accept(candidate.files)
        self._staging.add(part)
        self.newest = part
        is_of_loop = part.observed_step is not None and part.kind is not SaveKind.FRAMEWORK
        if is_of_loop and not self._disk.is_persistent(part.root):
            self._skips_saves_until = self._clock() + completion.LOOP_SAVE_SECONDS
        self.name = part.name and str(Path(part.root, part.name))
        self.stages = candidate.stages
        self._kept = candidate.kept
        self._digests = part.digests
        self._states = candidate.states
        journal.saves = {str(Path(part.root, name)): save for name, save in part.saves.items()}
        journal.newest = part.checkpoint
        journal.is_refilled = False
        journal.unused = set()
        self.unlimited_save = self._parts.find_unlimited_save(candidate.files)
        place = self.name or part.root
        reason = candidate.proposal.save.reason
        logger.info("found checkpoint %s in %s, because %s", part.checkpoint, place, reason)

    # --- The parts of a checkpoint ---

    def _get_own_part(self) -> CheckpointPart | None:
        local = self._staging.parts.get(self.newest.checkpoint) if self.newest else None
        return local.part if local else None

    def _assign_to_stage(self, proposal: Proposal) -> dict[str, TrainingStage]:
        """Return all stages so far, with a declared save as the newest checkpoint of the last one."""
        name = self._disk.expand(proposal.save.name)
        begun = self.activity.stages or proposal.stages
        stages = dict(self.stages)
        for stage in begun:
            known = stages.get(stage.identity, dataclasses.replace(stage, checkpoint=None, step=stage.offset))
            seeds = known.seeds if known.checkpoint else stage.seeds  # They belong to the data of that checkpoint.
            stages[stage.identity] = dataclasses.replace(
                stage,
                checkpoint=known.checkpoint,
                step=known.step,
                defect=known.defect,
                seeds=seeds,
                has_state=known.has_state,
            )
        for identity, stage in stages.items():
            if proposal.save.name and begun and proposal.is_of_stage and identity == begun[-1].identity:
                stages[identity] = dataclasses.replace(
                    begun[-1], checkpoint=name, step=proposal.checkpoint.step, defect=proposal.save.defect
                )
            elif stage.checkpoint == name:  # A checkpoint belongs to the stage that wrote it last.
                stages[identity] = dataclasses.replace(stage, checkpoint=None)
        return dict(sorted(stages.items(), key=lambda item: item[1].offset)[-MAX_STAGES:])

    def _collect_digests(self, proposal: Proposal, files: dict[str, FileEntry]) -> tuple[Digest, ...]:
        """Return the digests of this save, and those of the last older ones that a plain loop might load instead."""
        step = proposal.checkpoint.step
        reports = self._list_reports()
        digests = [dataclasses.replace(digest, step=step) for save, digest in self.activity.digests if save in reports]
        present = {entry.step for entry in files.values()} & {digest.step for digest in self._digests}
        if proposal.save.kind is not SaveKind.FRAMEWORK:
            digests += [digest for digest in self._digests if digest.step in sorted(present)[-MAX_OLDER_DIGESTS:]]
        return tuple(digests)

    def _describe_part(self, candidate: _Candidate, files: dict[str, FileEntry]) -> CheckpointPart:
        disk = self._disk
        proposal = candidate.proposal
        save = candidate.proposal.save
        assert save.kind is not None
        saved = {
            path: entry.version.modified_ns for path, entry in candidate.files.items() if entry.role is FileRole.SAVE
        }
        paths = set(saved) if save.kind is SaveKind.OBSERVED else set(candidate.paths) - disk.journal.roots.keys()
        # Without a stage, the script itself has reported the save, and may need the older ones.
        kind = save.kind if proposal.stages else min(save.kind, SaveKind.DECLARED)
        is_stored_while_kept = kind is SaveKind.FRAMEWORK and self._parts.stores_older_saves
        record = SaveRecord(kind, proposal.checkpoint, max(saved.values(), default=0), is_stored_while_kept)
        # A save that only other pods have gets no time, so that its absence here does not count as a deletion.
        present = saved.keys() | list_ancestors(saved)
        saves = disk.journal.saves | {
            path: record if path in present else record._replace(modified_ns=0) for path in paths
        }
        offset = proposal.stages[-1].offset if proposal.stages and proposal.is_of_stage else 0
        part = replace(
            self._parts.describe_empty_part(),
            checkpoint=proposal.checkpoint,
            token=proposal.token,
            kind=save.kind,
            name=save.name,
            slots=list_members(proposal.volumes, self.slot),
            saves={disk.shorten(path): item for path, item in saves.items()},
            kept=tuple(map(disk.shorten, candidate.kept)),
            unclear_files=candidate.unclear_files,
            prefers_newest=self.activity.uses_ray or UNKNOWN_VOLUME in proposal.volumes,
            stages=tuple(candidate.stages.values()),
            is_confirmed=save.is_confirmed,
            may_be_torn=save.may_be_torn,
            saved_step=save.saved_step,
            observed_step=save.observed_step,
            script_step=None if save.step is None else save.step - offset,
            excess_steps=proposal.excess_steps,
            digests=candidate.digests,
        )
        return self._parts.fill_part(part, files | candidate.states, candidate.files)

    # --- Updates ---

    def describe_update(self, *, is_final: bool = False) -> CheckpointPart | None:
        """Return this pod's part of the last checkpoint with what has changed since, or None if that must wait.

        The final update has the directories as the last process has left them.
        """
        disk = self._disk
        with disk.access():
            own = self._get_own_part()
            files = self._list_final_files() if is_final else self.tracker.describe_update()
            if files is None or not (disk.base or self.found.has_index):
                return None
            if not is_final:
                files = self.backups.substitute(files)
                files = {path: files[path] for path in files if find_container(path, self._new_directories) is None}
            self.tracker.previous = files
            base = self._parts.describe_empty_part()
            if self.newest is not None:
                base = own or replace(self.newest, slots=base.slots, nodes=base.nodes, world_size=base.world_size)
            base = replace(base, is_final=is_final, final_attempt=disk.journal.final_attempt if is_final else 0)
            kept = [self.name or base.root, *self._kept]
            files = on_volume = self._parts.drop_replaced_saves(files, kept, {})
            if len(self.members) > 1:
                files = self._parts.select_share(files, own, is_final=is_final)
            self.large_directory = self._parts.find_large_directory(files, self.activity.written)
            if base.root in disk.journal.roots:
                files = {path.removeprefix(f"{base.root}/"): entry for path, entry in files.items()}
            return self._parts.fill_part(base, files, on_volume)

    def _list_final_files(self) -> dict[str, FileEntry]:
        journal = self._disk.journal
        return self.tracker.describe_final_update(list(journal.unfinished), restores_save=journal.has_unfinished_save)

    def close(self) -> None:
        """Hand over to the next attempt."""
        with self._disk.access():
            if self.processes is None:
                return
            self.processes = None
            self._disk.owned = set(self.tracker.files)
            listing = self.tracker.scan.listing
            has_done_nothing = not self.tracker.has_written and not self.activity.steps and self.newest is None
            if has_done_nothing and not any(
                listing[path].size_bytes for path in listing.keys() - self._disk.found.files.keys()
            ):
                # The script may have refused the empty files of an earlier attempt.
                whole = (root for root, is_whole in self._disk.journal.roots.items() if is_whole)
                self._disk.journal.unused.update(root for root in whole if not self._disk.is_persistent(root))
