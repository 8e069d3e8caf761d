"""Replication of snapshots to a peer's memory, so that they survive the loss of a pod.

Pods form a ring: each holds replicas for the previous slot, and a replacement pod restores from the next slot.
Replication never blocks training. The source buffer is read without a lock, and the replica is discarded if the buffer
was overwritten meanwhile. By then the other pods have overwritten that snapshot too.
"""

import asyncio
import hmac
import logging
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import msgspec
from aiohttp import web

from ciuic_api.names import SPARE
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.lineage import CheckpointId, is_on_lineage
from ciuic_api.wire.messages import Directive, Listener
from ciuic_trainer.agent.checkpoints import pod_tier
from ciuic_trainer.agent.ranks.launch import Launch
from ciuic_trainer.agent.util.threads import in_thread
from ciuic_trainer.checkpointing.manifest import DamagedCheckpointError
from ciuic_trainer.checkpointing.memory_tier import MemoryTier, MemoryTierError, Reservation, SnapshotNotFoundError
from ciuic_trainer.storage.memory_reader import TransferCanceledError
from ciuic_trainer.storage.s3 import StoreUnreachableError

from .client import CHECKSUM, DUE, SCHEME, read_shard

logger = logging.getLogger(__name__)

PIECE_BYTES = 256 * 1024


class Copies:
    """Serves this pod's snapshots to peers and stores replicas of the previous slot's snapshots."""

    def __init__(self, config: AgentConfig, launch: Launch) -> None:
        self._wanted = config.memory_peers > 0
        self._nodes = config.nodes
        self._launch = launch
        self._said = ""
        self._threads = ThreadPoolExecutor(max_workers=1, thread_name_prefix="replication")
        self._lock = threading.Lock()
        """Prevents a transfer from starting to overwrite a replica after its attempt has ended."""
        self._copying: asyncio.Task[None] | None = None
        self._attempt: Directive | None = None
        """The directive of the attempt whose snapshots are being replicated, or None between attempts."""
        self._token = ""
        """The bearer token that peers of the latest attempt must present. If it is empty, no peer is authorized."""
        self._own: pod_tier.Tiers = {}
        self._kept: pod_tier.Tiers = {}
        """The memory tiers that hold replicas for the ranks of the previous slot."""

    def hear(self, directive: Directive) -> None:
        if self._wanted and directive.slot != SPARE:
            self._token = directive.token
            self._own = self._launch.tiers(directive.slot)
            self._kept = self._launch.copies(self._before(directive))

    def begin(self, directive: Directive) -> None:
        """Start replicating the snapshots of a new attempt, and discard replicas that are not on its lineage."""
        if self._wanted:
            pod_tier.discard_dead_branches(self._kept, directive)
            self._attempt = directive

    def end(self) -> None:
        """Stop replicating. Complete replicas are retained, because the next attempt may restore from them."""
        with self._lock:
            self._attempt = None

    def kept(self) -> tuple[CheckpointId, ...]:
        """Return the checkpoints for which this pod holds a replica of every shard of the previous slot."""
        return pod_tier.held(self._kept)

    def keeper(self, directive: Directive) -> int:
        """Return the slot that holds the replicas of this pod's snapshots."""
        return (directive.slot + 1) % self._nodes

    def _before(self, directive: Directive) -> int:
        return (directive.slot - 1) % self._nodes

    # --- Serving shards to peers ---

    def knows(self, request: web.Request) -> bool:
        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        return bool(self._token) and scheme == SCHEME and hmac.compare_digest(token.encode(), self._token.encode())

    @property
    def authorization(self) -> dict[str, str]:
        return {"Authorization": f"{SCHEME} {self._token}"} if self._token else {}

    def newest(self) -> bytes:
        """Return a JSON list with the ID of the newest snapshot that a peer can replicate, or an empty list."""
        held = pod_tier.held(self._own) if self._attempt is not None else ()
        return msgspec.json.encode(held[:1])

    async def give(self, request: web.Request) -> web.StreamResponse:
        """Stream a snapshot or replica shard to a peer. Responds with 403 to a wrong token and 404 to an unknown shard."""
        if not self.knows(request):
            return web.Response(status=403)
        checkpoint = CheckpointId.parse(request.match_info["checkpoint"])
        tier = {**self._kept, **self._own}.get(int(request.match_info["rank"]))
        if tier is None or checkpoint is None:
            return web.Response(status=404)
        try:
            with tier.open_unlocked(checkpoint, PIECE_BYTES) as (held, pieces):
                response = web.StreamResponse(headers={CHECKSUM: str(held.crc32), DUE: str(int(held.persist))})
                response.content_length = held.size_bytes
                response.force_close()  # the body may be shorter than announced
                await response.prepare(request)
                for piece in pieces:
                    await response.write(piece)
                    await asyncio.sleep(0)  # otherwise a fast connection would starve the event loop
        except SnapshotNotFoundError:
            return web.Response(status=404)
        return response

    # --- Storing replicas ---

    def offered(self, slot: int, listener: Listener, answer: bytes) -> None:
        """Start replicating a new snapshot that the previous slot has announced, unless a transfer is already running."""
        attempt = self._attempt
        if attempt is None or slot != self._before(attempt) or (self._copying is not None and not self._copying.done()):
            return
        for checkpoint in msgspec.json.decode(answer, type=tuple[CheckpointId, ...]):
            if checkpoint not in self.kept() and is_on_lineage(checkpoint, attempt.attempt, attempt.lineage):
                self._copying = asyncio.create_task(self._copy(attempt, listener, checkpoint))

    async def _copy(self, attempt: Directive, listener: Listener, checkpoint: CheckpointId) -> None:
        outcome = await in_thread(self._threads, lambda: self._keep(attempt, listener, checkpoint))
        if outcome is None or isinstance(outcome, TransferCanceledError):
            return
        known = isinstance(outcome, (DamagedCheckpointError, StoreUnreachableError, MemoryTierError, OSError))
        said = str(outcome) if known else "".join(traceback.format_exception(outcome))
        if said != self._said:
            self._said = said
            logger.warning("cannot replicate the peer's checkpoint %s: %s", checkpoint, said)

    def _keep(self, attempt: Directive, listener: Listener, checkpoint: CheckpointId) -> None:
        def wanted() -> bool:
            return self._attempt is attempt

        tiers = self._kept
        # Discard partially replicated checkpoints, or the new shards would overwrite the only complete replica.
        useful = {*pod_tier.held(tiers), checkpoint}
        for tier in tiers.values():
            for held in tier.list_snapshots():
                if held.checkpoint not in useful:
                    tier.discard(held.checkpoint)
        for rank, tier in tiers.items():
            if any(held.checkpoint == checkpoint for held in tier.list_snapshots()):
                continue
            (size_bytes, chunks), due = read_shard(listener, attempt.token, checkpoint, wanted, rank)
            with closing(chunks):
                tier.prepare(size_bytes, len(tiers))
                reservation = self._reserve(tier, size_bytes, wanted)
                tier.write_reserved(reservation, checkpoint, persist=due, chunks=chunks, size_bytes=size_bytes)

    def _reserve(self, tier: MemoryTier, size_bytes: int, wanted: Callable[[], bool]) -> Reservation:
        with self._lock:
            reservation = tier.reserve(persist=True) if wanted() else None
            if reservation is None:
                raise TransferCanceledError
            reservation.begin(size_bytes)
        return reservation
