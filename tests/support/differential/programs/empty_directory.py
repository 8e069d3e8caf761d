"""Refuses a used output directory without a checkpoint, as the examples of transformers 4 do."""

from pathlib import Path

from workload import work

out = Path("run")
out.mkdir(exist_ok=True)
if any(out.iterdir()) and not any(out.glob("checkpoint-*")):
    raise ValueError("the output directory is not empty")
(out / "log.jsonl").touch()
for step in range(1, 7):
    work(step)
