"""`python -m tests.benchmarks.step_times`: the time of a training step here and in the loops that people write otherwise, side by side.

Two ranks of each contender live all the time, and one contender computes at a time: in every round each makes a step, in a new
order. So all of them see the same machine. Writes its part of docs/benchmarks.md. ROUNDS (40) says how many steps are measured.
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
    "the same, with this trainer's settings": "tuned",
    "Accelerate": "accelerate",
    "Hugging Face Trainer": "trainer",
}
"""With their functions in contenders.py."""


@dataclass
class Contender:
    name: str
    folder: Path
    context: ForkServerContext
    stage: int = 0
    held: int = 0
    whole: int = 0
    losses: list[float] = field(default_factory=list)
    """Mean over the ranks, of each step."""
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
        """Until every rank has made its step."""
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
            raise SystemExit(f"{log[-3000:]}\n{self.name}: rank {rank} makes no more steps") from None

    def step(self) -> float:
        """Its seconds, on the clock of this process: the ranks wait from the end of one step to the begin of the next."""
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
    batch = f"{training.micro_batch_size} samples of {training.get_sequence_length()} tokens a rank"
    return f"""## A training step, beside other loops

Made by `make step-times` on {datetime.now(UTC):%Y-%m-%d}, commit {commit()}, on {machine()}; {load:.1f} processes wanted a core
while it ran. Mean of {ROUNDS} steps, and in brackets where it lies at 95 %. {RANKS} ranks over gloo, a thread each; a DeepSeek-V3
of {whole} million parameters in fp32, {batch}, each layer recomputed in the backward pass.

They live side by side, and in every round each makes one step, in changing order. They begin with the same weights and read the
same samples, as their first losses show. Each runs ZeRO stage 3: a rank holds {held} million parameters. Where nothing else is
said, the others have DeepSpeed's defaults.

| loop | seconds a step | times ours | first loss |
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
        for one in contenders:  # one after the other, or their imports would fill the memory at once
            one.start()
            one.wait()
        if any(one.stage != 3 or one.held >= one.whole for one in contenders):
            raise SystemExit(f"not all of them run ZeRO-3: {contenders}")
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
