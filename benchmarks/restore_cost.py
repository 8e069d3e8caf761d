"""Measure a restart of the built-in trainer with a large shard, and update docs/measurements/benchmarks.md.

The target is the time of one read and one checksum of the shard, plus 2 s. The default size needs 14 GiB of memory.
"""

import argparse
import asyncio
import os
import signal
import statistics
import tempfile
import time
import zlib
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.checkpoint_costs import LARGE, VOCABULARY, format_median
from benchmarks.ranks import training
from ciuic_api.training.spec import Training
from ciuic_api.wire.lineage import Attempt, CheckpointId
from ciuic_api.wire.messages import AgentState
from tests.component.agent.test_ranks import quiesce
from tests.support import benchmark_report, corpus
from tests.support.builders import agent_config
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import JOB_UID, AgentProcess, attempt_link, start_directive
from tests.support.processes.api_server import free_ports
from tests.support.waiting import eventually

ROUNDS = 3
ALLOWANCE_SECONDS = 2.0
DEFAULT_LAYERS = 14
"""With this many layers, the shard has 2 GB."""


class Job:
    """A job with one rank under a real agent. The benchmark acts as its operator."""

    def __init__(self, server: FakeAgentServer, agent: AgentProcess) -> None:
        self._server = server
        self._agent = agent
        self._lineage: tuple[Attempt, ...] = ()

    async def start(self, restore: CheckpointId | None) -> None:
        """Start the next attempt, and wait until its rank is ready for its first step."""
        attempt, parent = len(self._lineage) + 1, len(self._lineage) or None
        ready = await quiesce(self._server, self._agent, attempt, parent=parent, lineage=self._lineage)
        self._lineage += (attempt_link(attempt, parent, restore),)
        directive = start_directive(attempt, ready.rendezvous, restore=restore, lineage=self._lineage, parent=parent)
        await self._server.send_directive(0, directive)

        def is_ready() -> bool:
            lines = self._agent.log.splitlines()
            return any(f"attempt {attempt}: " in line and " parameters on " in line for line in lines)

        await eventually("the rank is ready", is_ready, pause=0.02)

    async def kill_after_snapshot(self) -> float:
        """Kill the rank once it has written a snapshot. Return the monotonic time of the kill when the agent has noticed."""
        attempt = len(self._lineage)
        await eventually(
            "a snapshot", lambda: attempt in {held.attempt for held in self._agent.in_memory(0)}, pause=0.1
        )
        pid, killed_at = max(self._agent.ranks()), time.monotonic()  # A process that forks the rank is older.
        os.kill(pid, signal.SIGKILL)
        await self._server.wait_for_report(0, "the exit", lambda r: r.state is AgentState.EXITED)
        return killed_at


def time_read_and_checksum(buffer: Path) -> tuple[float, float]:
    started_at = time.monotonic()
    data = buffer.read_bytes()
    read_at = time.monotonic()
    zlib.crc32(data)
    return read_at - started_at, time.monotonic() - read_at


async def measure(directory: Path, layers: int) -> str:
    """Return the rows of the table."""
    body = training(
        corpus.tokens(directory, VOCABULARY),
        1_000_000,
        model=LARGE | {"numHiddenLayers": layers},
        microBatchSize=1,
        sequenceLength=16,
        accumulation={"steps": 1},
    )
    server = FakeAgentServer(port=free_ports(1)[0])
    await server.start()
    config = agent_config(
        job_uid=JOB_UID, server_url=server.url, training=Training.model_validate(body).to_json(), memory_every_steps=1
    )
    agent = AgentProcess(config, directory / "pod", {})
    agent.start()
    try:
        job, restarts = Job(server, agent), []
        await job.start(None)
        for _ in range(ROUNDS):
            killed_at = await job.kill_after_snapshot()
            await job.start(agent.in_memory(0)[0])
            restarts.append(time.monotonic() - killed_at)
    finally:
        agent.kill()
        await server.stop()
        print(agent.log[-4000:])
    tier = agent.tier(0)
    reads, checksums = zip(*(time_read_and_checksum(tier.list_buffer_files()[0]) for _ in range(ROUNDS)), strict=True)
    target_seconds = statistics.median(reads) + statistics.median(checksums) + ALLOWANCE_SECONDS
    verdict = "met" if statistics.median(restarts) <= target_seconds else "missed"
    return f"""| restart with a shard of {tier.list_snapshots()[0].size_bytes / 1e9:.2f} GB | {format_median(restarts)} |
| one read of the shard into new memory | {format_median(list(reads))} |
| one CRC-32 of the shard, on one thread | {format_median(list(checksums))} |
| target: one read, one checksum and {ALLOWANCE_SECONDS:.0f} s | {target_seconds:.2f} ({verdict}) |"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layers", type=int, default=DEFAULT_LAYERS, help="another size does not update the page")
    layers = parser.parse_args().layers
    with tempfile.TemporaryDirectory(prefix="restore-", dir="/dev/shm") as directory:
        rows = asyncio.run(measure(Path(directory), layers))
    markdown = f"""## Restoring from memory

Measured with `make bench NAME=restore-cost` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}.
One rank of the built-in trainer runs on CPUs under a real agent, and the benchmark acts as the operator. A restart lasts from
SIGKILL until the rank has built the model, has verified and loaded its shard, and begins its next step. It includes no start of
CUDA or NCCL and no copy to a GPU. Times are the median, minimum and maximum of {ROUNDS} samples.

| operation | seconds |
| --- | --- |
{rows}
"""
    print(markdown)
    if layers == DEFAULT_LAYERS:
        benchmark_report.write(markdown)


if __name__ == "__main__":
    main()
