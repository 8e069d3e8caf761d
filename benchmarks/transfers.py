"""Measure how fast a pod copies its shards to a peer, and update docs/measurements/benchmarks.md."""

import asyncio
import os
import statistics
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path

from ciuic.protocol.records import CheckpointId
from ciuic_agent.peers.heartbeat import PeerMonitor, create_identity
from ciuic_agent.peers.parts import copy_parts
from ciuic_agent.peers.replicator import Replicator
from ciuic_agent.ranks.launch import Launcher
from ciuic_api.wire.messages import Directive
from ciuic_store.buffer_tier import BufferTier
from tests.support import benchmark_report
from tests.support.builders import agent_config

ROUNDS = 5
SHARDS = 8
SHARD_MIB = 160
MIB = 1024**2
CHECKPOINT = CheckpointId(1, 1)


def build_tiers(directory: Path) -> dict[int, BufferTier]:
    return {rank: BufferTier(directory / f"rank-{rank:05d}", rank, SHARDS, max_buffers=1) for rank in range(SHARDS)}


async def measure_copy_seconds(directory: Path) -> float:
    memory = directory / "memory"
    for tier in build_tiers(memory).values():
        tier.prepare(SHARD_MIB * MIB, 1)
        chunks = [memoryview(os.urandom(MIB))] * SHARD_MIB
        tier.write(CHECKPOINT, persist=True, chunks=chunks, size_bytes=SHARD_MIB * MIB)
    config = agent_config(nodes=1, ranks_per_node=SHARDS, memory_peers=1)
    replicator = Replicator(config, Launcher(config, {}, memory, directory / "scratch"))
    replicator.apply_directive(Directive(attempt=1, run=False, slot=0, token="token"))
    server = PeerMonitor(create_identity(), "127.0.0.1", replicator)
    await server.start()
    assert server.listener is not None
    replicas = build_tiers(directory / "replicas")
    started_at = time.monotonic()
    await asyncio.to_thread(copy_parts, replicas, server.listener, "token", CHECKPOINT, lambda: True)
    seconds = time.monotonic() - started_at
    await server.stop()
    return seconds


def main() -> None:
    samples = []
    for _ in range(ROUNDS):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
            samples.append(asyncio.run(measure_copy_seconds(Path(directory))))
    seconds = statistics.median(samples)
    markdown = f"""## Shard transfers: peer

Measured with `make bench NAME=transfers` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
A pod moves {SHARDS} shards of {SHARD_MIB} MiB. The speed is the median of {ROUNDS} copies.
One process sends and receives over TLS, as each agent in the ring does.

| client | MB/s |
| --- | --- |
| agent | {SHARDS * SHARD_MIB * MIB / 1e6 / seconds:.0f} |
"""
    benchmark_report.write(markdown)
    print(markdown)
