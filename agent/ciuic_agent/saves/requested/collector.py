"""Takes the automatic saves of one attempt from the ranks, and tells them where to write the next.

See docs/design/scripts.md. An automatic save is a snapshot with one shard per pod. Replication, selection, the upload
before a stop and the handoff to a spare therefore work as for the snapshots of the built-in trainer.

Lifecycle of an automatic save:

1. While `storage` has room, the orders name a directory. The ranks write to it, and report when all ranks have
   finished.
2. A thread computes the checksums of this pod's files and renames them into its tier. Only then can the next save
   begin.
3. The next pod copies the files. The store gets them only if the operator asks, because pods are about to be deleted.
4. While the ranks start, a restore gathers the files that they load in a directory of the agent, until training has
   continued. The script's own directory is restored to the *base*, which is its newest own checkpoint before the
   automatic save.

Invariants:

- Nothing here writes to the script's directory, and no error of an automatic save stops the ranks.
- No ID belongs to two saves. An own save of the same step gets the next number, and an automatic save with that number
  is dropped.
"""

import logging
import shutil
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from ciuic.ipc.attempt_directory import read_instruction
from ciuic.ipc.checkpoint_directory import Briefing, TrainingStage
from ciuic.ipc.save_requests import POOL_DIR, AutomaticSave, SaverState
from ciuic.protocol.records import CheckpointId, Finding
from ciuic_agent.automatic_saves.storage import INCOMING_DIR, RESTORED_DIR, AutomaticSaveStorage
from ciuic_agent.ranks.ray_cluster import has_ray_node
from ciuic_agent.saves.attempt import Attempt
from ciuic_agent.saves.processes import ProcessObserver
from ciuic_agent.saves.requested.requests import SaveRequester, read_savers
from ciuic_agent.saves.restore.confinement import PathSigner
from ciuic_agent.saves.restore.observer import limit_digests
from ciuic_agent.threads import Worker
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_store.parts import CheckpointPart, FileChangedError, FileEntry, FileRole, SaveKind, list_versions
from ciuic_store.snapshots.memory_tier import MemoryTierError
from ciuic_store.tiers import discard_parts, list_snapshots

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.25
MAX_REMEMBERED_STEPS = 1024
RAY_ON_SEVERAL_PODS = Finding(
    cause="Automatic saves are not available for a Ray job with several pods.", remedy="Save often in the script."
)


