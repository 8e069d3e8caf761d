"""Replication of snapshots to a peer's memory, so that they survive the loss of a pod.

Pods form a ring: each holds replicas for the previous slot, and a replacement pod restores from the next slot.
Replication never blocks training, and yields the CPU to the ranks. The source buffer is read without a lock, and the
replica is discarded if the buffer was overwritten meanwhile. By then the other pods have overwritten that snapshot too.
"""

import asyncio
import hmac
import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import msgspec

from ciuic.protocol.records import CheckpointId
from ciuic.system.priority import yield_to_ranks
from ciuic_agent.peers.group import PodGroup
from ciuic_agent.peers.parts import copy_parts
from ciuic_agent.peers.transfer import AUTH_SCHEME
from ciuic_agent.threads import run_in_thread
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.aio.tasks import spawn
from ciuic_api.names import SPARE
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import is_on_lineage
from ciuic_api.wire.messages import Directive, Listener
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.buffer_tier import BuffersBusyError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.snapshots.memory_tier import MemoryTierError
from ciuic_store.tiers import PartHolder, TierLayout, Tiers, discard_parts, list_snapshots

logger = logging.getLogger(__name__)


class Replicator:
    """Serves this pod's snapshots to peers and stores replicas of the previous slot's snapshots."""

    def __init__(
        self,
        config: AgentConfig,
        layout: TierLayout,
        is_paused: Callable[[], bool] = lambda: False,
        may_offer: Callable[[], bool] = lambda: True,
        find_saved: Callable[[CheckpointId], PartHolder | None] = lambda checkpoint: None,
        group: PodGroup | None = None,
    ) -> None:
        """It begins no copy while `is_paused` returns True, and announces its snapshots only while `may_offer` does."""
        self._find_saved = find_saved
        self._group = group or PodGroup()
        self._is_paused = is_paused
        self._may_offer = may_offer
        self._enabled = config.memory_peers > 0
        self._layout = layout
        self._errors = OnceLogger(logger)
        self._failing_since: float | None = None
        """The monotonic time of the first failed transfer since the last complete replica."""
        self._threads = ThreadPoolExecutor(1, "replication", initializer=yield_to_ranks)
        self._lock = threading.Lock()
        """Prevents a transfer from starting to overwrite a replica after its attempt has ended."""
        self._transfer: asyncio.Task[None] | None = None
        self._attempt: Directive | None = None
        """The directive of the attempt whose snapshots are being replicated, or None between attempts."""
        self._local_tiers: Tiers = {}
        self.replica_tiers: Tiers = {}
        """The memory tiers that hold replicas for the ranks of the previous slot."""
        self.copy_seconds = 0.0
        """The time that a copy needs, or 0 if that is unknown. The ranks leave at least this much between two saves."""

    def apply_directive(self, directive: Directive) -> None:
        if directive.slot == SPARE:
            return
        # Even without replication, the pod serves its final snapshot to its replacement.
        self._group.apply_directive(directive)
        self._local_tiers = self._layout.get_tiers(directive.slot)
        if self._enabled:
            self.replica_tiers = self._layout.get_replica_tiers(self._get_source_slot(directive))

    def begin_attempt(self, directive: Directive) -> None:
        """Start replicating the snapshots of a new attempt, and discard replicas that are not on its lineage."""
        if self._enabled:
            discard_parts(self.replica_tiers, lambda item: is_on_lineage(item, directive.attempt, directive.lineage))
            self._attempt = directive

    def end_attempt(self) -> None:
        """Stop replicating. Complete replicas are retained, because the next attempt may restore from them."""
        with self._lock:
            self._attempt = self._failing_since = None

    def get_failing_seconds(self, now: float) -> float:
        """Return how long transfers have failed to produce a complete replica, or 0 if the last one succeeded."""
        if self._failing_since is None:
            return 0.0
        return max(0.0, now - self._failing_since)

    def list_replicas(self) -> tuple[CheckpointId, ...]:
        """Return the checkpoints for which this pod holds a replica of every shard of the previous slot."""
        return list_snapshots(self.replica_tiers)

    def get_holder_slot(self, directive: Directive) -> int:
        """Return the slot that holds the replicas of this pod's snapshots."""
        return (directive.slot + 1) % self._layout.nodes

    def _get_source_slot(self, directive: Directive) -> int:
        return (directive.slot - 1) % self._layout.nodes

    # --- Serving shards to peers ---

    def is_authorized(self, authorization: str) -> bool:
        scheme, _, token = authorization.partition(" ")
        expected = self._group.token
        return bool(expected) and scheme == AUTH_SCHEME and hmac.compare_digest(token.encode(), expected.encode())

    @property
    def authorization(self) -> dict[str, str]:
        return {"Authorization": f"{AUTH_SCHEME} {self._group.token}"} if self._group.token else {}

    def encode_offer(self) -> bytes:
        """Return a JSON list with the ID of the newest snapshot that a peer can replicate, or an empty list."""
        if self._attempt is None or not self._may_offer():
            return b"[]"
        return msgspec.json.encode(list_snapshots(self._local_tiers)[:1])

    def find_part(self, rank: int, checkpoint: CheckpointId) -> PartHolder | None:
        """Return what holds a rank's part: the script's directory, or the tier with its snapshots or replicas."""
        saved = self._find_saved(checkpoint) if rank in self._local_tiers else None
        return saved or self._local_tiers.get(rank) or self.replica_tiers.get(rank)

    def answer(self, name: str, body: bytes) -> bytes:
        return self._group.answer(name, body)

    # --- Storing replicas ---

    def handle_offer(self, slot: int, listener: Listener, offer: bytes) -> None:
        """Start replicating a new snapshot that the previous slot has announced, unless a transfer is already
        running."""
        attempt = self._attempt
        is_busy = self._transfer is not None and not self._transfer.done()
        if attempt is None or is_busy or self._is_paused() or slot != self._get_source_slot(attempt):
            return
        for checkpoint in msgspec.json.decode(offer, type=tuple[CheckpointId, ...]):
            if checkpoint not in self.list_replicas() and is_on_lineage(checkpoint, attempt.attempt, attempt.lineage):
                self._transfer = spawn(
                    self._replicate(attempt, listener, checkpoint), name="replication", critical=False
                )

    async def _replicate(self, attempt: Directive, listener: Listener, checkpoint: CheckpointId) -> None:
        began_at = time.monotonic()
        outcome = await run_in_thread(self._threads, lambda: self._store_replica(attempt, listener, checkpoint))
        self._record_duration(time.monotonic() - began_at, outcome)
        if outcome is None or isinstance(outcome, (TransferCanceledError, BuffersBusyError)):
            self._failing_since = None
            return
        if self._failing_since is None and self._attempt is attempt:
            self._failing_since = time.monotonic()
        is_expected = isinstance(outcome, (DamagedCheckpointError, StoreUnreachableError, MemoryTierError, OSError))
        message = f"cannot replicate the peer's checkpoint {checkpoint}: {outcome}"
        self._errors.log(message, key=str(outcome), bug=None if is_expected else outcome)

    def _record_duration(self, seconds: float, error: BaseException | None) -> None:
        if error is None:
            self.copy_seconds = seconds
        elif isinstance(error, DamagedCheckpointError):
            # A later save has overwritten the source. Unless the saves slow down, no copy would ever be completed.
            self.copy_seconds = max(self.copy_seconds, seconds)
        elif isinstance(error, StoreUnreachableError):
            self.copy_seconds = 0.0  # A missing peer delays no save.

    def _store_replica(self, attempt: Directive, listener: Listener, checkpoint: CheckpointId) -> None:
        def is_needed() -> bool:
            return self._attempt is attempt

        def make_room() -> None:
            """Keep only the newest complete replica.

            The new parts would otherwise overwrite it instead of a partial one.
            """
            with self._lock:
                if not is_needed():
                    raise TransferCanceledError
                discard_parts(tiers, kept.__contains__)

        tiers = self.replica_tiers
        kept = {*list_snapshots(tiers)[:1], checkpoint}
        copy_parts(tiers, listener, attempt.token, checkpoint, is_needed, make_room)
