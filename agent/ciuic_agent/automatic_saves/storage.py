"""The places of a pod's automatic saves, which are in memory if they fit and on the local disk otherwise.

Each medium has a directory with these entries:

incoming/            the ranks write the next automatic save here
restored/            the files that the ranks of the current attempt load
own-<slot>/          the buffers with this pod's archives
replica-<slot>/      the buffers with the archives of the previous slot

The job has priority. If its own use grows into the margin of a limit, the buffers move to the other medium or are deleted.
"""

import fcntl
import logging
import shutil
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ciuic.protocol.units import format_bytes
from ciuic_agent.automatic_saves.space import BUFFERS, Gauge, Medium, count_needed_bytes, explain_obstacle
from ciuic_agent.checkpoints.snapshots import Tiers
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import Finding
from ciuic_store.snapshots.memory_tier import MemoryTier, MemoryTierFull

logger = logging.getLogger(__name__)

_BUFFER_NAMES = tuple(f"buffer-{number}" for number in range(BUFFERS))
_ORDERED_RESTART_FILE = "ordered-restart"


def record_ordered_restart(memory_dir: Path) -> None:
    """Tell the agent of the next container that this one did not run out of memory, so that its saves can stay there."""
    with suppress(OSError):
        (memory_dir / _ORDERED_RESTART_FILE).touch()


class MovableTier(MemoryTier):
    """The buffers for the archives of one slot. Each of them can be in either medium."""

    def __init__(
        self, directories: dict[Medium, Path], slot: int, nodes: int, make_room: Callable[["MovableTier", int], None]
    ) -> None:
        super().__init__(directories[Medium.MEMORY], slot, nodes, BUFFERS)
        self._paths = tuple(directory / name for directory in directories.values() for name in _BUFFER_NAMES)
        self._directories = directories
        self._make_room = make_room
        self.payload_bytes = 0
        """The size of the last archive that was offered to this tier, even if it did not fit."""

    def prepare(self, payload_bytes: int, ranks: int) -> int:
        self.payload_bytes = payload_bytes
        self._make_room(self, payload_bytes)
        return BUFFERS

    def count_bytes(self, medium: Medium) -> int:
        return sum(path.stat().st_size for path in self._directories[medium].glob("buffer-*"))

    def move(self, medium: Medium) -> None:
        """Move or create all buffers. Readers are not disturbed. Raises BlockingIOError while one is being written."""
        self._directories[medium].mkdir(parents=True, exist_ok=True)
        for name in _BUFFER_NAMES:
            source, target = self._directories[_get_other(medium)] / name, self._directories[medium] / name
            if not source.exists():
                target.touch()
                continue
            partial = target.with_name("partial")
            try:
                with source.open("rb") as file:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                    shutil.copyfile(source, partial)
                    partial.replace(target)
                    source.unlink()
            finally:
                partial.unlink(missing_ok=True)

    def delete(self) -> None:
        for directory in self._directories.values():
            shutil.rmtree(directory, ignore_errors=True)


