"""Watches a script's directories during one attempt, and stages each checkpoint once this volume's part of it is complete.

The script knows nothing of the agent. It writes a checkpoint over minutes, from several pods, and may delete or overwrite
an older one at any time. `changes.py` finds what it has written, `saves.py` decides when that is complete, and this module
connects them to the volume and to the other pods. Each call of `poll`:

1. Opens the directories that adapters have named. The newest one receives the parts.
2. Publishes on that volume what this pod's processes are doing.
3. In the *leader*, which is the lowest slot on the volume, lists the files and stages a complete save.
4. Lets processes continue that wait for one of these steps.
5. After the ranks have exited, takes the last save and lists the outputs.

A save that nothing has reported is complete only if no pod has one of its files open. Looking for open files is costly, so the
leader asks for it with a *probe*: a number that each pod copies into its record once it has looked.

Invariants:

- A part is recorded only if its files had the same versions before and after they were staged.
- The script's own files are never changed while it runs. Only `deletions.py` removes any.

Polling is used instead of inotify, which does not report the writes of other nodes on a network file system.
"""

import logging
import math
import os
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from ciuic.ipc.checkpoint_directory import MAX_STAGES, Digest, Scope, TrainingStage
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.directories import deletions
from ciuic_agent.directories.announcements import Announcement, Announcer
from ciuic_agent.directories.changes import ChangeTracker, Listing
from ciuic_agent.directories.confinement import PathSigner
from ciuic_agent.directories.contents import FileReader, Kind
from ciuic_agent.directories.parts import MAX_PARTS, PartInventory
from ciuic_agent.directories.processes import ProcessObserver, list_open_files
from ciuic_agent.directories.restore_plan import RestorePlan
from ciuic_agent.directories.resume import ResumeObserver, limit_digests
from ciuic_agent.directories.saves import Activity, CompleteSave, SaveDetector, SaveSummary, Scan, merge_activities
from ciuic_agent.directories.volume import Volume, find_volume, make_newest
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import CheckpointUse, Directive, Finding, ScriptCheckpoint
from ciuic_store.archive import FileVersion, Part, SeriesEvidence, read_version

logger = logging.getLogger(__name__)

PEER_WAIT_SECONDS = 3.0
"""After a kill, a pod waits this long for the final records of other pods, which may be gone."""
UNSHARED_VOLUME = Finding(
    cause="Checkpoints cannot be restored, because the pods do not share their directory and there is no checkpoint.path.",
    remedy="Set checkpoint.path, or put the directory on a volume that all pods mount.",
)


class Exit(NamedTuple):
    at: float
    """The monotonic time at which the pod's ranks had exited."""
    ending: Ending


class PodRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The state that each pod publishes on the volume."""

    activity: Activity = Activity()
    stages: tuple[TrainingStage, ...] = ()
    claims: frozenset[str] = frozenset()
    is_stage_running: bool = False
    probe: int = 0
    """The leader's probe that `activity` answers."""
    requests: int = 0
    """Increases whenever a process begins to wait for the agent."""
    has_failed_rank: bool = False
    ending: Ending | None = None

    def has_finished_since(self, earlier: "PodRecord") -> bool:
        """Return whether a path was claimed, or a save or the whole script has ended, after an earlier record."""
        return (self.activity.save, self.claims, self.ending) != (earlier.activity.save, earlier.claims, earlier.ending)


class LeaderRecord(msgspec.Struct, frozen=True, kw_only=True):
    probe: int = 0
    """While this is not 0, the pods look for open files. It increases with each change of the directory."""
    served: dict[int, int] = {}
    """For each slot, the number of requests up to which no save is waiting to be staged."""
    is_final: bool = False


class _Round(NamedTuple):
    """The facts that all steps of one `poll` share. They are read once, because other threads change them."""

    processes: ProcessObserver
    slots: tuple[int, ...]
    """The pods on the newest volume, the leader first. There are none until the script has a directory."""
    announcement: Announcement
    exit: Exit | None
    is_overdue: bool
    """Whether this pod has stopped waiting for the final records of other pods."""


