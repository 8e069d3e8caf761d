"""Gathers the files of an automatic save that this pod's ranks load, in a directory of the agent.

The pod's own files are verified where they are, and linked. The others come from the pods that hold them, or from the store
if a part is in no pod. A new pod keeps its own part, so that a second failure does not fetch it again. Only the indexes are
read before the ranks start.
"""

import logging
import shutil
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from ciuic.protocol.units import format_bytes
from ciuic_agent.automatic_saves.storage import AutomaticSaveStorage
from ciuic_agent.checkpoints.source import RestoreRefusedError
from ciuic_agent.directories import restore_plan
from ciuic_agent.directories.restore_plan import Downloader, RestoredAutomaticSave, RestorePlan
from ciuic_agent.peers.parts import Holders, PartReader
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import Directive, Listener, Restore, Tier
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.tiers import PartTier, list_missing, list_snapshots

logger = logging.getLogger(__name__)

BUSY_PEER_SECONDS = 20.0
"""All pods may need the files of one, which refuses connections beyond a limit. A read is repeated for this long."""


def plan_restore(
    config: AgentConfig,
    storage: AutomaticSaveStorage,
    directive: Directive,
    downloader: Downloader,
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
    parts = PartReader(checkpoint, holders, directive.token, downloader.is_needed, retry_seconds=BUSY_PEER_SECONDS)
    with closing(parts):
        is_in_pods = all(holder.tier is not Tier.STORE for holder in wanted.holders)
        if is_in_pods:
            downloader.readers[checkpoint] = parts.open(holders)
        indexes = downloader.read_indexes(checkpoint)
    if not all(index.part.is_automatic and index.part.checkpoint == checkpoint for index in indexes):
        raise DamagedCheckpointError("its parts belong to different saves")
    is_here = holders.get(slot) is own

    # The size of the files decides on their directory, so a first plan only measures them.
    draft = restore_plan.plan_automatic_save(config, downloader, checkpoint, slot, "/")
    size_bytes = sum(file.version.size_bytes for file in draft.files.values() if file.is_needed)
    own_dir = own.get_files_dir(checkpoint) if is_here else None
    root = storage.create_restored_dir(size_bytes, own_dir)
    if root is None:
        raise RestoreRefusedError(
            f"neither the memory nor the disk has room for the automatic save {checkpoint.step}"
            f" ({format_bytes(size_bytes)}); give the pod more of either, or choose an older checkpoint with"
            " `kubectl deepseek restart --from-step`"
        )
    plan = confine(restore_plan.plan_automatic_save(config, downloader, checkpoint, slot, str(root)))

    def fetch() -> None:
        shutil.rmtree(root, ignore_errors=True)  # An earlier try may have been interrupted.
        root.mkdir()
        with closing(parts):
            if is_here:
                own.verify(checkpoint)
            elif is_in_pods and list_missing({slot: own}, checkpoint):
                own.receive(downloader.open(checkpoint), slot, persist=parts.summaries[slot].persist)
            local_plan = plan
            if is_here or is_in_pods:
                local_plan = _use_own_files(plan, own.get_files_dir(checkpoint))
            restore_plan.place_files(local_plan, downloader)
        if is_here:
            origin = "this pod"
        elif is_in_pods:
            origin = "a peer"
        else:
            origin = "the store"
        logger.info(
            "restored the automatic save %s (%s) from %s to %s", checkpoint, format_bytes(size_bytes), origin, root
        )

    return RestoredAutomaticSave(plan, downloader, fetch)


def _use_own_files(plan: RestorePlan, own_dir: Path) -> RestorePlan:
    """Return a plan that takes this pod's own files from its tier instead of downloading them."""
    files = dict(plan.files)
    for path, file in plan.files.items():
        if file.is_own:
            files[path] = replace(file, copy=own_dir / Path(path).relative_to(plan.root))
    return replace(plan, files=files)


def _locate_parts(wanted: Restore, storage: AutomaticSaveStorage, own_slot: int) -> Holders:
    """Return the place of each slot's part. A tier of this pod is preferred to the pod that the operator has named."""
    holders: dict[int, PartTier | Listener | None] = {slot: item.listener for slot, item in enumerate(wanted.holders)}
    for tiers in (storage.get_replica_tiers((own_slot - 1) % storage.nodes), storage.get_tiers(own_slot)):
        if wanted.checkpoint in list_snapshots(tiers):
            holders.update(tiers)
    return holders
