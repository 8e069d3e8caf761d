"""A training run that can continue with another number of ranks."""

from dataclasses import dataclass, field
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import ciuic_api.wire.lineage
from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints import snapshots
from ciuic_store.backends.s3 import S3Store
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.manifest import ShardRecord
from ciuic_store.repository import CheckpointRepository
from tests.support.processes.ranks import Attempt, Job, job
from tests.support.shards import open_verified
from tools.processes.s3_server import S3Server

STEPS = 9
EVERY = 3
SAMPLES = 12
"""The global batch size is the same for every world size, so losses differ only by summation order."""
THREE_RANK_OVERRIDES = {
    "microBatchSize": "Auto",
    "deepspeed": {"zero_optimization": {"stage": 1, "overlap_comm": True}},
}
"""The three-rank job uses these settings, because ZeRO stage and micro-batch size must not affect losses or
checkpoints."""


def training(data: Path, world_size: int) -> dict[str, Any]:
    samples = SAMPLES // world_size
    return {
        "steps": STEPS,
        "data": {"sources": [{"path": str(data), "weight": 2}, {"path": str(data)}]},
        "microBatchSize": samples,
        "learningRate": {"warmup": "LayerWise", "warmupSteps": 4},
        "eval": {"everySteps": 0},
    } | (THREE_RANK_OVERRIDES | {"accumulation": {"steps": samples}} if world_size == 3 else {})


@dataclass
class Run:
    """Holds the checkpoints that jobs of different world sizes share."""

    s3: S3Server
    context: ForkServerContext
    data: Path
    directory: Path
    attempts: int = 0
    lineage: list[ciuic_api.wire.lineage.Attempt] = field(default_factory=list)

    def job(self, world_size: int) -> Any:
        """Create a job with empty memory tiers, as in new pods."""
        directory = self.directory / f"job-{self.attempts}"
        return job(self.context, directory, training(self.data, world_size), world_size=world_size, memory_every=EVERY)

    def store(self) -> CheckpointRepository:
        return CheckpointRepository(
            S3Store(self.s3.config()), "runs/team/tiny", compatibility_key="contract", job_uid="job"
        )

    def start(self, running: Job, restore: CheckpointId | None = None) -> Attempt:
        self.attempts += 1
        parent = restore.attempt if restore is not None else None
        self.lineage.append(ciuic_api.wire.lineage.Attempt(attempt=self.attempts, parent=parent, restored=restore))
        if restore is not None:
            tiers = {rank: running.tier(rank) for rank in range(running.world_size)}
            snapshots.fetch_checkpoint(tiers, restore, self.store(), lambda: True)
        return running.start(self.attempts, restore=restore)

    def upload(self, running: Job, checkpoint: CheckpointId) -> CheckpointId:
        run = self.store()
        for rank in range(running.world_size):
            pinned, payload = open_verified(running.tier(rank), checkpoint)
            with pinned:
                record = ShardRecord(
                    rank=rank,
                    world_size=running.world_size,
                    checkpoint=checkpoint,
                    size_bytes=payload.nbytes,
                    crc32s=(),
                )
                run.writer.put_shard(record, MemoryReader(payload))
        assert run.writer.commit(checkpoint, self.lineage, running.world_size) == []
        return checkpoint
