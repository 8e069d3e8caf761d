"""A plain loop that saves only on request. Its ranks use PyTorch's real key-value store, but train nothing.

It writes the steps that it has run, and the signals that it has handled, to the directory in its first argument.
"""

import os
import signal
import time
from pathlib import Path

import torch.distributed as dist

from ciuic import progress
from ciuic.saves import save_if_requested

dist.init_process_group("gloo")
rank = dist.get_rank()
output = Path(os.environ["CIUIC_CHECKPOINT_DIR"])
step = 0
log = Path(os.environ["TEST_DIRECTORY"], f"rank-{rank}").open("a", buffering=1)  # noqa: SIM115
if restored := os.environ["CIUIC_RESUME_FROM"]:
    step = int(Path(restored, f"state-{rank}").read_text())
    progress.restored(step)


def handle_sigterm(*_: object) -> None:
    log.write("SIGTERM\n")
    os._exit(143)


def save() -> Path:
    directory = output / f"step-{step}"
    directory.mkdir(parents=True, exist_ok=True)
    (directory / f"state-{rank}").write_text(str(step))
    dist.barrier()
    return directory


signal.signal(signal.SIGTERM, handle_sigterm)
while True:
    time.sleep(0.05)
    dist.barrier()
    step += 1
    log.write(f"{step}\n")
    save_if_requested(step, save)
    progress.step(step)
