"""Reads and writes a rank's shard in the store, block by block, so that it needs no room in the pod."""

import itertools
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import replace

import torch.distributed

from ciuic import progress
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.records import CheckpointId
from ciuic_api.training.spec import RUN_SCHEME
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.backends.transfers import FEW_THREADS, RangeReader
from ciuic_store.manifest import DamagedCheckpointError, ShardRecord, read_best_checkpoint
from ciuic_store.repository import CheckpointRepository
from ciuic_store.selection import BEST, select_checkpoint
from ciuic_store.snapshots.shard_format import ShardCursor, ShardLayout
from ciuic_trainer.checkpoints.snapshot import Snapshot
from ciuic_trainer.storage import Result, open_remote_folder

COMMIT_TIMEOUT_SECONDS = 600.0
POLL_SECONDS = 0.5


class StoredRun:
    """The job's run, as one rank sees it. Reads wait for a store that is down."""

    def __init__(self, env: RankEnv) -> None:
        self._env = env
        self._folder = open_remote_folder(RUN_SCHEME, env, "checkpoint.path")
        prefix = self._folder.prefix.rstrip("/")
        self._run = CheckpointRepository(self._folder.store, prefix, compatibility_key="", job_uid=env.job_uid)

    @property
    def parts_uploaded(self) -> int:
        return self._run.store.parts_uploaded

    def open_shard(self, checkpoint: CheckpointId) -> ShardCursor:
        """Open this rank's shard at the current world size. This call and later reads raise DamagedCheckpointError."""
        reader = self._wait_for(lambda: self._run.reader.open_reader(self._run.catalog.get_manifest(checkpoint)))
        reader = replace(reader, store=self)
        if reader.manifest.world_size == self._env.world_size:
            return ShardCursor(reader.read_original(self._env.rank).read(0))
        return ShardCursor(reader.read_resharded(self._env.rank, self._env.world_size).read(0))

    def read_ranges(self, parts: Sequence[tuple[str, range]], is_needed: Callable[[], bool]) -> Generator[bytes]:
        """Download a few blocks at a time, so that an outage repeats only those."""

        def read(start: int) -> list[bytes]:
            batch = parts[start : start + FEW_THREADS]
            return self._wait_for(lambda: list(self._folder.store.read_ranges(batch, is_needed)))

        for start in range(0, len(parts), FEW_THREADS):
            progress.heartbeat()
            yield from read(start)

    def upload_shard(self, checkpoint: CheckpointId, layout: ShardLayout, state: Snapshot) -> None:
        """Upload this rank's shard from the live tensors, which must not change meanwhile. Raises StoreError."""
        header = torch.frombuffer(bytearray(layout.header), dtype=torch.uint8)
        tensors = [header, *map(state.raw, layout.specs)]
        offsets = list(itertools.accumulate(map(len, tensors), initial=0))

        def read(part: range) -> memoryview:
            block = bytearray(len(part))
            target = torch.frombuffer(block, dtype=torch.uint8)
            for tensor, offset in zip(tensors, offsets, strict=False):
                start = max(part.start, offset)
                stop = min(part.stop, offset + len(tensor))
                if start < stop:
                    target[start - part.start : stop - part.start].copy_(tensor[start - offset : stop - offset])
            return memoryview(block)

        record = ShardRecord(
            rank=self._env.rank,
            world_size=self._env.world_size,
            checkpoint=checkpoint,
            size_bytes=layout.total_bytes,
            crc32s=(),
            best=read_best_checkpoint(memoryview(layout.header)),
        )
        self._run.writer.put_shard(record, RangeReader(layout.total_bytes, read))

    def wait_for_best(self, best: CheckpointId) -> CheckpointId:
        """Return `best` once it is committed, or the store's best checkpoint if it was lost.

        All ranks must call this.
        """
        choice = [best]
        if self._env.rank == 0:
            choice = [self._wait_for(lambda: self._wait_for_commit(best))]
        torch.distributed.broadcast_object_list(choice)
        return choice[0]

    def _wait_for_commit(self, best: CheckpointId) -> CheckpointId:
        deadline = time.monotonic() + COMMIT_TIMEOUT_SECONDS
        while best not in self._run.catalog.list_checkpoints():
            if time.monotonic() > deadline:
                return select_checkpoint(self._run, BEST).checkpoint
            progress.heartbeat()
            time.sleep(POLL_SECONDS)
        return best

    def _wait_for(self, request: Callable[[], Result]) -> Result:
        def send() -> Result:
            try:
                return request()
            except ObjectNotFoundError as error:
                raise DamagedCheckpointError(str(error)) from error

        return self._folder.wait_for(send)
