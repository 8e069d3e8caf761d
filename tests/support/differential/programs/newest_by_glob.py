"""Looks for its newest checkpoint with pathlib before it does anything else."""

from pathlib import Path

from workload import train_step

out = Path("out")
newest = max(out.glob("step-*.pt"), default=None)
first = int(newest.read_text()) if newest else 0
for step in range(first + 1, 25):
    train_step(step)
    if step % 6 == 0:
        (out / f"step-{step:04d}.pt").write_text(str(step))
