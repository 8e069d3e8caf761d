"""Measure a rank's memory growth over 5,000 steps and update docs/measurements/benchmarks.md."""

import itertools
import statistics
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import numpy as np
from rich.progress import Progress

from benchmarks.ranks import WORLD, training, wait
from ciuic_agent.ranks import processes
from tests.support import benchmark_report, corpus
from tests.support.processes import ranks

EVERY_STEPS = 10
STEPS, WARMUP_STEPS = 5000, 500
NORMAL_95 = 1.96
WINDOW_STEPS = 100
"""Every window of this many steps contains the same number of snapshots and evaluations."""


def resident_bytes(pid: int) -> int:
    """Return a process's resident memory in bytes, or 0 if it has exited."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) * 1024 for line in lines if line.startswith("VmRSS:")), 0)


def estimate_growth(seen: dict[int, int]) -> tuple[float, float, float]:
    """Fit a line to windowed memory means and return the bytes per step with 95% confidence bounds."""
    windows = [list(steps) for _, steps in itertools.groupby(sorted(seen), key=lambda step: (step - 1) // WINDOW_STEPS)]
    means = [statistics.mean(seen[step] for step in steps) for steps in windows]
    (slope, _), errors = np.polyfit([statistics.mean(steps) for steps in windows], means, 1, cov=True)
    margin = NORMAL_95 * float(errors[0, 0]) ** 0.5
    return float(slope), float(slope) - margin, float(slope) + margin


def main() -> None:
    processes.disable_transparent_huge_pages()  # This is the agent's default.
    seen: dict[int, int] = {}
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name, Progress() as progress:
        directory, task = Path(name), progress.add_task("training", total=STEPS)
        body = training(corpus.tokens(directory, 1024), STEPS, eval={})
        with ranks.job(ranks.fork_server(), directory, body, memory_every=EVERY_STEPS) as job:
            attempt = job.start(1)

            def sample_memory(step: int) -> None:
                progress.update(task, completed=step)
                now = resident_bytes(attempt.processes[0].pid or 0)
                if step > WARMUP_STEPS and now:
                    seen[step] = now

            wait(attempt, sample_memory)
    mean, low, high = estimate_growth(seen)
    markdown = f"""## Memory over {STEPS:,} steps

Measured with `make bench NAME=memory-growth` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}:
{benchmark_report.describe_machine()}.
The tiny model trains on {WORLD} ranks with a snapshot every {EVERY_STEPS} steps and the default evaluation interval.

After step {WARMUP_STEPS}, rank 0's memory changes by {mean:.0f} bytes per step (95% confidence interval: {low:.0f} to {high:.0f}).
The {len(seen):,} samples range from {min(seen.values()) / 2**20:.0f} to {max(seen.values()) / 2**20:.0f} MiB.
"""
    benchmark_report.write(markdown)
    print(markdown)
