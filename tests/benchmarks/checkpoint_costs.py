"""Measure checkpoint costs and update docs/benchmarks.md.

Two ranks train a model with over 100 million parameters. Snapshots, restores and transfers are compared with DeepSpeed
and boto3. This needs an idle machine and the local cluster's binaries.
"""

import asyncio
import fcntl
import importlib
import io
import os
import shutil
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import boto3
from rich.progress import Progress

from ciuic_api.training.spec import Training
from ciuic_api.wire.lineage import Attempt, CheckpointId
from ciuic_api.wire.messages import Directive, Listener
from ciuic_trainer.agent.checkpoints import pod_tier
from ciuic_trainer.agent.peers import tls
from ciuic_trainer.agent.peers.client import read_shard
from ciuic_trainer.agent.peers.heartbeat import PeerMonitor
from ciuic_trainer.agent.peers.replicator import Replicator
from ciuic_trainer.agent.ranks.launch import Launcher
from ciuic_trainer.checkpointing.manifest import ShardRecord, compute_checksums, read_best_checkpoint
from ciuic_trainer.checkpointing.memory_tier import MemoryTier, Reservation
from ciuic_trainer.checkpointing.repository import CheckpointRepository
from ciuic_trainer.storage.memory_reader import MemoryReader
from ciuic_trainer.storage.s3 import Store
from tests.benchmarks import corpus
from tests.benchmarks.ranks import WORLD, training, wait
from tests.support import benchmark_report
from tests.support.benchmark_report import commit, machine
from tests.support.builders import agent_config
from tests.support.processes import ranks
from tests.support.processes.runs import PREFIX
from tests.support.processes.s3_server import Gateway

ROUNDS = 6
"""With six samples, the range from minimum to maximum is a 97% confidence interval for the median."""
UPLOADS = 24
"""Uploads need more samples because their durations vary by up to 50%."""
EVERY_STEPS = 10
STEPS = EVERY_STEPS * ROUNDS + 1
"""The final snapshot is synchronous, so an extra step keeps it out of the measurements."""
VOCABULARY = 1024
LARGE = {"hiddenSize": 768, "numHiddenLayers": 10, "moeIntermediateSize": 640}
TOKEN = "benchmark-token"


# Patches that run in the ranks


def deepspeed_saves_too(folder: Path) -> None:
    """Also time DeepSpeed's save, and touch the snapshot buffers first to exclude initial page faults."""
    checkpoints = importlib.import_module("ciuic_trainer.train.checkpoints.manager").CheckpointManager
    begin, ours = checkpoints.__init__, checkpoints.save

    def begin_with_used_buffers(self: Any, *arguments: Any) -> None:
        begin(self, *arguments)
        for buffer in self._env.memory_tier_dir.glob("buffer-*"):
            with Reservation(buffer, fcntl.LOCK_EX) as reservation:
                self._writer._mapped.payload(reservation).zero_()

    def save(self: Any, train: Any, *, final: bool, stopping: bool) -> None:
        ours(self, train, final=final, stopping=stopping)
        for _ in range(ROUNDS if final else 0):
            began = time.monotonic()
            self._engine.wrapped.save_checkpoint(str(folder))
            self._log.record("deepspeed-save", milliseconds=1000 * (time.monotonic() - began))

    checkpoints.__init__, checkpoints.save = begin_with_used_buffers, save


def deepspeed_loads_too(folder: Path) -> None:
    checkpoints = importlib.import_module("ciuic_trainer.train.checkpoints.manager").CheckpointManager
    ours = checkpoints.restore

    def restore(self: Any, checkpoint: CheckpointId) -> Any:
        for _ in range(ROUNDS):
            began = time.monotonic()
            self._engine.wrapped.load_checkpoint(str(folder))
            self._log.record("deepspeed-load", milliseconds=1000 * (time.monotonic() - began))
            state = ours(self, checkpoint)
        return state

    checkpoints.restore = restore


# Shard transfers


def timed(action: Callable[[], object]) -> float:
    began = time.monotonic()
    action()
    return time.monotonic() - began


def upload(run: CheckpointRepository, tier: MemoryTier, rank: int, checkpoint: CheckpointId) -> None:
    """Read, verify and upload a shard in the same way as the agent."""
    pinned, payload = tier.open_verified(checkpoint)
    with pinned:
        record = ShardRecord(
            rank=rank,
            world_size=WORLD,
            checkpoint=checkpoint,
            size_bytes=len(payload),
            crc32s=compute_checksums(payload),
            best=read_best_checkpoint(payload),
        )
        run.put_shard(record, MemoryReader(payload))


