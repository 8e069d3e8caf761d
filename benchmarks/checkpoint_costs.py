"""Measure checkpoint costs and update docs/measurements/benchmarks.md.

Two ranks train a model with over 100 million parameters. Snapshots, restores and transfers are compared with DeepSpeed
and boto3. This needs an idle machine and the local cluster's binaries.
"""

import asyncio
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

from benchmarks.ranks import WORLD, training, wait
from ciuic_agent.checkpoints import snapshots
from ciuic_agent.peers import heartbeat
from ciuic_agent.peers.heartbeat import PeerMonitor
from ciuic_agent.peers.parts import PartReader
from ciuic_agent.peers.replicator import Replicator
from ciuic_agent.ranks.launch import Launcher
from ciuic_api.training.spec import Training
from ciuic_api.wire.lineage import Attempt, CheckpointId
from ciuic_api.wire.messages import Directive, Listener
from ciuic_store.backends.s3 import S3Store
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.manifest import ShardRecord, read_best_checkpoint
from ciuic_store.repository import CheckpointRepository
from tests.support import benchmark_report, corpus
from tests.support.benchmark_report import describe_machine, get_commit
from tests.support.builders import agent_config
from tests.support.processes import ranks
from tests.support.processes.runs import PREFIX
from tests.support.processes.s3_server import S3Server
from tests.support.shards import open_verified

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


def patch_save(directory: Path) -> None:
    """Also time DeepSpeed's save, and wait until the snapshot buffers are mapped to exclude initial page faults."""
    checkpoints = importlib.import_module("ciuic_trainer.checkpoints.manager").CheckpointManager
    begin, original = checkpoints.__init__, checkpoints.save

    def begin_with_used_buffers(self: Any, *arguments: Any) -> None:
        begin(self, *arguments)
        self._writer._mapped.join()

    def save(self: Any, train: Any, *, final: bool, stopping: bool) -> None:
        original(self, train, final=final, stopping=stopping)
        for _ in range(ROUNDS if final else 0):
            started_at = time.monotonic()
            self._engine.wrapped.save_checkpoint(str(directory))
            self._log.record("deepspeed-save", milliseconds=1000 * (time.monotonic() - started_at))

    checkpoints.__init__, checkpoints.save = begin_with_used_buffers, save


def patch_restore(directory: Path) -> None:
    checkpoints = importlib.import_module("ciuic_trainer.checkpoints.manager").CheckpointManager
    original = checkpoints.restore

    def restore(self: Any, checkpoint: CheckpointId) -> Any:
        for _ in range(ROUNDS):
            started_at = time.monotonic()
            self._engine.wrapped.load_checkpoint(str(directory))
            self._log.record("deepspeed-load", milliseconds=1000 * (time.monotonic() - started_at))
            pinned, _ = self._writer._tier.pin(checkpoint)
            with pinned:
                pinned.record_verdict(0, is_intact=True)  # Each round includes the checksum.
            state = original(self, checkpoint)
        return state

    checkpoints.restore = restore


# Shard transfers


def timed(action: Callable[[], object]) -> float:
    started_at = time.monotonic()
    action()
    return time.monotonic() - started_at


def upload(run: CheckpointRepository, tier: BufferTier, rank: int, checkpoint: CheckpointId) -> None:
    """Read, verify and upload a shard in the same way as the agent."""
    pinned, header = tier.pin(checkpoint)
    with pinned:
        payload = pinned.payload()
        record = ShardRecord(
            rank=rank,
            world_size=WORLD,
            checkpoint=checkpoint,
            size_bytes=len(payload),
            crc32s=(),
            best=read_best_checkpoint(payload),
        )
        run.put_shard(record, MemoryReader(payload, crc32=header.crc32))


