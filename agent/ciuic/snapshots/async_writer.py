"""Writes each rank's snapshot to the memory tier, for both the built-in trainer and custom scripts.

Training blocks only while tensors are copied to the buffer. A background thread then computes the checksum and commits the
snapshot, and the agent uploads it. The next snapshot waits for that thread, so thread timing never changes which steps are saved.

A snapshot is usable only if every rank has its shard, so the ranks vote before writing. Collectives run on the main thread only,
which keeps their order the same on all ranks.
"""

from __future__ import annotations

import atexit
import ctypes
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed

from ciuic.errors import DamagedError, RestoreError
from ciuic.ipc.messages import CheckpointWritten, RestoreFailed, Sender
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.records import CheckpointId, RestoreFailure
from ciuic.snapshots.memory_tier import HEADER_BYTES, MemoryTier, Reservation
from ciuic.snapshots.shard_format import Shard, ShardIdentity, ShardLayout, build_layout, parse_shard
from ciuic.snapshots.snapshot import Snapshot


class BackgroundTask:
    """Runs one task at a time on a thread. A normal process exit waits for the task."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None
        atexit.register(self.join)  # The trainer exits with os._exit, which does not wait for threads.

    def start(self, work: Callable[[], None]) -> None:
        self.join()
        self._thread = threading.Thread(target=self._run, args=(work,), name=self._name)
        self._thread.start()

    def join(self) -> None:
        """Wait for the background task and re-raise its exception, if any."""
        if self._thread is None:
            return
        self._thread.join()
        self._thread, error, self._error = None, self._error, None
        if error is not None:
            raise error

    def _run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - raised by `join`
            self._error = error


class MappedBuffers:
    """Caches the memory mapping of each snapshot buffer, because the first page faults cost as much as several copies."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._areas: dict[int, torch.Tensor] = {}
        """The mappings are keyed by inode, because a buffer file can be recreated under the same name."""

    def payload(self, reservation: Reservation) -> torch.Tensor:
        """Return a buffer's whole payload area as a flat uint8 tensor. The reservation must have allocated its pages."""
        file = reservation.stat()
        area = self._areas.get(file.st_ino)
        if area is None or area.numel() < file.st_size:
            if area is not None:  # A stale CUDA registration would apply to the next mapping at this address.
                self._lock_pages(area, locked=False)
            area = self._areas[file.st_ino] = torch.frombuffer(reservation.map_buffer(), dtype=torch.uint8)
            self._lock_pages(area, locked=True)
        return area[HEADER_BYTES:]

    def _lock_pages(self, area: torch.Tensor, *, locked: bool) -> None:
        """Pin or unpin host memory for faster CUDA copies. A failure is ignored, because it only makes copies slower."""
        if self._device.type != "cuda":
            return
        runtime, address = torch.cuda.cudart(), area.data_ptr()  # type: ignore[no-untyped-call]
        error = runtime.cudaHostRegister(address, area.numel(), 0) if locked else runtime.cudaHostUnregister(address)
        if int(error):
            with suppress(RuntimeError):
                torch.ones(1, device=self._device)  # Clear the error, which CUDA reports again on the next kernel.


_POLL_SECONDS = 0.05


class PendingSnapshot(NamedTuple):
    """Holds this rank's buffer for a snapshot that all ranks have agreed to write."""

    reservation: Reservation
    persist: bool
    """Whether the snapshot will be uploaded to the store."""
    final: bool
    """Whether this is the last snapshot before exit, in which case `write` waits for the commit."""