@contextmanager
def neighbour(folder: Path) -> Iterator[tuple[Listener, MemoryTier]]:
    """Run a peer server and yield its listener and the memory tier that it serves."""
    config = agent_config(nodes=WORLD, memory_peers=1)
    launch = Launcher(config, {}, folder / "memory", folder / "scratch")
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    copies = Replicator(config, launch)
    copies.apply_directive(Directive(attempt=1, run=False, slot=0, token=TOKEN))
    server = PeerMonitor(tls.create_identity(), "127.0.0.1", copies)
    try:
        asyncio.run_coroutine_threadsafe(server.start(), loop).result()
        assert server.listener is not None
        yield server.listener, launch.get_tiers(0)[0]
    finally:
        asyncio.run_coroutine_threadsafe(server.stop(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()


def ways(job: ranks.Job, folder: Path, checkpoint: CheckpointId) -> dict[str, list[float]]:
    """Time the transfers of rank 0's shard and return the seconds by transfer type."""
    s3 = Gateway(folder)
    s3.start()
    os.environ |= s3.environment()
    run = CheckpointRepository(Store(s3.config()), PREFIX, world_size=WORLD, compatibility_key="")
    raw = boto3.client("s3", endpoint_url=s3.endpoint, region_name="us-east-1")
    pinned, payload = job.tier(0).open_verified(checkpoint)
    with pinned:
        data = bytes(payload)
        payload.release()
    try:
        taken: dict[str, list[float]] = {name: [] for name in ("upload", "raw upload", "S3", "peer")}
        for _ in range(UPLOADS):
            taken["upload"].append(timed(lambda: upload(run, job.tier(0), 0, checkpoint)))
            taken["raw upload"].append(timed(lambda: raw.upload_fileobj(io.BytesIO(data), s3.bucket, "raw")))
        upload(run, job.tier(1), 1, checkpoint)
        assert run.commit(checkpoint, (Attempt(attempt=1),)) == []
        with neighbour(job.folder / "peer") as (listener, kept):
            pod_tier.fetch_checkpoint({0: kept}, checkpoint, run, lambda: True)
            beside = partial(read_shard, listener, TOKEN, checkpoint, lambda: True)
            for _ in range(ROUNDS):
                for name, how in (("S3", None), ("peer", beside)):
                    tier = MemoryTier(job.folder / "fetched", 0, WORLD)
                    taken[name].append(
                        timed(partial(pod_tier.fetch_checkpoint, {0: tier}, checkpoint, run, lambda: True, how))
                    )
                    shutil.rmtree(job.folder / "fetched")
    finally:
        s3.stop()
    return taken


# Report


def middle(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def part(values: list[float], whole: list[float], form: str) -> str:
    ratio, low, high = benchmark_report.interval(values, whole)
    return f"{ratio:{form}} ({low:{form}} to {high:{form}})"


def report(body: Training, first: ranks.Attempt, second: ranks.Attempt, taken: dict[str, list[float]]) -> str:
    def seconds(attempt: ranks.Attempt, kind: str) -> list[float]:
        return [record["milliseconds"] / 1000 for record in attempt.records(kind)]

    steps, stalls = seconds(first, "step"), seconds(first, "checkpoint")[:ROUNDS]
    between = [sum(steps[copied - EVERY_STEPS : copied]) for copied in range(EVERY_STEPS, STEPS, EVERY_STEPS)]
    (start,) = first.records("start")
    megabytes = first.records("checkpoint")[0]["bytes"] / 1e6
    tokens = WORLD * body.get_micro_batch_size() * body.get_micro_steps() * body.get_sequence_length()
    return f"""## Checkpoints

Measured with `python -m tests.benchmarks.checkpoint_costs` on {datetime.now(UTC):%Y-%m-%d},
commit {commit()}: {machine()}.

Two ranks train {start["parameters"] / 1e6:.0f} million parameters with ZeRO-3 ({megabytes:.0f} MB per rank).
A step of {tokens:,} tokens takes {statistics.median(steps):.1f} s. The S3 server runs on the same machine.
Snapshots are written every {EVERY_STEPS} steps to buffers that are already paged in, as in a long-running job.

Times are medians in seconds of {ROUNDS} samples ({UPLOADS} for uploads). The parentheses show the minimum and maximum,
which contain the true median with at least 97% confidence. Percentages are ratios of sums with 95% confidence intervals.

A restore is slower than DeepSpeed's because it verifies checksums and digests.

| measurement | result |
| --- | --- |
| training pause per snapshot | {middle(stalls)} |
| overhead with a snapshot every {EVERY_STEPS} steps | {part(stalls, between, ".2%")} |
| restore from a local snapshot | {middle(seconds(second, "restore"))} |
| additional time to fetch the shard from a peer | {middle(taken["peer"])} |
| additional time to fetch the shard from S3 | {middle(taken["S3"])} |
| DeepSpeed `load_checkpoint` from memory | {middle(seconds(second, "deepspeed-load"))} |
| DeepSpeed `save_checkpoint` to memory | {middle(seconds(first, "deepspeed-save"))} |
| verify and upload a shard | {middle(taken["upload"])} |
| upload speed relative to unverified boto3 `upload_fileobj` | {part(taken["raw upload"], taken["upload"], ".0%")} |
"""


def main() -> None:
    context = ranks.fork_server()
    with (
        tempfile.TemporaryDirectory(prefix="checkpoints-", dir="/dev/shm") as name,
        tempfile.TemporaryDirectory() as disk,
        Progress() as progress,
    ):
        folder = Path(name)
        data = corpus.tokens(folder, VOCABULARY)
        task = progress.add_task("training", total=STEPS)
        theirs = folder / "deepspeed"
        body = training(data, STEPS, model=LARGE, microBatchSize=4, gradientAccumulation=4)
        with ranks.job(context, folder / "large", body, memory_every=EVERY_STEPS) as job:
            first = job.start(1, patch=partial(deepspeed_saves_too, theirs))
            wait(first, lambda step: progress.update(task, completed=step))
            job.training = job.training.model_copy(update={"steps": STEPS + 1})
            second = job.start(2, restore=job.newest(), patch=partial(deepspeed_loads_too, theirs))
            wait(second)
            progress.update(task, description="transfers")
            taken = ways(job, Path(disk), CheckpointId(STEPS, 1))
            written = report(job.training, first, second, taken)
    benchmark_report.write(written)
    print(written)


if __name__ == "__main__":
    main()
