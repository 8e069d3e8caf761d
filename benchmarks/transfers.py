"""Measure the copy of a save to a peer, and update docs/measurements/benchmarks.md.

The sender is a process of its own, as in a job. Each round stands for one save, and the first rounds are not counted,
because the peer has no old replica to replace in them.
"""

import asyncio
import multiprocessing
import os
import statistics
import tempfile
import time
from datetime import UTC, datetime
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

from ciuic.protocol.records import CheckpointId
from ciuic.system.huge_pages import allocate_huge_pages
from ciuic_agent.allocator import manage_heap
from ciuic_agent.automatic_saves.storage import AutomaticSaveStorage
from ciuic_agent.peers.heartbeat import PeerMonitor, create_identity
from ciuic_agent.peers.replicator import Replicator
from ciuic_agent.ranks.launch import Launcher
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Directive
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.file_tier import MAX_PARTS
from ciuic_store.tiers import TierLayout
from tests.support import benchmark_report
from tests.support.builders import agent_config
from tests.support.stored_files import describe_part

ROUNDS = 5
FILES = 8
FILE_MIB = 128
MIB = 1024**2
GIB = FILES * FILE_MIB / 1024
TIMEOUT_SECONDS = 120
SCRIPT = "a script's automatic save"
TRAINER = "the built-in trainer's snapshot"


class Cost(NamedTuple):
    copy_seconds: float
    sender_cpu_seconds: float
    receiver_cpu_seconds: float


class Pod:
    """The parts of an agent that keep and copy saves."""

    def __init__(self, kind: str, directory: Path, slot: int) -> None:
        config = agent_config(nodes=2, ranks_per_node=FILES, memory_peers=1)
        memory = directory / f"memory-{slot}"
        self.layout: TierLayout = Launcher(config, {}, memory, directory / f"scratch-{slot}")
        if kind == SCRIPT:
            self.layout = AutomaticSaveStorage(config, memory, directory / f"disk-{slot}")
        self.directive = Directive(attempt=1, run=True, slot=slot, token="token", lineage=(Attempt(attempt=1),))
        self.replicator = Replicator(config, self.layout)
        self.replicator.apply_directive(self.directive)

    def save(self, checkpoint: CheckpointId) -> float:
        """Write a save as the ranks do, and return the CPU seconds that the agent needs to take it over."""
        chunks = [memoryview(os.urandom(MIB))] * FILE_MIB
        if not isinstance(self.layout, AutomaticSaveStorage):
            for tier in self.layout.get_tiers(0).values():
                assert isinstance(tier, BufferTier)
                tier.prepare(FILE_MIB * MIB, FILES)
                tier.write(checkpoint, persist=False, chunks=chunks, size_bytes=FILE_MIB * MIB)
            return 0.0
        root = Path(str(self.layout.choose_incoming_dir(FILES * FILE_MIB * MIB)), str(checkpoint.step))
        root.mkdir(parents=True)
        for number in range(FILES):
            with (root / f"state-{number}").open("w+b") as file:
                allocate_huge_pages(file.fileno(), 0, FILE_MIB * MIB)
                file.writelines(chunks)
        began_at = time.process_time()
        self.layout.add_part(describe_part(root, checkpoint, 0, 2, is_automatic=True))
        seconds = time.process_time() - began_at
        self.layout.sweep()  # In a job, the ranks reuse these files.
        return seconds


def send(kind: str, directory: Path, pipe: Connection) -> None:
    """Make each save that the pipe names, and report the CPU seconds once the receiver has copied it."""

    async def serve() -> None:
        pod = Pod(kind, directory, 0)
        server = PeerMonitor(create_identity(), "127.0.0.1", pod.replicator)
        await server.start()
        while checkpoint := await asyncio.to_thread(receive, pipe):
            checksum_seconds = pod.save(checkpoint)
            began_at = time.process_time()
            pipe.send(server.listener)
            await asyncio.to_thread(receive, pipe)
            pipe.send(checksum_seconds + time.process_time() - began_at)
        await server.stop()

    manage_heap()
    asyncio.run(serve())


def receive(pipe: Connection) -> Any:
    if not pipe.poll(TIMEOUT_SECONDS):
        raise TimeoutError("the other process of the benchmark does not answer")
    return pipe.recv()


def measure(kind: str) -> Cost:
    """Return the median cost of one save."""
    context = multiprocessing.get_context("spawn")
    pipe, other_end = context.Pipe()
    costs = []
    with tempfile.TemporaryDirectory(prefix="transfers-", dir="/dev/shm") as directory:
        sender = context.Process(target=send, args=(kind, Path(directory), other_end), daemon=True)
        sender.start()
        pod = Pod(kind, Path(directory), 1)
        pod.replicator.begin_attempt(pod.directive)
        for step in range(1, MAX_PARTS + ROUNDS + 1):
            checkpoint = CheckpointId(step, 1)
            pipe.send(checkpoint)
            listener = receive(pipe)
            began_at, cpu_began_at = time.monotonic(), time.process_time()
            pod.replicator._store_replica(pod.directive, listener, checkpoint)
            seconds, cpu_seconds = time.monotonic() - began_at, time.process_time() - cpu_began_at
            assert pod.replicator.list_replicas()[0] == checkpoint
            pipe.send(None)
            costs.append(Cost(seconds, receive(pipe), cpu_seconds))
        pipe.send(None)
        sender.join(TIMEOUT_SECONDS)
    return Cost(*map(statistics.median, zip(*costs[MAX_PARTS:], strict=True)))


def render_row(kind: str, cost: Cost) -> str:
    cpu_seconds = (cost.sender_cpu_seconds, cost.receiver_cpu_seconds, sum(cost[1:]))
    cells = [f"{FILES * FILE_MIB * MIB / 1e6 / cost.copy_seconds:.0f}", *(f"{item / GIB:.2f}" for item in cpu_seconds)]
    return f"| {' | '.join([kind, *cells])} |\n"


def main() -> None:
    manage_heap()
    rows = "".join(render_row(kind, measure(kind)) for kind in (SCRIPT, TRAINER))
    markdown = f"""## Shard transfers: peer

Measured with `make bench NAME=transfers` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
One process copies {FILES} files of {FILE_MIB} MiB from another over TLS, between memory-backed volumes.
Each figure is the median of {ROUNDS} saves that replace an older replica. The last three columns are CPU seconds per
GiB. The sender's time includes the checksum of a script's save. The built-in trainer computes its own.

| save | MB/s | sender | receiver | both |
| --- | --- | --- | --- | --- |
{rows}"""
    benchmark_report.write(markdown)
    print(markdown)