class SnapshotWriter:
    """Writes and reads this rank's snapshots in coordination with the other ranks."""

    def __init__(
        self,
        env: RankEnv,
        device: torch.device,
        sender: Sender,
        on_skipped: Callable[[int, str, str], None],
        phase: Callable[[], AbstractContextManager[None]],
    ) -> None:
        """Create a snapshot writer for this rank.

        `on_skipped` receives the step, reason and message when a snapshot or its upload is skipped.
        `phase` returns a context manager that reports the checkpoint phase to the agent.
        """
        self._env = env
        self._device = device
        self._sender = sender
        self._on_skipped = on_skipped
        self._phase = phase
        self._tier = MemoryTier(env.memory_tier_dir, env.rank, env.world_size)
        self._mapped = MappedBuffers(device)
        self._commit_task = BackgroundTask("commit")

    def prepare(self, state: Snapshot, growth_bytes: int = 0) -> None:
        """Allocate snapshot buffers for the size of `state` plus `growth_bytes`. Raises MemoryTierFull."""
        if self._env.checkpoint_every_steps or self._env.memory_every_steps:
            self._tier.prepare(self._layout(state, 0).total_bytes + growth_bytes, self._env.local_world_size)

    @contextmanager
    def read(self, checkpoint: CheckpointId) -> Iterator[Shard]:
        """Open this rank's checkpoint shard in the memory tier, where the agent has placed and verified it.

        A DamagedError inside the context is reported to the agent, so that the next attempt does not restore the same shard.
        """
        pinned, payload = self._tier.open_verified(checkpoint)
        with pinned:
            shard = parse_shard(payload)
            expected = ShardIdentity(checkpoint=checkpoint, rank=self._env.rank, world_size=self._env.world_size)
            if shard.identity != expected:
                raise RestoreError(f"expected checkpoint shard {expected}, but found {shard.identity}")
            try:
                yield shard
            except DamagedError as error:
                failure = RestoreFailure(checkpoint=checkpoint, message=f"rank {self._env.rank}: {error}")
                self._sender.send(RestoreFailed(self._env.rank, failure))
                raise

    def is_due(self, step: int, *, final: bool) -> bool:
        return any(
            every and (final or step % every == 0)
            for every in (self._env.checkpoint_every_steps, self._env.memory_every_steps)
        )

    def reserve(self, step: int, *, final: bool, stopping: bool) -> PendingSnapshot | None:
        """Reserve a snapshot buffer on every rank, or return None on all ranks if any has no free buffer.

        A `final` snapshot waits for a free buffer and is uploaded. With `stopping`, the grace period limits that wait.
        An error from the background commit of the previous snapshot is raised here.
        """
        self._commit_task.join()
        started = time.monotonic()
        interval_steps = self._env.checkpoint_every_steps
        persist = interval_steps > 0 and (final or step % interval_steps == 0)
        if persist and not final and not self.all_ranks_agree(not self._tier.upload_pending()):
            persist = False
            self._on_skipped(
                step, "UploadPending", "an earlier checkpoint is still being uploaded, so this one stays in memory only"
            )
        reservation = self._reserve_on_all(persist=persist)
        # Each rank has its own start time, so they vote on the timeout. A rank that retried alone would hang.
        while (
            reservation is None
            and final
            and self.all_ranks_agree(not stopping or time.monotonic() < started + self._env.grace_seconds)
        ):
            with self._phase():  # Re-entering the phase counts as progress, so a slow upload is not seen as a hang.
                time.sleep(_POLL_SECONDS)
            reservation = self._reserve_on_all(persist=persist)
        if reservation is None:
            self._on_skipped(
                step, "NoFreeBuffer", "the snapshot was skipped because all memory tier buffers are in use"
            )
            return None
        return PendingSnapshot(reservation, persist, final)

    def write(self, pending: PendingSnapshot, step: int, state: Snapshot) -> int:
        """Copy `state` to the reserved buffer and return its size in bytes. The caller may then modify the tensors."""
        shard = self._layout(state, step)
        try:
            payload = self._fill(pending.reservation, shard, state)
        except BaseException:
            pending.reservation.close()
            raise
        self._commit_task.start(partial(self._commit, pending, CheckpointId(step, self._env.attempt), payload))
        if pending.final:
            self._commit_task.join()
        return shard.total_bytes

    def all_ranks_agree(self, value: bool) -> bool:
        """Return whether the value is true on every rank. All ranks must call this; a single rank needs no process group."""
        if self._env.world_size == 1:
            return value
        vote = torch.tensor(int(value), dtype=torch.int32, device=self._device)
        torch.distributed.all_reduce(vote, op=torch.distributed.ReduceOp.MIN)
        return bool(vote.item())

    def _fill(self, reservation: Reservation, shard: ShardLayout, state: Snapshot) -> torch.Tensor:
        """Copy each tensor directly into the snapshot buffer, and return the payload as a flat uint8 tensor."""
        reservation.begin(shard.total_bytes)
        payload = self._mapped.payload(reservation)[: shard.total_bytes]
        reservation.write(memoryview(shard.header), 0)
        start = len(shard.header)
        for spec in shard.specs:
            payload[start : start + spec.size_bytes].copy_(state.raw(spec))
            start += spec.size_bytes
        return payload

    def _commit(self, pending: PendingSnapshot, checkpoint: CheckpointId, payload: torch.Tensor) -> None:
        """Checksum and commit a snapshot on the background thread.

        The live tensors have changed by now, so the checksum covers the buffer. Tensor digests detect copy errors on restore.
        """
        with pending.reservation:
            crc32 = zlib.crc32((ctypes.c_char * payload.numel()).from_address(payload.data_ptr()))
            self._tier.commit(
                pending.reservation, checkpoint, persist=pending.persist, size_bytes=payload.numel(), crc32=crc32
            )
        self._sender.send(CheckpointWritten(self._env.rank, checkpoint, pending.persist))

    def _reserve_on_all(self, *, persist: bool) -> Reservation | None:
        reservation = self._tier.reserve(persist=persist)
        if self.all_ranks_agree(reservation is not None):
            return reservation
        if reservation is not None:
            reservation.close()
        return None

    def _layout(self, state: Snapshot, step: int) -> ShardLayout:
        identity = ShardIdentity(
            checkpoint=CheckpointId(step, self._env.attempt), rank=self._env.rank, world_size=self._env.world_size
        )
        return build_layout(identity, state.specs(), state.state)
