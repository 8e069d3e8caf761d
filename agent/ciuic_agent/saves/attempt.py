"""Runs the watcher and the coordinator of one attempt in threads, and describes their results to the operator."""

import logging
import math
import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ciuic.ipc import processes as records
from ciuic.ipc.attempt_directory import Fact, write_instruction
from ciuic.ipc.checkpoint_directory import STATE_PREFIX, Briefing, Copies, Observations
from ciuic.protocol.records import Finding
from ciuic.protocol.units import format_bytes
from ciuic.protocol.variables import DIRECTORY_ENV, RESUME_ENV, build_resume_variables, needs_declared_save
from ciuic_agent.checkpoints.source import FAILURES, Ending
from ciuic_agent.peers.group import MAX_REQUESTS_PER_SECOND, PodGroup
from ciuic_agent.saves.disk import MAX_FILES, UNKNOWN_VOLUME, is_awaited
from ciuic_agent.saves.patterns import Declarations, name_files
from ciuic_agent.saves.processes import ProcessObserver
from ciuic_agent.saves.restore.joint import JointRestore
from ciuic_agent.saves.restore.observer import ResumeObserver
from ciuic_agent.saves.restore.plan import RangeServer
from ciuic_agent.saves.resume_files import find_declared_file, find_restored_file, needs_resume_path, watches_volumes
from ciuic_agent.saves.watch.completion import Offer, View
from ciuic_agent.saves.watch.coordinator import (
    SILENCE_SECONDS,
    Assignment,
    Coordinator,
    Orders,
    Proposal,
    WatcherEndpoint,
)
from ciuic_agent.saves.watch.databases import BACKUP_PAUSE_FACTOR, BACKUP_SECONDS
from ciuic_agent.saves.watch.found_files import FoundFiles
from ciuic_agent.saves.watch.parts import LARGE_MIRROR_BYTES
from ciuic_agent.saves.watch.unprotected import UnprotectedSaves
from ciuic_agent.saves.watch.watcher import Watcher
from ciuic_agent.threads import Worker
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import CheckpointUse, ScriptCheckpoint
from ciuic_store.backends.base import StoreError, StoreUnreachableError
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.parts import NO_CHECKPOINT, CheckpointPart, FileRole, FileVersion, SaveKind

logger = logging.getLogger(__name__)

POLL_SECONDS = (0.25, 5.0)
"""The range of the pause between scans. A directory that is slow to list is scanned less often."""
REQUEST_POLL_SECONDS = 0.05
RETRY_SECONDS = 1.0
PEER_WAIT_SECONDS = 3.0
"""After a kill, a pod waits this long for the others once the operator knows that one has dropped out."""
HOLD_SECONDS = 3600.0
ORIGINAL_SECONDS = 5.0
UPDATE_SECONDS = 20.0
MAX_NAME_CHARACTERS = 60
MAX_MISSED_SAVES = 5

UNSHARED_VOLUME = Finding(
    "Checkpoints are lost with any pod, because the pods do not share their directory and there is no checkpoint.path.",
    "Put the directory on a volume that all pods mount, or set checkpoint.path in a new job.",
)
UNKNOWN_SHARING = Finding(
    "A restart cannot undo an unfinished save, because the pods cannot find out whether they share their directory."
    " Each pod uploads all files that it sees.",
    "Make the mount show the files of other nodes at once, and let the job create a directory beside its own.",
)
UNREACHABLE_PODS = Finding(
    "No checkpoint is taken or uploaded, because pod 0 cannot reach the agents of all other pods.",
    "Allow connections on all ports between the pods of the job.",
)
DEPARTED_POD = Finding(
    "The script still trains, but no checkpoint is taken, because a pod was lost after its ranks had succeeded.",
    "Let all ranks run until the training has ended, or run the last stage as a job of its own.",
)
MISSED_SAVES = Finding(
    "No checkpoint is taken, because the script overwrites its save before the agent has listed the directory.",
    "Save less often or under new names, or add directories with many files to checkpoint.exclude.",
)
UNDECLARED_SAVE = Finding(
    f"A restart would leave {RESUME_ENV} empty and omit checkpoint.resumeArgs, because the job cannot tell which"
    " file or directory to resume from.",
    "Set checkpoint.pattern to the name of the checkpoints, such as last.pt or step-*. That needs a"
    " checkpoint.directory: if the job has none, set both in a new job.",
)


