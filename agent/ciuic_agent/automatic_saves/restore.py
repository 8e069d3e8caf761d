"""Gathers the files of an automatic save that this pod's ranks load, in a directory of the agent.

Files in this pod are verified where they are, and linked. The others come from the pods that hold them, or from the store
if a part is in no pod. A new pod keeps its own part, so that a second failure does not fetch it again. Only the indexes are
read before the ranks start.
"""

import logging
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace

import msgspec

from ciuic.protocol.units import format_bytes
from ciuic_agent.automatic_saves.storage import AutomaticSaveStorage
from ciuic_agent.checkpoints.source import RestoreRefusedError
from ciuic_agent.peers.parts import BUSY_PEER_SECONDS, Holders, PartReader
from ciuic_agent.saves.plan import RestoredAutomaticSave, RestorePlan, build_plan, open_stored, place_files
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Directive, Restore, Tier
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.file_tier import FileTier
from ciuic_store.locations import Fetcher
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.tiers import list_missing, list_snapshots

logger = logging.getLogger(__name__)


def plan_restore(
    config: AgentConfig,
    storage: AutomaticSaveStorage,
    directive: Directive,
    repository: CheckpointRepository | None,
    is_needed: Callable[[], bool],
    confine: Callable[[RestorePlan], RestorePlan],
) -> RestoredAutomaticSave:
    """Plan the directive's restore. This and `fetch` raise OSError and the errors of `CheckpointSource.prepare`."""
    wanted, slot = directive.restore, directive.slot
    assert wanted is not None
    if not wanted.holders:  # The operator has not seen this pod's report yet.
        raise StoreUnreachableError("the pods that hold it are not known yet")
    checkpoint, own = wanted.checkpoint, storage.get_tiers(slot)[slot]
    holders = _locate_parts(wanted, storage, slot)
    storage.delete_restored()
    reader = PartReader(checkpoint, holders, directive.token, is_needed, retry_seconds=BUSY_PEER_SECONDS)
    fetcher = Fetcher(reader.locate, *open_stored(repository, checkpoint, is_needed))
    with closing(reader):
        parts = dict(enumerate(fetcher.read_parts()))
    if not all(part.is_automatic and part.stages for part in parts.values()):
        raise DamagedCheckpointError("its parts belong to different saves")
    is_here, is_in_pods = holders.get(slot) is own, slot in reader.summaries

    # The size of the files decides on their directory, so a first plan only measures them.
    draft = build_plan(config, fetcher, parts, slot, root="/")
    size_bytes = sum(file.entry.version.size_bytes for file in draft.files.values() if file.is_needed)
    own_dir = own.get_files_dir(checkpoint) if is_here else None
    root = storage.create_restored_dir(size_bytes, own_dir)
    if root is None:
        raise RestoreRefusedError(
            f"neither the memory nor the disk has room for the automatic save {checkpoint.step}"
            f" ({format_bytes(size_bytes)}); give the pod more of either, or choose an older checkpoint with"
            " `kubectl deepseek restart --from-step`"
        )
    plan = confine(build_plan(config, fetcher, parts, slot, root=str(root)))

    def fetch() -> None:
        with closing(reader):
            if is_in_pods and list_missing({slot: own}, checkpoint):
                reader.copy(slot, own)
            local = _find_local_tiers(checkpoint, storage, slot)
            for writer, tier in local.items():
                if is_here or tier is not own:  # A part is verified while it is copied.
                    needed = [file.name for file in plan.files.values() if file.slot == writer and file.is_needed]
                    tier.verify(checkpoint, needed)
            place_files(_use_local_files(plan, local))
        if is_here:
            origin = "this pod"
        elif is_in_pods:
            origin = "a peer"
        else:
            origin = "the store"
        logger.info(
            "restored the automatic save %s (%s) from %s to %s", checkpoint, format_bytes(size_bytes), origin, root
        )

    return RestoredAutomaticSave(plan, fetch)


def _use_local_files(plan: RestorePlan, tiers: dict[int, FileTier]) -> RestorePlan:
    """Return a plan that takes files from this pod's tiers instead of downloading them."""
    directories = {slot: tier.get_files_dir(plan.part.checkpoint) for slot, tier in tiers.items()}
    files = dict(plan.files)
    for path, file in plan.files.items():
        if file.slot in directories:
            files[path] = msgspec.structs.replace(file, copy=directories[file.slot] / file.name)
    return replace(plan, files=files)


def _find_local_tiers(checkpoint: CheckpointId, storage: AutomaticSaveStorage, own_slot: int) -> dict[int, FileTier]:
    local: dict[int, FileTier] = {}
    for tiers in (storage.get_replica_tiers((own_slot - 1) % storage.nodes), storage.get_tiers(own_slot)):
        if checkpoint in list_snapshots(tiers):
            local |= tiers
    return local


def _locate_parts(wanted: Restore, storage: AutomaticSaveStorage, own_slot: int) -> Holders:
    """Return the pod that has each slot's part. A tier of this pod is preferred to the one that the operator has named."""
    remote = {slot: item.listener for slot, item in enumerate(wanted.holders) if item.tier is not Tier.STORE}
    return {**remote, **_find_local_tiers(wanted.checkpoint, storage, own_slot)}
