"""Restores a checkpoint in all pods together. The pods meet over their connections, and never wait for a file.

1. All pods are ready to serve their parts.
2. Each reads the indexes, opens the directories, and tells the others how it was left.
3. Each looks for the others' probes, and all learn who shares a volume.
4. The first pod of each volume undoes saves. All pods on it then write their share of the files, and wait for each
   other.

If the pods cannot meet, each only adds the files that it lacks, and the script runs.

Every file comes from the first place that has it: this pod, a peer or the store. An automatic save goes to a directory
of the agent while the ranks start, and the script's directory gets its *base*, which is the newest own checkpoint
before it.
"""

import dataclasses
import logging
import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from ciuic.ipc.checkpoint_directory import BatchDigest
from ciuic.ipc.save_requests import POOL_DIR
from ciuic.protocol.units import format_bytes
from ciuic_agent.automatic_saves.storage import INCOMING_DIR, RESTORED_DIR, AutomaticSaveStorage
from ciuic_agent.checkpoints.source import RestoreRefusedError
from ciuic_agent.peers.group import PodGroup
from ciuic_agent.peers.parts import BUSY_PEER_SECONDS, Holders, PartReader
from ciuic_agent.saves import rules
from ciuic_agent.saves.confinement import PathSigner, confine_plan, keep_existing_files
from ciuic_agent.saves.disk import Disk
from ciuic_agent.saves.patterns import Declarations, is_pointer, is_within_any
from ciuic_agent.saves.plan import RestorePlan, build_plan, open_stored, place_files
from ciuic_agent.saves.relocation import relocate_stored
from ciuic_agent.saves.restore import Outcome, Preparer, describe_leftovers
from ciuic_agent.saves.staging import StagingArea
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId, is_on_lineage
from ciuic_api.wire.messages import Directive, Finding
from ciuic_store.backends.base import ObjectNotFoundError, StoreError, StoreUnreachableError
from ciuic_store.backends.transfers import run_concurrently
from ciuic_store.file_tier import FileTier
from ciuic_store.locations import Fetcher
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.parts import NO_CHECKPOINT, CheckpointPart, FileRole
from ciuic_store.repository import CheckpointRepository
from ciuic_store.tiers import list_missing
from ciuic_store.volume_watch import watch_volume

logger = logging.getLogger(__name__)

MEETING_SECONDS = 30.0
"""All pods get the order to start at once, so only a network that blocks them makes this expire."""
RESTORE_SECONDS = 6 * 3600.0

Value = TypeVar("Value")


class _Places(NamedTuple):
    fetcher: Fetcher
    owners: PartReader
    replicas: PartReader

    def close(self) -> None:
        self.owners.close()
        self.replicas.close()


