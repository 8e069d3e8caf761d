"""A loop for one rank that saves only on request and needs no PyTorch.

It appends each step to the file in its argument.
"""

import os
import sys
import time
from pathlib import Path

from ciuic import progress
from ciuic.saves import save_if_requested

step = 0
if restored := os.environ["CIUIC_RESUME_FROM"]:
    step = int(Path(restored, "state").read_text())
    progress.restored(step)


def save() -> Path:
    directory = Path(os.environ["CIUIC_CHECKPOINT_DIR"], f"step-{step}")
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "state").write_text(str(step))
    return directory


with Path(sys.argv[1]).open("a", buffering=1) as log:
    while True:
        time.sleep(0.1)
        step += 1
        log.write(f"{step}\n")
        save_if_requested(step, save)
        progress.step(step)
