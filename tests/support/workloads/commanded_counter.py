"""A slow loop without PyTorch, in which rank 0 saves. Files in /dev/shm tell it to exhaust its memory or to finish."""

import os
import time
from pathlib import Path

from ciuic import progress
from ciuic.system.cgroup_memory import read_memory_stats

COMMANDS = Path("/dev/shm")
SAVE_EVERY_STEPS = 20

rank = int(os.environ["RANK"])
step = 0
if restored := os.environ["CIUIC_RESUME_FROM"]:
    step = int(Path(restored, "state").read_text())
    progress.restored(step)
print(f"rank {rank} starts at step {step} with a limit of {read_memory_stats().limit_bytes} bytes", flush=True)

while not (COMMANDS / "finish").exists():
    time.sleep(1)
    step += 1
    progress.step(step)
    if rank == 0 and step % SAVE_EVERY_STEPS == 0:
        directory = Path(os.environ["CIUIC_CHECKPOINT_DIR"], f"step-{step}")
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "state").write_text(str(step))
        (directory / ".complete").touch()
    if rank == 1 and (COMMANDS / "exhaust").exists():
        (COMMANDS / "exhaust").unlink()
        excess = b"x" * (read_memory_stats().limit_bytes or 0)