class Preparation:
    """The restore of one attempt in one pod. After an error, `run` continues where it has stopped."""

    def __init__(
        self,
        config: AgentConfig,
        directive: Directive,
        disk: Disk,
        staging: StagingArea,
        storage: AutomaticSaveStorage,
        group: PodGroup,
        repository: CheckpointRepository | None,
        is_needed: Callable[[], bool],
    ) -> None:
        self._config = config
        self.directive = directive
        self.disk = disk
        self.staging = staging
        self._group = group
        self._repository = repository
        self._is_needed = is_needed
        self.plan: RestorePlan | None = None
        self.preparer = Preparer(disk, staging, directive.attempt, None)
        self.outcome: Outcome | None = None
        self.deferred: list[str] = []
        """The files of the script's own last save that are fetched once the ranks train, or wait for them."""
        self.marks: tuple[str, ...] = ()
        self.automatic: RestorePlan | None = None
        self.base: CheckpointId | None = None
        """The script's own checkpoint that was restored, or that should have been."""
        self.is_fetching = False
        """Whether the files of the automatic save have yet to be put in place."""
        self.findings: list[Finding] = []
        self._storage = storage
        self._listeners = group.listeners
        self._places: dict[CheckpointId, _Places] = {}
        storage.delete(INCOMING_DIR, POOL_DIR, RESTORED_DIR)
        storage.sweep()
        group.begin_attempt(directive.attempt, directive.slot)
        disk.forget_probes()
        for root in disk.list_roots():
            shutil.rmtree(disk.get_own_dir(root) / "fetched", ignore_errors=True)
        staging.discard(lambda checkpoint: not is_on_lineage(checkpoint, directive.attempt, directive.lineage))

    def run(self, *, may_defer: bool) -> None:
        """Prepare the directories for the directive's checkpoint. Raises the errors of `CheckpointSource.prepare`."""
        self._gather("ready", True, timeout_seconds=MEETING_SECONDS)
        wanted = self.directive.restore
        if wanted is None or not wanted.is_automatic:
            self.base = wanted.checkpoint if wanted else None
            self._restore(self.base)
            return
        automatic = self.automatic or self.plan_automatic_save(wanted.checkpoint)
        self.base = wanted.base or automatic.part.base
        try:
            if self.base != wanted.base:
                raise DamagedCheckpointError("it is neither in the store nor in every pod")
            self._restore(self.base, may_defer=may_defer)
        except (DamagedCheckpointError, ObjectNotFoundError, StoreUnreachableError) as error:
            if len(automatic.stages) > 1:  # The base has the earlier stages.
                raise
            cause = (
                f"The automatic save {wanted.checkpoint.step} was restored without the script's own last checkpoint, so"
                f" a new pod lacks the older checkpoints, such as the best one: {error!s:.200}."
            )
            logger.warning("%s", cause)
            self.findings = [Finding(cause, "If the script needs them, restart the job once they are available.")]
            self._prepare_directories(None, keeps_files=True)

    def _restore(self, checkpoint: CheckpointId | None, *, may_defer: bool = False) -> None:
        if checkpoint is None:
            self._prepare_directories(None)
            return
        with closing(self._open(checkpoint)) as places:
            self._prepare_directories(places.fetcher, may_defer=may_defer)

    def _prepare_directories(
        self, fetcher: Fetcher | None, *, may_defer: bool = False, keeps_files: bool = False
    ) -> None:
        disk = self.disk
        slot = self.directive.slot
        automatic = self.automatic
        plan = self._open_directories(fetcher)
        declarations = Declarations(self._config.checkpoint_pattern, self._config.completion_marker, disk.journal.roots)
        own = describe_leftovers(disk, declarations, self.directive, plan.checkpoint if plan else None)
        if self._config.nodes > 1:
            own = replace(own, probe=disk.create_probe())
        pods = self._gather("leftovers", own) or [own]
        probes = tuple(pod.probe for pod in pods)
        volumes = self._gather("volumes", disk.find_volume(probes) if disk.root and len(pods) > 1 else slot)
        members = rules.list_members(volumes, slot) if volumes else (slot,)
        neighbors = [pods[member] for member in members] if volumes else [own]

        if not keeps_files:
            plan = self._add_updates(plan, members, has_survived=any(pod.has_survived for pod in neighbors))
        is_unloaded = automatic is not None and len(automatic.stages) == 1 and not self._config.resume_args
        if plan is not None and is_unloaded:
            plan = plan.skip_foreign_state()
        self.plan, self.preparer = plan, Preparer(disk, self.staging, self.directive.attempt, plan)
        self.marks = tuple(
            dict.fromkeys(mark for item in (*pods, *(plan.parts.values() if plan else ())) for mark in item.marks)
        )

        if keeps_files or not disk.base or slot != members[0]:
            self.outcome = Outcome()
        elif not volumes or rules.UNKNOWN_VOLUME in volumes:
            self.outcome = self.preparer.list_missing()
        elif self.outcome is None:
            self.outcome = self.preparer.undo(neighbors, has_other_disks=len(members) < self._config.nodes)
        self.outcome = (self._gather("undone", self.outcome, members) or [self.outcome])[0]
        self.deferred = []
        if plan is not None:
            self._write_share(plan, self.outcome, members, may_defer=may_defer and is_unloaded and len(members) == 1)
        self._gather("written", True, members)
        if not keeps_files:
            self.preparer.finish(neighbors)
        disk.journal.marks = self.marks

    def _gather(
        self, name: str, value: Value, slots: Sequence[int] = (), timeout_seconds: float = RESTORE_SECONDS
    ) -> list[Value] | None:
        with watch_volume(None):
            return self._group.gather(name, value, slots or range(self._config.nodes), self._is_needed, timeout_seconds)

    def _open(self, checkpoint: CheckpointId) -> _Places:
        """Return the places of each part: this pod or the part's own, the next pod, which may have a replica, and the
        store."""
        if self._listeners != self._group.listeners:  # A restarted operator learns the addresses one by one.
            self._listeners = self._group.listeners
            self._places = {}
        if checkpoint not in self._places:
            own = self.directive.slot
            nodes = self._config.nodes
            peers = {
                slot: self._listeners.get(slot) for slot in range(nodes) if slot != own and not self._group.has_failed
            }
            owners = self._connect(checkpoint, {**peers, own: self.staging, **self._find_tiers(checkpoint)})
            is_replicated = checkpoint != self.base and self._config.memory_peers > 0
            replicas = self._connect(checkpoint, {(slot - 1) % nodes: peers[slot] for slot in peers if is_replicated})
            fetcher = Fetcher(
                owners.locate,
                replicas.locate,
                *open_stored(self._repository, checkpoint, self._is_needed, self._config.project),
            )
            self._places[checkpoint] = _Places(fetcher, owners, replicas)
        return self._places[checkpoint]

    def _connect(self, checkpoint: CheckpointId, holders: Holders) -> PartReader:
        return PartReader(checkpoint, holders, self.directive.token, self._is_needed, retry_seconds=BUSY_PEER_SECONDS)

    def _find_tiers(self, checkpoint: CheckpointId) -> dict[int, FileTier]:
        tiers = self._storage.get_all_tiers(self.directive.slot)
        return {slot: tiers[slot] for slot in tiers.keys() - list_missing(tiers, checkpoint)}

    def confine(self, plan: RestorePlan, *, is_automatic: bool = False) -> RestorePlan:
        """Check a plan against the directories of this job. See `confine_plan`."""
        project = self._config.project
        signer = PathSigner(self.directive.path_key, project)
        declared = filter(None, [self._config.checkpoint_directory, project])
        known = [*self.disk.list_roots(), *map(os.path.realpath, declared)]
        plan = confine_plan(plan, signer, known, is_automatic=is_automatic)
        if project and not is_automatic:
            return keep_existing_files(plan, signer, self.staging.list_saved_paths())
        return plan

    def _open_directories(self, fetcher: Fetcher | None) -> RestorePlan | None:
        disk = self.disk
        if self._config.checkpoint_directory:
            disk.open(self._config.checkpoint_directory)
            if disk.host.creates_directories:
                Path(disk.root).mkdir(parents=True, exist_ok=True)  # The script may have deleted it.
        if fetcher is None:
            return None
        plan = self.confine(build_plan(self._config, fetcher, fetcher.read_parts(), self.directive.slot))
        self._watch(plan)
        is_stored = any(entry.extents for entry in plan.part.files.values())
        if self._repository is not None and is_stored and not disk.journal.attempt and not self.staging.parts:
            writer = self._repository.find_writer(plan.part.checkpoint)
            # An earlier job of this run may have used the volume.
            if writer != self._config.job_uid and not disk.is_empty(disk.home):
                disk.load_journal(writer)
        return plan

    def _watch(self, plan: RestorePlan) -> None:
        stage_directories = plan.list_stage_directories()
        directories = [*stage_directories, *plan.list_other_roots()]
        if plan.root != plan.workspace or plan.part.has_directory:
            directories.append(plan.root)
        for directory in directories:
            self.disk.open(directory, is_stage=directory in stage_directories)
        self.disk.add_written([*plan.saves, *plan.files])

    def _add_updates(
        self, plan: RestorePlan | None, members: tuple[int, ...], *, has_survived: bool
    ) -> RestorePlan | None:
        """Plan the restore for all pods on the volume. A new disk also gets what was stored since the checkpoint."""
        disk = self.disk
        slot = self.directive.slot
        parts = plan.parts if plan else {}
        fetcher = plan.fetcher if plan else Fetcher()
        slots = set()
        if not has_survived:
            slots = {0, *members}
        elif disk.workspace and not disk.restored_marker.exists():
            slots = {0, slot}
        updates = self._read_updates(sorted(slots), plan.part if plan else None, fetcher)
        if not parts and not updates:
            return None
        for writer, update in updates.items():
            updates[writer] = self._merge_update(update, parts.get(writer), has_survived=has_survived)
        if plan is None or updates or len(members) > 1:
            plan = self.confine(build_plan(self._config, fetcher, parts, slot, members=members, updates=updates))
            self._watch(plan)
        saved = [name for part in parts.values() for name, entry in part.files.items() if entry.role is FileRole.SAVE]
        has_deleted_save = bool(saved) and not any(name in part.files for part in plan.parts.values() for name in saved)
        return dataclasses.replace(plan, has_deleted_save=has_deleted_save).yield_to_upload(disk.inputs)

    def _read_updates(
        self, slots: Sequence[int], saved: CheckpointPart | None, fetcher: Fetcher
    ) -> dict[int, CheckpointPart]:
        size = (self._config.nodes, self._config.nodes * self._config.ranks_per_node)
        if self._repository is None or (saved is not None and (saved.nodes, saved.world_size) != size):
            return {}
        token = saved.token if saved else NO_CHECKPOINT
        read = partial(
            self._repository.open_update, token=token, run_start=self.directive.run_start, is_needed=self._is_needed
        )
        updates = {}
        for slot, location in zip(slots, run_concurrently(read, slots), strict=True):
            if location is None or (location.part.nodes, location.part.world_size) != size:
                continue
            location = relocate_stored(location, self._config.project)
            part = location.part
            if saved is None and not part.has_directory and part.workspace != self.disk.workspace:
                logger.warning("the files of %r are not restored, because the job works elsewhere now", part.workspace)
                continue
            fetcher.add_update(slot, location)
            updates[slot] = part
        return updates

    def _merge_update(
        self, update: CheckpointPart, saved: CheckpointPart | None, *, has_survived: bool
    ) -> CheckpointPart:
        """Return the files that a new disk gets from a pod's update and from its part of the checkpoint.

        These are those of the update, unless the save must be exactly that of the checkpoint. An adapter loads it by
        its name, and the pods that have kept their disks go back to it.
        """
        files = dict(update.files)
        if saved is None:
            files = {name: files[name] for name in files if not is_within_any(update.get_path(name), update.unused)}
        elif has_survived:
            files = {name: files[name] for name in files if self.disk.is_apart(update.get_path(name))}
            files |= {
                name: entry for name, entry in saved.files.items() if not self.disk.is_apart(saved.get_path(name))
            }
        elif saved.stages or len(saved.slots) < saved.nodes:
            for name, entry in saved.files.items():
                is_present = name in files and (entry.role.is_saved or is_pointer(name))
                if entry.role is FileRole.SAVE or is_present:
                    files[name] = entry
        return replace(update, files=files)

    def _write_share(self, plan: RestorePlan, outcome: Outcome, members: tuple[int, ...], *, may_defer: bool) -> None:
        """Write the outdated files of this pod's own part, and a share of those whose pod is on another volume."""
        slot = self.directive.slot
        share = self.preparer.list_lost_workspace()
        for path in filter(plan.files.__contains__, map(self.disk.expand, outcome.outdated)):
            writer = plan.files[path].slot
            if slot != (writer if writer in members else members[writer % len(members)]):
                continue
            is_deferred = may_defer and plan.is_deferrable(path)
            if (is_deferred or plan.is_large_older_save(path)) and not os.path.lexists(path):
                Path(path).parent.mkdir(parents=True, exist_ok=True)
                self.preparer.unfetched.add(path)
                if is_deferred:
                    self.deferred.append(path)
            else:
                share.append(path)
        self.preparer.write(share)

        # With its part, this pod needs no store for the next restart.
        part = plan.parts.get(slot)
        is_as_saved = part is not None and (part.root, part.slots, part.nodes) == (
            plan.root,
            members,
            self._config.nodes,
        )
        if part is not None and is_as_saved and plan.checkpoint not in (None, *self.staging.parts):
            self.staging.add(part, is_stored=True)

    def read_next_batches(self, part: CheckpointPart) -> tuple[BatchDigest, ...]:
        """Return the batches that followed a save in this slot.

        There are none if neither the disk nor the store has them.
        """
        batches = self.disk.journal.list_next_batches(part)
        if not batches and self._repository is not None:
            with suppress(StoreError, DamagedCheckpointError):
                return self._repository.read_next_batches(part.checkpoint, self.directive.slot)
        return batches

    # --- The directory of an automatic save ---

    def plan_automatic_save(self, checkpoint: CheckpointId) -> RestorePlan:
        """Read the indexes, and choose a directory with room for the files.

        Only this precedes the start of the ranks.
        """
        slot = self.directive.slot
        with closing(self._open(checkpoint)) as places:
            parts = places.fetcher.read_parts()
        if not all(part.is_automatic and part.stages for part in parts.values()):
            raise DamagedCheckpointError("its parts belong to different saves")
        draft = build_plan(self._config, places.fetcher, parts, slot, root="/")
        own = self._find_tiers(checkpoint).get(slot)
        size_bytes = sum(file.entry.version.size_bytes for file in draft.files.values() if not file.is_remote)
        root = self._storage.create_restored_dir(size_bytes, own.get_files_dir(checkpoint) if own else None)
        if root is None:
            raise RestoreRefusedError(
                f"neither the memory nor the disk has room for the automatic save {checkpoint.step}"
                f" ({format_bytes(size_bytes)}); give the pod more of either, or choose an older checkpoint with"
                " `kubectl deepseek restart --from-step`"
            )
        self.automatic = self.confine(
            build_plan(self._config, places.fetcher, parts, slot, root=str(root)), is_automatic=True
        )
        self.is_fetching = True
        return self.automatic

    def fetch_automatic_save(self) -> None:
        """Verify and link the files that this pod has, and fetch the others.

        A new pod keeps its part for the next failure.
        """
        plan = self.automatic
        slot = self.directive.slot
        assert plan is not None
        checkpoint = plan.part.checkpoint
        files = dict(plan.files)
        tiers = self._find_tiers(checkpoint)
        for writer, tier in tiers.items():
            tier.verify(
                checkpoint, [file.name for file in files.values() if file.slot == writer and not file.is_remote]
            )
        origin = "this pod" if slot in tiers else "the store"
        with closing(self._open(checkpoint)) as places:
            if slot not in tiers and slot in places.replicas.summaries:
                tiers = tiers | self._storage.get_tiers(slot)
                origin = "a peer"
                places.replicas.copy(slot, tiers[slot])
            for path, file in plan.files.items():
                if file.slot in tiers:
                    files[path] = replace(file, copy=tiers[file.slot].get_files_dir(checkpoint) / file.name)
            place_files(dataclasses.replace(plan, files=files))
        size = format_bytes(sum(file.entry.version.size_bytes for file in files.values() if not file.is_remote))
        logger.info("restored the automatic save %s (%s) from %s to %s", checkpoint, size, origin, plan.root)
        self.is_fetching = False
