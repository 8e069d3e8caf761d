"""`python -m tests.benchmarks.memory_growth`: by how much the memory of a rank grows in 5,000 steps. Writes its part of docs/benchmarks.md."""

import itertools
import statistics
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
from rich.progress import Progress

from ciuic_trainer.agent.ranks import processes
from tests.benchmarks import corpus
from tests.benchmarks.ranks import WORLD, training, wait
from tests.support import benchmark_report
from tests.support.processes import ranks

EVERY_STEPS = 10
STEPS, SETTLED_STEPS = 5000, 500
NORMAL_95 = 1.96
STRETCH_STEPS = 100
"""With as many copies and evaluations in each."""


def resident_bytes(pid: int) -> int:
    """0 once it has ended."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) * 1024 for line in lines if line.startswith("VmRSS:")), 0)


def growth(seen: dict[int, int]) -> tuple[float, float, float]:
    """Bytes a step, with the bounds at 95 %, from the memory after each: a line through the means of stretches."""
    stretches = [
        list(steps) for _, steps in itertools.groupby(sorted(seen), key=lambda step: (step - 1) // STRETCH_STEPS)
    ]
    means = [statistics.mean(seen[step] for step in steps) for steps in stretches]
    (slope, _), errors = np.polyfit([statistics.mean(steps) for steps in stretches], means, 1, cov=True)
    off = NORMAL_95 * float(errors[0, 0]) ** 0.5
    return float(slope), float(slope) - off, float(slope) + off


def main() -> None:
    processes.disable_transparent_huge_pages()  # as an agent does, unless its job says otherwise
    seen: dict[int, int] = {}
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name, Progress() as progress:
        folder, task = Path(name), progress.add_task("training", total=STEPS)
        body = training(corpus.tokens(folder, 1024), STEPS, eval={})
        with ranks.job(ranks.fork_server(), folder, body, memory_every=EVERY_STEPS) as job:
            attempt = job.start(1)

            def look(step: int) -> None:
                progress.update(task, completed=step)
                now = resident_bytes(attempt.processes[0].pid or 0)
                if step > SETTLED_STEPS and now:
                    seen[step] = now

            wait(attempt, look)
    mean, low, high = growth(seen)
    written = f"""## Memory over {STEPS:,} steps

Made by `python -m tests.benchmarks.memory_growth` on {datetime.now(UTC):%Y-%m-%d}, commit {benchmark_report.commit()}:
{benchmark_report.machine()}. The tiny model on {WORLD} ranks, with a copy in memory every {EVERY_STEPS} steps, and evaluated as
often as jobs are by default.

From step {SETTLED_STEPS} on the memory of rank 0 grows by {mean:.0f} bytes a step ({low:.0f} to {high:.0f} at 95 %): {len(seen):,}
looks, from {min(seen.values()) / 2**20:.0f} to {max(seen.values()) / 2**20:.0f} MiB.
"""
    benchmark_report.write(written)
    print(written)


if __name__ == "__main__":
    main()
