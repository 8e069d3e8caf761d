"""Keeps its last two checkpoints, and resumes through the symbolic link `latest`."""

import json
import os
import shutil
from pathlib import Path

from workload import train_step

out = Path("out")
weight, first = 1, 0
if (out / "latest").exists():
    weight = int((out / "latest/model.bin").read_text())
    first = json.loads((out / "latest/meta.json").read_text())["step"]
for step in range(first + 1, 37):
    train_step(step)
    weight = (3 * weight + step) % 1009
    if step % 6 == 0:
        save = out / f"iter_{step:07d}"
        save.mkdir(exist_ok=True)
        (save / "model.bin").write_text(str(weight))
        (save / "meta.json").write_text(json.dumps({"step": step}))
        os.symlink(save.name, out / "latest.new")
        os.replace(out / "latest.new", out / "latest")
        for old in sorted(out.glob("iter_*"))[:-2]:
            shutil.rmtree(old)
