"""Writes each rank's snapshot to the memory tier.

Training blocks only while tensors are copied to the buffer. A background thread then computes the checksum and commits
the snapshot, and the agent uploads it. The next snapshot waits for that thread.

A snapshot is usable only if every rank has its shard, so the ranks vote before writing. Collectives run on the main
thread only, which keeps their order the same on all ranks.

If the pods have no room for buffers, the ranks pause and upload their live tensors, and the agent only commits the
checkpoint.
"""

from __future__ import annotations

import atexit
import functools
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed

from ciuic import progress
from ciuic.hook.requested_saves.file_pool import read_chunks
from ciuic.ipc.messages import CheckpointWritten, RestoreFailed, Sender
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId, RestoreFailure
from ciuic_store.backends.base import StoreError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.redaction import redact
from ciuic_store.snapshots.checksum import compute_crc32
from ciuic_store.snapshots.memory_tier import BUFFERS, Mark, MemoryTier, Reservation, ShardCorrupt
from ciuic_store.snapshots.shard_format import ShardCursor, ShardIdentity, ShardLayout, build_layout
from ciuic_trainer.checkpoints.snapshot import Snapshot
from ciuic_trainer.checkpoints.stored import StoredRun
from ciuic_trainer.errors import DamagedError, ResourceError, RestoreError
from ciuic_trainer.storage import RETRY_SECONDS

FINAL_UPLOAD_SECONDS = 600.0
"""Without buffers, the upload of the last checkpoint is retried for this long after its first failure."""
_POLL_SECONDS = 0.05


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
        self._thread = None
        error = self._error
        self._error = None
        if error is not None:
            raise error

    def _run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - raised by `join`
            self._error = error


def verify_restored_shard(env: RankEnv) -> None:
    """Wait until this rank's shard of the attempt's checkpoint, if any, is verified.

    Raises RestoreError if it is corrupt. The agent begins the verification before it starts the ranks, so it is often
    finished by now.
    """
    tier = MemoryTier(env.memory_tier_dir, env.rank, env.world_size)
    if env.restore is None or tier.is_bypassed():
        return
    try:
        tier.verify(env.restore, env.attempt)
    except ShardCorrupt as error:
        failure = RestoreFailure(checkpoint=env.restore, message=str(error), is_local_copy=True)
        Sender(env.messages_socket).send(RestoreFailed(env.rank, failure))
        raise RestoreError(f"{error}; the job restarts from another copy or an older checkpoint") from None


