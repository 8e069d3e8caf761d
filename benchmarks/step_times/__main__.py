"""Compare the trainer's step time with common training loops and update docs/measurements/benchmarks.md.

In each of the ROUNDS rounds (default 40), the loops run one step each in random order, so they see the same machine
conditions.
"""

import multiprocessing
import os
import random
import socket
import statistics
import tempfile
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path
from typing import Any

from rich.progress import track

from benchmarks.step_times.forked import call
from ciuic_api.training.spec import Training
from tests.support import benchmark_report
from tests.support.benchmark_report import bootstrap_ratio, describe_machine, get_commit

RANKS = 2
ROUNDS = int(os.environ.get("ROUNDS", "40"))
WARM_UP = 3
TRAINING = "training.json"
LOOPS = {
    "this trainer": "ciuic",
    "DeepSpeed in a bare loop": "bare",
    "DeepSpeed with this trainer's settings": "tuned",
    "Accelerate": "accelerate",
    "Hugging Face Trainer": "trainer",
}
"""Maps each display name to its function in loops.py."""


@dataclass
class TrainingLoop:
    name: str
    directory: Path
    context: ForkServerContext
    stage: int = 0
    local_parameters: int = 0
    total_parameters: int = 0
    losses: list[float] = field(default_factory=list)
    """The loss of each step, averaged over the ranks."""
    _pipes: list[Any] = field(default_factory=list)
    _processes: list[ForkServerProcess] = field(default_factory=list)

    def start(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        for rank in range(RANKS):
            place = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": RANKS, "LOCAL_WORLD_SIZE": RANKS, "GROUP_RANK": 0}
            environ = {name: str(value) for name, value in place.items()}
            environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
            log = self.directory / f"{self.name}-{rank}.log"
            parent_end, child_end = self.context.Pipe()
            process = self.context.Process(
                target=call,
                args=("run", LOOPS[self.name], environ, log, self.directory / TRAINING, child_end),
                daemon=True,
            )
            process.start()
            child_end.close()
            self._pipes.append(parent_end)
            self._processes.append(process)

    def wait(self) -> None:
        """Wait until every rank has completed its step."""
        losses = []
        for rank, pipe in enumerate(self._pipes):
            while "loss" not in (message := self._receive(rank, pipe)):
                self.stage, self.local_parameters, self.total_parameters = (
                    message["stage"],
                    message["local"],
                    message["total"],
                )
            losses.append(message["loss"])
        self.losses.append(statistics.mean(losses))

    def _receive(self, rank: int, pipe: Any) -> Any:
        try:
            return pipe.recv()
        except EOFError:
            log = (self.directory / f"{self.name}-{rank}.log").read_text(errors="replace")
            raise SystemExit(f"{log[-3000:]}\n{self.name}: rank {rank} exited unexpectedly") from None

    def step(self) -> float:
        """Let the ranks run one step and return its duration in seconds."""
        started_at = time.perf_counter()
        for pipe in self._pipes:
            pipe.send("go")
        self.wait()
        return time.perf_counter() - started_at

    def end(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()


def section(training: Training, loops: list[TrainingLoop], seconds: dict[str, list[float]], load: float) -> str:
    first = loops[0].name
    rows = []
    for loop in loops:
        mean, low, high = bootstrap_ratio(seconds[loop.name], [1.0] * ROUNDS)
        times, less, more = bootstrap_ratio(seconds[loop.name], seconds[first])
        relative = "1" if loop.name == first else f"{times:.3f} ({less:.3f} to {more:.3f})"
        rows.append(f"| {loop.name} | {mean:.3f} ({low:.3f} to {high:.3f}) | {relative} | {loop.losses[0]:.4f} |")
    table = "\n".join(rows)
    whole, held = (round(number / 1e6) for number in (loops[0].total_parameters, loops[0].local_parameters))
    batch = f"{training.micro_batch_size} samples of {training.get_sequence_length()} tokens per rank"
    return f"""## Step time compared with other training loops

Measured with `make bench NAME=step-times` on {datetime.now(UTC):%Y-%m-%d}, commit {get_commit()}, on {describe_machine()}.
The load average was {load:.1f}. Results are means of {ROUNDS} steps with 95% confidence intervals.
Each loop trains a DeepSeek-V3 model with {whole} million parameters on {RANKS} single-threaded ranks over Gloo.
It uses fp32, activation checkpointing and {batch}.

In each round, the loops run one step each in random order. They start from the same weights and read the same samples,
as the first losses confirm. All use ZeRO-3 with {held} million parameters per rank. The baselines use DeepSpeed's
defaults unless noted.

| loop | seconds per step | relative to this trainer | first loss |
| --- | --- | --- | --- |
{table}
"""


def measure(directory: Path) -> str:
    os.environ |= {"OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu"}
    os.environ["LOCAL_SIZE"] = str(RANKS)  # DeepSpeed would look for numactl in every step
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["benchmarks.step_times.loops"])
    preparing = context.Process(target=call, args=("prepare", directory / TRAINING))
    preparing.start()
    preparing.join()
    training = Training.model_validate_json((directory / TRAINING).read_bytes())
    loops = [TrainingLoop(name, directory, context) for name in LOOPS]
    seconds: dict[str, list[float]] = {name: [] for name in LOOPS}
    try:
        for loop in loops:  # Start sequentially to limit peak memory.
            loop.start()
            loop.wait()
        if any(loop.stage != 3 or loop.local_parameters >= loop.total_parameters for loop in loops):
            raise SystemExit(f"Not all loops use ZeRO-3: {loops}")
        for number in track(range(-WARM_UP, ROUNDS), "rounds"):
            for loop in random.sample(loops, len(loops)):
                samples = loop.step()
                if number >= 0:
                    seconds[loop.name].append(samples)
        return section(training, loops, seconds, os.getloadavg()[1])
    finally:
        for loop in loops:
            loop.end()


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="step-times-") as directory:
        markdown = measure(Path(directory))
    benchmark_report.write(markdown)
    print(markdown)
