"""The checkpoints that a script saves to its own directories. `ScriptSource` calls the methods that it shares with this class.

Lifecycle of an attempt:

1. `verify` lets the previous attempt's watcher take its last save, and lists the parts that are staged on the volume.
2. `prepare` puts the selected checkpoint into the directories; see `restore_plan.py` and `restore.py`.
3. While the ranks run, a thread polls the directories and stages each checkpoint; see `watcher.py`.
4. The uploader stores one archive per pod. Pods that share a volume divide its files among them.
5. The other files that the ranks have left are outputs; see `checkpoints/outputs.py`.

The event loop only reads attributes, which are replaced as a whole. It never takes the lock, since a volume can block.
"""

import dataclasses
import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ciuic.ipc.attempt_directory import Fact, write_instruction
from ciuic.ipc.checkpoint_directory import (
    DIRECTORY_ENV,
    STATE_PREFIX,
    Briefing,
    build_resume_variables,
)
from ciuic_agent.checkpoints.source import (
    Ending,
    RestoreDelayedError,
    SourceDamagedError,
    SourceOutputs,
    UploadContext,
)
from ciuic_agent.directories import deletions, restore_plan
from ciuic_agent.directories.announcements import MAX_REQUESTS_PER_SECOND, Announcer
from ciuic_agent.directories.confinement import PathSigner, confine_plan
from ciuic_agent.directories.parts import PartInventory, select_share
from ciuic_agent.directories.restore import WITHDRAWN, DirectoryPreparer
from ciuic_agent.directories.restore_plan import (
    Downloader,
    RangeServer,
    RestoredAutomaticSave,
    RestoredFile,
    RestorePlan,
)
from ciuic_agent.directories.volume import StagedPart, Volume, find_volume, make_newest
from ciuic_agent.directories.watcher import PEER_WAIT_SECONDS, AttemptWatcher
from ciuic_agent.threads import Worker
from ciuic_api.names import SPARE
from ciuic_api.runtime.logs import OnceLogger
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import CheckpointUse, Directive, Finding
from ciuic_store.archive import ArchiveReader, FileChangedError, Part, Reference, read_index
from ciuic_store.backends.base import ObjectNotFoundError, StoreError, StoreUnreachableError
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.manifest import DamagedCheckpointError, ShardRecord
from ciuic_store.repository import CheckpointRepository
from ciuic_store.tiers import Shard
from ciuic_store.volume_watch import watch_volume

logger = logging.getLogger(__name__)

POLL_SECONDS = (0.25, 5.0)
"""The range of the pause between scans. A directory that is slow to list is scanned less often."""
REQUEST_POLL_SECONDS = 0.05
DELETION_POLL_SECONDS = 2.0
RETRY_SECONDS = 1.0
COPY_SECONDS = 5.0
"""The ranks wait this long for a copy of a restored checkpoint that the store lacks. The rest is copied as they start."""
MIN_REFERENCE_BYTES = 16 * 1024**2
"""A smaller file is uploaded again, instead of keeping an older checkpoint in the store for it."""