@dataclass(frozen=True)
class _RemotePod:
    group: PodGroup
    slot: int
    attempt: int

    def look(self, orders: Orders) -> View | None:
        return self.group.call(self.slot, self.attempt, "look", orders, View)

    def offer(self, proposal: Proposal) -> Offer | None:
        return self.group.call(self.slot, self.attempt, "offer", proposal, Offer, HOLD_SECONDS)

    def hold(self, assignment: Assignment) -> bool | None:
        return self.group.call(self.slot, self.attempt, "hold", assignment, bool, HOLD_SECONDS)


class Attempt:
    """The event loop may read the attributes and call the first group of methods, which touch no volume."""

    def __init__(
        self,
        config: AgentConfig,
        restore: JointRestore,
        group: PodGroup,
        found: FoundFiles,
        *,
        has_automatic_save: Callable[[int], bool],
        expects_peers: Callable[[], bool],
        on_work: Callable[[], None],
    ) -> None:
        directive = restore.directive
        plan = restore.plan
        automatic = restore.automatic
        disk = restore.disk
        self._config = config
        self.restore = restore
        self._disk = disk
        self._group = group
        self._on_work = on_work
        self._expects_peers = expects_peers
        self.watcher = watcher = Watcher(config, directive, disk, restore.staging, plan, found, self.wake)
        self._is_withdrawn = restore.outcome is not None and restore.outcome.is_withdrawn
        self._own = plan if plan and plan.checkpoint else None
        self._loaded = automatic.build_on(self._own) if automatic else self._own
        self._restored_file = None
        if self._own is not None:
            declarations = Declarations(config.checkpoint_pattern, config.completion_marker, disk.journal.roots)
            self._restored_file = find_restored_file(self._own, watcher.resume_files)
            self._restored_file = self._restored_file or find_declared_file(self._own, declarations)
        self._resume = ResumeObserver(self._loaded, directive.slot * config.ranks_per_node) if self._loaded else None
        self.ranges: RangeServer | None = None
        plans = [item for item in (self._own, automatic) if item is not None]
        if any(item.list_on_demand(disk.journal.unfetched) for item in plans):
            parent = Path(automatic.root) / STATE_PREFIX if automatic else disk.get_own_dir(disk.base)
            self.ranges = RangeServer(plans, parent / "ranges", disk.journal.unfetched)
        self._coordinator = None
        if directive.slot == 0:
            pods: list[WatcherEndpoint] = [
                watcher,
                *(_RemotePod(group, slot, directive.attempt) for slot in range(1, config.nodes)),
            ]
            self._coordinator = Coordinator(config, directive.attempt, pods, watcher.newest, has_automatic_save)
        self.is_final = False
        """Whether the ranks have exited and this pod will find no further checkpoint."""
        self._watching = Worker("directory", self._watch)
        self._directory: Path | None = None
        # Ranks that never start never end either, so pod 0 would wait for them as long as this pod answers.
        group.register(
            "look", lambda orders: watcher.look(orders) if self._directory and not self.is_final else None, Orders
        )
        group.register("offer", watcher.offer, Proposal)
        group.register("hold", watcher.hold, Assignment)
        group.register("original", self._read_original, str)
        self._checking = Worker("copies", self._check_copies)
        self._round_seconds = config.nodes / MAX_REQUESTS_PER_SECOND
        self._coordinating = Worker("coordinator", self._coordinate)
        self._exited_at = self._answered_at = self._abandoned_at = math.inf
        self._problem = ""
        self._later_saves: tuple[str, list[Finding]] = "", []
        """The token of the last save that `_check_later_saves` has seen, and its result."""
        self._unprotected_saves = UnprotectedSaves()
        self.update: CheckpointPart | None = None
        self.final_update: CheckpointPart | None = None
        """These two wait for their upload."""
        self.update_at = time.monotonic() + UPDATE_SECONDS
        excess_steps = watcher.newest.excess_steps if watcher.newest else 0
        newest = self._describe_newest()
        # An automatic save is loaded without a path.
        self._refused_start = None if automatic else self._describe_unclear_model(newest)
        self.use = CheckpointUse(newest=newest, excess_steps=excess_steps, refused_start=self._refused_start)
        self._has_early_update = False
        self.finished_token: str | None = None
        """The checkpoint on which the final update builds that a finished pod stores while other pods still run."""
        self._steps_with_all_pods: Sequence[int] = ()
        self.missing: list[str] = []
        """The paths that the final update lacks."""
        self.has_left_nothing = False
        self.mapped: set[str] = set()
        """The files that the final update must upload even if they seem unchanged."""

    # --- Methods for the event loop ---

    @property
    def is_loading(self) -> bool:
        has_continued = self.use.resume is not None and self.use.resume.has_continued
        return self._loaded is not None and self.watcher.ending is None and not has_continued

    def start(self, directory: Path) -> dict[str, str]:
        """Tell the startup hook what was restored, begin to watch, and return the environment variables of the
        ranks."""
        directory.mkdir(parents=True, exist_ok=True)
        write_instruction(directory, self._build_briefing())
        newest = self.use.newest or ScriptCheckpoint(path="")
        if self._directory is None:
            self._directory = directory
            origin = self._loaded.part.checkpoint.step if self._loaded else 0
            self.watcher.processes = ProcessObserver(directory, self._config.ranks_per_node, origin)
            self.watcher.heard_at = time.monotonic()
            # In this order, either this thread or the one of `complete_restore` clears the fact.
            Fact.PENDING_AUTOMATIC_SAVE.record(directory)
            if not self.restore.is_fetching:
                Fact.PENDING_AUTOMATIC_SAVE.clear(directory)
            self._watching.start()
            if self._coordinator is not None:
                self._coordinating.start()
            if self._loaded is not None and (self._loaded.is_reported or self._loaded.part.observed_step):
                Worker("next batches", self._read_next_batches).start()
            if self._config.store is not None:
                Worker("databases", self._back_up_databases).start()
            if self.ranges is not None:
                Worker("restored files", lambda: self._serve_ranges(directory)).start()
            if copies := self.watcher.copies.versions:
                write_instruction(directory, Copies({path: item.modified_ns for path, item in copies.items()}))
                self._checking.start()
            if self.restore.deferred:
                Fact.PENDING_OWN_SAVE.record(directory)
            if self._disk.journal.unfetched:
                Worker("older saves", lambda: self._fetch_unfetched(directory)).start()
        return {
            DIRECTORY_ENV: self._config.checkpoint_directory or "",
            **build_resume_variables(newest.path, newest.step),
        }

    def _build_briefing(self) -> Briefing:
        config = self._config
        own = self._own
        loaded = self._loaded
        resume = self._resume
        saves = self._disk.journal.saves
        return Briefing(
            config.job_uid,
            automatic_resume=self.restore.directive.automatic_resume,
            must_resume=self.restore.directive.must_resume,
            accepts_changes=self.restore.directive.accepts_changes,
            program_checksum=config.program_checksum,
            marks=self.restore.marks,
            step=loaded.part.checkpoint.step if loaded else 0,
            stages=loaded.stages if loaded else (),
            digests=resume.digests if resume else (),
            saved_steps=resume.saved_steps if resume else {},
            earlier_saves=tuple(path for path, save in saves.items() if save.kind is SaveKind.FRAMEWORK),
            remote_files=tuple(self.ranges.files) if self.ranges else (),
            automatic_directory=loaded.root if loaded and loaded.part.is_automatic else None,
            workspace=config.working_directory or "",
            persistent_paths=config.persistent_paths,
            project=config.project,
            has_store=config.store is not None,
            watches_volumes=watches_volumes(config),
            pending_directories=own.list_checkpoint_paths() if own and self.restore.deferred else (),
        )

    def handle_ranks_exited(self, ending: Ending) -> None:
        if self.watcher.ending is None:
            self._exited_at = time.monotonic()
            self.watcher.ending = ending
            self.wake()

    def wake(self) -> None:
        """End the pause between two scans if the coordinator or a process waits for one. Any thread may call this."""
        self._watching.wake()
        self._checking.wake()

    # --- Threads ---

    def complete_restore(self) -> None:
        """Fetch the files of an automatic save while the ranks initialize. They wait for the fact to be cleared."""
        if self.restore.is_fetching:
            self.restore.fetch_automatic_save()
            if self._directory is not None:
                Fact.PENDING_AUTOMATIC_SAVE.clear(self._directory)

    def finish(self) -> None:
        """Wait for the last save, because the next attempt is about to begin. That takes at most SILENCE_SECONDS."""
        self.handle_ranks_exited(Ending.KILLED)
        self._abandoned_at = time.monotonic()
        if self._directory is not None:
            self._watching.join(SILENCE_SECONDS + POLL_SECONDS[1])
        self._watching.stop()
        self._coordinating.stop()
        self.watcher.close()
        self.is_final = True

    def _watch(self) -> None:
        watcher = self.watcher
        errors = OnceLogger(logger)
        while not self.is_final and (processes := watcher.processes) is not None:
            started_at = time.monotonic()
            orders = watcher.orders
            is_last = self._is_over()
            before = watcher.view
            batches = self._disk.journal.batches
            try:
                self._poll(processes, is_last=is_last)
                self._problem = ""
            except Exception as error:  # noqa: BLE001 - it is reported, and the scan is repeated
                errors.log(
                    "scanning the checkpoint directory failed and will be retried", key=repr(type(error)), bug=error
                )
                self._problem = f"The checkpoint directory cannot be used: {error}."
            self.use = self._describe_use(processes)
            is_alone = self._problem or watcher.orders.lacks_pod or self._measure_silence() > SILENCE_SECONDS
            processes.announce_skipping(watcher.view.skips_saves)
            processes.acknowledge(watcher.activity, except_savers=watcher.holds_next_save and not is_alone)
            self.is_final = is_last
            if is_last or self.update is not None or watcher.view.pending or batches != self._disk.journal.batches:
                self._on_work()
            view = watcher.view
            has_news = (view.report, view.ending) != (before.report, before.ending)
            if has_news or (self._config.nodes == 1 and view != before):
                self._coordinating.wake()
            self._pause(processes, orders, scan_seconds=time.monotonic() - started_at)

    def _poll(self, processes: ProcessObserver, *, is_last: bool) -> None:
        watcher = self.watcher
        watcher.poll()
        if self._resume is not None:
            watcher.repeated_steps = self._resume.count_repeated_steps(processes)
        if not watcher.orders.lacks_pod:
            self._steps_with_all_pods = watcher.activity.steps
        if time.monotonic() - self._exited_at > PEER_WAIT_SECONDS:  # Pods that end together need only one update.
            watcher.try_to_finish()
        if self._config.store is None:
            return
        token = watcher.newest.token if watcher.newest else NO_CHECKPOINT
        finished_token = token if watcher.has_finished else None
        # The grace period may end before the wait for a lost pod does, so the files are stored once in advance.
        waits_for_lost_pod = watcher.ending is not None and self._measure_silence() > PEER_WAIT_SECONDS
        if is_last or finished_token != self.finished_token or (waits_for_lost_pod and not self._has_early_update):
            self._has_early_update = True
            self.describe_final_update()
            self.finished_token = finished_token
            self._on_work()
        elif self.update is None and time.monotonic() >= self.update_at and not watcher.has_finished:
            self.update = watcher.describe_update()
            self.update_at = time.monotonic() + UPDATE_SECONDS

    def describe_final_update(self) -> None:
        self.missing = []
        self.mapped = self.watcher.tracker.list_in_use()
        self.final_update = update = self.watcher.describe_update(is_final=True)
        self.has_left_nothing = update is None or not update.files
        self.update = None

    def _pause(self, processes: ProcessObserver, orders: Orders, *, scan_seconds: float) -> None:
        """Wait until the next scan is due, or until the coordinator or a process waits for one."""
        shortest, longest = POLL_SECONDS
        watcher = self.watcher
        next_at = time.monotonic() + min(longest, shortest + 5 * scan_seconds)
        earliest_at = time.monotonic() + (REQUEST_POLL_SECONDS if watcher.ending is None else REQUEST_POLL_SECONDS / 5)
        while not self.is_final:
            self._watching.sleep(next_at - time.monotonic())
            if time.monotonic() >= next_at:
                return
            # A proposal that keeps failing brings new orders after each scan, and must not occupy a core.
            time.sleep(max(0.0, earliest_at - time.monotonic()))
            is_stale = watcher.view.ending != watcher.ending and not self._problem
            if watcher.orders != orders or is_stale or processes.has_new_request(watcher.activity):
                return

    @property
    def _is_abandoned(self) -> bool:
        return self._abandoned_at < math.inf

    def _measure_silence(self) -> float:
        """Return the seconds since this pod has heard from slot 0, or since slot 0 has heard from all pods."""
        silent_seconds = time.monotonic() - min(self.watcher.heard_at, self._answered_at) - self._round_seconds
        is_being_taken = self.watcher.candidate is not None and silent_seconds < HOLD_SECONDS
        return 0.0 if is_being_taken and not self._is_abandoned else silent_seconds

    def _is_over(self) -> bool:
        """Return whether the ranks have exited, and no checkpoint can follow. A lost pod is never waited for twice."""
        watcher = self.watcher
        if watcher.ending is None:
            return False
        if watcher.orders.is_final or self._problem:
            return True
        if watcher.ending not in FAILURES and not self._is_abandoned:
            return self._measure_silence() > SILENCE_SECONDS
        is_busy = watcher.is_asked or watcher.candidate is not None or self._config.nodes == 1
        # Giving up on a slow pod would make the restart undo a complete save.
        patience_seconds = SILENCE_SECONDS if is_busy or self._expects_peers() else PEER_WAIT_SECONDS
        if self._measure_silence() > patience_seconds:
            return True
        # While the ranks of another pod run, they may still save for a stop. The grace period or the next attempt ends
        # that.
        return time.monotonic() - self._abandoned_at > SILENCE_SECONDS

    def _coordinate(self) -> None:
        coordinator = self._coordinator
        watcher = self.watcher
        assert coordinator is not None
        self._answered_at = time.monotonic()
        while not coordinator.orders.is_final:
            if self.is_final or self._coordinating.stopping:
                coordinator.give_up()
                coordinator.close()
                return
            if coordinator.poll():
                self._answered_at = time.monotonic()
            is_awaited = watcher.view.report is not None or 0 <= time.monotonic() - self._exited_at < PEER_WAIT_SECONDS
            self._coordinating.sleep(self._round_seconds + (REQUEST_POLL_SECONDS if is_awaited else POLL_SECONDS[0]))
        coordinator.close()
        self._answered_at = math.inf

    def _back_up_databases(self) -> None:
        """Keep the backups current while the ranks run. A volume that pods share outlives them, and needs none."""
        while self.watcher.ending is None:
            started_at = time.monotonic()
            if len(self.watcher.members) == 1:
                self.watcher.backups.refresh()
            time.sleep(max(BACKUP_SECONDS, BACKUP_PAUSE_FACTOR * (time.monotonic() - started_at)))

    def _read_next_batches(self) -> None:
        """This has its own thread, because a restart must not wait for the store."""
        assert self._resume is not None and self._loaded is not None
        self._resume.next_batches = self.restore.read_next_batches(self._loaded.part)

    def _check_copies(self) -> None:
        """Answer the processes that are about to load a copy. The watcher may be busy with a save for too long."""
        directory = self._directory
        watcher = self.watcher
        assert directory is not None

        def ask(slot: int, name: str) -> FileVersion | None:
            return self._group.call(slot, watcher.attempt, "original", name, FileVersion, ORIGINAL_SECONDS)

        while watcher.ending is None:
            for record in records.select_waiting(directory, records.read_records(directory)):
                if path := record.request.copy:
                    is_outdated = watcher.copies.check(path, ask, has_own_disk=watcher.has_own_disk)
                    records.answer(directory, record, is_outdated=is_outdated)
            self._checking.sleep(RETRY_SECONDS)

    def _read_original(self, name: str) -> FileVersion | None:
        """The last scan may be older than the first step, so this reads the fact."""
        has_trained = self._directory is not None and Fact.FIRST_STEP.read(self._directory)
        return self.watcher.copies.read_original(name) if has_trained or self.watcher.activity.steps else None

    def _serve_ranges(self, directory: Path) -> None:
        assert self.ranges is not None
        errors = OnceLogger(logger)
        with suppress(TransferCanceledError):
            while not self.is_final:
                try:
                    self.ranges.serve(directory)
                    time.sleep(REQUEST_POLL_SECONDS)
                except StoreError as error:
                    errors.log(f"a rank waits for a part of its checkpoint: {error}", key=type(error).__name__)
                    time.sleep(RETRY_SECONDS)

    def _fetch_unfetched(self, directory: Path) -> None:
        """Download what the ranks have started without, once they train or wait for it. The last save comes first."""
        while self.is_loading and not Fact.NEEDS_OWN_SAVE.read(directory):
            time.sleep(REQUEST_POLL_SECONDS)
        with suppress(TransferCanceledError):
            self._fetch(self.restore.deferred, directory)
            Fact.PENDING_OWN_SAVE.clear(directory)
            with self._disk.access():
                older = sorted(self._disk.journal.unfetched)
            for path in older:
                self._fetch([path], directory)

    def _fetch(self, paths: Sequence[str], directory: Path) -> None:
        """Move files into place, unless the script has written them or deleted their directory meanwhile."""
        unfetched = self._disk.journal.unfetched
        while not self.is_final and (paths := [path for path in paths if path in unfetched]):
            try:
                fetched = self.restore.preparer.fetch(paths)
                with self._disk.access():
                    for path, temporary in fetched.items():
                        if not self.is_final and path in unfetched and is_awaited(path):
                            self.restore.preparer.put_in_place(temporary, path)
                            self.restore.preparer.restore_directory_times([Path(path).parent])
                        temporary.unlink(missing_ok=True)
                return
            except StoreUnreachableError:  # The uploader reports outages, and training must not wait for their end.
                if Fact.NEEDS_OWN_SAVE.read(directory):
                    Fact.PENDING_OWN_SAVE.clear(directory)
                time.sleep(RETRY_SECONDS)
            except (StoreError, DamagedCheckpointError, OSError) as error:
                logger.warning("this pod lacks %s: %s", name_files(paths), error)
                return

    # --- The report ---

    def _describe_newest(self) -> ScriptCheckpoint | None:
        watcher = self.watcher
        part = self.watcher.newest
        if part is None or (self._is_withdrawn and part.checkpoint.attempt != watcher.attempt):
            return None
        # Other changes may precede the first save, and a script with resume arguments would then fail.
        needed = SaveKind.DECLARED if needs_declared_save(self._config.resume_args) else SaveKind.OBSERVED
        framework = next((stage.framework for stage in watcher.stages.values() if stage.checkpoint == watcher.name), "")
        resume_file = next(((path, part.script_step) for path in watcher.resume_files), None)
        if part.checkpoint.attempt != watcher.attempt:
            resume_file = self._restored_file
        path, step = resume_file or (watcher.name, part.script_step)
        return ScriptCheckpoint(
            path=path,
            step=step,
            framework=framework,
            has_resume_args=part.kind >= needed or resume_file is not None,
            is_mirrored=part.kind is SaveKind.MIRRORED,
        )

    def _describe_unclear_model(self, newest: ScriptCheckpoint | None) -> Finding | None:
        """Say why a script that needs a path cannot be started from the newest checkpoint, if that is so."""
        part = self.watcher.newest
        if part is None or not part.unclear_files or newest is None or newest.path:
            return None
        if not needs_resume_path(self._config):
            return None
        # New numbers would make a new warning, with another alert.
        names = sorted({re.sub(r"\d+", "*", Path(path).name)[-MAX_NAME_CHARACTERS:] for path in part.unclear_files})
        cause = (
            f"The job cannot restart, because it cannot tell which file has the trained weights for {RESUME_ENV}. The"
            f" script has saved weights as {name_files(names)}."
        )
        remedy = (
            "Set checkpoint.pattern to the name of the file to resume from. That needs a checkpoint.directory: if the"
            " job has none, set both in a new job with the same checkpoint.run. The saves are kept."
        )
        return Finding(cause, remedy)

    def _describe_use(self, processes: ProcessObserver) -> CheckpointUse:
        watcher = self.watcher
        part = self.watcher.newest
        newest = self._describe_newest()
        has_saved = part is not None and part.checkpoint.attempt == watcher.attempt
        resume = None
        if self._resume is not None:
            has_succeeded = watcher.ending is Ending.SUCCEEDED
            resume = self._resume.describe(processes, has_saved=has_saved, has_succeeded=has_succeeded)
        stage_number = stage_offset = 0
        if stages := watcher.activity.stages:
            offset = stages[-1].offset
            earlier = {stage.identity for stage in (*watcher.stages.values(), *stages) if stage.offset < offset}
            stage_number = len(earlier) + 1
            stage_offset = min(max(0, offset), 2**62)
        findings = [finding for record in processes.observations for finding in record.findings]
        findings += self._check_later_saves(processes)
        latest = next((record for record in reversed(processes.observations) if record.stages), Observations())
        restored_stages = self._loaded.stages if self._loaded else ()
        mirrors_results = watcher.tracker.has_written and not watcher.activity.steps  # It may have no state to save.
        return CheckpointUse(
            detected=bool(watcher.activity.directories) or part is not None or mirrors_results,
            problem=self._problem,
            findings=tuple(dict.fromkeys((*findings, *self._list_findings(newest)))),
            resume=resume,
            newest=newest,
            directory="" if self._config.checkpoint_directory else self._disk.home,
            excess_steps=part.excess_steps if part else 0,
            step_is_known=part is None or part.script_step is not None,
            stage=stage_number,
            stage_offset=stage_offset,
            adapter=latest.stages[-1].framework if latest.is_resumable else "",
            has_training_ended=bool(latest.stages) and not latest.stage_is_running,
            has_ignored_checkpoint=any(record.has_ignored_checkpoint for record in processes.observations),
            other_training=max((record.other_training for record in processes.observations), default=""),
            displaced_offset=min(max(0, restored_stages[-1].offset), 2**62) if restored_stages else 0,
            has_other_facts=any(record.has_other_facts for record in processes.observations),
            overridden_edit=max((record.overridden_edit for record in processes.observations), default=""),
            refused_start=self._refused_start,
            needs_new_seed=any(record.needs_new_seed for record in processes.observations),
            unprotected_save=self._find_unprotected_save(processes),
            omitted_results=watcher.found.omitted_text if watcher.ending is not None else "",
            has_no_outputs=self.has_left_nothing,
        )

    def _find_unprotected_save(self, processes: ProcessObserver) -> str:
        """Return the first save that is lost with the pod. With a store, each is a checkpoint or a result."""
        if self._config.store is not None:
            return ""
        ending = self.watcher.ending
        return self._unprotected_saves.find_abandoned(
            processes.observations,
            self.watcher.activity.steps,
            time.monotonic(),
            has_ended=ending is not None,
            has_succeeded=ending is Ending.SUCCEEDED,
        )

    def _check_later_saves(self, processes: ProcessObserver) -> list[Finding]:
        """Warn if the saves that are still to come will fill the node's disk. It is measured once after each save."""
        part = self.watcher.newest
        has_saved = part is not None and part.checkpoint.attempt == self.watcher.attempt
        if part is None or not has_saved or self.watcher.ending is not None or self._disk.is_persistent(part.root):
            return []
        if self._later_saves[0] != part.token:
            planned = [record.save.later_saves for record in processes.observations if record.save is not None]
            count = max((number for number in planned if number is not None), default=1)
            findings = check_later_saves(part, count, *self._disk.measure_room_before_eviction())
            # New numbers would make a new warning, with another alert.
            self._later_saves = part.token, findings and (self._later_saves[1] or findings)
        return self._later_saves[1]

    def list_unprotected(self) -> list[str]:
        """Return the paths that no update can have. A directory above the file limit only causes a warning."""
        return [self._disk.base] if self._problem else sorted(self._disk.unreadable)

    def _list_findings(self, newest: ScriptCheckpoint | None) -> list[Finding]:
        """Say what is not protected."""
        config = self._config
        watcher = self.watcher
        findings = list(self.restore.findings)
        # Silence alone proves nothing, because another pod may take any time to restore its files.
        has_failed_call = self._coordinator is not None and bool(self._group.unreachable)
        is_collecting = watcher.ending is None and not watcher.orders.is_final
        if is_collecting and has_failed_call and self._measure_silence() > SILENCE_SECONDS:
            findings.append(UNREACHABLE_PODS)
        elif is_collecting and watcher.orders.lacks_pod and watcher.activity.steps != self._steps_with_all_pods:
            findings.append(DEPARTED_POD)
        elif self._coordinator is not None and self._coordinator.failures >= MAX_MISSED_SAVES:
            findings.append(MISSED_SAVES)
        if UNKNOWN_VOLUME in watcher.orders.volumes:
            findings.append(UNKNOWN_SHARING)
        elif watcher.newest is not None and config.store is None and len(watcher.newest.slots) < config.nodes:
            findings.append(UNSHARED_VOLUME)
        if unclear_model := self._describe_unclear_model(newest):
            if watcher.ending is not Ending.SUCCEEDED:  # A finished script may keep only its average.
                findings.append(unclear_model)
        elif newest is not None and not newest.path:
            omits_arguments = bool(config.resume_args) and not newest.has_resume_args
            if omits_arguments or needs_declared_save(config.command):
                findings.append(UNDECLARED_SAVE)
        if unstored := watcher.backups.drop_protected(watcher.tracker.list_unstored()):
            cause = f"A lost node would lose the changes to {name_files(unstored)}, which the script keeps open."
            findings.append(Finding(cause, "Close such files regularly, use a volume, or set checkpoint.exclude."))
        if self._disk.unreadable:
            cause = (
                f"{name_files(sorted(self._disk.unreadable))} cannot be stored, because the name is not valid UTF-8."
            )
            findings.append(Finding(cause, "Rename such files."))
        exclude_it = "add it to checkpoint.exclude."
        if self._config.project:
            exclude_it = "exclude it with --checkpoint-exclude or checkpoint.exclude."
        if self._disk.skipped:
            cause = f"{name_files(sorted(self._disk.skipped))} is not stored, because the limit is {MAX_FILES:,} files."
            findings.append(Finding(cause, f"If you need it, pack its files into archives. Otherwise {exclude_it}"))
        findings += watcher.found.findings
        if watcher.large_directory:
            cause = (
                f"More than {format_bytes(LARGE_MIRROR_BYTES)} besides the saves is stored for a pod, and a new pod"
                f" must download it. The largest directory is {watcher.large_directory}."
            )
            findings.append(Finding(cause, f"If the script can create it again, {exclude_it}"))
        if watcher.unlimited_save:
            name = watcher.unlimited_save.replace("#", "*")
            cause = f"checkpoint.keep does not limit the files {name}, because they are not declared as checkpoints."
            findings.append(Finding(cause, "If they are, name them in checkpoint.pattern."))
        if (outcome := self.restore.outcome) is not None and outcome.obstacles:
            cause = (
                f"The checkpoint has not replaced {name_files(outcome.obstacles)}, which the job is not known to have"
                " written. The script finds that file instead."
            )
            findings.append(Finding(cause, "To use the checkpoint, move the file away and restart the job."))
        if missing := self.restore.preparer.missing:
            cause = f"The checkpoint was restored without {name_files(missing)}, which no pod and no store has intact."
            findings.append(Finding(cause, "If the script needs these files, restart it from an older checkpoint."))
        return findings


def check_later_saves(part: CheckpointPart, count: int, room_bytes: int, has_limit: bool) -> list[Finding]:
    """Return a warning if `count` more saves of the size of this one need more than `room_bytes`.

    With `has_limit`, a limit of the pod decides the room, and not the node's disk.
    """
    save_bytes = sum(entry.version.size_bytes for entry in part.files.values() if entry.role is FileRole.SAVE)
    if room_bytes < 0 or count * save_bytes <= room_bytes:  # A disk that is already too full has its own warning.
        return []
    expected = "its next save" if count == 1 else f"{count} more saves"
    place = "the pod's storage limit" if has_limit else "the node's disk"
    cause = (
        f"The script is going to write {expected} of {format_bytes(save_bytes)} to {part.root}, but {place} has room"
        f" for {room_bytes // save_bytes} ({format_bytes(room_bytes)}). The pod would then be evicted."
    )
    more_room = "raise its sizeLimit or limits.ephemeral-storage" if has_limit else "use nodes with a larger disk"
    remedy = (
        "Keep fewer saves (save_total_limit in the Hugging Face Trainer), put that directory on a persistent volume, or"
        f" {more_room}."
    )
    return [Finding(cause, remedy)]