class AutomaticSaveStorage:
    """The event loop may call `get_tiers` and `get_replica_tiers`. The other methods block and are thread-safe."""

    def __init__(self, config: AgentConfig, memory_dir: Path, disk_dir: Path) -> None:
        self.nodes = config.nodes
        self._has_peer = config.memory_peers > 0
        self._roots = {Medium.MEMORY: memory_dir / "automatic-saves", Medium.DISK: disk_dir / "automatic-saves"}
        marker = memory_dir / _ORDERED_RESTART_FILE
        self._gauge = Gauge(config, self._roots, is_restart_ordered=marker.exists())
        with suppress(OSError):
            marker.unlink()
        self._lock = threading.Lock()
        self._tiers: dict[str, MovableTier] = {}
        self._medium = Medium.DISK
        """The medium that is tried first. Until the job has trained in this pod, its need for memory is unknown."""

    def get_tiers(self, slot: int) -> Tiers:
        return {slot: self._get_tier("own", slot)}

    def get_replica_tiers(self, slot: int) -> Tiers:
        return {slot: self._get_tier("replica", slot)}

    def _get_tier(self, role: str, slot: int) -> MovableTier:
        name = f"{role}-{slot}"
        if name not in self._tiers:
            directories = {medium: root / name for medium, root in self._roots.items()}
            self._tiers.setdefault(name, MovableTier(directories, slot, self.nodes, self._make_room))
        return self._tiers[name]

    def delete_other_tiers(self, slot: int) -> None:
        for directory in (path for root in self._roots.values() for path in root.glob("own-*")):
            if directory.name != f"own-{slot}":
                shutil.rmtree(directory)

    # --- Files ---

    def is_incoming(self, directory: Path) -> bool:
        return directory.parent in (root / "incoming" for root in self._roots.values())

    def create_restored_dir(self, size_bytes: int) -> Path | None:
        """Return an empty directory for the files of a restore, or None if they fit nowhere."""
        self.delete_restored()
        with self._lock:
            medium = self._find_medium(lambda _: size_bytes)
        if medium is None:
            return None
        (self._roots[medium] / "restored").mkdir(parents=True, exist_ok=True)
        return (self._roots[medium] / "restored").resolve()

    def delete_restored(self) -> None:
        for root in self._roots.values():
            shutil.rmtree(root / "restored", ignore_errors=True)

    def delete_incoming(self) -> None:
        for root in self._roots.values():
            shutil.rmtree(root / "incoming", ignore_errors=True)

    # --- Space ---

    def choose_incoming_dir(self, estimated_bytes: int) -> Path | Finding:
        """Return the directory for the next automatic save, or explain why there is none.

        Until the peer has offered an archive, its part is assumed to be as large as that of this pod.
        """
        sizes = {name.partition("-")[0]: tier.payload_bytes for name, tier in self._tiers.copy().items()}
        own_bytes = max(estimated_bytes, sizes.get("own", 0))
        needed_bytes = count_needed_bytes(own_bytes, (sizes.get("replica") or own_bytes) if self._has_peer else 0)
        limits = []
        with self._lock:
            for medium in Medium:
                limits.append(self._gauge.measure(medium))
                if needed_bytes < limits[-1].room_bytes:
                    self._medium = medium
                    return self._roots[medium] / "incoming"
        return explain_obstacle(needed_bytes, *limits)

    def yield_to_job(self) -> None:
        """Record the job's peaks, and take the buffers out of a medium in which they no longer leave the margin."""
        with self._lock:
            self._gauge.measure(Medium.MEMORY)
            for tier in self._tiers.copy().values():
                for medium in Medium:
                    if tier.count_bytes(medium) and self._count_free_bytes(medium) < 0:
                        self._evacuate(tier, medium)

    def _evacuate(self, tier: MovableTier, medium: Medium) -> None:
        other = _get_other(medium)
        try:
            if tier.count_bytes(medium) <= self._count_free_bytes(other):
                tier.move(other)
                logger.info("moved automatic saves to the %s, because the job needs the %s", other, medium)
                return
        except BlockingIOError:
            return  # The next call moves the buffer that is being written.
        except OSError as error:
            logger.warning("cannot move automatic saves to the %s: %s", other, error)
        tier.delete()
        logger.warning("deleted automatic saves, because the job needs the %s and the %s has no room", medium, other)

    def _make_room(self, tier: MovableTier, payload_bytes: int) -> None:
        with self._lock:
            medium = self._find_medium(lambda candidate: BUFFERS * payload_bytes - tier.count_bytes(candidate))
            if medium is None:
                raise MemoryTierFull(f"neither the memory nor the disk has room for {format_bytes(payload_bytes)}")
            tier.move(medium)

    def _find_medium(self, count_bytes: Callable[[Medium], int]) -> Medium | None:
        candidates = (self._medium, _get_other(self._medium))
        return next((medium for medium in candidates if count_bytes(medium) <= self._count_free_bytes(medium)), None)

    def _count_free_bytes(self, medium: Medium) -> int:
        return self._gauge.measure(medium).room_bytes - self._gauge.count_held_bytes(medium)


def _get_other(medium: Medium) -> Medium:
    return Medium.DISK if medium is Medium.MEMORY else Medium.MEMORY
