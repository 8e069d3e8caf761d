"""The checkpoint source of a script: automatic saves in tiers, and its own saves in its directories. See docs/design/scripts.md.

An automatic save is a snapshot with one shard per pod. Replication, selection, the upload before a stop and the handoff to a spare
therefore work as for the snapshots of the built-in trainer.

Lifecycle of an automatic save:

1. While `storage` has room, the orders name a directory. The ranks write to it, and report when all ranks have finished.
2. A thread computes the checksums of this pod's files and renames them into its tier. Only then can the next save begin.
3. The next pod copies the files. The store gets them only if the operator asks, because pods are about to be deleted.
4. While the ranks start, a restore gathers the files that they load in a directory of the agent, until training has continued. The
   script's own directory is restored to the *base*, which is its newest own checkpoint before the automatic save.

Invariants:

- Nothing here writes to the script's directory, and no error of an automatic save stops the ranks.
- No ID belongs to two saves. An own save of the same step gets the next number, and an automatic save with that number is dropped.
- The script's own saves are uploaded first, because a commit supersedes all older checkpoints that are still waiting.
"""

import logging
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import msgspec

from ciuic.ipc.attempt_directory import Fact, read_instruction
from ciuic.ipc.checkpoint_directory import Briefing, TrainingStage
from ciuic.ipc.save_requests import AutomaticSave, SaverState
from ciuic_agent.automatic_saves.restore import plan_restore
from ciuic_agent.automatic_saves.storage import AutomaticSaveStorage
from ciuic_agent.checkpoints.source import (
    CheckpointSource,
    Ending,
    SourceOutputs,
    Upload,
    UploadContext,
)
from ciuic_agent.peers.group import PodGroup
from ciuic_agent.ranks.ray_cluster import has_ray_node
from ciuic_agent.saves.confinement import PathSigner
from ciuic_agent.saves.plan import RestoredAutomaticSave
from ciuic_agent.saves.preparation import Preparation
from ciuic_agent.saves.processes import ProcessObserver
from ciuic_agent.saves.requests import SaveRequester, read_savers
from ciuic_agent.saves.resume import limit_digests
from ciuic_agent.saves.source import DirectorySaves
from ciuic_agent.threads import Worker
from ciuic_api.names import SPARE
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import CheckpointUse, Directive, Finding
from ciuic_store.backends.base import ObjectNotFoundError, StoreUnreachableError
from ciuic_store.chunks import ChunkWriter
from ciuic_store.file_tier import FileTier
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.parts import FileChangedError, FileEntry, Part, Role, SaveKind, list_versions
from ciuic_store.repository import CheckpointRepository
from ciuic_store.snapshots.memory_tier import MemoryTierError
from ciuic_store.tiers import PartHolder, Shard, Tiers, discard_parts, list_snapshots

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.25
OWN_SAVE = -1
"""The number of the upload of a save that the script has made itself."""
MAX_REMEMBERED_STEPS = 1024
OWN_SAVE_WAIT_SECONDS = 5.0
"""A pod that has a newer save waits this long for the others to find it, before it uploads an older automatic one."""
RAY_ON_SEVERAL_PODS = Finding(
    cause="Automatic saves are not available for a Ray job with several pods.", remedy="Save often in the script."
)


@dataclass
class _Attempt:
    """The state of one attempt in this pod, from the end of its restore."""

    number: int
    slot: int
    restored_step: int
    base: CheckpointId | None
    """The script's own checkpoint that was restored, or that should have been."""
    signer: PathSigner
    finding: Finding | None = None
    is_fetching: bool = False
    """Whether the files of the restored automatic save have yet to be put in place."""
    has_restored_files: bool = False
    directory: Path | None = None
    """The directory with the ranks' records, once they have been started."""
    steps: list[int] = field(default_factory=list)
    """The steps of the newest automatic saves that have been taken from the ranks."""
    error: Finding | None = None
    has_exited: bool = False
    is_final: bool = False

    @property
    def may_save(self) -> bool:
        """Whether the ranks have been started, and their last save has yet to be taken."""
        return self.directory is not None and not self.is_final


