"""Training specs and checkpoint helpers that the tests of the trainer share."""

import socket
from pathlib import Path
from typing import Any

from ciuic.ipc import messages
from ciuic.protocol.records import CheckpointId
from ciuic_agent.ranks.reporting import decode_rank_message
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.wire.lineage import Attempt
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.manifest import ShardRecord
from ciuic_store.repository import CheckpointRepository
from ciuic_store.snapshots.memory_tier import MemoryTier
from ciuic_store.snapshots.shard_format import parse_shard
from tests.support.processes.ranks import Job
from tests.support.shards import open_verified

FULL_STEPS = 40
WORLD_SIZE = 2
ENGINES: dict[str, dict[str, Any]] = {"resident": {}, "zero3": {"deepspeed": {}}}
"""The settings with which a job of one rank gets each engine."""
PLATEAU = {"windowSteps": 4, "minImprovement": 0.08}
STAGES = [{"fromStep": 5, "factor": 1.5}, {"fromStep": 15, "factor": 0.5}]
"""The stages take effect before and after the steps at which the test interrupts training."""


def training(data: Path, **changes: Any) -> dict[str, Any]:
    """Return a training spec that enables every stateful feature."""
    fields: dict[str, Any] = {
        "steps": FULL_STEPS,
        "data": {"path": str(data)},
        "accumulation": {"steps": 2, "mode": "ByStep", "stages": STAGES, "rateScaling": "SquareRoot"},
        "learningRate": {"warmup": "LayerWise", "reduceOnPlateau": PLATEAU},
        "eval": {"everySteps": 20, "batches": 2},
        "activationCheckpointing": "Always",  # As in a large job, ZeRO then gathers and releases each layer.
    }
    if "model" in changes:  # Other small models do not get the defaults of the Tiny preset.
        fields |= {"sequenceLength": 64, "microBatchSize": 4}
        fields["learningRate"] |= {"peak": 6e-3, "warmupSteps": 10}
    return fields | changes


def install_shards(running: Job, checkpoint: CheckpointId, payloads: list[bytearray]) -> None:
    """Write shards to the memory tiers, as the agent does after a download from S3."""
    for rank, shard in enumerate(payloads):
        tier = MemoryTier(running.tier_directory(rank), rank, WORLD_SIZE)
        tier.prepare(len(shard), 1)
        assert tier.write(checkpoint, persist=False, chunks=[memoryview(shard)], size_bytes=len(shard))


def read_shards(running: Job, checkpoint: CheckpointId) -> list[bytearray]:
    results = []
    for rank in range(WORLD_SIZE):
        pinned, payload = open_verified(running.tier(rank), checkpoint)
        with pinned:
            results.append(bytearray(payload))
    return results


def shard_bytes(running: Job, rank: int, tensor: str) -> bytes:
    pinned, payload = open_verified(running.tier(rank), running.newest())
    with pinned:
        return bytes(parse_shard(payload).data(tensor))


STEPS = 8
MIDDLE = 4
SHORT_RUN: dict[str, Any] = {
    "steps": STEPS,
    "accumulation": {"steps": 1},
    "eval": {"everySteps": 0},
}


def receive_all(receiver: socket.socket) -> list[messages.RankMessage]:
    """Return all messages that the ranks have sent."""
    received = []
    with receiver:
        while True:
            try:
                received.append(decode_rank_message(receiver.recv(messages.MAX_DATAGRAM_BYTES)))
            except BlockingIOError:
                return [message for message in received if message is not None]


def commit_snapshot(running: Job, checkpoint: CheckpointId, directory: Path) -> None:
    """Store an in-memory snapshot as a checkpoint, as the agents do."""
    config = parse_url(str(directory))
    key = build_compatibility_key(running.training)
    run = CheckpointRepository(open_store(config), config.prefix, compatibility_key=key, job_uid="job")
    for rank in range(running.world_size):
        pinned, payload = open_verified(running.tier(rank), checkpoint)
        with pinned:
            record = ShardRecord(
                rank=rank, world_size=running.world_size, checkpoint=checkpoint, size_bytes=payload.nbytes, crc32s=()
            )
            run.writer.put_shard(record, MemoryReader(payload))
    run.writer.commit(checkpoint, [Attempt(attempt=checkpoint.attempt)], running.world_size)


LIKE_V2_LITE: dict[str, object] = {
    "preset": "Tiny",
    "config": {"scoring_func": "softmax", "q_lora_rank": 0, "n_group": 1, "topk_group": 1},
}
"""DeepSeek-V2-Lite is the only preset without query compression and expert groups."""
