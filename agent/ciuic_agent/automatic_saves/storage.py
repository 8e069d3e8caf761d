"""The places of a pod's automatic saves, which are in memory if they fit and on the local disk otherwise.

Each medium has a directory with these entries:

incoming/            the ranks write the next automatic save here
restored/            the files that the ranks of the current attempt load
own-<slot>/          this pod's parts; see `ciuic_store.file_tier`
replica-<slot>/      the parts of the previous slot
pool/                the links by which the ranks find their files for reuse; see `ciuic.hook.requested_saves.file_pool`

The job has priority. If its own use grows into the margin of a limit, the saves move to the other medium or are
deleted.
"""

import logging
import shutil
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path

from ciuic.ipc.files import list_names
from ciuic.ipc.save_requests import OWN_PREFIX, POOL_DIR
from ciuic.protocol.records import CheckpointId, Finding
from ciuic.protocol.units import format_bytes
from ciuic_agent.automatic_saves.space import Gauge, Medium, count_needed_bytes, count_used_bytes, explain_obstacle
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_store.file_tier import PARTIAL_PREFIX, FileTier
from ciuic_store.parts import CheckpointPart
from ciuic_store.snapshots.memory_tier import MemoryTierFull

logger = logging.getLogger(__name__)

INCOMING_DIR = "incoming"
RESTORED_DIR = "restored"
REPLICA_PREFIX = "replica-"
_ORDERED_RESTART_FILE = "ordered-restart"


def record_ordered_restart(memory_dir: Path) -> None:
    """Tell the agent of the next container that this one did not run out of memory, so that its saves can stay
    there."""
    with suppress(OSError):
        (memory_dir / _ORDERED_RESTART_FILE).touch()


