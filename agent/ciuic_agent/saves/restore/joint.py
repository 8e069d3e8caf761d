"""Restores a checkpoint in all pods together. The pods meet over their connections, and never wait for a file.

1. All pods are ready to serve their parts.
2. Each reads the indexes, opens the directories, and tells the others how it was left.
3. Each looks for the others' probes, and all learn who shares a volume. Unless a disk was lost, the pods on other disks
   fetch what has changed in pod 0 since the checkpoint.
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
from ciuic.protocol.records import CheckpointId, Finding
from ciuic.protocol.units import format_bytes
from ciuic_agent.automatic_saves.storage import INCOMING_DIR, RESTORED_DIR, AutomaticSaveStorage
from ciuic_agent.checkpoints.source import RestoreRefusedError
from ciuic_agent.peers.group import PodGroup
from ciuic_agent.peers.parts import BUSY_PEER_SECONDS, Holders, PartReader
from ciuic_agent.saves import states
from ciuic_agent.saves.disk import UNKNOWN_VOLUME, Disk, list_members
from ciuic_agent.saves.patterns import (
    Declarations,
    find_container,
    is_pointer,
    is_within_any,
    list_ancestors,
    name_files,
)
from ciuic_agent.saves.restore.confinement import PathSigner, confine_plan, keep_existing_files
from ciuic_agent.saves.restore.plan import RestorePlan, build_plan, create_files, open_stored, place_files
from ciuic_agent.saves.restore.preparer import Leftovers, Outcome, Preparer, describe_leftovers
from ciuic_agent.saves.restore.relocation import relocate_stored
from ciuic_agent.saves.staging import FINAL_UPDATE, StagingArea
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import is_on_lineage
from ciuic_api.wire.messages import Directive
from ciuic_store.backends.base import ObjectNotFoundError, StoreError, StoreUnreachableError
from ciuic_store.backends.transfers import run_concurrently
from ciuic_store.file_tier import FileTier
from ciuic_store.locations import Fetcher
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.omissions import Cause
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


class JointRestore:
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
        self.suspect = ""
        self._storage = storage
        self._listeners = group.listeners
        self._places: dict[CheckpointId, _Places] = {}
        storage.delete(INCOMING_DIR, POOL_DIR, RESTORED_DIR)
        storage.sweep()
        group.begin_attempt(directive.attempt, directive.slot)
        disk.forget_probes()
        for directory in (disk.scratch_dir, *map(disk.get_own_dir, disk.list_roots())):
            shutil.rmtree(directory / "fetched", ignore_errors=True)
        staging.discard(lambda checkpoint: not is_on_lineage(checkpoint, directive.attempt, directive.lineage))

    def run(self, *, may_defer: bool, suspect: str = "") -> None:
        """Prepare the directories for the directive's checkpoint. Raises the errors of `CheckpointSource.prepare`.

        `suspect` is the token of a checkpoint with which the script has failed in this pod before its first step.
        """
        self.suspect = suspect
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
        fetcher = plan.fetcher if plan else Fetcher()
        updates = {}
        if not own.has_survived and not keeps_files:
            updates = self._read_updates([slot], plan.part if plan else None, fetcher)
            own = replace(own, final_attempt=updates[slot].final_attempt if updates else 0)
        if (final := self.staging.final_update) is not None:
            token = plan.part.token if plan else NO_CHECKPOINT
            own = replace(own, serves_final_update=final.part.token == token and not keeps_files)
        if self._config.nodes > 1:
            own = replace(own, probe=disk.create_probe())
        pods = self._gather("leftovers", own) or [own]
        probes = tuple(pod.probe for pod in pods)
        volumes = self._gather("volumes", disk.find_volume(probes) if disk.root and len(pods) > 1 else slot)
        members = list_members(volumes, slot) if volumes else (slot,)
        neighbors = [pods[member] for member in members] if volumes else [own]
        final_attempts = {pod.final_attempt for pod in pods}
        has_final_files = len(pods) == self._config.nodes and len(final_attempts) == 1 and final_attempts != {0}
        has_lost_other_disk = len(members) < self._config.nodes and not has_final_files
        has_survived = any(pod.has_survived for pod in neighbors)
        has_only_workspace = plan is None and bool(disk.workspace) and len(pods) == self._config.nodes
        first_pod = pods[0] if has_final_files or has_only_workspace else None

        if not keeps_files:
            updates = self._collect_updates(plan, fetcher, updates, members, first_pod, has_survived=has_survived)
            plan = self._add_updates(plan, fetcher, updates, members, has_survived, has_lost_other_disk)
        is_unloaded = automatic is not None and len(automatic.stages) == 1 and not self._config.resume_args
        if plan is not None and is_unloaded:
            plan = plan.skip_foreign_state()
        if plan is not None:
            plan = self._leave_out_files(plan)
        self.marks = tuple(
            dict.fromkeys(mark for item in (*pods, *(plan.parts.values() if plan else ())) for mark in item.marks)
        )
        plan, self.automatic = (item and item.add_marks(self.marks) for item in (plan, automatic))
        self.plan, self.preparer = plan, Preparer(disk, self.staging, self.directive.attempt, plan)

        if first_pod is not None and first_pod.serves_final_update:
            self._fetch_from_first_pod(members)

        if keeps_files or not disk.base or slot != members[0]:
            self.outcome = Outcome()
        elif not volumes or UNKNOWN_VOLUME in volumes:
            self.outcome = self.preparer.list_missing()
        elif self.outcome is None:
            self.outcome = self.preparer.undo(
                neighbors, has_lost_other_disk=has_lost_other_disk, has_first_pod=0 in members
            )
        self.outcome = (self._gather("undone", self.outcome, members) or [self.outcome])[0]
        self.deferred = []
        if plan is not None:
            may_defer = may_defer and is_unloaded and len(members) == 1
            self._write_share(plan, self.outcome, members, may_defer=may_defer, has_survived=has_survived)
        self._gather("written", True, members)
        if not keeps_files:
            self.preparer.finish(neighbors, self.outcome, own.final_attempt)
        disk.journal.marks = self.marks

    def _leave_out_files(self, plan: RestorePlan) -> RestorePlan:
        """Withhold the early files of a suspect checkpoint, and name the files that the script starts without."""
        withheld = plan.list_early_files() if plan.part.token == self.suspect else []
        self.findings = []
        if withheld:
            Preparer(self.disk, self.staging, self.directive.attempt, plan).withhold(withheld)
            cause = (
                f"The script starts without {name_files(withheld)}. It has failed with these files from before its"
                " first step, perhaps because the data beside them was too large to be kept."
            )
            self.findings.append(Finding(cause, "If it cannot create them again, put its data on a volume."))
        delayed = [path for path in plan.list_omitted(Cause.DELAYED) if not self.disk.is_persistent(path)]
        if delayed and self.disk.is_new:
            cause = f"A new pod lacks the newest files in {name_files(delayed)}, which had yet to be uploaded."
            self.findings.append(Finding(cause, "If a resume needs them, write them in the same step as the save."))
        if plan.unsigned:
            cause = f"{name_files(plan.unsigned)} is not restored, because it comes from another namespace or cluster."
            self.findings.append(Finding(cause, "If the script needs it, download it and add it to the job."))
        files = {path: plan.files[path] for path in plan.files.keys() - withheld}
        return dataclasses.replace(plan, files=files) if withheld else plan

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
            writer = self._repository.catalog.find_writer(plan.part.checkpoint)
            # An earlier job of this run may have used the volume.
            if writer != self._config.job_uid and not disk.is_empty(disk.home):
                disk.load_journal(writer)
        return plan

    def _watch(self, plan: RestorePlan) -> None:
        stage_directories = plan.list_stage_directories()
        directories = [*stage_directories, *plan.list_other_roots()]
        if plan.root != plan.workspace or plan.part.has_directory:
            directories.append(plan.root)
        with_data = list_ancestors(plan.list_omitted(Cause.DATA))  # The script is going to download it again.
        for directory in directories:
            self.disk.open(directory, is_stage=directory in stage_directories and directory not in with_data)
        self.disk.places.update(plan.places)
        self.disk.add_written([*plan.saves, *(path for path, file in plan.files.items() if not file.entry.is_found)])

    def _collect_updates(
        self,
        plan: RestorePlan | None,
        fetcher: Fetcher,
        own: dict[int, CheckpointPart],
        members: tuple[int, ...],
        first_pod: Leftovers | None,
        *,
        has_survived: bool,
    ) -> dict[int, CheckpointPart]:
        """Return the updates that this pod needs by slot. `first_pod` is None if all go back to the checkpoint.

        A new disk needs those of its pods and of pod 0. One that has survived needs that of pod 0 for its copies.
        """
        slots = set()
        if not has_survived:
            slots = {0, *members}
        elif self.preparer.has_new_workspace:
            slots = {0, self.directive.slot}
        updates = {slot: own[slot] for slot in slots & own.keys()}
        if not slots and self.disk.is_new and (plan or self.automatic) and not self.disk.is_persistent("/"):
            with suppress(StoreUnreachableError):  # The volume has the checkpoint, which may need nothing else.
                updates = self._read_updates(sorted({0, self.directive.slot}), plan.part if plan else None, fetcher)
        if first_pod is not None and 0 not in members and (plan is not None or self.disk.workspace):
            if first_pod.serves_final_update:
                holders = {0: self._listeners.get(0)}
                location = self._connect(FINAL_UPDATE, holders).locate(0)
                fetcher.add_update(0, location)
                updates[0] = replace(location.part, checkpoint=plan.part.checkpoint if plan else CheckpointId(0, 0))
            elif first_pod.has_survived and plan is not None:  # Nothing has changed since the checkpoint.
                slots.discard(0)
            else:
                slots.add(0)
        return updates | self._read_updates(sorted(slots - updates.keys()), plan.part if plan else None, fetcher)

    def _fetch_from_first_pod(self, members: tuple[int, ...]) -> None:
        """Fetch what only the final update of pod 0 has. Its script must not start and change those files meanwhile."""
        if self.plan is not None and 0 not in members and self.directive.slot == members[0]:
            self.preparer.fetch_changed_copies()
        self._gather("copied", True)

    def _add_updates(
        self,
        plan: RestorePlan | None,
        fetcher: Fetcher,
        updates: dict[int, CheckpointPart],
        members: tuple[int, ...],
        has_survived: bool,
        has_lost_disk: bool,
    ) -> RestorePlan | None:
        """Plan the restore for all pods on the volume, with what was stored since the checkpoint."""
        disk = self.disk
        slot = self.directive.slot
        parts = plan.parts if plan else {}
        if not parts and not updates:
            return None
        for writer, update in updates.items():
            is_kept = has_survived and (writer in members or has_lost_disk)
            updates[writer] = self._merge_update(update, parts.get(writer), is_kept=is_kept, goes_back=has_lost_disk)
        if plan is None or updates or len(members) > 1:
            plan = self.confine(build_plan(self._config, fetcher, parts, slot, members=members, updates=updates))
            self._watch(plan)
        first_volume = parts.keys() & parts[0].slots if parts else ()
        saved = [
            name for slot in first_volume for name, item in parts[slot].files.items() if item.role is FileRole.SAVE
        ]
        remaining = (plan.parts[slot].files for slot in first_volume)
        has_deleted_save = bool(saved) and not any(name in files for files in remaining for name in saved)
        plan = plan.separate_databases(disk.owned - disk.journal.copies.keys())
        return dataclasses.replace(plan, has_deleted_save=has_deleted_save).yield_to_upload(disk.inputs)

    def _read_updates(
        self, slots: Sequence[int], saved: CheckpointPart | None, fetcher: Fetcher
    ) -> dict[int, CheckpointPart]:
        size = (self._config.nodes, self._config.nodes * self._config.ranks_per_node)
        if self._repository is None or (saved is not None and (saved.nodes, saved.world_size) != size):
            return {}
        token = saved.token if saved else NO_CHECKPOINT
        read = partial(
            self._repository.updates.open_update,
            token=token,
            run_start=self.directive.run_start,
            is_needed=self._is_needed,
        )
        updates = {}
        for slot, location in zip(slots, run_concurrently(read, slots), strict=True):
            if location is None or (location.part.nodes, location.part.world_size) != size:
                continue
            location = relocate_stored(location, self._config.project)
            part = location.part
            if not part.root:  # It has only found files, which need a checkpoint.
                continue
            if saved is None and not part.has_directory and part.workspace != self.disk.workspace:
                logger.warning("the files of %r are not restored, because the job works elsewhere now", part.workspace)
                continue
            fetcher.add_update(slot, location)
            updates[slot] = part
        return updates

    def _merge_update(
        self, update: CheckpointPart, saved: CheckpointPart | None, *, is_kept: bool, goes_back: bool
    ) -> CheckpointPart:
        """Return the files that a disk gets from a pod's update and from its part of the checkpoint.

        These are those of the update, unless the save must be exactly that of the checkpoint. An adapter loads it by
        its name, and all pods go back to it after the loss of a disk. With `is_kept`, only the workspace is new.
        """
        files = dict(update.files)
        if saved is None:
            files = {name: files[name] for name in files if not is_within_any(update.get_path(name), update.unused)}
            if self.automatic is None:  # Without a checkpoint, a new pod starts clean.
                files = {name: entry for name, entry in files.items() if not entry.is_found}
                update = replace(update, places=None)
        elif is_kept:
            files = {name: files[name] for name in files if self._is_apart(update, name)}
            files |= {name: entry for name, entry in saved.files.items() if not self._is_apart(saved, name)}
        elif saved.stages or goes_back:
            for name, entry in saved.files.items():
                is_present = name in files and (entry.role.is_saved or is_pointer(name))
                is_log = name in files and files[name].role is FileRole.LOG
                if (entry.role is FileRole.SAVE or is_present) and not is_log:
                    files[name] = entry
        return replace(update, files=files)

    def _is_apart(self, part: CheckpointPart, name: str) -> bool:
        return part.is_outside(name) or self.disk.is_apart(part.get_path(name))

    def _write_share(
        self, plan: RestorePlan, outcome: Outcome, members: tuple[int, ...], *, may_defer: bool, has_survived: bool
    ) -> None:
        """Write the outdated files of this pod's own part, and a share of those whose pod is on another volume."""
        slot = self.directive.slot
        disk = self.disk
        directories = {}
        for path, mode in plan.directories.items():
            if disk.is_apart(path):
                is_needed = disk.is_new if disk.is_outside(path) else self.preparer.has_new_workspace
            else:
                is_needed = slot == members[0] and not has_survived and not outcome.obstacles
            if is_needed:
                directories[path] = mode
        share, replaced = self.preparer.prepare_new_workspace()
        outside, replaced_outside = self.preparer.prepare_places()
        share += outside
        replaced |= replaced_outside
        replaced |= {disk.expand(name): move for name, move in outcome.replaced.items()}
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
        if has_survived and 0 not in members:  # A script may expect the directories beside the files of pod 0.
            beside = list_ancestors(path for path in share if not os.path.lexists(path.rpartition("/")[0]))
            new = {directory for directory in beside if not os.path.lexists(directory)}
            directories |= {path: mode for path, mode in plan.directories.items() if find_container(path, new)}
        self.preparer.write(share, replaced, directories)
        self._write_states(plan)

        # With its part, this pod needs no store for the next restart.
        part = plan.parts.get(slot)
        is_as_saved = part is not None and (part.root, part.slots, part.nodes) == (
            plan.root,
            members,
            self._config.nodes,
        )
        if part is not None and is_as_saved and plan.checkpoint not in (None, *self.staging.parts):
            self.staging.add(part, is_stored=True)

    def _write_states(self, plan: RestorePlan) -> None:
        """Give the hook its files, and hold this pod's own for the next restart and the later stages' checkpoints."""
        files = {}
        for name, file in plan.states.items():
            path = states.get_path(self.disk, name)
            path.unlink(missing_ok=True)
            files[path] = replace(file, copy=self.staging.find_copy(name, file.entry))
        create_files(files, plan.fetcher, may_link=True)
        self.staging.hold_states(plan.list_own_states())

    def read_next_batches(self, part: CheckpointPart) -> tuple[BatchDigest, ...]:
        """Return the batches that followed a save in this slot.

        There are none if neither the disk nor the store has them.
        """
        batches = self.disk.journal.list_next_batches(part)
        if not batches and self._repository is not None:
            with suppress(StoreError, DamagedCheckpointError):
                return self._repository.reader.read_next_batches(part.checkpoint, self.directive.slot)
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
