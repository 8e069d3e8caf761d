"""Copies of all ranks' shards in their memory tiers. Used by `checkpoint`, and by `ciuic_trainer.checkpoint` for own scripts.

Training waits only until its tensors are in the buffer. A thread adds the checksum and commits them, and the agent uploads
them afterwards. Before the next copy the thread is waited for: which copies are made does not depend on its speed.

A checkpoint is of use only when all ranks have it, so all decide alike: each says whether it can, and the copy is made
when every one can. Collectives are called here, never in the thread: they would come in another order on each rank.
"""

import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed

from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import RestoreFailure
from ciuic_trainer.checkpointing.memory_tier import MemoryTier, Reservation
from ciuic_trainer.checkpointing.shard_format import (
    RunMetadata,
    Shard,
    ShardIdentity,
    ShardLayout,
    build_layout,
    parse_shard,
)
from ciuic_trainer.ipc.messages import CheckpointWritten, RestoreFailed, Sender
from ciuic_trainer.ipc.rank_env import RankEnv
from ciuic_trainer.train.base.errors import DamagedError, RestoreError

from .background import Background
from .mapped_buffers import Mapped
from .state import Snapshot, load_section

_POLL_SECONDS = 0.05


class Copy(NamedTuple):
    """A buffer that this rank may write, as every other may write its own."""

    reservation: Reservation
    persist: bool
    """It is uploaded."""
    final: bool
    """Nothing comes after it, so `write` waits until it is complete."""


def read_run_metadata(env: RankEnv, checkpoint: CheckpointId) -> RunMetadata:
    """Read the run's metadata from the header of a checkpoint in the memory tier."""
    pinned, _ = MemoryTier(env.memory_tier_dir, env.rank, env.world_size).pin(checkpoint)
    with pinned:
        return load_section(parse_shard(pinned.payload()), "run", RunMetadata)


class Copying:
    def __init__(
        self,
        env: RankEnv,
        device: torch.device,
        sender: Sender,
        skipped: Callable[[int, str, str], None],
        phase: Callable[[], AbstractContextManager[None]],
    ) -> None:
        """`skipped` is told step, reason and message when no copy is made, or none that is uploaded. `phase` tells the agent
        that this rank copies."""
        self._env = env
        self._device = device
        self._sender = sender
        self._skipped = skipped
        self._phase = phase
        self._tier = MemoryTier(env.memory_tier_dir, env.rank, env.world_size)
        self._mapped = Mapped(device)
        self._committing = Background("commit")

    def prepare(self, state: Snapshot, growth_bytes: int = 0) -> None:
        """Room for shards like this one, and what will be added to it. Raises MemoryTierFull."""
        if self._env.checkpoint_every_steps or self._env.memory_every_steps:
            self._tier.prepare(self._layout(state, 0).total_bytes + growth_bytes, self._env.local_world_size)

    @contextmanager
    def read(self, checkpoint: CheckpointId) -> Iterator[Shard]:
        """From the memory tier, where the agent has put and verified it.

        The agent is told when it turns out to be damaged: the next attempt would restore it again.
        """
        pinned, payload = self._tier.open_verified(checkpoint)
        with pinned:
            shard = parse_shard(payload)
            expected = ShardIdentity(checkpoint=checkpoint, rank=self._env.rank, world_size=self._env.world_size)
            if shard.identity != expected:
                raise RestoreError(f"asked for {expected}, the shard says {shard.identity}")
            try:
                yield shard
            except DamagedError as error:
                failure = RestoreFailure(checkpoint=checkpoint, message=f"rank {self._env.rank}: {error}")
                self._sender.send(RestoreFailed(self._env.rank, failure))
                raise

    def due(self, step: int, *, final: bool) -> bool:
        return any(
            every and (final or step % every == 0)
            for every in (self._env.checkpoint_every_steps, self._env.memory_every_steps)
        )

    def reserve(self, step: int, *, final: bool, stopping: bool) -> Copy | None:
        """All ranks get one, or none does.

        `final`: nothing comes after it, so wait for a free buffer, and have it uploaded. `stopping`: the process must end
        within its grace period; else it waits for as long as earlier uploads take.

        Raises what has gone wrong with the copy before, after `write`.
        """
        self._committing.join()
        started = time.monotonic()
        cadence = self._env.checkpoint_every_steps
        persist = cadence > 0 and (final or step % cadence == 0)
        if persist and not final and not self.all(not self._tier.upload_pending()):
            persist = False
            self._skipped(step, "UploadPending", "an earlier checkpoint is still being uploaded: this one stays here")
        reservation = self._reserve_on_all(persist=persist)
        # Ranks began at different moments, and leave together: whoever stayed alone would hang in the next round.
        while (
            reservation is None
            and final
            and self.all(not stopping or time.monotonic() < started + self._env.grace_seconds)
        ):
            with self._phase():  # anew each time, which is a movement: no rank hangs, however long the upload takes
                time.sleep(_POLL_SECONDS)
            reservation = self._reserve_on_all(persist=persist)
        if reservation is None:
            self._skipped(step, "NoFreeBuffer", "all buffers of the memory tier are being read: no copy was made")
            return None
        return Copy(reservation, persist, final)

    def write(self, copy: Copy, step: int, state: Snapshot) -> int:
        """Its size in bytes. `state` may change afterwards."""
        shard = self._layout(state, step)
        try:
            payload = self._fill(copy.reservation, shard, state)
        except BaseException:
            copy.reservation.close()
            raise
        self._committing.begin(partial(self._commit, copy, CheckpointId(step, self._env.attempt), payload))
        if copy.final:
            self._committing.join()
        return shard.total_bytes

    def all(self, ours: bool) -> bool:
        """Whether every rank says so. All call it together; a script with one rank may have no process group."""
        if self._env.world_size == 1:
            return ours
        answer = torch.tensor(int(ours), dtype=torch.int32, device=self._device)
        torch.distributed.all_reduce(answer, op=torch.distributed.ReduceOp.MIN)
        return bool(answer.item())

    def _fill(self, reservation: Reservation, shard: ShardLayout, state: Snapshot) -> torch.Tensor:
        """The payload, in the buffer. Each tensor goes there at once: no other copy of it is made on the host."""
        reservation.begin(shard.total_bytes)
        payload = self._mapped.payload(reservation)[: shard.total_bytes]
        reservation.write(memoryview(shard.header), 0)
        start = len(shard.header)
        for spec in shard.specs:
            payload[start : start + spec.size_bytes].copy_(state.raw(spec))
            start += spec.size_bytes
        return payload

    def _commit(self, copy: Copy, checkpoint: CheckpointId, payload: torch.Tensor) -> None:
        """In the thread. The checksum is of what is in the buffer, since the tensors have changed: whether they came there whole is
        told by their digests, at a restore."""
        with copy.reservation:
            crc32 = zlib.crc32(payload.numpy().data)
            self._tier.commit(
                copy.reservation, checkpoint, persist=copy.persist, size_bytes=payload.nbytes, crc32=crc32
            )
        self._sender.send(CheckpointWritten(self._env.rank, checkpoint, copy.persist))

    def _reserve_on_all(self, *, persist: bool) -> Reservation | None:
        reservation = self._tier.reserve(persist=persist)
        if self.all(reservation is not None):
            return reservation
        if reservation is not None:
            reservation.close()
        return None

    def _layout(self, state: Snapshot, step: int) -> ShardLayout:
        identity = ShardIdentity(
            checkpoint=CheckpointId(step, self._env.attempt), rank=self._env.rank, world_size=self._env.world_size
        )
        return build_layout(identity, state.specs(), state.state)