class AutomaticSaveStorage:
    """The event loop may call `get_tiers` and `get_replica_tiers`. The other methods block and are thread-safe."""

    def __init__(self, config: AgentConfig, memory_dir: Path, disk_dir: Path) -> None:
        self.nodes = config.nodes
        self.uploading: CheckpointId | None = None
        """The save that is being uploaded, whose files the ranks must not reuse."""
        self._has_peer = config.memory_peers > 0
        self._roots = {Medium.MEMORY: memory_dir / "automatic-saves", Medium.DISK: disk_dir / "automatic-saves"}
        marker = memory_dir / _ORDERED_RESTART_FILE
        self._gauge = Gauge(config, self._roots, is_restart_ordered=marker.exists())
        with suppress(OSError):
            marker.unlink()
        self._lock = threading.Lock()
        self._tiers: dict[str, FileTier] = {}
        self._leftovers = self._find(f"{PARTIAL_PREFIX}*")
        """The unfinished copies of the previous container."""
        self._estimated_bytes = 0
        self._is_measured = False
        self._medium = Medium.DISK
        """The medium that is tried first. Until the job has trained in this pod, its need for memory is unknown."""

    def get_tiers(self, slot: int) -> dict[int, FileTier]:
        return {slot: self._get_tier(OWN_PREFIX, slot)}

    def get_replica_tiers(self, slot: int) -> dict[int, FileTier]:
        return {slot: self._get_tier(REPLICA_PREFIX, slot)}

    def get_all_tiers(self, slot: int) -> dict[int, FileTier]:
        """Return the tiers of the pod in a slot: its own, and the one for the previous slot's replicas."""
        return self.get_replica_tiers((slot - 1) % self.nodes) | self.get_tiers(slot)

    def _get_tier(self, prefix: str, slot: int) -> FileTier:
        name = f"{prefix}{slot}"
        if name not in self._tiers:
            directories = [root / name for root in self._roots.values()]
            self._tiers.setdefault(name, FileTier(directories, slot, partial(self._find_room, name)))
        return self._tiers[name]

    def delete_other_tiers(self, slot: int) -> None:
        for directory in self._find(f"{OWN_PREFIX}*"):
            if directory.name != f"{OWN_PREFIX}{slot}":
                shutil.rmtree(directory)

    def _find(self, pattern: str) -> list[Path]:
        return [path for root in self._roots.values() for path in root.glob(pattern)]

    # --- Files ---

    def is_empty(self) -> bool:
        """Return whether neither medium has any entry, as in a job that makes no automatic saves."""
        return not any(map(list_names, self._roots.values()))

    def is_incoming(self, directory: Path) -> bool:
        return directory.parent in (root / INCOMING_DIR for root in self._roots.values())

    def add_part(self, part: CheckpointPart) -> None:
        """Keep a save that the ranks have written below `incoming`. Raises FileChangedError or OSError."""
        (slot,) = part.slots
        for path in self._find(f"{POOL_DIR}/*/*"):
            if path.stat().st_nlink == 1:  # This save had no use for it.
                path.unlink()
        self.get_tiers(slot)[slot].add(part, Path(part.root).parents[1] / f"{OWN_PREFIX}{slot}")
        self._is_measured = True

    def create_restored_dir(self, size_bytes: int, own_dir: Path | None) -> Path | None:
        """Return an empty directory for a restore, or None if it fits nowhere.

        Files in `own_dir` need no room beside it.
        """
        needed_bytes = dict.fromkeys((self._medium, _get_other(self._medium)), size_bytes)
        for medium, root in self._roots.items():
            if own_dir is not None and own_dir.is_relative_to(root):
                needed_bytes[medium] -= count_used_bytes(own_dir)
        with self._lock:
            for medium in sorted(needed_bytes, key=needed_bytes.__getitem__):
                if needed_bytes[medium] <= max(0, self._count_free_bytes(medium)):
                    (self._roots[medium] / RESTORED_DIR).mkdir(parents=True, exist_ok=True)
                    return (self._roots[medium] / RESTORED_DIR).resolve()
        return None

    def delete(self, *names: str) -> None:
        """Delete some of the entries that the module's description lists, in both media."""
        for root in self._roots.values():
            for name in names:
                shutil.rmtree(root / name, ignore_errors=True)

    # --- Space ---

    def choose_incoming_dir(self, estimated_bytes: int, *, has_own_save: bool = True) -> Path | Finding:
        """Return the directory for the next automatic save, or explain why there is none.

        The estimate applies until the job has saved. Until the peer has offered a part, it is taken to be as large as
        our own. Until the script has made a save of its own, the job's peak lacks the memory for that, so one more part
        is reserved.
        """
        sizes = {}
        for name, tier in self._tiers.copy().items():
            if tier.part_bytes is not None:
                sizes[name.removesuffix(str(tier.slot))] = tier.part_bytes
        if estimated_bytes != self._estimated_bytes:  # Another stage of the script may save much more.
            self._estimated_bytes = estimated_bytes
            self._is_measured = False
        own_bytes = sizes[OWN_PREFIX] if self._is_measured else estimated_bytes
        peer_bytes = sizes.get(REPLICA_PREFIX, own_bytes) if self._has_peer else 0
        needed_bytes = count_needed_bytes(own_bytes, peer_bytes)
        limits = []
        with self._lock:
            for medium in Medium:
                limits.append(self._gauge.measure(medium))
                reserved_bytes = own_bytes if medium is Medium.MEMORY and not has_own_save else 0
                if needed_bytes + reserved_bytes < limits[-1].room_bytes:
                    self._medium = medium
                    return self._roots[medium] / INCOMING_DIR
        return explain_obstacle(needed_bytes, *limits)

    def sweep(self) -> None:
        """Free the space of discarded parts."""
        for tier in self._tiers.copy().values():
            tier.sweep()
        while self._leftovers:
            shutil.rmtree(self._leftovers.pop(), ignore_errors=True)

    def record_peak(self) -> None:
        """Record the job's peak while the storage is empty, and the ranks have no directory for a save."""
        with self._lock:
            self._gauge.record_peak()

    def yield_to_job(self) -> None:
        """Record the job's peaks, and take the saves out of a medium in which they no longer leave the margin."""
        with self._lock:
            self._gauge.measure(Medium.MEMORY)
            for medium, root in self._roots.items():
                occupied = [name for name in self._tiers.copy() if list_names(root / name)]
                while occupied and self._count_free_bytes(medium) < 0:
                    self._evacuate(occupied.pop(0), medium)

    def _evacuate(self, name: str, medium: Medium) -> None:
        other = _get_other(medium)
        directory = self._roots[medium] / name
        shutil.rmtree(self._roots[medium] / POOL_DIR, ignore_errors=True)
        try:
            if count_used_bytes(directory) <= self._count_free_bytes(other):
                self._tiers[name].move(directory, self._roots[other] / name)
                logger.info("moved automatic saves to the %s, because the job needs the %s", other, medium)
                return
        except OSError as error:
            logger.warning("cannot move automatic saves to the %s: %s", other, error)
        shutil.rmtree(directory, ignore_errors=True)
        logger.warning("deleted automatic saves, because the job needs the %s and the %s has no room", medium, other)

    def _find_room(self, name: str, size_bytes: int, replaced: Path | None) -> Path:
        with self._lock:
            for medium in (self._medium, _get_other(self._medium)):
                free_bytes = self._count_free_bytes(medium)
                if replaced is not None and replaced.is_relative_to(self._roots[medium]):
                    free_bytes += count_used_bytes(replaced)
                if size_bytes <= free_bytes:
                    return self._roots[medium] / name
        raise MemoryTierFull(f"neither the memory nor the disk has room for {format_bytes(size_bytes)}")

    def _count_free_bytes(self, medium: Medium) -> int:
        return self._gauge.measure(medium).room_bytes - self._gauge.count_held_bytes(medium)


def _get_other(medium: Medium) -> Medium:
    return Medium.DISK if medium is Medium.MEMORY else Medium.MEMORY
