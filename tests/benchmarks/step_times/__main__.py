"""Compare the trainer's step time with common training loops and update docs/benchmarks.md.

In each of the ROUNDS rounds (default 40), the loops run one step each in random order, so they see the same machine
conditions.
"""

import multiprocessing
import os
import random
import socket
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path
from typing import Any

from rich.progress import track

from ciuic_api.training.spec import Training
from tests.benchmarks.step_times.forked import call
from tests.support import benchmark_report
from tests.support.benchmark_report import commit, interval, machine

RANKS = 2
ROUNDS = int(os.environ.get("ROUNDS", "40"))
WARM_UP = 3
TRAINING = "training.json"
CONTENDERS = {
    "this trainer": "ciuic",
    "DeepSpeed in a bare loop": "bare",
    "DeepSpeed with this trainer's settings": "tuned",
    "Accelerate": "accelerate",
    "Hugging Face Trainer": "trainer",
}
"""Maps each display name to its function in loops.py."""


@dataclass
class Contender:
    name: str
    folder: Path
    context: ForkServerContext
    stage: int = 0
    held: int = 0
    whole: int = 0
    losses: list[float] = field(default_factory=list)
    """The loss of each step, averaged over the ranks."""
    _gates: list[Any] = field(default_factory=list)
    _processes: list[ForkServerProcess] = field(default_factory=list)

    def start(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        for rank in range(RANKS):
            place = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": RANKS, "LOCAL_WORLD_SIZE": RANKS, "GROUP_RANK": 0}
            environ = {name: str(value) for name, value in place.items()}
            environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
            log = self.folder / f"{self.name}-{rank}.log"
            ours, theirs = self.context.Pipe()
            process = self.context.Process(
                target=call,
                args=("run", CONTENDERS[self.name], environ, log, self.folder / TRAINING, theirs),
                daemon=True,
            )
            process.start()
            theirs.close()
            self._gates.append(ours)
            self._processes.append(process)

    def wait(self) -> None:
        """Wait until every rank has completed its step."""
        losses = []
        for rank, gate in enumerate(self._gates):
            while "loss" not in (said := self._hear(rank, gate)):
                self.stage, self.held, self.whole = said["stage"], said["held"], said["whole"]
            losses.append(said["loss"])
        self.losses.append(statistics.mean(losses))

    def _hear(self, rank: int, gate: Any) -> Any:
        try:
            return gate.recv()
        except EOFError:
            log = (self.folder / f"{self.name}-{rank}.log").read_text(errors="replace")
            raise SystemExit(f"{log[-3000:]}\n{self.name}: rank {rank} exited unexpectedly") from None

    def step(self) -> float:
        """Let the ranks run one step and return its duration in seconds."""
        began = time.perf_counter()
        for gate in self._gates:
            gate.send("go")
        self.wait()
        return time.perf_counter() - began

    def end(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()


def section(training: Training, contenders: list[Contender], seconds: dict[str, list[float]], load: float) -> str:
    first = contenders[0].name
    rows = []
    for one in contenders:
        mean, low, high = interval(seconds[one.name], [1.0] * ROUNDS)
        times, less, more = interval(seconds[one.name], seconds[first])
        beside = "1" if one.name == first else f"{times:.3f} ({less:.3f} to {more:.3f})"
        rows.append(f"| {one.name} | {mean:.3f} ({low:.3f} to {high:.3f}) | {beside} | {one.losses[0]:.4f} |")
    table = "\n".join(rows)
    whole, held = (round(number / 1e6) for number in (contenders[0].whole, contenders[0].held))
    batch = f"{training.micro_batch_size} samples of {training.get_sequence_length()} tokens per rank"
    return f"""## Step time compared with other training loops

Measured with `make step-times` on {datetime.now(UTC):%Y-%m-%d}, commit {commit()}, on {machine()}.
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


def measure(folder: Path) -> str:
    os.environ |= {"PYTHONPATH": os.pathsep.join(sys.path), "OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu"}
    os.environ["LOCAL_SIZE"] = str(RANKS)  # DeepSpeed would look for numactl in every step
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["tests.benchmarks.step_times.contenders"])
    preparing = context.Process(target=call, args=("prepare", folder / TRAINING))
    preparing.start()
    preparing.join()
    training = Training.model_validate_json((folder / TRAINING).read_bytes())
    contenders = [Contender(name, folder, context) for name in CONTENDERS]
    seconds: dict[str, list[float]] = {name: [] for name in CONTENDERS}
    try:
        for one in contenders:  # Start sequentially to limit peak memory.
            one.start()
            one.wait()
        if any(one.stage != 3 or one.held >= one.whole for one in contenders):
            raise SystemExit(f"Not all loops use ZeRO-3: {contenders}")
        for number in track(range(-WARM_UP, ROUNDS), "rounds"):
            for one in random.sample(contenders, len(contenders)):
                taken = one.step()
                if number >= 0:
                    seconds[one.name].append(taken)
        return section(training, contenders, seconds, os.getloadavg()[1])
    finally:
        for one in contenders:
            one.end()


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="step-times-") as folder:
        written = measure(Path(folder))
    benchmark_report.write(written)
    print(written)


if __name__ == "__main__":
    main()