class Collector:
    """A thread that runs from the start of the ranks until it has taken their last save."""

    def __init__(
        self,
        config: AgentConfig,
        attempt: Attempt,
        attempt_dir: Path,
        storage: AutomaticSaveStorage,
        requester: SaveRequester,
        on_saved: Callable[[], None],
    ) -> None:
        """Prepare to collect the automatic saves of one attempt.

        `on_saved` is called in the thread when there is a new part for the peer.
        """
        self._config = config
        self._attempt = attempt
        self._directory = attempt_dir
        self._storage = storage
        self._requester = requester
        self._on_saved = on_saved
        self._restore = attempt.restore
        self._watcher = attempt.watcher
        restored = self._restore.automatic
        self._restored_step = restored.part.checkpoint.step if restored else -1
        self._has_restored_files = restored is not None
        self._steps: list[int] = []
        """The steps of the newest automatic saves that have been taken from the ranks."""
        self._error: Finding | None = None
        self.is_final = False
        self.worker = Worker("automatic saves", self._poll_until_final)

    def _poll_until_final(self) -> None:
        while not self.is_final:
            has_exited = self._watcher.ending is not None
            try:
                self._poll(has_exited=has_exited)
            finally:
                self.is_final = has_exited
            if not has_exited:
                self.worker.sleep(POLL_SECONDS)

    def _poll(self, *, has_exited: bool) -> None:
        states = [record.saver for record in read_savers(self._directory)]
        if not states and not has_exited and self._is_unused():
            if self._config.save_overhead_fraction:  # A later stage of the script may make automatic saves.
                self._storage.record_peak()
            return
        saves = {state.automatic.step: state.automatic for state in states if state.automatic}  # All ranks report each.
        new_steps = sorted(saves.keys() - self._steps)
        is_fetching = self._restore.is_fetching
        if self._has_restored_files and not is_fetching and (new_steps or has_exited or self._has_loaded()):
            self._storage.delete(RESTORED_DIR)
            self._has_restored_files = False
        for step in new_steps:
            self._steps = [*self._steps, step][-MAX_REMEMBERED_STEPS:]
            self._take(saves[step])
        self.discard_unneeded()
        self._storage.sweep()
        if has_exited:
            self._requester.automatic_directory = None
            self._storage.delete(INCOMING_DIR, POOL_DIR)
        elif self._config.save_overhead_fraction and not is_fetching:  # A fetched part must stay where it is.
            self._storage.yield_to_job()
            place = self._choose_place(states)
            self._requester.automatic_directory = place if isinstance(place, Path) else None
            self._requester.automatic_obstacle = place if isinstance(place, Finding) else self._error

    def _is_unused(self) -> bool:
        """Return whether nothing is to be taken, freed or withdrawn, as beside a plain loop."""
        requester = self._requester
        has_orders = requester.automatic_directory is not None or requester.automatic_obstacle is not None
        return not has_orders and not self._has_restored_files and self._storage.is_empty()

    def discard_unneeded(self) -> None:
        """Discard the automatic saves whose ID an own save has, and those that a finished loop's stored save has
        replaced.

        A script often needs the most memory after its loop, to merge or export its model.
        """
        activity = self._watcher.activity
        stored = self._watcher.orders.stored
        own = self._restore.staging.parts
        has_finished = bool(activity.stages) and not activity.is_stage_running and not self._has_restored_files
        safe_step = stored.step if stored is not None and has_finished else -1
        tiers = self._storage.get_all_tiers(self._watcher.slot)
        if discard_parts(tiers, lambda item: item not in own and item.step > safe_step) and has_finished:
            self._storage.delete(POOL_DIR)
            logger.info("freed the automatic saves, because the training has finished and its last save is safe")

    def _choose_place(self, states: Sequence[SaverState]) -> Path | Finding | None:
        """Return the directory for the next automatic save, the reason why there is none, or None if it must wait."""
        estimates = [state.estimated_bytes for state in states if state.estimated_bytes is not None]
        if not estimates:
            return None
        if self._config.nodes > 1 and has_ray_node(self._directory):
            return RAY_ON_SEVERAL_PODS
        if self._storage.uploading in list_snapshots(self._storage.get_tiers(self._watcher.slot))[1:]:
            return None  # A save would replace the part that is being uploaded.
        return self._storage.choose_incoming_dir(max(0, sum(estimates)), has_own_save=self._restore.staging.has_saved)

    def _has_loaded(self) -> bool:
        """Return whether the framework has begun its loop and made a step. A step alone may be part of the loading."""
        evidence = self._attempt.use.resume
        return evidence is not None and evidence.has_continued and bool(evidence.first_steps)

    def _take(self, save: AutomaticSave) -> None:
        """Move a finished save into this pod's tier. An error is reported, and only loses this save."""
        directory = Path(save.directory)
        if not self._storage.is_incoming(directory):
            return
        try:
            if self._restored_step < save.step < 2**62:  # A restarted script may repeat an earlier stage.
                self._storage.add_part(self._describe(save))
                self._error = None
                self._on_saved()
        except (MemoryTierError, FileChangedError, OSError, ValueError) as error:
            logger.warning("cannot keep the automatic save of step %s: %s", save.step, error)
            cause = f"The agent could not keep the last automatic save: {error!s:.200}."
            self._error = Finding(cause=cause, remedy="See the log of the pod.")
        finally:
            shutil.rmtree(directory, ignore_errors=True)

    def _describe(self, save: AutomaticSave) -> CheckpointPart:
        """Return the signed record of this pod's part of a save.

        Raises ValueError if the save could not be restored.
        """
        attempt_dir = self._directory
        directive = self._restore.directive
        root = Path(save.directory).resolve()
        name = Path(save.path).resolve().relative_to(root)
        briefing = read_instruction(attempt_dir, Briefing)
        processes = ProcessObserver(attempt_dir, self._config.ranks_per_node)
        processes.refresh()
        restored_stages = briefing.stages if briefing else ()
        digests = [other.digest for other in _read_reported(attempt_dir) if other.step == save.step and other.digest]
        part = CheckpointPart(
            checkpoint=CheckpointId(save.step, directive.attempt),
            root=str(root),
            name=str(name),
            slots=(directive.slot,),
            token=f"automatic-{save.step}",
            kind=SaveKind.FRAMEWORK,
            nodes=self._config.nodes,
            files={file: FileEntry(version, FileRole.SAVE, save.step) for file, version in list_versions(root).items()},
            world_size=self._config.nodes * self._config.ranks_per_node,
            prefers_newest=processes.uses_ray,
            stages=_list_stages([*restored_stages, *processes.list_stages()], save, str(root / name)),
            is_confirmed=True,
            saved_step=save.step,
            digests=limit_digests(replace(digest, step=save.step) for digest in digests),
            is_automatic=True,
            is_rank_local=save.is_rank_local,
            base=max(self._restore.staging.parts, default=self._restore.base),
        )
        return PathSigner(directive.path_key, self._config.project).sign_part(part)

    def has_step(self, step: int) -> bool:
        """Return whether an automatic save has a step. Ranks report one before they begin a later save of their own."""
        reported = [save.step for save in _read_reported(self._directory)]
        return step in (*reported, *self._steps, self._restored_step)


def _read_reported(attempt_dir: Path) -> list[AutomaticSave]:
    """Return the last automatic save of each process that has made one."""
    return [record.saver.automatic for record in read_savers(attempt_dir) if record.saver.automatic]


def _list_stages(known: Sequence[TrainingStage], save: AutomaticSave, path: str) -> tuple[TrainingStage, ...]:
    """Return the stages up to that of a save.

    Only that one has a checkpoint, because the base has those of the others.
    """
    stages = {stage.identity: replace(stage, checkpoint=None, step=stage.offset, defect=None) for stage in known}
    if save.stage not in stages:
        raise ValueError("it belongs to no training stage")
    current = replace(stages.pop(save.stage), checkpoint=path, step=save.step)
    earlier = [stage for stage in stages.values() if stage.offset < current.offset]
    return (*sorted(earlier, key=lambda stage: stage.offset), current)