class DirectoryCheckpoints:
    """The directory checkpoints of one pod, across all attempts."""

    def __init__(
        self,
        config: AgentConfig,
        repository: CheckpointRepository | None,
        *,
        has_automatic_save: Callable[[int], bool] = lambda step: False,
    ) -> None:
        """`has_automatic_save` tells whether an automatic save of the current attempt has a step. It may block."""
        self._has_automatic_save = has_automatic_save
        self._config = config
        self._repository = repository
        self._announcer = Announcer(repository, config.nodes)
        self._inventory = PartInventory(has_store=repository is not None)
        self._lock = threading.Lock()
        self._volumes: list[Volume] = []
        self._slot = 0
        self._watcher: AttemptWatcher | None = None
        self._last_started: AttemptWatcher | None = None
        """The watcher of the last attempt whose ranks were started. It is kept for its outputs."""
        self._range_server: RangeServer | None = None
        self._attempt_dir: Path | None = None
        self._unprotected: Iterator[None] = iter(())
        """Advancing this iterator copies one file of the restored checkpoint."""
        self._deferred: Mapping[str, RestoredFile] = {}
        """The files of the restored checkpoint that are fetched once the ranks train, or wait for them."""
        self._injects_resume = True
        self._resume_path = ""
        self._room_findings: tuple[Finding, ...] | None = None
        self._error = ""

    def start(self, on_work: Callable[[], None]) -> None:
        self._announcer.start()
        Worker("directory", partial(self._poll_forever, on_work)).start()
        Worker("restored files", self._serve_restored_files_forever).start()
        if self._repository is not None and self._config.nodes > 1:
            Worker("disk space", self._watch_disk_forever).start()

    @contextmanager
    def _access_volume(self) -> Iterator[None]:
        with self._lock, watch_volume(self._describe_root()):
            yield

    def _get_volumes(self) -> list[Volume]:
        return self._watcher.volumes if self._watcher else self._volumes

    def _describe_root(self) -> str:
        if volumes := self._get_volumes():
            return str(volumes[-1].root)
        return self._config.checkpoint_directory or "the script's checkpoint directory"

    # --- Background threads ---

    def _poll_forever(self, on_work: Callable[[], None]) -> None:
        """Let the current watcher look for saves, and wake the uploader whenever it has found one."""
        while True:
            started_at, watcher = time.monotonic(), self._watcher
            before = self._inventory.pending.keys(), self.is_settled()
            self._poll(watcher)
            if (self._inventory.pending.keys(), self.is_settled()) != before:
                on_work()
            _pause(watcher, scan_seconds=time.monotonic() - started_at)

    def _poll(self, watcher: AttemptWatcher | None) -> None:
        try:
            with self._access_volume():
                if watcher is not None and watcher is self._watcher:
                    watcher.poll()
            self._error = ""
        except Exception as error:
            if not self._error:
                logger.exception("scanning the checkpoint directory failed and will be retried")
                self._error = f"The checkpoint directory cannot be used: {error}."

    def _serve_restored_files_forever(self) -> None:
        """Answer the ranks' requests for remote files, and finish the copies that `_protect_restored_files` has begun."""
        errors = OnceLogger(logger)
        while True:
            server, attempt_dir = self._range_server, self._attempt_dir
            try:
                if server is not None and attempt_dir is not None:
                    server.serve(attempt_dir)
                with watch_volume(self._describe_root()):
                    for _ in self._unprotected:
                        pass
            except StoreError as error:
                errors.log(f"a rank waits for a part of its checkpoint: {error}", key=type(error).__name__)
                time.sleep(RETRY_SECONDS)
            except TransferCanceledError:
                self._attempt_dir = None
            time.sleep(REQUEST_POLL_SECONDS if server is not None else 1.0)

    def _watch_disk_forever(self) -> None:
        while True:
            # Each pod lists the store while it waits for a commit, so a large job asks less often.
            time.sleep(max(DELETION_POLL_SECONDS, self._config.nodes / MAX_REQUESTS_PER_SECOND))
            if (watcher := self._watcher) is not None:
                with suppress(OSError, StoreError, DamagedCheckpointError):  # Uploads and restores report these.
                    self._mirror_deletions(watcher)
                    if watcher.slot < 2:
                        self._check_room_for_restore(watcher)

    def _mirror_deletions(self, watcher: AttemptWatcher) -> None:
        assert self._repository is not None
        volumes = [volume for volume in watcher.volumes if volume.list_slots(watcher.number) == (watcher.slot,)]
        if watcher.slot == 0:
            watcher.deleted = tuple(checkpoint for volume in volumes for checkpoint in deletions.list_deleted(volume))
            return
        deleted = set(self._announcer.incoming.deleted)
        for volume in volumes:
            if not deleted.isdisjoint(deletions.list_saves(volume)):
                committed = [item for item in self._repository.list_checkpoints() if item.attempt == watcher.number]
                with self._access_volume():
                    if watcher is self._watcher and self._announcer.incoming.attempt == watcher.number:
                        deletions.mirror_deletions(volume, deleted, committed)

    def _check_room_for_restore(self, watcher: AttemptWatcher) -> None:
        """Plan a restore of the first save that is committed, and warn if the files of the other pods would not fit.

        A plan needs the index of every pod, so only the first two make one. The other pods need what the second one does.
        """
        checkpoint = next(iter(self._inventory.complete), None)
        if self._room_findings is not None or checkpoint is None or checkpoint in self._inventory.pending:
            return
        staged = self._inventory.get(checkpoint)
        if staged is None or self._is_on_shared_volume(checkpoint):
            return
        downloader = Downloader(self._repository, lambda: watcher is self._watcher)
        with suppress(TransferCanceledError):
            plan = restore_plan.plan_download(self._config, downloader, checkpoint, watcher.slot)
            self._room_findings = plan.check_room(staged.volume.measure_free_bytes())

    # --- Attempts ---

    def list_local(self) -> tuple[CheckpointId, ...]:
        """Return the staged checkpoints. Without a store, and in a spare, only those that the volume has whole count."""
        if self._repository is not None and self._slot != SPARE:
            return self._inventory.complete
        return tuple(filter(self._is_on_shared_volume, self._inventory.complete))

    def _is_on_shared_volume(self, checkpoint: CheckpointId) -> bool:
        staged = self._inventory.get(checkpoint)
        return staged is not None and len(staged.part.slots) == self._config.nodes

    def verify(self, directive: Directive) -> tuple[CheckpointId, ...]:
        """End the previous attempt, and return the checkpoints that this pod can offer the operator for the next one."""
        self._finish_watching()
        if directive.parent is None:
            return ()
        with self._access_volume():
            self._slot = directive.slot
            if not self._volumes:  # The volume may have outlived the previous pod.
                self._announcer.receive(directive.parent)
                root = self._announcer.incoming.verify_root(PathSigner(directive.path_key))
                self._open_volume(directive, self._config.checkpoint_directory)
                if root and Path(root).is_dir():
                    self._open_volume(directive, root)
            self._inventory.refresh(self._volumes, directive.slot)
        return self.list_local()

    def _finish_watching(self) -> None:
        """Let the previous attempt's watcher take its last save. That is bounded by PEER_WAIT_SECONDS."""
        watcher = self._watcher
        if watcher is None:
            return
        watcher.handle_ranks_exited(Ending.KILLED)
        deadline = time.monotonic() + 2 * PEER_WAIT_SECONDS
        while watcher.has_started and not watcher.is_final and time.monotonic() < deadline:
            with self._access_volume(), suppress(OSError):  # The polling thread reports errors.
                watcher.poll(is_abandoned=True)
            if not watcher.is_final:
                time.sleep(REQUEST_POLL_SECONDS)
        with self._access_volume():
            watcher.close()
            self._volumes = watcher.volumes
            self._watcher = self._attempt_dir = None
            self._unprotected = iter(())

    def _open_volume(self, directive: Directive, directory: str | None) -> None:
        """Make the volume of a directory the newest one. It is added unless a known volume contains the directory."""
        if directory:
            resolved = Path(directory).resolve()
            volume = find_volume(self._volumes, str(resolved)) or Volume(resolved, self._config, directive.run_start)
            self._volumes = make_newest(self._volumes, volume)

    def prepare(
        self,
        directive: Directive,
        checkpoint: CheckpointId | None,
        is_needed: Callable[[], bool],
        automatic: RestoredAutomaticSave | None = None,
    ) -> None:
        """Restore one of the script's own checkpoints, or none, and create the watcher of the new attempt.

        This runs in the restore thread before the ranks start. With `automatic`, the adapters make the script load that instead.
        """
        self._finish_watching()
        self._slot, self._injects_resume = directive.slot, directive.injects_resume
        downloader = Downloader(self._repository, is_needed)
        with watch_volume(self._describe_root()):
            plan, self._deferred = None, {}
            if checkpoint is not None:
                plan = self.confine(self._plan_restore(checkpoint, downloader), directive)
                plan = self._skip_unloaded_files(plan, automatic)
            preparer = DirectoryPreparer(
                directive=directive,
                plan=plan,
                downloader=downloader,
                keeps_files=automatic is not None and automatic.keeps_directories,
                deferred=frozenset(self._deferred),
            )
            self._prepare_directories(preparer)
        with self._access_volume():
            self._inventory.refresh(self._volumes, directive.slot)
            self._serve_ranges(plan, downloader, automatic)
            if plan is not None:
                self._protect_restored_files(plan.part.checkpoint)
            loaded = automatic.build_on(plan) if automatic else plan
            self._watcher = AttemptWatcher(
                self._config,
                directive,
                self._volumes,
                plan,
                loaded=loaded,
                inventory=self._inventory,
                announcer=self._announcer,
                has_automatic_save=self._has_automatic_save,
            )

    def confine(self, plan: RestorePlan, directive: Directive, *, is_automatic: bool = False) -> RestorePlan:
        """Check a plan against the directories of this job. See `confine_plan`."""
        known = [str(volume.root) for volume in self._get_volumes()]
        if self._config.checkpoint_directory:
            known.append(str(Path(self._config.checkpoint_directory).resolve()))
        return confine_plan(plan, PathSigner(directive.path_key), known, is_automatic=is_automatic)

    def _plan_restore(self, checkpoint: CheckpointId, downloader: Downloader) -> RestorePlan:
        """Plan a restore. The store is not contacted if the volume has the whole checkpoint."""
        staged = self._inventory.get(checkpoint)
        if staged is not None and (plan := restore_plan.plan_locally(self._config, staged.volume, staged.record)):
            return plan
        if self._repository is None:
            raise DamagedCheckpointError("its files were changed or deleted, and there is no checkpoint.path")
        if staged is not None and checkpoint not in self._repository.list_checkpoints():
            raise RestoreDelayedError("the pods are still uploading the files that they need from each other")
        return restore_plan.plan_download(self._config, downloader, checkpoint, self._slot, self._inventory.find_copy)

    def _skip_unloaded_files(self, plan: RestorePlan, automatic: RestoredAutomaticSave | None) -> RestorePlan:
        """Leave out or defer the large files of a checkpoint if the script loads only an automatic save."""
        if automatic is None or len(automatic.plan.stages) != 1 or self._config.resume_args:
            return plan
        plan = plan.skip_foreign_state()
        # A reader that the hook cannot see fails without these files, so only a pod's first attempt lacks them.
        if self._last_started is None:
            self._deferred = plan.find_deferrable_files()
        return plan

    def _prepare_directories(self, preparer: DirectoryPreparer) -> None:
        """Open all directories of the checkpoint, roll them back, and note the path from which the script must resume."""
        directive, plan = preparer.directive, preparer.plan
        self._open_volume(directive, self._config.checkpoint_directory)
        if plan is not None:
            for directory in (*plan.list_stage_directories(), *plan.list_other_roots(), plan.root):
                self._open_volume(directive, directory)
        self._inventory.keep_abandoned(directive.keep.pins.abandoned)
        preparer.prepare(self._volumes)
        is_withdrawn = any(volume.has_record(directive.attempt, WITHDRAWN) for volume in self._volumes)
        self._resume_path = plan.name if plan is not None and not is_withdrawn else ""

    def _serve_ranges(
        self, plan: RestorePlan | None, downloader: Downloader, automatic: RestoredAutomaticSave | None
    ) -> None:
        """Replace the server from which the ranks get the files that were not downloaded in advance."""
        earlier, self._range_server = self._range_server, None
        if automatic is not None:
            own_files = plan.files if plan else {}
            plan = dataclasses.replace(automatic.plan, files={**own_files, **automatic.plan.files})
            downloader = automatic.downloader
        if plan is None or not plan.list_remote():
            return
        parent = Path(plan.root) / STATE_PREFIX if automatic else self._volumes[-1].state
        self._range_server = RangeServer(plan, downloader, parent / f"ranges-{self._slot}")
        self._range_server.reuse(earlier)

    def _protect_restored_files(self, checkpoint: CheckpointId) -> None:
        """Begin to copy a restored checkpoint that the store lacks, in case the script overwrites it instead of loading it."""
        staged = self._inventory.get(checkpoint)
        if staged is None or staged.part.slots[0] != self._slot or self._inventory.is_uploaded(checkpoint):
            return
        copies, deadline = self._copy_restored_files(staged.volume, staged.record), time.monotonic() + COPY_SECONDS
        for _ in copies:
            if time.monotonic() > deadline:
                break
        self._unprotected = copies

    def _copy_restored_files(self, volume: Volume, record: StagedPart) -> Iterator[None]:
        """Make the staged files independent of the originals, until the script has been seen to load them."""
        for name in sorted(record.staged, key=lambda name: record.staged[name].size_bytes):
            evidence = self._watcher.use.resume if self._watcher else None
            if evidence is not None and evidence.was_read and evidence.has_continued:
                return
            try:
                volume.unlink_from_original(record, name)
            except OSError as error:
                logger.warning("cannot keep a copy of checkpoint %s: %s", record.part.checkpoint, error)
                return
            yield

    def _fetch_deferred(self, watcher: AttemptWatcher, files: Mapping[str, RestoredFile], attempt_dir: Path) -> None:
        """Download the deferred files in the background, once the ranks train or wait for them."""
        while watcher.is_loading and not Fact.NEEDS_OWN_SAVE.read(attempt_dir):
            time.sleep(REQUEST_POLL_SECONDS)
        try:
            while not watcher.is_final and watcher is self._watcher:
                with suppress(StoreUnreachableError):  # The uploader reports outages.
                    self._download(watcher, files)
                    return
                if Fact.NEEDS_OWN_SAVE.read(attempt_dir):  # Training must not wait for the end of an outage.
                    Fact.PENDING_OWN_SAVE.clear(attempt_dir)
                time.sleep(RETRY_SECONDS)
        except TransferCanceledError:
            return
        except (StoreError, DamagedCheckpointError, OSError) as error:
            logger.warning("the script's last checkpoint lacks its large files in this pod: %s", error)
        finally:
            Fact.PENDING_OWN_SAVE.clear(attempt_dir)

    def _download(self, watcher: AttemptWatcher, files: Mapping[str, RestoredFile]) -> None:
        downloads = {}
        for path in files:
            volume = find_volume(watcher.volumes, path)
            assert volume is not None
            downloads[path] = volume.create_temporary_path(watcher.number)
        downloader = Downloader(self._repository, lambda: not watcher.is_final and watcher is self._watcher)
        try:
            restore_plan.create_files({downloads[path]: files[path] for path in files}, downloader, may_link=False)
            with self._access_volume():
                if watcher is not self._watcher:
                    raise TransferCanceledError
                for path, download in downloads.items():
                    watcher.add_restored_file(path, download)
            logger.info("fetched the large files of the script's last checkpoint")
        finally:
            for download in downloads.values():
                download.unlink(missing_ok=True)

    def observe_resume(self) -> None:
        with self._access_volume():
            if self._watcher is not None:
                self._watcher.observe_resume()

    def is_loading(self) -> bool:
        return (watcher := self._watcher) is not None and watcher.is_loading

    def is_prepared(self, attempt: int) -> bool:
        return self._watcher is not None and self._watcher.number == attempt

    def handle_ranks_starting(self, attempt_dir: Path) -> Mapping[str, str]:
        """Tell the startup hook what was restored, begin to watch, and return the environment variables of the ranks."""
        watcher = self._watcher
        assert watcher is not None
        attempt_dir.mkdir(parents=True, exist_ok=True)
        if self._deferred:
            Fact.PENDING_OWN_SAVE.record(attempt_dir)
            Worker("own checkpoint", partial(self._fetch_deferred, watcher, self._deferred, attempt_dir)).start()
        write_instruction(attempt_dir, self._build_briefing(watcher))
        self._attempt_dir = attempt_dir
        watcher.handle_ranks_starting(attempt_dir)
        self._last_started = watcher
        script_step = watcher.plan.part.script_step if watcher.plan else None
        variables = build_resume_variables(self._resume_path, script_step)
        return {DIRECTORY_ENV: self._config.checkpoint_directory or "", **variables}

    def _build_briefing(self, watcher: AttemptWatcher) -> Briefing:
        own, loaded = watcher.plan, watcher.loaded
        briefing = Briefing(
            self._config.job_uid,
            injects_resume=self._injects_resume,
            program_checksum=self._config.program_checksum,
            digests=watcher.restored_digests,
        )
        if loaded is None:
            return briefing
        remote, pending = loaded.list_remote(), tuple[str, ...]()
        if own is not None:
            remote += own.list_remote()
            if self._deferred:
                pending = own.list_checkpoint_paths()
        return dataclasses.replace(
            briefing,
            stages=loaded.stages,
            remote_files=tuple(dict.fromkeys(remote)),
            automatic_directory=loaded.root if loaded.part.is_automatic else None,
            pending_directories=pending,
        )

    def handle_rank_failed(self) -> None:
        if (watcher := self._watcher) is not None:
            watcher.has_failed_rank = True

    def handle_ranks_exited(self, ending: Ending) -> None:
        """Request a last scan of the directory."""
        if (watcher := self._watcher) is not None:
            watcher.handle_ranks_exited(ending)

    def describe_use(self) -> CheckpointUse:
        watcher = self._watcher
        if watcher is None:
            return CheckpointUse(problem=self._error)
        return replace(
            watcher.use,
            findings=(*watcher.use.findings, *(self._room_findings or ())),
            newest=watcher.newest,
            problem=self._error,
        )

    # --- Uploads ---

    def list_uploaded(self) -> set[CheckpointId]:
        return set(self._inventory.complete) - set(self._inventory.pending)

    def list_pending(self) -> list[CheckpointId]:
        """Return the checkpoints to upload: first those that other pods have begun, and otherwise the newest first."""
        begun = (self._inventory.preferred, self._announcer.incoming.uploading)
        return sorted(self._inventory.pending, key=lambda checkpoint: (checkpoint in begun, checkpoint), reverse=True)

    def is_settled(self) -> bool:
        watcher = self._watcher
        if watcher is None or not watcher.has_started:
            return True
        # Other pods wait for the last announcement before they finish.
        is_announced = self._announcer.is_published or not watcher.succeeded
        return watcher.is_final and is_announced

    @contextmanager
    def open_upload(
        self, checkpoint: CheckpointId, context: UploadContext, is_needed: Callable[[], bool]
    ) -> Iterator[Sequence[Shard]]:
        """Provide this pod's share of a staged checkpoint as one archive, and mark it as uploaded if the block succeeds."""
        self._inventory.uploading = checkpoint
        staged = self._inventory.pending.get(checkpoint)
        if staged is None:
            yield ()
            return
        volume, record = staged
        share = select_share(record.part, self._slot)
        references = self._choose_references(volume, share, context)
        archive = ArchiveReader(
            share, lambda name: (volume.get_staged_path(checkpoint, name), record.staged[name]), is_needed, references
        )
        required = {reference.checkpoint for reference in references.values()}
        if share.fallback is not None:
            required.add(share.fallback)
        shard = ShardRecord(
            rank=self._slot,
            world_size=context.shard_count,
            checkpoint=checkpoint,
            size_bytes=archive.size_bytes,
            crc32s=(),
            requires=tuple(sorted(required)),
        )
        try:
            yield [Shard(shard, archive)]
        except FileChangedError as error:
            self.abandon(checkpoint)
            raise SourceDamagedError(f"{error} changed before it was uploaded") from error
        except TransferCanceledError:
            self.abandon(checkpoint)
            raise
        with self._access_volume():
            if checkpoint in volume.list_parts():
                volume.mark_uploaded(checkpoint, self._slot)
            self._inventory.refresh((), self._slot)

    def _choose_references(self, volume: Volume, share: Part, context: UploadContext) -> dict[str, Reference]:
        """Find the large carried files that the store already has. The choice is kept, since a retry must write the same."""
        large = {name for name in share.carried if share.files[name].size_bytes >= MIN_REFERENCE_BYTES}
        if not large:
            return {}
        file = volume.get_upload_file(share.checkpoint, f"references-{self._slot}")
        with watch_volume(volume.root), suppress(FileNotFoundError, msgspec.DecodeError):
            return msgspec.json.decode(file.read_bytes(), type=dict[str, Reference])
        references = self._find_stored_files(share, large, context)
        with watch_volume(volume.root):
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(msgspec.json.encode(references))
        return references

    def _find_stored_files(self, share: Part, names: Iterable[str], context: UploadContext) -> dict[str, Reference]:
        """Return the places of those files that this pod's archive of the previous committed checkpoint has unchanged."""
        assert self._repository is not None
        committed = filter(context.is_on_lineage, self._repository.list_checkpoints())
        earlier = [checkpoint for checkpoint in committed if checkpoint < share.checkpoint]
        try:
            manifest = self._repository.get_manifest(max(earlier))
            index = read_index(self._repository.open_reader(manifest), self._slot)
            retained = {manifest.checkpoint, *manifest.shards[self._slot].requires}
        except (ValueError, IndexError, DamagedCheckpointError, ObjectNotFoundError):
            return {}  # There is no such checkpoint, or it has no usable archive of this slot.
        stored_names = {Path(index.part.root, name): name for name in index.part.files}
        references = {}
        for name in names:
            stored_name = stored_names.get(Path(share.root, name))
            if stored_name is None or index.part.files[stored_name] != share.files[name]:
                continue
            place = index.locate(stored_name, self._slot)
            if place.checkpoint in retained:
                references[name] = place
        return references

    def abandon(self, checkpoint: CheckpointId) -> None:
        """Stop offering the checkpoint for a restore, because the pods could not get each other's files."""
        with self._access_volume():
            if (staged := self._inventory.get(checkpoint)) is not None:
                staged.volume.discard(checkpoint)
            self._inventory.refresh((), self._slot)

    def get_outputs(self) -> SourceOutputs:
        watcher = self._last_started
        if watcher is None:
            return SourceOutputs({}, frozenset())
        return SourceOutputs(watcher.outputs, frozenset(volume.root for volume in watcher.volumes))


def _pause(watcher: AttemptWatcher | None, *, scan_seconds: float) -> None:
    """Wait until the next scan is due, or until a process begins to wait for one."""
    shortest, longest = POLL_SECONDS
    next_at = time.monotonic() + min(longest, shortest + 5 * scan_seconds)
    while time.monotonic() < next_at:
        time.sleep(REQUEST_POLL_SECONDS)
        if watcher is not None and watcher.has_new_request():
            return
