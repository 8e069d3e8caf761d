"""Real ranks, forked from a server that has preloaded PyTorch and DeepSpeed.

This module does not import PyTorch, which keeps the test process small.
"""

import json
import multiprocessing.context
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path
from typing import Any

from ciuic.ipc import progress
from ciuic.ipc.progress import Progress, ProgressReader
from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.records import CheckpointId
from ciuic_api.training.spec import Training
from ciuic_api.wire.agent_config import CACHE_ENV
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.snapshots.memory_tier import SnapshotHeader
from ciuic_trainer.metrics.log import JSON_LOG_DIR
from tools.processes.api_server import free_ports
from tools.processes.s3_server import S3Server

STALL_TIMEOUT_SECONDS = 600.0
"""A wait fails if no rank makes progress for this long."""
POLL_SECONDS = 0.01
Patch = Callable[[], None]
Progresses = list[Progress | None]


def fork_server() -> ForkServerContext:
    os.environ |= {"OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu"}
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.support.processes.frozen_imports"])
    return context


def call(context: ForkServerContext, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call `function` in a forked process that has PyTorch loaded and return its result."""
    parent_end, child_end = context.Pipe(duplex=False)
    process = context.Process(target=_answer, args=(child_end, function, arguments))
    process.start()
    child_end.close()
    value, error = parent_end.recv()
    process.join()
    assert error is None, error
    return value


def _answer(connection: Connection, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
    try:
        connection.send((function(*arguments), None))
    except BaseException:
        connection.send((None, traceback.format_exc()))
        raise


def single_rank_env(directory: Path) -> RankEnv:
    """Return the rank environment for a single-rank job."""
    progress.create(directory / "progress")
    return RankEnv(
        rank=0,
        world_size=1,
        local_rank=0,
        local_world_size=1,
        node_rank=0,
        master_addr="127.0.0.1",
        master_port=0,
        attempt=1,
        progress_file=directory / "progress",
        messages_socket=directory / "messages",
        memory_tier_dir=directory / "memory",
        memory_every_steps=1,
    )


@dataclass
class Attempt:
    envs: list[RankEnv]
    processes: list[ForkServerProcess]
    directory: Path

    def wait(self) -> tuple[int | None, ...]:
        """Wait for all ranks to exit and return their exit codes."""
        self._wait(lambda _: not any(process.is_alive() for process in self.processes))
        return tuple(process.exitcode for process in self.processes)

    def reach(self, step: int) -> None:
        """Wait until every rank has completed `step`."""

        def reached(ranks: Progresses) -> bool:
            assert all(process.is_alive() for process in self.processes), f"a rank ended early\n{self.outputs()}"
            return all(rank is not None and rank.step >= step for rank in ranks)

        self._wait(reached)

    def wait_stopped(self) -> None:
        """Wait until rank 0 has stopped itself with SIGSTOP."""
        pid = self.processes[0].pid
        self._wait(lambda _: Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T")

    def _wait(self, is_done: Callable[[Progresses], bool]) -> None:
        readers = [ProgressReader(env.progress_file) for env in self.envs]
        ranks = None
        moved_at = time.monotonic()
        while not is_done(seen := [reader.read() for reader in readers]):
            if seen != ranks:
                ranks = seen
                moved_at = time.monotonic()
            assert time.monotonic() < moved_at + STALL_TIMEOUT_SECONDS, f"No rank is making progress.\n{self.outputs()}"
            time.sleep(POLL_SECONDS)

    def send(self, rank: int, number: signal.Signals) -> None:
        pid = self.processes[rank].pid
        assert pid is not None
        os.kill(pid, number)

    def output(self, rank: int) -> str:
        return (self.directory / f"output-{rank}").read_text()

    def outputs(self) -> str:
        return "\n".join(f"--- rank {env.rank}\n{self.output(env.rank)[-3000:]}" for env in self.envs)

    def records(self, kind: str, rank: int = 0) -> list[dict[str, Any]]:
        lines = (self.directory / f"rank-{rank:05d}.jsonl").read_text().splitlines()
        return [record for record in map(json.loads, lines) if record["kind"] == kind]

    def losses(self, rank: int = 0) -> dict[int, float]:
        return {record["step"]: record["loss"] for record in self.records("step", rank)}

    def evaluations(self) -> dict[int, float]:
        return {record["step"]: record["loss"] for record in self.records("eval")}


@dataclass
class Job:
    context: ForkServerContext
    directory: Path
    training: Training
    world_size: int = 2
    checkpoint_every: int | None = 0
    memory_every: int | None = 0
    patch: Patch | None = None
    """The default patch for attempts that do not specify one."""
    accelerator: str = "cpu"
    started: list[Attempt] = field(default_factory=list)

    @property
    def resolved(self) -> Training:
        return self.training.resolve(self.world_size)

    def start(
        self, number: int, restore: CheckpointId | None = None, patch: Patch | None = None, **env: Any
    ) -> Attempt:
        directory = self.directory / f"attempt-{number}"
        directory.mkdir(parents=True)
        configuration = directory / "training.json"
        configuration.write_text(json.dumps(self.training.to_json()))
        (port,) = free_ports(1)
        envs = []
        processes = []
        for rank in range(self.world_size):
            record = directory / f"progress-{rank}"
            progress.create(record)
            fields: dict[str, Any] = {
                "rank": rank,
                "world_size": self.world_size,
                "local_rank": rank,
                "local_world_size": self.world_size,
                "node_rank": 0,
                "master_addr": "127.0.0.1",
                "master_port": port,
                "attempt": number,
                "progress_file": record,
                "messages_socket": directory / "messages",
                "memory_tier_dir": self.tier_directory(rank),
                "training_file": configuration,
                "dataset_dir": self.directory / "datasets",
                "restore": restore,
                "accelerator": self.accelerator,
                "checkpoint_every_steps": self.checkpoint_every,
                "memory_every_steps": self.memory_every,
            }
            envs.append(RankEnv(**fields | env))
            environ = envs[-1].to_environ() | {JSON_LOG_DIR: str(directory), "OMP_NUM_THREADS": "1"}
            environ[CACHE_ENV] = str(self.directory / "cache")
            arguments = (environ, directory / f"output-{rank}", patch or self.patch)
            processes.append(self.context.Process(target=run_rank, args=arguments))
            processes[-1].start()
        self.started.append(Attempt(envs, processes, directory))
        return self.started[-1]

    def tier_directory(self, rank: int) -> Path:
        return self.directory / "memory" / f"rank-{rank}"

    def tier(self, rank: int) -> BufferTier:
        return BufferTier(self.tier_directory(rank), rank, self.world_size)

    def list_snapshots(self, rank: int) -> list[SnapshotHeader]:
        return self.tier(rank).list_snapshots()

    def newest(self) -> CheckpointId:
        """Return the newest snapshot that all ranks have."""
        per_rank = [{snapshot.checkpoint for snapshot in self.list_snapshots(rank)} for rank in range(self.world_size)]
        return max(set.intersection(*per_rank))

    def stop(self) -> None:
        for attempt in self.started:
            for process in attempt.processes:
                if process.is_alive():
                    process.kill()
                process.join()


@contextmanager
def job(context: ForkServerContext, directory: Path, training: Mapping[str, Any], **options: Any) -> Iterator[Job]:
    running = Job(context, directory, Training.model_validate(training), **options)
    try:
        yield running
    finally:
        running.stop()


def run_rank(environ: dict[str, str], output: Path, patch: Patch | None) -> None:
    """Run the trainer as one rank in the forked process."""
    descriptor = os.open(output, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.dup2(descriptor, 1)
    os.dup2(descriptor, 2)
    os.environ |= environ | S3Server.environment()
    if patch is not None:
        patch()
    from ciuic_trainer.__main__ import main

    sys.exit(main([], os.environ))