@contextmanager
def peer_server(directory: Path) -> Iterator[tuple[Listener, BufferTier]]:
    """Run a peer server and yield its listener and the memory tier that it serves."""
    config = agent_config(nodes=WORLD, memory_peers=1)
    launch = Launcher(config, {}, directory / "memory", directory / "scratch")
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    copies = Replicator(config, launch)
    copies.apply_directive(Directive(attempt=1, run=False, slot=0, token=TOKEN))
    server = PeerMonitor(heartbeat.create_identity(), "127.0.0.1", copies)
    try:
        asyncio.run_coroutine_threadsafe(server.start(), loop).result()
        assert server.listener is not None
        yield server.listener, launch.get_tiers(0)[0]
    finally:
        asyncio.run_coroutine_threadsafe(server.stop(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()


def measure_transfers(job: ranks.Job, directory: Path, checkpoint: CheckpointId) -> dict[str, list[float]]:
    """Time the transfers of rank 0's shard and return the seconds by transfer type."""
    s3 = S3Server(directory)
    s3.start()
    os.environ |= s3.environment()
    run = CheckpointRepository(S3Store(s3.config()), PREFIX, compatibility_key="", job_uid="job")
    raw = boto3.client("s3", endpoint_url=s3.endpoint, region_name="us-east-1")
    pinned, payload = open_verified(job.tier(0), checkpoint)
    with pinned:
        data = bytes(payload)
        payload.release()
    try:
        samples: dict[str, list[float]] = {name: [] for name in ("upload", "raw upload", "S3", "peer")}
        for _ in range(UPLOADS):
            samples["upload"].append(timed(lambda: upload(run, job.tier(0), 0, checkpoint)))
            samples["raw upload"].append(timed(lambda: raw.upload_fileobj(io.BytesIO(data), s3.bucket, "raw")))
        upload(run, job.tier(1), 1, checkpoint)
        assert run.commit(checkpoint, (Attempt(attempt=1),), WORLD) == []
        with peer_server(job.directory / "peer") as (listener, peer_tier):
            snapshots.fetch_checkpoint({0: peer_tier}, checkpoint, run, lambda: True)
            peer = PartReader(checkpoint, {0: listener}, TOKEN, lambda: True)
            for _ in range(ROUNDS):
                for name, how in (("S3", None), ("peer", peer)):
                    tier = BufferTier(job.directory / "fetched", 0, WORLD)
                    samples[name].append(
                        timed(partial(snapshots.fetch_checkpoint, {0: tier}, checkpoint, run, lambda: True, how))
                    )
                    shutil.rmtree(job.directory / "fetched")
                peer.close()
    finally:
        s3.stop()
    return samples


# Report


def format_median(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def format_ratio(values: list[float], whole: list[float], form: str) -> str:
    ratio, low, high = benchmark_report.bootstrap_ratio(values, whole)
    return f"{ratio:{form}} ({low:{form}} to {high:{form}})"


def report(body: Training, first: ranks.Attempt, second: ranks.Attempt, samples: dict[str, list[float]]) -> str:
    def seconds(attempt: ranks.Attempt, kind: str) -> list[float]:
        return [record["milliseconds"] / 1000 for record in attempt.records(kind)]

    steps, stalls = seconds(first, "step"), seconds(first, "checkpoint")[:ROUNDS]
    between = [sum(steps[copied - EVERY_STEPS : copied]) for copied in range(EVERY_STEPS, STEPS, EVERY_STEPS)]
    (start,) = first.records("start")
    megabytes = first.records("checkpoint")[0]["bytes"] / 1e6
    tokens = WORLD * body.get_micro_batch_size() * body.get_micro_steps() * body.get_sequence_length()
    return f"""## Checkpoints

Measured with `make bench NAME=checkpoint-costs` on {datetime.now(UTC):%Y-%m-%d},
commit {get_commit()}: {describe_machine()}.

Two ranks train {start["parameters"] / 1e6:.0f} million parameters with ZeRO-3 ({megabytes:.0f} MB per rank).
A step of {tokens:,} tokens takes {statistics.median(steps):.1f} s. The S3 server runs on the same machine.
Snapshots are written every {EVERY_STEPS} steps to buffers that are already paged in, as in a long-running job.

Times are medians in seconds of {ROUNDS} samples ({UPLOADS} for uploads). The parentheses show the minimum and maximum,
which contain the true median with at least 97% confidence. Percentages are ratios of sums with 95% confidence intervals.

Unlike DeepSpeed's, a restore also verifies checksums and digests.

| measurement | result |
| --- | --- |
| training pause per snapshot | {format_median(stalls)} |
| overhead with a snapshot every {EVERY_STEPS} steps | {format_ratio(stalls, between, ".2%")} |
| restore from a local snapshot | {format_median(seconds(second, "restore"))} |
| additional time to fetch the shard from a peer | {format_median(samples["peer"])} |
| additional time to fetch the shard from S3 | {format_median(samples["S3"])} |
| DeepSpeed `load_checkpoint` from memory | {format_median(seconds(second, "deepspeed-load"))} |
| DeepSpeed `save_checkpoint` to memory | {format_median(seconds(first, "deepspeed-save"))} |
| verify and upload a shard | {format_median(samples["upload"])} |
| upload speed relative to unverified boto3 `upload_fileobj` | {format_ratio(samples["raw upload"], samples["upload"], ".0%")} |
"""


def main() -> None:
    context = ranks.fork_server()
    with (
        tempfile.TemporaryDirectory(prefix="checkpoints-", dir="/dev/shm") as name,
        tempfile.TemporaryDirectory() as disk,
        Progress() as progress,
    ):
        directory = Path(name)
        data = corpus.tokens(directory, VOCABULARY)
        task = progress.add_task("training", total=STEPS)
        deepspeed_dir = directory / "deepspeed"
        body = training(data, STEPS, model=LARGE, microBatchSize=4, accumulation={"steps": 4})
        with ranks.job(context, directory / "large", body, memory_every=EVERY_STEPS) as job:
            first = job.start(1, patch=partial(patch_save, deepspeed_dir))
            wait(first, lambda step: progress.update(task, completed=step))
            job.training = job.training.model_copy(update={"steps": STEPS + 1})
            second = job.start(2, restore=job.newest(), patch=partial(patch_restore, deepspeed_dir))
            wait(second)
            progress.update(task, description="transfers")
            samples = measure_transfers(job, Path(disk), CheckpointId(STEPS, 1))
            markdown = report(job.training, first, second, samples)
    benchmark_report.write(markdown)
    print(markdown)
