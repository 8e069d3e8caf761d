"""Has the layout of nanochat: a model file and an optimizer file for each step, all in one directory."""

import random
from pathlib import Path

from workload import work

out = Path("out")
saved = sorted(out.glob("model_*.pt"))
first = int(saved[-1].stem.removeprefix("model_")) if saved else 0
if saved:
    saved[-1].read_bytes()
    (out / f"optim_{first:06d}_rank0.pt").read_bytes()
for step in range(first + 100, 700, 100):
    work(step, seconds=3)
    (out / f"model_{step:06d}.pt").write_bytes(random.Random(step).randbytes(100_000))
    (out / f"optim_{step:06d}_rank0.pt").write_bytes(random.Random(-step).randbytes(200_000))
    (out / ".complete").write_text(str(step))