class ScriptSource(CheckpointSource):
    """Combines the automatic saves, which are in the tiers of the base class, with the script's own `DirectorySaves`."""

    has_bounded_backlog = False

    def __init__(
        self,
        config: AgentConfig,
        repository: CheckpointRepository | None,
        storage: AutomaticSaveStorage,
        requester: SaveRequester,
        group: PodGroup,
        *,
        get_slot: Callable[[], int],
        on_saved: Callable[[], None],
    ) -> None:
        """Create the source. `on_saved` is called in a worker thread when there is a new part for the peer."""
        super().__init__(self._find_tiers, self._find_replica_tiers)
        self._config = config
        self._repository = repository
        self._storage = storage
        self._requester = requester
        self._get_slot = get_slot
        self._on_saved = on_saved
        self._own = DirectorySaves(config, repository, group, self._has_automatic_save)
        self._lock = threading.Lock()
        """Guards the files that the ranks have written. The event loop never takes it."""
        self._attempt: _Attempt | None = None
        self._restored: tuple[int, RestoredAutomaticSave] | None = None
        """The attempt and the result of the last restore, which a repeated `prepare` reuses."""
        self._uploading: CheckpointId | None = None
        self._writers: dict[Upload, ChunkWriter] = {}
        self._deferred_upload: tuple[CheckpointId, float] | None = None
        self._worker = Worker("automatic saves", self._poll_forever)

    def start(self, on_work: Callable[[], None]) -> None:
        self._own.on_work = on_work
        self._worker.start()

    def _find_tiers(self) -> Tiers:
        slot = self._get_slot()
        if slot == SPARE:
            return {}
        return self._storage.get_tiers(slot)

    def _find_replica_tiers(self) -> Tiers:
        slot = self._get_slot()
        if slot == SPARE or not self._config.memory_peers:
            return {}
        return self._storage.get_replica_tiers((slot - 1) % self._config.nodes)

    # --- Taking saves from the ranks ---

    def _poll_forever(self) -> None:
        while True:
            with self._lock:
                attempt = self._attempt
                if attempt is not None and attempt.may_save:
                    self._poll(attempt)
            self._worker.sleep(POLL_SECONDS)

    def _poll(self, attempt: _Attempt) -> None:
        """Take the automatic saves that the ranks have reported, and tell them where to write the next one."""
        directory, has_exited = attempt.directory, attempt.has_exited
        assert directory is not None
        states = [record.saver for record in read_savers(directory)]
        reported = [state.automatic for state in states if state.automatic]
        try:
            saves = {save for save in reported if save.step not in attempt.steps}
            if attempt.has_restored_files and (saves or has_exited or self._has_loaded()):
                self._storage.delete_restored()
                attempt.has_restored_files = False
            for save in sorted(saves, key=lambda save: save.step):
                if save.step not in attempt.steps:  # Each rank reports the same save.
                    attempt.steps = [*attempt.steps, save.step][-MAX_REMEMBERED_STEPS:]
                    self._take(attempt, directory, save)
            self._drop_collisions()
            self._storage.sweep()
        finally:
            attempt.is_final = has_exited
        if has_exited:
            self._storage.delete_incoming()
        elif self._config.save_overhead_fraction and not attempt.is_fetching:  # A fetched part must stay where it is.
            self._storage.yield_to_job()
            place = self._choose_place(directory, states)
            self._requester.automatic_directory = place if isinstance(place, Path) else None
            self._requester.automatic_obstacle = place if isinstance(place, Finding) else attempt.error

    def _choose_place(self, attempt_dir: Path, states: Sequence[SaverState]) -> Path | Finding | None:
        """Return the directory for the next automatic save, the reason why there is none, or None if it must wait."""
        estimates = [state.estimated_bytes for state in states if state.estimated_bytes is not None]
        if not estimates:
            return None
        if self._config.nodes > 1 and has_ray_node(attempt_dir):
            return RAY_ON_SEVERAL_PODS
        if self._uploading in list_snapshots(self._get_tiers())[1:]:
            return None  # A save would replace the part that is being uploaded.
        return self._storage.choose_incoming_dir(max(0, sum(estimates)), has_own_save=bool(self._own.list_local()))

    def _has_loaded(self) -> bool:
        """Return whether the framework has begun its loop and made a step. A step alone may be part of the loading."""
        evidence = self._own.describe_use().resume
        return evidence is not None and evidence.has_continued and bool(evidence.first_steps)

    def _take(self, attempt: _Attempt, attempt_dir: Path, save: AutomaticSave) -> None:
        """Move a finished save into this pod's tier. An error is reported, and only loses this save."""
        directory = Path(save.directory)
        if not self._storage.is_incoming(directory):
            return
        try:
            if attempt.restored_step < save.step < 2**62:  # A restarted script may repeat an earlier stage.
                self._storage.add_part(self._describe(attempt, attempt_dir, save))
                attempt.error = None
                self._on_saved()
        except (MemoryTierError, FileChangedError, OSError, ValueError) as error:
            logger.warning("cannot keep the automatic save of step %s: %s", save.step, error)
            cause = f"The agent could not keep the last automatic save: {error!s:.200}."
            attempt.error = Finding(cause=cause, remedy="See the log of the pod.")
        finally:
            shutil.rmtree(directory, ignore_errors=True)

    def _describe(self, attempt: _Attempt, attempt_dir: Path, save: AutomaticSave) -> Part:
        """Return the signed record of this pod's part of a save. Raises ValueError if the save could not be restored."""
        root = Path(save.directory).resolve()
        name = Path(save.path).resolve().relative_to(root)
        briefing = read_instruction(attempt_dir, Briefing)
        processes = ProcessObserver(attempt_dir, self._config.ranks_per_node)
        processes.refresh()
        restored_stages = briefing.stages if briefing else ()
        digests = [other.digest for other in _read_reported(attempt_dir) if other.step == save.step and other.digest]
        part = Part(
            checkpoint=CheckpointId(save.step, attempt.number),
            root=str(root),
            name=str(name),
            slots=(attempt.slot,),
            token=f"automatic-{save.step}",
            kind=SaveKind.FRAMEWORK,
            nodes=self._config.nodes,
            files={file: FileEntry(version, Role.SAVE, save.step) for file, version in list_versions(root).items()},
            world_size=self._config.nodes * self._config.ranks_per_node,
            prefers_newest=processes.uses_ray,
            stages=_list_stages([*restored_stages, *processes.list_stages()], save, str(root / name)),
            is_confirmed=True,
            saved_step=save.step,
            digests=limit_digests(replace(digest, step=save.step) for digest in digests),
            is_automatic=True,
            is_rank_local=save.is_rank_local,
            base=next(iter(self._own.list_local()), attempt.base),
        )
        return attempt.signer.sign_part(part)

    def _has_automatic_save(self, step: int) -> bool:
        """Ranks report an automatic save before they begin a later one of their own, so all pods give the same answer."""
        attempt = self._attempt
        if attempt is None or attempt.directory is None:
            return False
        reported = [save.step for save in _read_reported(attempt.directory)]
        return step in (*reported, *attempt.steps, attempt.restored_step)

    def _drop_collisions(self) -> None:
        """Discard the automatic saves whose ID one of the script's own saves has."""
        own = set(self._own.list_local())
        for tiers in (self._get_tiers(), self._get_replica_tiers()):
            discard_parts(tiers, lambda checkpoint: checkpoint not in own)

    def _finish_attempt(self) -> None:
        """Take the last save of the previous attempt."""
        with self._lock:
            attempt = self._attempt
            if attempt is not None and attempt.may_save:
                attempt.has_exited = True
                try:
                    self._poll(attempt)
                except Exception:  # It must not hide the script's own checkpoints.
                    logger.exception("cannot take the last automatic save")
            self._requester.automatic_directory = None

    # --- Attempts ---

    def list_local(self) -> tuple[CheckpointId, ...]:
        return tuple(sorted({*self._own.list_local(), *list_snapshots(self._get_tiers())}, reverse=True))

    def list_automatic_saves(self) -> tuple[CheckpointId, ...]:
        return tuple(
            sorted({*list_snapshots(self._get_tiers()), *list_snapshots(self._get_replica_tiers())}, reverse=True)
        )

    def verify(self, directive: Directive) -> tuple[CheckpointId, ...]:
        """The checksums of an automatic save are verified while it is restored."""
        self._finish_attempt()
        self._own.verify(directive)
        self._drop_collisions()
        return self.list_local()

    def prepare(self, directive: Directive, is_needed: Callable[[], bool]) -> None:
        """Restore the checkpoint that the operator has selected: one of the script's own, an automatic save or none."""
        self._finish_attempt()
        self._storage.delete_incoming()
        self._storage.sweep()
        preparation, wanted = self._own.begin_preparation(directive, is_needed), directive.restore
        if wanted is not None and wanted.is_automatic:
            self._attempt = self._prepare_automatic_save(
                preparation, directive, wanted.checkpoint, wanted.base, is_needed
            )
            return
        self._storage.delete_restored()
        checkpoint = wanted.checkpoint if wanted else None
        self._own.prepare(preparation, checkpoint)
        self._attempt = _Attempt(directive.attempt, directive.slot, -1, checkpoint, PathSigner(directive.path_key))

    def _prepare_automatic_save(
        self,
        preparation: Preparation,
        directive: Directive,
        checkpoint: CheckpointId,
        base: CheckpointId | None,
        is_needed: Callable[[], bool],
    ) -> _Attempt:
        """Plan the restore of an automatic save, and restore its base. Only an earlier stage makes the base indispensable."""
        if self._restored is None or self._restored[0] != directive.attempt:
            confine = partial(preparation.confine, is_automatic=True)
            restored = plan_restore(self._config, self._storage, directive, self._repository, is_needed, confine)
            self._restored = directive.attempt, restored
        automatic = self._restored[1]
        part = automatic.plan.part
        attempt = _Attempt(
            directive.attempt,
            directive.slot,
            checkpoint.step,
            base or part.base,
            PathSigner(directive.path_key),
            is_fetching=True,
        )
        needs_base = any(stage.checkpoint is None for stage in automatic.plan.stages)  # It has the earlier stages.
        try:
            if base is None and part.base is not None:
                raise DamagedCheckpointError("it is neither in the store nor in every pod")
            self._own.prepare(preparation, base, automatic)
        except (DamagedCheckpointError, ObjectNotFoundError, StoreUnreachableError) as error:
            if needs_base:
                raise
            cause = (
                f"The automatic save {checkpoint.step} was restored without the script's own last checkpoint, so a"
                f" new pod lacks the older checkpoints, such as the best one: {error!s:.200}."
            )
            logger.warning("%s", cause)
            attempt.finding = Finding(
                cause=cause, remedy="If the script needs them, restart the job once they are available."
            )
            self._own.prepare(preparation, None, replace(automatic, keeps_directories=True))
        return attempt

    def complete_restore(self, checkpoint: CheckpointId, attempt: int) -> None:
        """Fetch the files of an automatic save while the ranks initialize. They wait for the fact to be cleared."""
        current = self._attempt
        if current is None or not current.is_fetching or self._restored is None:
            return
        self._restored[1].fetch()
        current.is_fetching, current.has_restored_files = False, True
        if current.directory is not None:
            Fact.PENDING_AUTOMATIC_SAVE.clear(current.directory)

    def is_loading(self) -> bool:
        return (own := self._own.attempt) is not None and own.is_loading

    def is_prepared(self, attempt: int) -> bool:
        return self._own.attempt is not None and self._attempt is not None and self._attempt.number == attempt

    def handle_ranks_starting(self, attempt_dir: Path) -> Mapping[str, str]:
        assert self._attempt is not None and self._own.attempt is not None
        environ = self._own.attempt.start(attempt_dir)
        self._own.last_started = self._own.attempt
        # In this order, either this thread or the one of `complete_restore` clears the fact.
        Fact.PENDING_AUTOMATIC_SAVE.record(attempt_dir)
        self._attempt.directory = attempt_dir
        if not self._attempt.is_fetching:
            Fact.PENDING_AUTOMATIC_SAVE.clear(attempt_dir)
        return environ

    def handle_rank_failed(self) -> None:
        if (own := self._own.attempt) is not None:
            own.watcher.has_failed_rank = True

    def handle_ranks_exited(self, ending: Ending) -> None:
        if (own := self._own.attempt) is not None:
            own.handle_ranks_exited(ending)
        if (attempt := self._attempt) is not None and not attempt.has_exited:
            attempt.has_exited = True
            self._worker.wake()

    def describe_use(self) -> CheckpointUse:
        use, attempt = self._own.describe_use(), self._attempt
        if attempt is None or attempt.finding is None:
            return use
        return msgspec.structs.replace(use, findings=(*use.findings, attempt.finding))

    # --- Uploads ---

    def count_shards(self, nodes: int, ranks_per_node: int) -> int:
        return nodes

    def count_uploads(self) -> int:
        return 1

    def follow(self, context: UploadContext) -> set[CheckpointId]:
        return super().follow(context) | self._own.holdings.stored.keys()

    def list_pending(self) -> list[Upload]:
        own = [Upload(checkpoint, OWN_SAVE) for checkpoint in self._own.list_pending()]
        return own + super().list_pending()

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

    def is_settled(self) -> bool:
        attempt = self._attempt
        return self._own.is_settled() and (attempt is None or not attempt.may_save)

    @contextmanager
    def open_upload(
        self, upload: Upload, context: UploadContext, is_needed: Callable[[], bool]
    ) -> Iterator[Sequence[Shard]]:
        if upload.number == OWN_SAVE:
            with self._own.open_upload(upload.checkpoint, is_needed) as shards:
                yield shards
            return
        self._uploading = upload.checkpoint
        try:
            with super().open_upload(upload, context, is_needed) as shards:
                yield [self._upload_files(upload, is_needed)] if shards else ()
        finally:
            self._uploading = None

    def _upload_files(self, upload: Upload, is_needed: Callable[[], bool]) -> Shard:
        """Upload the files of an automatic save, and return its index. A retry continues with the same writer."""
        tier = self._upload_tiers[upload.number]
        assert self._repository is not None and isinstance(tier, FileTier)
        self._writers = {
            key: writer for key, writer in self._writers.copy().items() if key.checkpoint == upload.checkpoint
        }
        writer = self._writers.setdefault(upload, ChunkWriter(self._repository))
        return writer.upload(tier.open(upload.checkpoint), is_needed).build_shard(upload.number)

    def has_last_update(self) -> bool:
        return (own := self._own.last_started) is not None and own.has_last_update

    def upload_update(self, is_needed: Callable[[], bool]) -> bool:
        return self._own.upload_update(is_needed)

    def find_saved(self, checkpoint: CheckpointId) -> PartHolder | None:
        return self._own.holdings if checkpoint in self._own.holdings.parts else None

    def abandon(self, checkpoint: CheckpointId) -> None:
        self._own.abandon(checkpoint)

    def get_outputs(self) -> SourceOutputs:
        own = self._own.last_started
        return own.outputs if own else super().get_outputs()


def _read_reported(attempt_dir: Path) -> list[AutomaticSave]:
    """Return the last automatic save of each process that has made one."""
    return [record.saver.automatic for record in read_savers(attempt_dir) if record.saver.automatic]


def _list_stages(known: Sequence[TrainingStage], save: AutomaticSave, path: str) -> tuple[TrainingStage, ...]:
    """Return the stages up to that of a save. Only that one has a checkpoint, because the base has those of the others."""
    stages = {stage.identity: replace(stage, checkpoint=None, step=stage.offset) for stage in known}
    if save.stage not in stages:
        raise ValueError("it belongs to no training stage")
    current = replace(stages.pop(save.stage), checkpoint=path, step=save.step)
    earlier = [stage for stage in stages.values() if stage.offset < current.offset]
    return (*sorted(earlier, key=lambda stage: stage.offset), current)
