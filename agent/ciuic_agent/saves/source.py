"""The checkpoint source of a script. Its own saves stay in its directories, and automatic saves are kept in the tiers.

Lifecycle of an attempt:

1. `verify` lets the previous attempt take its last save, and lists the parts that this pod holds.
2. `prepare` restores the selected checkpoint; see `restore/`.
3. While the ranks run, `attempt.py` takes checkpoints. The uploader stores each pod's part, and between two checkpoints
   an *update* of it with the logs, results and deletions since. An update is no progress.
4. When the last process has ended, a final update has the directories as they are. A pod that leaves waits for its
   upload. A restart in the same pod does not, and cancels it.

The event loop only reads attributes, which are replaced as a whole. It never takes the lock, since a volume can block.
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from msgspec.structs import replace

from ciuic.ipc.checkpoint_directory import BatchDigest
from ciuic.protocol.records import CheckpointId, Finding
from ciuic_agent.automatic_saves.storage import AutomaticSaveStorage
from ciuic_agent.checkpoints.source import (
    CheckpointSource,
    Ending,
    SourceDamagedError,
    Upload,
    UploadContext,
    finishing_upload,
)
from ciuic_agent.peers.group import PodGroup
from ciuic_agent.saves.attempt import UPDATE_SECONDS, Attempt
from ciuic_agent.saves.backlog import (
    UPDATE_BYTES,
    Backlog,
    choose_commit_bytes,
    follow_backlog,
    list_deferrable,
    name_backlog,
    name_omission,
)
from ciuic_agent.saves.disk import Disk, find_state_dir
from ciuic_agent.saves.patterns import MAX_NAMED_FILES, name_files
from ciuic_agent.saves.periods import PeriodLog
from ciuic_agent.saves.requested.collector import Collector
from ciuic_agent.saves.requested.requests import SaveRequester
from ciuic_agent.saves.restore.joint import JointRestore
from ciuic_agent.saves.restore.plan import build_plan, open_stored
from ciuic_agent.saves.staging import FINAL_UPDATE, StagingArea
from ciuic_agent.saves.watch.found_files import FoundFiles
from ciuic_agent.saves.watch.watcher import Watcher
from ciuic_api.names import SPARE
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import MAX_SCRIPT_STEPS, CheckpointUse, Directive
from ciuic_store.backends.base import StoreError
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.chunks import ChunkWriter
from ciuic_store.file_tier import FileTier
from ciuic_store.locations import Fetcher
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.omissions import Cause
from ciuic_store.parts import NO_CHECKPOINT, CheckpointPart, FileChangedError, LocalPart
from ciuic_store.repository import CheckpointRepository
from ciuic_store.repository.chunks import RESULT_MARK
from ciuic_store.snapshots.memory_tier import SnapshotNotFoundError
from ciuic_store.tiers import PartHolder, ShardObject, Tiers, list_snapshots

UPDATE_PAUSE_FACTOR = 10
"""Updates take at most this part of the time, not counting their transfers."""
BACKLOG_SECONDS = 20.0
"""A backlog that lasts longer is named."""
REPEATED_CHANGES = 3
OWN_SAVE = -1
"""The number of the upload of a save that the script has made itself."""
OWN_SAVE_WAIT_SECONDS = 5.0
"""A pod that has a newer save waits this long for the operator to hear of it, before it uploads an older automatic
one."""


class ScriptSource(CheckpointSource):
    """The checkpoints of one pod, across all attempts."""

    has_bounded_backlog = False

    def __init__(
        self,
        config: AgentConfig,
        repository: CheckpointRepository | None,
        storage: AutomaticSaveStorage,
        requester: SaveRequester,
        group: PodGroup,
        *,
        inputs: Mapping[str, str],
        get_slot: Callable[[], int],
        get_replica_tiers: Callable[[], Tiers],
        expects_peers: Callable[[], bool],
        on_saved: Callable[[], None],
        on_work: Callable[[], None],
        periods: PeriodLog,
        working_directory: str,
        own_directories: Sequence[Path],
    ) -> None:
        """Worker threads call `on_saved` when there is a new part for the peer, and `on_work` when there is more to
        upload.

        The command runs in `working_directory`. `own_directories` are the agent's, the one for scratch files first.
        """
        super().__init__(self._find_tiers, get_replica_tiers)
        self._config = config
        self._repository = repository
        self._group = group
        self._periods = periods
        self._working_directory = working_directory
        self._own_directories = own_directories
        self._storage = storage
        self._requester = requester
        self._get_slot = get_slot
        self._on_saved = on_saved
        self._on_work = on_work
        self._expects_peers = expects_peers
        self._collector: Collector | None = None
        self._automatic_writers: dict[Upload, ChunkWriter] = {}
        self._deferred_upload: tuple[CheckpointId, float] | None = None
        self._take_slot(SPARE, inputs)
        self._shared: tuple[CheckpointId, ...] = ()
        """In a spare, the checkpoints of which its volume has the parts of all slots."""
        self._restore: JointRestore | None = None
        self.attempt: Attempt | None = None
        self.last_started: Attempt | None = None
        """The last attempt whose ranks were started. It is kept for its final update."""
        self._writer = ChunkWriter(repository) if repository else None
        self._update_chunks: set[str] = set()
        """The chunks that only the last update has."""
        self._stored_files: tuple[object, ...] = NO_CHECKPOINT, {}, {}, {}, None
        """The `_list_versions` of the last upload."""
        self._changed: list[list[str]] = []
        """The files that have changed during each of the last uploads."""
        self._backlog: Backlog | None = None
        self._unstored: CheckpointPart | None = None
        self._uploaded: CheckpointPart | None = None
        self._uploaded_batches: tuple[BatchDigest, ...] = ()
        self._room_findings: tuple[Finding, ...] | None = None
        self._has_outputs = False

    def _take_slot(self, slot: int, inputs: Mapping[str, str]) -> None:
        self._disk = disk = Disk(self._config, slot, inputs, self._own_directories[0] / "files")
        self.staging = StagingArea(disk, has_store=self._repository is not None)
        self._found = FoundFiles(self._config, disk, self._periods, self._working_directory, self._own_directories)

    def _find_tiers(self) -> Tiers:
        slot = self._get_slot()
        return {} if slot == SPARE else self._storage.get_tiers(slot)

    # --- Attempts ---

    def list_local(self) -> tuple[CheckpointId, ...]:
        return tuple(sorted({*self.staging.parts, *self._shared, *super().list_local()}, reverse=True))

    def list_reported(self) -> tuple[CheckpointId, ...]:
        """Return the local checkpoints, except for a first save that `describe_use` does not have yet.

        A local run restarts only from a save that is described there, so its status must not show the save earlier.
        """
        local = self.list_local()
        if (attempt := self.attempt) is None or attempt.use.newest is not None:
            return local
        return tuple(
            item for item in local if item.attempt != attempt.watcher.attempt or item not in self.staging.parts
        )

    def list_automatic_saves(self) -> tuple[CheckpointId, ...]:
        return tuple(sorted({*super().list_local(), *list_snapshots(self._get_replica_tiers())}, reverse=True))

    def find_saved(self, checkpoint: CheckpointId) -> PartHolder | None:
        """Return what holds this pod's part of a checkpoint outside the tiers, for a peer that asks for it."""
        return None if self.staging.find_part(checkpoint) is None else self.staging

    def verify(self, directive: Directive) -> tuple[CheckpointId, ...]:
        """End the previous attempt, and return the checkpoints that this pod can offer the operator for the next
        one."""
        self._finish_attempt()
        if directive.parent is None:
            return self.list_local()
        self._open_disk(directive)
        with self._disk.access():
            self.staging.discard(lambda checkpoint: not self.staging.is_intact(checkpoint))
        return self.list_local()

    def _finish_attempt(self) -> None:
        attempt = self.attempt
        collector = self._collector
        self.handle_ranks_exited(Ending.KILLED)
        if attempt is not None:
            attempt.finish()
            self._has_outputs |= attempt.final_update is not None and not attempt.has_left_nothing
        if attempt is not None and attempt is self.last_started:
            self._offer_final_update(attempt.watcher)
        if collector is not None:
            collector.worker.join()
            collector.discard_unneeded()
        self.attempt = self._collector = None

    def _offer_final_update(self, watcher: Watcher) -> None:
        """Let the pods on other disks refresh their copies of pod 0's files, without waiting for an upload."""
        self.staging.final_update = None
        has_copies = watcher.slot == 0 and len(watcher.members) < self._config.nodes
        saved = self.staging.parts.get(watcher.newest.checkpoint) if watcher.newest else None
        # Without a checkpoint, the pods have nothing to go back to, even after the loss of one.
        has_only_workspace = watcher.newest is None and bool(self._disk.workspace)
        if not has_copies or not (has_only_workspace or (saved is not None and watcher.orders.is_agreed)):
            return
        update = watcher.describe_update(is_final=True)
        if update is not None and (saved is None or _list_versions(update) != _list_versions(saved.part)):
            self.staging.final_update = self.staging.view(replace(update, checkpoint=FINAL_UPDATE))

    def _open_disk(self, directive: Directive) -> None:
        """Take over what the slot's previous pod has left, if the volume has outlived it."""
        config = self._config
        if directive.slot != self._disk.slot:
            self._take_slot(directive.slot, self._disk.inputs)
            self._shared = ()
        home = config.checkpoint_directory or directive.directory
        with self._disk.access():
            if not home and self._disk.workspace and not self._disk.journal.attempt:
                self._disk.load_journal(config.job_uid)  # The container may have restarted.
                self.staging.load()
            if self._disk.home or not home:
                return
            state = find_state_dir(os.path.realpath(home), config.job_uid)
            if directive.slot == SPARE:
                counts = Counter(
                    CheckpointId.parse(path.name.removesuffix(".part.json")) for path in state.glob("*/*.part.json")
                )
                self._shared = tuple(item for item, count in counts.items() if item and count == config.nodes)
            elif os.access(home, os.F_OK) and (config.checkpoint_directory or state.is_dir()):
                self._disk.open(home)
                self.staging.load()

    def begin_restore(self, directive: Directive, is_needed: Callable[[], bool]) -> JointRestore:
        """Return the restore of the directive's attempt. A retry gets the same one."""
        self._finish_attempt()
        if self._restore is None or self._restore.directive.attempt != directive.attempt:
            self._open_disk(directive)
            with self._disk.access():
                self._restore = JointRestore(
                    self._config,
                    directive,
                    self._disk,
                    self.staging,
                    self._storage,
                    self._group,
                    self._repository,
                    is_needed,
                )
        return self._restore

    def prepare(self, directive: Directive, is_needed: Callable[[], bool]) -> None:
        restore = self.begin_restore(directive, is_needed)
        with self._disk.access():
            previous = self._disk.journal.newest
            # A reader that the hook cannot see fails without deferred files, so only a pod's first attempt lacks them.
            restore.run(may_defer=self.last_started is None, suspect=self._find_suspect_restore())
            if self._disk.host.frees_held_saves and self.last_started is None and restore.base in self.staging.parts:
                self.staging.hold_again(restore.base)
            if self.last_started is None or previous != restore.base:
                self._replace_writer(restore)
            attempt = Attempt(
                self._config,
                restore,
                self._group,
                self._found,
                has_automatic_save=self._has_step,
                expects_peers=self._expects_peers,
                on_work=self._on_work,
            )
            if attempt.ranges is not None:
                attempt.ranges.reuse(self.last_started.ranges if self.last_started else None)
            self.attempt = attempt

    def _find_suspect_restore(self) -> str:
        """Return the token of the restored checkpoint, if the script has failed with it before its first step."""
        attempt = self.last_started
        if attempt is None or attempt.restore.plan is None or not (periods := self._periods.read()):
            return ""
        has_failed = attempt.watcher.ending is Ending.FAILED and not periods[-1].stepped_ns
        return attempt.restore.plan.part.token if has_failed else attempt.restore.suspect

    def _has_step(self, step: int) -> bool:
        return (collector := self._collector) is not None and collector.has_step(step)

    def _replace_writer(self, restore: JointRestore) -> None:
        """Let uploads build on the restored checkpoint, and not on one that the operator has passed over."""
        if self._repository is None:
            return
        writer = ChunkWriter(self._repository)
        plan = restore.plan
        stored = self.staging.stored
        if stored:
            writer.continue_from(stored[max(stored)].root, stored[max(stored)].files)
        elif plan is not None:
            writer.continue_from("/", {path: file.entry for path, file in plan.files.items() if file.is_own})
        self._writer = writer
        self._update_chunks = set()

    def complete_restore(self, checkpoint: CheckpointId, attempt: int) -> None:
        if (current := self.attempt) is not None:
            current.complete_restore()

    def is_loading(self) -> bool:
        """Return whether the ranks have yet to train from their checkpoint. Other transfers would delay them."""
        return (attempt := self.attempt) is not None and attempt.is_loading

    def handle_ranks_starting(self, attempt_dir: Path) -> dict[str, str]:
        """Begin to expect checkpoints, and return the environment variables that the ranks need."""
        attempt = self.last_started = self.attempt
        assert attempt is not None
        attempt_dir.mkdir(parents=True, exist_ok=True)
        self._periods.begin(attempt.restore.directive, attempt_dir)
        environ = attempt.start(attempt_dir)
        if self._collector is None:
            self._collector = Collector(
                self._config, attempt, attempt_dir, self._storage, self._requester, self._on_saved
            )
            self._collector.worker.start()
        return environ

    def handle_rank_failed(self, has_failed: bool = True) -> None:
        """Note that a rank has died, possibly in the middle of a write, while others may run.

        This is called repeatedly. A local command may replace the worker, which clears the failure.
        """
        if (attempt := self.attempt) is not None:
            attempt.watcher.has_failed_rank = has_failed

    def handle_ranks_exited(self, ending: Ending) -> None:
        """Note that nothing more is written in this attempt. This is called repeatedly."""
        if (attempt := self.attempt) is not None:
            attempt.handle_ranks_exited(ending)
        self._periods.read()
        if (collector := self._collector) is not None:
            collector.worker.wake()

    def _get_ending(self) -> Ending | None:
        return self.last_started.watcher.ending if self.last_started else None

    def is_settled(self) -> bool:
        attempt = self.attempt
        collector = self._collector
        return attempt is None or collector is None or (attempt.is_final and collector.is_final)

    def free_hidden_files(self, *, is_complete: bool) -> None:
        """Delete all hidden files of a job that has completed, or else the links and copies that no restore needs."""
        with suppress(OSError), self._disk.access():
            if is_complete:
                self._disk.remove_state()
            else:
                self.staging.release_duplicates()

    def list_missing_results(self) -> list[str]:
        """Return the first paths that successful ranks have left, and that would be lost with the pod."""
        attempt = self.last_started
        if attempt is None or attempt.watcher.ending is not Ending.SUCCEEDED or self._repository is None:
            return []
        paths = [*attempt.list_unprotected(), *attempt.missing]
        if attempt.final_update:
            outside = filter(attempt.final_update.is_outside, attempt.final_update.files)
            paths = [*filter(None, [self._disk.base]), *islice(outside, MAX_NAMED_FILES)]
        return [path for path in paths if not self._disk.is_persistent(path)][:MAX_NAMED_FILES]

    def describe_use(self) -> CheckpointUse:
        """Return what the source has observed about whether the script saves and loads its checkpoints."""
        attempt = self.attempt
        unstored = self._unstored
        changed = self._changed
        if attempt is None:
            return CheckpointUse()
        findings = [*attempt.use.findings, *(self._room_findings or ())]
        if len(changed) == REPEATED_CHANGES and all(changed):
            cause = (
                f"The store lacks the newest {name_files(changed[-1])}, because files keep changing during their"
                " upload."
            )
            remedy = "Save less often or under new names, or give the volume room for a copy of the checkpoint."
            findings.append(Finding(cause, remedy))
        if (backlog := self._backlog) is not None and time.monotonic() - backlog.since >= BACKLOG_SECONDS:
            cause = (
                f"A new pod would lack the newest files in {backlog.directory}, because the script writes them faster"
                " than the store takes them. Saves are stored first."
            )
            findings.append(Finding(cause, "Write fewer files there, or add them to checkpoint.exclude."))
        newest = attempt.watcher.newest  # A newer checkpoint may still be on its way to the store.
        if unstored is not None and attempt.is_final and (newest is None or newest.checkpoint <= unstored.checkpoint):
            cause = (
                f"The last checkpoint, {unstored.name or unstored.checkpoint} in {unstored.root}, is not in the store."
            )
            findings.append(Finding(cause, "See the log of the pod, and copy the files before the pod is deleted."))
        is_stored = self._repository is None or (attempt.finished_token is not None and attempt.final_update is None)
        has_stored_results = attempt.watcher.has_finished and is_stored and not self.list_missing_results()
        return replace(
            attempt.use, findings=tuple(findings), has_stored_results=has_stored_results, has_outputs=self._has_outputs
        )

    def list_script_steps(self) -> dict[int, int]:
        """Return the script's own step for the number of each recent checkpoint, if that number is higher."""
        parts = [local.part for local in self.staging.parts.values()]
        if (attempt := self.attempt) is not None and (newest := attempt.watcher.newest) is not None:
            parts.append(newest)
        steps = {}
        for part in sorted(parts, key=lambda part: part.checkpoint)[-MAX_SCRIPT_STEPS:]:
            if part.excess_steps and part.script_step is not None and 0 <= part.script_step < part.checkpoint.step:
                steps[part.checkpoint.step] = part.script_step
        return steps

    # --- Uploads ---

    def follow(self, context: UploadContext) -> set[CheckpointId]:
        return super().follow(context) | self.staging.stored.keys()

    def list_pending(self) -> list[Upload]:
        """Own saves come first, because a commit supersedes older checkpoints.

        While the ranks run, slot 0 names the next. After that, it is the newest.
        """
        pending = self.staging.list_pending()
        named = self.staging.uploading
        if named in pending and self._get_ending() is None:
            pending.sort(key=lambda checkpoint: checkpoint != named)
        elif named not in (None, *pending) and not self.is_settled():
            pending = []
        return [Upload(checkpoint, OWN_SAVE) for checkpoint in pending] + super().list_pending()

    def request_upload(self, checkpoint: CheckpointId) -> bool:
        """The operator repeats its request, which it may have made before it knew of the script's final save."""
        if not self.is_settled():
            return False
        if any(other > checkpoint for other in self.list_local()):
            if self._deferred_upload is None or self._deferred_upload[0] != checkpoint:
                self._deferred_upload = checkpoint, time.monotonic()
            if time.monotonic() - self._deferred_upload[1] < OWN_SAVE_WAIT_SECONDS:
                return False
        return super().request_upload(checkpoint)

    def may_have_unsaved_checkpoint(self, context: UploadContext) -> bool:
        """Slot 0 may also be about to find a checkpoint that needs this pod."""
        return context.slot > 0 or super().may_have_unsaved_checkpoint(context)

    def has_final_update(self) -> bool:
        return self.last_started is not None and self.last_started.final_update is not None

    def upload(
        self, upload: Upload, put_shard: Callable[[ShardObject | None], None], is_needed: Callable[[], bool]
    ) -> None:
        """Upload the files of a part and then its index. A retry continues with the same writer."""
        checkpoint, number = upload
        if number == OWN_SAVE:
            self._upload_own_save(checkpoint, put_shard, is_needed)
            return
        tier = self._upload_tiers.get(number)
        writers = self._automatic_writers
        if self._repository is None or not isinstance(tier, FileTier):
            return
        for older in [other for other in list(writers) if other.checkpoint != checkpoint]:
            writers.pop(older, None)
        writer = writers.setdefault(upload, ChunkWriter(self._repository))
        self._storage.uploading = checkpoint
        try:
            # A part with an unreadable record must not stay pending.
            with finishing_upload(tier, upload), suppress(SnapshotNotFoundError):
                local = tier.open(checkpoint)
                if checkpoint in self._repository.catalog.list_checkpoints():
                    # Another pod has uploaded its copy of the part.
                    put_shard(None)
                else:
                    put_shard(writer.upload(local, is_needed).build_shard(number))
                self._uploaded = local.part
                self._uploaded_batches = ()
        finally:
            self._storage.uploading = None

    def _upload_own_save(
        self, checkpoint: CheckpointId, put_shard: Callable[[ShardObject], None], is_needed: Callable[[], bool]
    ) -> None:
        """Upload a save in the script's directory. It counts as uploaded once `put_shard` has returned."""
        local = self.staging.parts.get(checkpoint)
        writer = self._writer
        if local is None or writer is None:
            return
        self._update_chunks = set()  # The checkpoint may take them over.
        try:
            stored = self._upload_oldest(writer, local, choose_commit_bytes(local.part), is_needed)
            shard = stored.build_shard(local.slot)
            # Retention must spare the beginning of a postponed file too.
            put_shard(shard._replace(record=replace(shard.record, chunks=writer.list_chunks())))
        except FileChangedError as error:
            self._changed = [*self._changed, [str(error)]][-REPEATED_CHANGES:]
            raise SourceDamagedError(f"{error} changed before it was uploaded") from error
        except TransferCanceledError:
            with self._disk.access():
                self.staging.discard(checkpoint.__eq__)
            raise
        self._changed = [*self._changed, sorted(writer.changed)][-REPEATED_CHANGES:]
        self._stored_files = _list_versions(stored)
        self._unstored = None
        with self._disk.access():
            self.staging.mark_uploaded(stored)
        self._uploaded = stored
        self._uploaded_batches = ()
        self._upload_next_batches()  # With a backlog of saves, no update would follow.

    def _upload_oldest(
        self, writer: ChunkWriter, local: LocalPart, budget_bytes: int, is_needed: Callable[[], bool]
    ) -> CheckpointPart:
        """Upload what a resume needs, and `budget_bytes` of the other files. A final update has all of them."""
        attempt = self.last_started
        reported = attempt.watcher.activity.written if attempt else ()
        deferrable = [] if local.part.is_final else list_deferrable(local.part, reported)
        stored = writer.upload(local, is_needed, deferrable, budget_bytes)
        self._backlog = follow_backlog(self._backlog, local.part, writer.postponed, time.monotonic())
        if attempt is not None and writer.postponed:
            attempt.update_at = time.monotonic()
        return name_backlog(stored, writer.postponed) if writer.postponed else stored

    def abandon(self, checkpoint: CheckpointId) -> None:
        with self._disk.access():
            if checkpoint == max(self.staging.parts, default=None):
                self._unstored = self.staging.parts[checkpoint].part
            self.staging.discard(checkpoint.__eq__)

    def upload_update(self, is_needed: Callable[[], bool]) -> bool:
        """Store the waiting update, and return whether there was one. Raises StoreError or OSError."""
        attempt = self.last_started
        if attempt is None or self._repository is None:
            return False
        self._check_room(attempt)
        self._upload_next_batches()
        final = attempt.final_update
        update = final or attempt.update
        if update is None or self.staging.list_pending() or not is_needed():
            return False
        started_at = time.thread_time()
        newest = attempt.watcher.newest
        is_current = newest is None or newest.token == update.token
        try:
            if final or (is_current and _list_versions(update) != self._stored_files):
                self._store_update(attempt, update, lambda: attempt is self.last_started and is_needed())
            elif is_current:
                self._backlog = None
        except TransferCanceledError:
            return True
        except FileChangedError as error:  # The next checkpoint or update has the file, unless this one is the last.
            if final:
                files = {name: entry for name, entry in final.files.items() if name != str(error)}
                if attempt.final_update is final:
                    attempt.missing.append(final.get_path(str(error)))
                    attempt.final_update = replace(final, files=files)
                return True
        if final and attempt.final_update is final:
            attempt.final_update = None
        pause_seconds = max(UPDATE_SECONDS, UPDATE_PAUSE_FACTOR * (time.thread_time() - started_at))
        attempt.update_at = time.monotonic() + (0.0 if self._backlog else pause_seconds)
        attempt.update = None
        return True

    def _store_update(self, attempt: Attempt, update: CheckpointPart, is_needed: Callable[[], bool]) -> None:
        """Upload an update. It replaces the previous one, unless it is the final one."""
        writer = self._writer
        assert writer is not None and self._repository is not None
        before = writer.list_chunks()
        if update.is_final:
            writer.forget(attempt.mapped)
            attempt.mapped = set()
        # No new pod gets these files back, so no later checkpoint keeps their chunks for `download`.
        is_only_copy = update.token == NO_CHECKPOINT and update.places is not None
        writer.mark = RESULT_MARK if is_only_copy else ""
        try:
            stored = self._upload_oldest(writer, self.staging.view(update), UPDATE_BYTES, is_needed)
        finally:
            writer.mark = ""
        # Outside the job's own directories, a sidecar may still write. Only a lost model fails the job.
        found = (name for name in writer.changed if update.files[name].is_found and update.is_final)
        foreign = {name for name in found if not self._found.is_in_model(update.get_path(name))}
        if foreign:
            stored = name_omission(stored, Cause.CHANGED, map(update.get_path, foreign))
        self._repository.updates.put_update(attempt.watcher.attempt, attempt.watcher.slot, stored)
        self._has_outputs |= bool(stored.files)
        self._stored_files = _list_versions(stored)
        used = stored.list_chunks().keys()
        if update is attempt.final_update:
            attempt.missing += (update.get_path(name) for name in writer.changed if name not in foreign)
        elif not update.is_final:
            self._repository.chunks.delete_chunks(self._update_chunks - used)
            self._update_chunks &= used
        self._update_chunks |= used - before.keys()

    def _upload_next_batches(self) -> None:
        """Store the digests of the batches that followed the last uploaded save, which may be known only after its
        commit."""
        part = self._uploaded
        if part is None or self._repository is None:
            return
        batches = self._disk.journal.list_next_batches(part)
        if batches and batches != self._uploaded_batches:
            self._repository.writer.put_next_batches(part.checkpoint, self._disk.slot, batches)
            self._uploaded_batches = batches

    def _check_room(self, attempt: Attempt) -> None:
        """Plan a restore of the first committed checkpoint, and warn if the files of the other pods would not fit.

        A plan needs the index of every pod, so only the first two make one. The other pods need what the second one
        does.
        """
        watcher = attempt.watcher
        stored = self.staging.stored
        if self._room_findings is not None or not stored or watcher.slot > 1 or self._config.nodes == 1:
            return
        if watcher.has_own_disk and not attempt.is_final:
            with suppress(OSError, StoreError, DamagedCheckpointError):  # It may not be committed yet.
                fetcher = Fetcher(*open_stored(self._repository, max(stored), lambda: True))
                plan = build_plan(self._config, fetcher, fetcher.read_parts(), watcher.slot)
                with self._disk.access():
                    self._room_findings = plan.check_room(self._disk.measure_free_bytes())


def _list_versions(part: CheckpointPart) -> tuple[object, ...]:
    """Return what must differ for an update to be worth its upload."""
    files = {name: (entry.version, entry.mode) for name, entry in part.script_files.items()}
    return part.token, files, part.directories, part.deleted_inputs, part.places
