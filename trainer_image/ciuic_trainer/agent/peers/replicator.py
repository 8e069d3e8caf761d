"""Copies of checkpoints in the neighbour's memory, so that a pod that is lost takes no step with it. Used by `neighbours`.

Each pod keeps the newest shards of the slot before its own, and a new pod takes its own from the slot behind it. Nobody
waits for such a copy: it is read from a buffer that is not held, and thrown away where it was written over meanwhile. By
then the checkpoint is too old in all other memories to be of use.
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
    def __init__(self, config: AgentConfig, launch: Launch) -> None:
        self._wanted = config.memory_peers > 0
        self._nodes = config.nodes
        self._launch = launch
        self._said = ""
        self._threads = ThreadPoolExecutor(max_workers=1, thread_name_prefix="copies")
        self._lock = threading.Lock()
        """Held where an attempt ends, and where a kept copy begins to be written over."""
        self._copying: asyncio.Task[None] | None = None
        self._attempt: Directive | None = None
        """Whose checkpoints are copied: set while its ranks run."""
        self._token = ""
        """Of the newest attempt: who has another is not of it. Empty: nobody is."""
        self._own: pod_tier.Tiers = {}
        self._kept: pod_tier.Tiers = {}
        """Of the ranks of the slot before."""

    def hear(self, directive: Directive) -> None:
        if self._wanted and directive.slot != SPARE:
            self._token = directive.token
            self._own = self._launch.tiers(directive.slot)
            self._kept = self._launch.copies(self._before(directive))

    def begin(self, directive: Directive) -> None:
        """The attempt was released: from here on its checkpoints are the ones to keep."""
        if self._wanted:
            pod_tier.discard_dead_branches(self._kept, directive)
            self._attempt = directive

    def end(self) -> None:
        """What is whole here now stays until the next attempt has begun: it may go on from it."""
        with self._lock:
            self._attempt = None

    def kept(self) -> tuple[CheckpointId, ...]:
        """Whole, of every rank of the slot before."""
        return pod_tier.held(self._kept)

    def keeper(self, directive: Directive) -> int:
        """The slot that keeps copies of this one."""
        return (directive.slot + 1) % self._nodes

    def _before(self, directive: Directive) -> int:
        return (directive.slot - 1) % self._nodes

    # --- giving ---------------------------------------------------------------------------------------------------

    def knows(self, request: web.Request) -> bool:
        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        return bool(self._token) and scheme == SCHEME and hmac.compare_digest(token.encode(), self._token.encode())

    @property
    def authorization(self) -> dict[str, str]:
        return {"Authorization": f"{SCHEME} {self._token}"} if self._token else {}

    def newest(self) -> bytes:
        """What the neighbour may want to copy."""
        held = pod_tier.held(self._own) if self._attempt is not None else ()
        return msgspec.json.encode(held[:1])

    async def give(self, request: web.Request) -> web.StreamResponse:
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
                response.force_close()  # it may end early
                await response.prepare(request)
                for piece in pieces:
                    await response.write(piece)
                    await asyncio.sleep(0)  # a fast connection would keep the agent from everything else
        except SnapshotNotFoundError:
            return web.Response(status=404)
        return response

    # --- keeping --------------------------------------------------------------------------------------------------

    def offered(self, slot: int, listener: Listener, answer: bytes) -> None:
        """What a neighbour has. That of the slot before is copied unless it is here, one after the other."""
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
            logger.warning("the neighbour's checkpoint %s is not copied: %s", checkpoint, said)

    def _keep(self, attempt: Directive, listener: Listener, checkpoint: CheckpointId) -> None:
        def wanted() -> bool:
            return self._attempt is attempt

        tiers = self._kept
        # Where some shards of a checkpoint were not to be had, the others go: the next one would be written over a whole copy.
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