@contextmanager
def open_restored_shard(env: RankEnv, checkpoint: CheckpointId) -> Iterator[ShardCursor]:
    """Open this rank's shard in the memory tier, or in the store if the pod has no room for it.

    Damage that is found inside the context is reported to the agent, so that the next attempt does not restore the same
    shard.
    """
    tier = MemoryTier(env.memory_tier_dir, env.rank, env.world_size)
    try:
        if tier.is_bypassed():
            yield StoredRun(env).open_shard(checkpoint)
        else:
            with tier.pin(checkpoint)[0] as pinned:
                yield ShardCursor([pinned.payload()])
    except (DamagedError, DamagedCheckpointError) as error:
        failure = RestoreFailure(checkpoint=checkpoint, message=f"rank {env.rank}: {error}")
        Sender(env.messages_socket).send(RestoreFailed(env.rank, failure))
        raise DamagedError(str(error)) from error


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
        buffers: int = BUFFERS,
    ) -> None:
        """Create a snapshot writer for this rank.

        `on_skipped` receives the step, reason and message when a snapshot or its upload is skipped.
        """
        self._env = env
        self._device = device
        self._sender = sender
        self._on_skipped = on_skipped
        self.tier = MemoryTier(env.memory_tier_dir, env.rank, env.world_size, buffers)
        self.has_buffers = buffers > 0
        self._commit_task = BackgroundTask("commit")

    def prepare(self, state: Snapshot) -> None:
        """Allocate snapshot buffers for the size of `state`. Raises MemoryTierFull.

        An attempt that restores a checkpoint calls `read` instead.
        """
        self._prepare_buffers(self._layout(state, 0).total_bytes)

    def _prepare_buffers(self, payload_bytes: int) -> None:
        if self.has_buffers and self._env.saves_state:
            self.tier.end_bypass()
            self.tier.prepare(payload_bytes, self._env.local_world_size)

    @contextmanager
    def read(self) -> Iterator[ShardCursor]:
        """Open this rank's verified shard of the attempt's checkpoint. Afterward, buffers of its size are prepared."""
        checkpoint = self._env.restore
        assert checkpoint is not None
        verify_restored_shard(self._env)
        with open_restored_shard(self._env, checkpoint) as shard:
            expected = ShardIdentity(checkpoint=checkpoint, rank=self._env.rank, world_size=self._env.world_size)
            if shard.header.identity != expected:
                raise RestoreError(f"expected checkpoint shard {expected}, but found {shard.header.identity}")
            yield shard
        self._prepare_buffers(shard.header.total_bytes)

    def is_upload_pending(self) -> bool:
        """Return whether any rank has a snapshot that awaits upload. All ranks must call this."""
        self._commit_task.join()
        return not self.all_ranks_agree(not self.tier.upload_pending())

    def wait_for_upload(self, should_wait: Callable[[], bool]) -> None:
        """Wait until no rank has a snapshot that awaits upload, or until `should_wait` is false on any rank."""
        while self.is_upload_pending() and self.all_ranks_agree(should_wait()):
            with progress.phase(Phase.CHECKPOINT):
                time.sleep(_POLL_SECONDS)

    def reserve(self, step: int, *, final: bool, stopping: bool, persist: bool = False) -> PendingSnapshot | None:
        """Reserve a snapshot buffer on every rank, or return None on all ranks if any has no free buffer.

        A `final` snapshot waits for a free buffer. With `stopping`, the grace period limits that wait.
        With `persist`, it is uploaded. Only a `final` one may then replace a snapshot that still awaits upload.
        An error from the background commit of the previous snapshot is raised here.
        """
        self._commit_task.join()
        started = time.monotonic()
        if persist and not final and self.is_upload_pending():
            persist = False
            self._on_skipped(
                step, "UploadPending", "an earlier checkpoint is still being uploaded, so this one stays in memory only"
            )
        reservation = self._reserve_on_all(persist=persist)
        while reservation is None and final:
            # Each rank has its own start time, so they vote on the timeout. A rank that retried alone would hang.
            has_time = not stopping or time.monotonic() < started + self._env.grace_seconds
            if not self.all_ranks_agree(has_time):
                break
            # Re-entering the phase counts as progress, so a slow upload is not seen as a hang.
            with progress.phase(Phase.CHECKPOINT):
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
            self._fill(pending.reservation, shard, state)
        except BaseException:
            pending.reservation.close()
            raise
        self._commit_task.start(
            partial(self._commit, pending, CheckpointId(step, self._env.attempt), shard.total_bytes)
        )
        if pending.final:
            self._commit_task.join()
        return shard.total_bytes

    def upload(self, step: int, state: Snapshot, *, final: bool) -> int:
        """Upload `state` without a buffer, and return its size in bytes. All ranks must call this.

        If any rank fails, all return 0 and training continues. A `final` upload is retried, and then raises
        ResourceError.
        """
        checkpoint = CheckpointId(step, self._env.attempt)
        layout = self._layout(state, step)
        run = StoredRun(self._env)
        # A success is cached, so that only the ranks whose upload has failed repeat it.
        upload_shard = functools.cache(lambda: run.upload_shard(checkpoint, layout, state))
        problem = self._try_upload(run, upload_shard)
        deadline = time.monotonic() + FINAL_UPLOAD_SECONDS
        while problem and final:
            if not self.all_ranks_agree(time.monotonic() < deadline):
                raise ResourceError(
                    f"checkpoint.path: the last checkpoint cannot be uploaded: {problem}; check the store"
                )
            progress.heartbeat()
            time.sleep(RETRY_SECONDS)
            problem = self._try_upload(run, upload_shard)
        if problem:
            self._on_skipped(
                step, "NoFreeBuffer", f"the checkpoint was skipped because it has no buffer, and {problem}"
            )
            return 0
        self.tier.write_mark(Mark.UPLOADED, checkpoint)
        self._sender.send(CheckpointWritten(self._env.rank, checkpoint, persist=True))
        return layout.total_bytes

    def _try_upload(self, run: StoredRun, upload_shard: Callable[[], None]) -> str | None:
        """Wait for the uploads of all ranks, and return the problem if any has failed."""
        parts = 0
        problem = None
        with ThreadPoolExecutor(1, "upload") as thread:
            upload = thread.submit(upload_shard)
            while not self.all_ranks_agree(not wait([upload], timeout=1).not_done):
                previous = parts
                parts = run.parts_uploaded
                if not self.all_ranks_agree(parts == previous):  # No rank hangs while any upload advances.
                    progress.heartbeat()
        try:
            upload.result()
        except StoreError as error:
            problem = redact(str(error))
        if self.all_ranks_agree(problem is None):
            return None
        return problem or "the upload of another rank has failed"

    def all_ranks_agree(self, value: bool) -> bool:
        """Return whether the value is true on every rank.

        All ranks must call this; a single rank needs no process group.
        """
        if self._env.world_size == 1:
            return value
        vote = torch.tensor(int(value), dtype=torch.int32, device=self._device)
        torch.distributed.all_reduce(vote, op=torch.distributed.ReduceOp.MIN)
        return bool(vote.item())

    def _fill(self, reservation: Reservation, shard: ShardLayout, state: Snapshot) -> None:
        reservation.begin(shard.total_bytes)
        reservation.write(memoryview(shard.header), 0)
        offset_bytes = len(shard.header)
        is_on_disk = self.tier.is_on_disk()
        for spec in shard.specs:
            for chunk in read_chunks(state.raw(spec)):
                reservation.write(chunk, offset_bytes)
                offset_bytes += chunk.nbytes
                if is_on_disk:  # A slow disk is not a hang.
                    progress.heartbeat()

    def _commit(self, pending: PendingSnapshot, checkpoint: CheckpointId, size_bytes: int) -> None:
        """Checksum and commit a snapshot on the background thread.

        The live tensors have changed by now, so the checksum covers the buffer. Tensor digests detect copy errors on
        restore.
        """
        with pending.reservation:
            crc32 = compute_crc32(pending.reservation.map_payload(size_bytes))
            self.tier.commit(
                pending.reservation, checkpoint, persist=pending.persist, size_bytes=size_bytes, crc32=crc32
            )
        self._sender.send(CheckpointWritten(self._env.rank, checkpoint, pending.persist))

    def _reserve_on_all(self, *, persist: bool) -> Reservation | None:
        reservation = self.tier.reserve(persist=persist)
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
