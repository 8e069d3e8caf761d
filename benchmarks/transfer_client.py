"""Moves one pod's shards for `transfers.py` and prints the times. It also runs against older checkouts."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path

from ciuic_agent.checkpoints.snapshots import SnapshotSource, fetch_checkpoint
from ciuic_agent.checkpoints.source import UploadContext
from ciuic_agent.checkpoints.uploader import Uploader
from ciuic_agent.peers import heartbeat
from ciuic_agent.peers.heartbeat import PeerMonitor
from ciuic_agent.peers.parts import copy_parts
from ciuic_agent.peers.replicator import Replicator
from ciuic_agent.ranks.launch import Launcher
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Directive
from ciuic_store.backends.transfers import run_concurrently
from ciuic_store.buffer_tier import BufferTier
from tests.support.builders import agent_config
from tests.support.processes.runs import FIRST, new_run
from tests.support.processes.s3_server import S3Server

SHARDS = 8
MIB = 1024**2
CHECKPOINT = CheckpointId(1, 1)
TICK_SECONDS = 0.02


class Pod:
    def __init__(self, directory: Path, port: int, shard_mib: int) -> None:
        self.s3 = S3Server(directory)
        self.s3.port = port
        os.environ.update(self.s3.environment())
        self.directory, self.memory = directory, directory / "memory"
        self.size_bytes = shard_mib * MIB
        self.tiers = build_tiers(self.memory)
        for tier in self.tiers.values():
            tier.prepare(self.size_bytes, 1)
            chunks = [memoryview(os.urandom(MIB))] * shard_mib
            tier.write(CHECKPOINT, persist=True, chunks=chunks, size_bytes=self.size_bytes)
        self.results = {"delay": 0.0}

    async def measure(self, name: str, action: Callable[[], object]) -> None:
        """Time an action in a thread, and record the longest delay of the event loop."""
        if name == "download":
            shutil.rmtree(self.memory)
        started_at, task = time.monotonic(), asyncio.create_task(asyncio.to_thread(action))
        while not task.done():
            due = time.monotonic() + TICK_SECONDS
            await asyncio.sleep(TICK_SECONDS)
            self.results["delay"] = max(self.results["delay"], time.monotonic() - due)
        task.result()
        self.results[name] = time.monotonic() - started_at

    async def use_agent(self) -> None:
        run = new_run(self.s3)
        uploader = Uploader(
            source=SnapshotSource(lambda: self.tiers),
            repository=run,
            claim=lambda: True,
            owns=bool,
            on_commit=lambda: None,
            deletion_seconds=0,
        )
        uploader.set_context(UploadContext(attempt=1, slot=0, lineage=(FIRST,), shard_count=SHARDS))

        def upload() -> None:
            uploader.start()
            while not uploader.is_done():
                time.sleep(TICK_SECONDS)

        await self.measure("upload", upload)
        await self.measure("download", partial(fetch_checkpoint, self.tiers, CHECKPOINT, run, lambda: True))

    async def use_peer(self) -> None:
        config = agent_config(nodes=1, ranks_per_node=SHARDS, memory_peers=1)
        replicator = Replicator(config, Launcher(config, {}, self.memory, self.directory / "scratch"))
        replicator.apply_directive(Directive(attempt=1, run=False, slot=0, token="token"))
        server = PeerMonitor(heartbeat.create_identity(), "127.0.0.1", replicator)
        await server.start()
        assert server.listener is not None
        replicas = build_tiers(self.directory / "replicas")
        await self.measure("peer", partial(copy_parts, replicas, server.listener, "token", CHECKPOINT, lambda: True))
        await server.stop()

    async def use_rclone(self) -> None:
        os.environ.pop("AWS_CA_BUNDLE", None)
        command = ["rclone", "copy", "-q", "--s3-provider=Other", "--s3-env-auth", f"--s3-endpoint={self.s3.endpoint}"]
        command += ["--transfers=8", "--s3-upload-concurrency=8", "--multi-thread-streams=8", "--s3-chunk-size=8M"]
        command += ["--s3-no-check-bucket", "--s3-disable-checksum", "--ignore-checksum"]
        local, remote = str(self.memory), f":s3:{self.s3.bucket}/rclone"
        await self.measure("upload", partial(subprocess.check_call, [*command, local, remote]))
        await self.measure("download", partial(subprocess.check_call, [*command, remote, local]))

    async def use_obstore(self) -> None:
        store = import_module("obstore.store").S3Store(
            self.s3.bucket, endpoint=self.s3.endpoint, client_options={"allow_http": True, "timeout": "300s"}
        )

        def upload(rank: int) -> None:
            store.put(str(rank), self.memory / f"rank-{rank:05d}/buffer-0", chunk_size=8 * MIB, max_concurrency=8)

        def download(rank: int) -> None:
            with (self.directory / str(rank)).open("wb") as file:
                file.writelines(store.get(str(rank)).stream(8 * MIB))

        await self.measure("upload", partial(run_concurrently, upload, self.tiers))
        await self.measure("download", partial(run_concurrently, download, self.tiers))


def build_tiers(directory: Path) -> dict[int, BufferTier]:
    return {rank: BufferTier(directory / f"rank-{rank:05d}", rank, SHARDS, max_buffers=1) for rank in range(SHARDS)}


if __name__ == "__main__":
    pod = Pod(Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]))
    asyncio.run(getattr(pod, f"use_{sys.argv[1]}")())
    print(json.dumps(pod.results))