class AttemptWatcher:
    """All methods block on the volume. Other threads only read `use`, `newest`, `outputs` and `is_final`."""

    def __init__(
        self,
        config: AgentConfig,
        directive: Directive,
        volumes: list[Volume],
        plan: RestorePlan | None,
        *,
        loaded: RestorePlan | None,
        inventory: PartInventory,
        announcer: Announcer,
        has_automatic_save: Callable[[int], bool],
    ) -> None:
        """Take the prepared directories as the baseline. The last of `volumes` receives the parts.

        `plan` is the checkpoint in these directories. `loaded` is the one that the script must load, such as an automatic save.
        """
        self._config, self._inventory, self._announcer = config, inventory, announcer
        self.number, self.slot, self.plan, self.loaded = directive.attempt, directive.slot, plan, loaded
        self._signer = PathSigner(directive.path_key)
        self._run_start = directive.run_start
        self.volumes: list[Volume] = []
        self._tracker = ChangeTracker(FileReader(), config.checkpoint_pattern)
        self._detector = SaveDetector(self._tracker, config.completion_marker, has_automatic_save)
        self._restored_files = plan.files if plan else {}
        self._stages: dict[str, TrainingStage] = {}
        self._newest: Part | None = None
        self._summaries: tuple[SaveSummary, ...] = ()
        self._processes: ProcessObserver | None = None
        self._resume: ResumeObserver | None = None
        self._pod_record, self._leader_record = PodRecord(), LeaderRecord()
        self._published_digests: tuple[tuple[int, Digest], ...] = ()
        self.deleted: tuple[CheckpointId, ...] = ()
        """The saves that slot 0 announces as deleted. Another thread sets this."""
        self._probes = 0
        self._volume_exited_at: float | None = None
        self._started_ns = time.time_ns()
        self._exit: Exit | None = None
        self.has_failed_rank = False
        self.use = CheckpointUse()
        self.newest: ScriptCheckpoint | None = None
        self.is_final = False
        """Whether the ranks have exited and this pod will find no further checkpoint."""
        self.outputs: dict[str, Path] = {}
        """The outputs that the attempt has left, by their path relative to the common parent of the directories."""
        if plan is not None:
            self._tracker.catalog.rules |= plan.part.series
        for volume in volumes:
            self._add_volume(volume)
        if plan is not None:
            self._continue_from(plan)
        self.observe_resume()

    def observe_resume(self) -> None:
        """Begin to watch the reads of the checkpoint that the script must load. Call this again once its files are in place."""
        if self._resume is not None:
            self._resume.close()
        if self.loaded is not None:
            self._resume = ResumeObserver(self.loaded, self.slot * self._config.ranks_per_node)

    def add_restored_file(self, path: str, download: Path) -> None:
        """Move a file of the restored checkpoint into place, unless the script has written it or deleted its directory."""
        if Path(path).parent.is_dir() and not os.path.lexists(path) and (version := read_version(download)):
            download.rename(path)
            self._tracker.add_existing({path: version})

    def _add_volume(self, volume: Volume, *, since_ns: float = math.inf) -> None:
        """Watch a directory. Files that are newer than `since_ns` count as changes."""
        existing = volume.list_files_before(since_ns)
        self.volumes.append(volume)
        self._tracker.add_root(str(volume.root))
        self._tracker.add_existing(existing)
        self._tracker.absorb(self._select_earlier_results(volume, existing))

    def _select_earlier_results(self, volume: Volume, existing: Listing) -> Listing:
        """Return what earlier attempts have left besides checkpoints, such as the outputs of a stage that is now skipped."""
        own = volume.find_own_files(existing) - volume.read_initial_paths() - self._restored_files.keys()
        left_out = {Kind.DATABASE}
        if self.plan is not None and self.plan.part.is_training_state:
            left_out |= {Kind.LINES, Kind.MEDIA}
        since_ns = volume.get_start_ns() if volume.is_discovered else 0
        results = {}
        for path in own:
            is_replaced = self._tracker.parse(path).evidence >= SeriesEvidence.TRAINING
            is_new = existing[path].modified_ns >= since_ns
            if is_new and not is_replaced and self._tracker.reader.read_content(path).kind not in left_out:
                results[path] = existing[path]
        return results

    def _claim(self, paths: Iterable[str]) -> None:
        """Own the paths that the script has written in discovered directories, or the saves that they are part of."""
        entries = {self._tracker.parse(path).entry for path in paths if self._is_watched(path)}
        for volume in self.volumes:
            if volume.claim(entries):
                volume.record_claims()
                self._tracker.add_existing(volume.list_files_before(self._started_ns))

    def _is_watched(self, path: str) -> bool:
        return find_volume(self.volumes, path) is not None

    def _continue_from(self, plan: RestorePlan) -> None:
        """Make the restored checkpoint the previous save."""
        self._stages = {stage.identity: stage for stage in plan.stages}
        self._newest, self.newest = plan.part, _describe_checkpoint(plan.name, plan.part, plan.stages)
        own = {path: file.version for path, file in plan.files.items() if file.is_own}
        self._tracker.add_restored(own, own.keys() & plan.list_saved())
        self._detector.continue_from(plan.part)
        if plan.is_reported and self._has_own_disk(plan.part.slots) and os.path.lexists(plan.name):
            restored = {path: file.version for path, file in plan.files.items() if file.is_needed}
            deletions.record_save(self.volumes[-1], plan.part.checkpoint, plan.name, restored)

    def _has_own_disk(self, slots: tuple[int, ...]) -> bool:
        """Return whether the job has other pods, and none of them is among the `slots` of a volume."""
        return len(slots) == 1 and self._config.nodes > 1

    # --- Methods for the event loop ---

    def handle_ranks_starting(self, attempt_dir: Path) -> None:
        self._processes = ProcessObserver(attempt_dir, self._config.ranks_per_node)

    def handle_ranks_exited(self, ending: Ending) -> None:
        self._exit = self._exit or Exit(time.monotonic(), ending)

    @property
    def restored_digests(self) -> tuple[Digest, ...]:
        return self._resume.digests if self._resume else ()

    @property
    def has_started(self) -> bool:
        return self._processes is not None

    @property
    def is_loading(self) -> bool:
        has_continued = self.use.resume is not None and self.use.resume.has_continued
        return self.loaded is not None and self._exit is None and not has_continued

    @property
    def succeeded(self) -> bool:
        return self._exit is not None and self._exit.ending is Ending.SUCCEEDED

    # --- Blocking methods ---

    def has_new_request(self) -> bool:
        return self._processes is not None and self._processes.has_new_request()

    def close(self) -> None:
        self._announcer.followed_attempt = 0
        if self._resume is not None:
            self._resume.close()

    def poll(self, *, is_abandoned: bool = False) -> None:
        """Do one round of the steps that the module describes. The source's thread calls this several times a second.

        With `is_abandoned`, a restart is waiting, even if this pod's ranks have succeeded.
        """
        processes, exit_, now = self._processes, self._exit, time.monotonic()
        if processes is None:
            return
        processes.refresh()
        self._open_named_directories(processes)
        slots = self._join()

        # A pod on another volume than slot 0 learns about saves, and perhaps their directory, from its announcements.
        is_following = self.slot != 0 and self._config.store is not None and 0 not in slots
        needs_root = self.slot != 0 and not self._config.checkpoint_directory and not processes.list_directories()
        self._announcer.followed_attempt = self.number if is_following or needs_root else 0
        is_overdue = exit_ is not None and (is_abandoned or not self.succeeded) and now - exit_.at > PEER_WAIT_SECONDS
        round_ = _Round(processes, slots, self._announcer.get_incoming(self.number), exit_, is_overdue)

        leader = self._exchange_records(round_)
        may_have_unstaged_save = bool(slots) and leader.served.get(self.slot, -1) < self._pod_record.requests
        processes.acknowledge(except_savers=may_have_unstaged_save)
        self._inventory.refresh(self.volumes, self.slot)

        have_others_finished = leader.is_final and (round_.announcement.is_final or not is_following)
        is_final = exit_ is not None and (have_others_finished or is_overdue)
        if self.slot == 0:
            self._announce(is_final=is_final)
        if is_final and not self.is_final and (self.succeeded or self._config.working_directory is not None):
            self.outputs = self._list_outputs()
        self.use = self._describe_use(round_)
        self.is_final = self.is_final or is_final

    def _open_named_directories(self, processes: ProcessObserver) -> None:
        """Watch the directories that this pod's processes have named, or else the one that slot 0 has announced."""
        directories = processes.list_directories()
        if not directories and (root := self._announcer.get_incoming(self.number).verify_root(self._signer)):
            directories = [root]
        for directory in directories:
            if volume := find_volume(self.volumes, directory):
                self.volumes = make_newest(self.volumes, volume)
            elif len(self.volumes) < MAX_STAGES:
                self._add_volume(Volume(Path(directory), self._config, self._run_start), since_ns=self._started_ns)
                self._join()
                logger.info("watching %s for checkpoints", directory)

    def _join(self) -> tuple[int, ...]:
        """Return the pods on the newest volume. Join it if it is new, or if the script has deleted the records."""
        if not self.volumes:
            return ()
        volume = self.volumes[-1]
        has_joined = volume.has_record(self.number, f"slot-{self.slot}")
        if not has_joined and volume.join(self.number, self.slot, started_ns=self._started_ns):
            volume.write_record(self.number, "prepared", True)
        return volume.list_slots(self.number)

    def _exchange_records(self, round_: _Round) -> LeaderRecord:
        """Do this pod's work on the newest volume, as its leader or as another pod, and return the leader's state."""
        if not round_.slots:
            return LeaderRecord(is_final=round_.exit is not None)
        volume = self.volumes[-1]
        if self.slot == round_.slots[0]:
            leader = self._lead(round_)
            if len(round_.slots) > 1:
                volume.update_record(self.number, "leader", leader)
            self._leader_record = leader
        else:
            leader = volume.read_record(self.number, "leader", LeaderRecord) or LeaderRecord()
            self._publish_pod_record(round_, leader.probe)
        return leader

    def _publish_pod_record(self, round_: _Round, probe: int) -> None:
        """Tell the leader what this pod's processes are doing."""
        volume, record = self.volumes[-1], self._describe_pod(round_, probe)
        digests = round_.processes.list_digests()
        if digests != self._published_digests:  # They are too large for the pod's record.
            volume.write_record(self.number, f"digests-{self.slot}", digests)
            self._published_digests = digests
        if not probe and not record.activity.is_waiting:  # The leader has no use for each step.
            record = msgspec.structs.replace(record, activity=msgspec.structs.replace(record.activity, steps=None))
        volume.update_record(self.number, f"slot-{self.slot}", record)
        self._pod_record = record

    def _describe_pod(self, round_: _Round, probe: int) -> PodRecord:
        """Read the state of this pod's processes again. Open files are looked for only during a probe."""
        processes, exit_ = round_.processes, round_.exit
        open_files: frozenset[str] = frozenset()
        if probe and exit_ is None:
            open_files = list_open_files(self._is_watched)
        processes.refresh()
        if self._resume is not None:
            running_seconds = (time.time_ns() - self._started_ns) / 1e9
            self._resume.poll_reads(has_stepped=bool(processes.list_stepped()), running_seconds=running_seconds)
        return PodRecord(
            activity=processes.describe_activity(open_files, has_exited=exit_ is not None),
            stages=tuple(processes.list_stages()),
            claims=processes.list_claims(),
            is_stage_running=any(record.stage_is_running for record in processes.list_latest()),
            probe=probe,
            requests=processes.count_requests(),
            has_failed_rank=self.has_failed_rank,
            ending=exit_.ending if exit_ else None,
        )

    # --- The leader ---

    def _lead(self, round_: _Round) -> LeaderRecord:
        """Scan the directories, stage a save that has become complete, and return the state for the volume's other pods."""
        self.volumes[-1].record_heartbeat()

        # The pods' records are read before and after the listing, to be sure that they describe it.
        before = self._read_pods(round_.slots, self._describe_pod(round_, probe=0))
        self._claim(path for pod in before.values() for path in pod.claims)
        listing: dict[str, FileVersion] = {}
        for volume in self.volumes:
            listing |= volume.list_files()
        is_changing = bool(self._leader_record.probe) or listing != self._tracker.listing
        self._pod_record = self._describe_pod(round_, probe=int(is_changing))
        pods = self._read_pods(round_.slots, self._pod_record)
        if any(pod.has_finished_since(before[slot]) for slot, pod in pods.items()):
            return self._leader_record  # The listing may lack the last files.

        running_stage = self._merge_stages(pods)
        scan = self._build_scan(round_, listing, pods, running_stage)
        save = self._find_complete_save(round_, scan)
        if save is not None and self._is_empty(round_, save):
            logger.warning("the save to %s is no checkpoint, because it has written no file", save.name)
            self._detector.dismiss(save.consumed, scan)
        elif save is not None and self._stage(round_, save, running_stage):
            self._detector.accept(save, scan)
        self._inventory.make_room()
        for volume in self.volumes:
            volume.record_unfinished(scan.activity.open_saves)
        return self._describe_leader(round_, scan, pods, has_found_save=save is not None)

    def _describe_leader(
        self, round_: _Round, scan: Scan, pods: dict[int, PodRecord], *, has_found_save: bool
    ) -> LeaderRecord:
        """Tell the volume's pods whether to look for open files, whether they may save again, and whether more can follow."""
        tracker = self._tracker
        if not tracker.is_settled:
            self._probes += 1
        probe = 0
        if tracker.list_state() and not scan.activity.reports_saves:  # Only an inferred save depends on open files.
            probe = max(1, self._probes)
        served = self._leader_record.served
        if not self._detector.has_pending_save(scan.activity):
            served = {slot: pod.requests for slot, pod in pods.items()}
        have_all_exited = all(pod.ending is not None for pod in pods.values())
        may_follow_more = 0 not in round_.slots and has_found_save
        is_final = (have_all_exited or round_.is_overdue) and not may_follow_more
        return LeaderRecord(probe=probe, served=served, is_final=is_final)

    def _find_complete_save(self, round_: _Round, scan: Scan) -> CompleteSave | None:
        """Decide on the volume of slot 0 whether a save is complete. Other volumes follow its announcements."""
        self._detector.observe(scan)
        if 0 in round_.slots:
            return self._detector.decide(scan)
        for announced in round_.announcement.saves:
            if save := self._detector.follow(announced, scan):
                return save
        return self._detector.follow(None, scan)

    def _is_empty(self, round_: _Round, save: CompleteSave) -> bool:
        """Return whether a save has written nothing, as opposed to writing its files on another volume."""
        may_be_elsewhere = 0 not in round_.slots or (round_.processes.uses_ray and self._config.nodes > 1)
        return not may_be_elsewhere and not any(save.files[path].size_bytes for path in save.saved)

    def _build_scan(
        self, round_: _Round, listing: Listing, pods: dict[int, PodRecord], running_stage: TrainingStage | None
    ) -> Scan:
        """Combine a listing with the state of all pods that write to the volume."""
        restored_step = self.loaded.part.checkpoint.step if self.loaded else 0
        progress = round_.processes.measure_step(restored_step)
        ending = _merge_endings(pods.values())
        if ending is not None and self._volume_exited_at is None:
            self._volume_exited_at = round_.exit.at if round_.exit else time.monotonic()
        other_running = [pod for slot, pod in pods.items() if slot != self.slot and pod.ending is None]
        earlier_stages = [stage for stage in self._stages.values() if stage != running_stage]
        return Scan(
            now=time.monotonic(),
            listing=listing,
            activity=merge_activities([pod.activity for pod in pods.values()]),
            is_probed=all(pod.probe == self._leader_record.probe for pod in other_running),
            exited_at=self._volume_exited_at,
            ending=ending,
            step=progress.step,
            counting_origin=progress.counting_origin,
            explicit_step=progress.explicit_step,
            stage_offset=running_stage.offset if running_stage else 0,
            retained=tuple(stage.checkpoint for stage in earlier_stages if stage.checkpoint),
        )

    def _read_pods(self, slots: tuple[int, ...], own: PodRecord) -> dict[int, PodRecord]:
        pods = {self.slot: own}
        for slot in slots[1:]:
            pods[slot] = self.volumes[-1].read_record(self.number, f"slot-{slot}", PodRecord) or PodRecord()
        return pods

    def _merge_stages(self, pods: dict[int, PodRecord]) -> TrainingStage | None:
        """Add the stages that have begun to those of the restored checkpoint, and return the one that saves now."""
        current = None
        for pod in reversed(pods.values()):
            for stage in pod.stages:
                known = self._stages.get(stage.identity, replace(stage, checkpoint=None, step=stage.offset))
                self._stages[stage.identity] = replace(
                    known, framework=stage.framework, directory=stage.directory, origin=stage.origin
                )
            if pod.stages and (pod.is_stage_running or self._detector.has_new_report(pod.activity)):
                current = pod.stages[-1].identity
        self._stages = dict(sorted(self._stages.items(), key=lambda item: item[1].offset)[-MAX_STAGES:])
        if current is None:
            return None
        return self._stages.get(current)

    def _stage(self, round_: _Round, save: CompleteSave, running_stage: TrainingStage | None) -> bool:
        """Protect a complete save from the script, and offer it for upload. Returns False if its files changed meanwhile."""
        volume, tracker = self.volumes[-1], self._tracker
        stages = self._assign_to_stage(save, running_stage)
        names = {path: path.removeprefix(f"{volume.root}/") for path in save.files}
        part = self._describe_part(round_, save, names, stages)
        linkable = {name for path, name in names.items() if tracker.is_numbered(path)}
        growing = {name for path, name in names.items() if path in tracker.passive and path not in save.saved}

        def find_copy(name: str) -> Path | None:
            path = str(volume.root / name)
            return self._inventory.find_copy(path, save.files[path], is_independent=True)

        if volume.stage(part, linkable, find_copy, growing) is None:
            return False
        logger.info("found checkpoint %s in %s", part.checkpoint, save.name)
        if save.summary.scope in (Scope.RANK, Scope.JOB) and self._has_own_disk(round_.slots):
            deletions.record_save(volume, part.checkpoint, save.name, dict(save.files))
        self._newest, self._stages = part, stages
        self._summaries = (*self._summaries, save.summary)[-MAX_PARTS:]
        self.newest = _describe_checkpoint(str(volume.root / part.name), part, part.stages)
        self._inventory.refresh(self.volumes, self.slot)
        restored = self.plan.part.checkpoint if self.plan else None
        self._inventory.prune(protected=(self._announcer.incoming.uploading, restored))
        return True

    def _assign_to_stage(self, save: CompleteSave, running_stage: TrainingStage | None) -> dict[str, TrainingStage]:
        """Return the training stages with the save as the newest checkpoint of the running one."""
        stages = dict(self._stages)
        for identity, other in self._stages.items():
            if other.checkpoint == save.name:  # A checkpoint belongs to the stage that wrote it last.
                stages[identity] = replace(other, checkpoint=None)
        if running_stage is not None:
            stages[running_stage.identity] = replace(running_stage, checkpoint=save.name, step=save.summary.step)
        return stages

    def _describe_part(
        self, round_: _Round, save: CompleteSave, names: dict[str, str], stages: dict[str, TrainingStage]
    ) -> Part:
        """Return the signed record of this volume's part of a checkpoint. `names` has the stored name of each path."""
        root, previous, summary = str(self.volumes[-1].root), self._newest, save.summary
        name = "."
        if save.name.startswith(f"{root}/"):
            name = save.name.removeprefix(f"{root}/")
        fallback = None
        if previous is not None and not summary.is_confirmed:
            fallback = previous.fallback if save.is_amendment else previous.checkpoint
        # A file outside the root keeps its absolute path, and a restore accepts that only for a carried file.
        carried = frozenset(names[path] for path in names if path not in save.saved or names[path] == path)
        part = Part(
            checkpoint=CheckpointId(summary.step, self.number),
            root=root,
            name=name,
            slots=round_.slots,
            files={names[path]: version for path, version in sorted(save.files.items())},
            carried=carried,
            kept=tuple(path.removeprefix(f"{root}/") for path in save.kept),
            series=dict(self._tracker.catalog.rules),
            is_training_state=save.is_training_state,
            interval_seconds=save.interval_seconds,
            world_size=self._config.nodes * self._config.ranks_per_node,
            has_moving_workers=round_.processes.uses_ray,
            stages=tuple(stages.values()),
            has_discovered_root=self.volumes[-1].is_discovered,
            is_confirmed=summary.is_confirmed,
            is_repeated=save.is_repeated,
            saved_step=save.saved_step,
            digests=self._collect_digests(round_, save),
            script_step=save.script_step,
            fallback=fallback,
        )
        return self._signer.sign_part(part, (str(volume.root) for volume in self.volumes))

    def _collect_digests(self, round_: _Round, save: CompleteSave) -> tuple[Digest, ...]:
        """Return the digests of the training state that the volume's ranks have computed for this save."""
        if save.report is None:
            return ()
        found = list(round_.processes.list_digests())
        for slot in round_.slots[1:]:
            found += self.volumes[-1].read_record(self.number, f"digests-{slot}", list[tuple[int, Digest]]) or ()
        return limit_digests(digest for step, digest in found if step == save.report.known_step)

    def _announce(self, *, is_final: bool) -> None:
        """Publish the saves of slot 0 for the other pods, and a discovered directory also for a later pod."""
        root, signature = None, ""
        if self.volumes and self.volumes[-1].is_discovered:
            root = str(self.volumes[-1].root)
            signature = self._signer.sign(root)
        elif self._config.nodes == 1:
            return
        announcement = Announcement(
            attempt=self.number,
            discovered_root=root,
            root_signature=signature,
            saves=self._summaries,
            deleted=self.deleted,
            uploading=self._inventory.uploading,
            is_final=is_final or self.is_final,
        )
        self._announcer.publish(announcement)

    # --- Results ---

    def _list_outputs(self) -> dict[str, Path]:
        """Return what the script has left, other than numbered checkpoints, on the volumes that this pod leads."""
        if not self.volumes:
            return {}
        outputs, base = {}, os.path.commonpath([volume.root for volume in self.volumes])
        for volume in self.volumes:
            if volume.list_slots(self.number)[:1] != (self.slot,):
                continue
            since_ns = min(self._started_ns, volume.get_start_ns() or self._started_ns)
            for path, version in volume.list_files(is_whole=self._is_own_directory(volume)).items():
                if self._is_output(path, version, since_ns):
                    outputs[str(Path(path).relative_to(base))] = Path(path)
        return outputs

    def _is_own_directory(self, volume: Volume) -> bool:
        """Return whether even the files that no process has claimed in a directory are the job's."""
        workspace = self._config.working_directory
        if workspace is not None and volume.root.is_relative_to(Path(workspace).resolve()):
            return True
        return any(stage.directory == str(volume.root) for stage in self._stages.values()) and volume.was_empty()

    def _is_output(self, path: str, version: FileVersion, since_ns: int) -> bool:
        restored = self._restored_files.get(path)
        is_new = restored is not None or Path(path).lstat().st_ctime_ns >= since_ns
        is_checkpoint = self._tracker.parse(path).evidence is SeriesEvidence.CHECKPOINT
        is_foreign_copy = restored is not None and restored.version == version and not restored.is_own
        is_link_without_file = bool(version.link) and (Path(path).is_dir() or not Path(path).exists())
        return is_new and not (is_checkpoint or is_foreign_copy or is_link_without_file)

    def _describe_use(self, round_: _Round) -> CheckpointUse:
        """Summarize for the operator how the script saves, and whether it has resumed."""
        processes, complete = round_.processes, self._inventory.complete
        findings = [finding for record in processes.observations for finding in record.findings]
        has_saved = bool(complete) and complete[0].attempt == self.number
        if has_saved and self._config.store is None and len(round_.slots) < self._config.nodes:
            findings.append(UNSHARED_VOLUME)
        resume = None
        if self._resume is not None:
            resume = self._resume.describe(processes, has_saved=has_saved, has_succeeded=self.succeeded)
        stage_number = stage_offset = 0
        if stages := processes.list_stages():
            offset = stages[-1].offset
            earlier = {stage.identity for stage in (*self._stages.values(), *stages) if stage.offset < offset}
            stage_number, stage_offset = len(earlier) + 1, min(max(0, offset), 2**62)
        return CheckpointUse(
            detected=bool(processes.list_directories() or complete),
            findings=tuple(dict.fromkeys(findings)),
            resume=resume,
            step_is_known=self._newest is None or self._newest.script_step is not None,
            stage=stage_number,
            stage_offset=stage_offset,
        )


def _describe_checkpoint(path: str, part: Part, stages: Iterable[TrainingStage]) -> ScriptCheckpoint:
    framework = next((stage.framework for stage in stages if stage.checkpoint == path), "")
    return ScriptCheckpoint(path=path, step=part.script_step, framework=framework)


def _merge_endings(pods: Iterable[PodRecord]) -> Ending | None:
    """Return how the writers of a volume have ended, or None while one runs and none has been killed."""
    endings = set()
    for pod in pods:
        # A kill closes unfinished files, so it counts at once, even while other ranks still run.
        if pod.ending is Ending.KILLED or (pod.ending is None and pod.has_failed_rank):
            return Ending.KILLED
        endings.add(pod.ending)
    if None in endings:
        return None
    return Ending.STOPPED if Ending.STOPPED in endings else Ending.SUCCEEDED
