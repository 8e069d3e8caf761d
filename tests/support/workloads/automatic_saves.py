"""A training loop without PyTorch that saves step 4 itself, and makes an automatic save of each step from the third on.

It trains up to the step in the file `until` of TEST_DIRECTORY, and waits there.
The pods have no process group, so each waits
until its agent is ready for the next save. With the file `large`, its own save has a large file for each rank, and with
`read`, it reads that before it trains. With `finish`, it ends its loop and keeps running.
"""

import os
import time
from pathlib import Path

from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.heartbeats import heartbeats
from ciuic.hook.requested_saves.save_requests import Saver, save_requests
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, read_instruction
from ciuic.ipc.checkpoint_directory import Scope
from ciuic.ipc.save_requests import Orders

control = Path(os.environ["TEST_DIRECTORY"])
root = Path(os.environ["CIUIC_CHECKPOINT_DIR"])
rank = int(os.environ["RANK"])
OWN_SAVE_STEP = 4
LATE_SAVE_STEP = 20
"""The script saves this step after the automatic save of it, as a trainer does at the end of an epoch."""
LARGE_CONTENT = b"large" * 2**21
step = 0


def write(directory: Path) -> Path:
    (path := directory / f"checkpoint-{step}").mkdir(parents=True, exist_ok=True)
    (path / f"rank_{rank}.bin").write_text(str(step))
    return path


def save() -> None:
    with checkpoints.saving(root / f"checkpoint-{step}", Scope.RANK, step=step):
        path = write(root)
        if (control / "large").exists():
            (path / f"large_{rank}.bin").write_bytes(LARGE_CONTENT)


if (control / "read").exists() and os.environ["CIUIC_RESUME_FROM"]:
    assert Path(os.environ["CIUIC_RESUME_FROM"], f"large_{rank}.bin").read_bytes() == LARGE_CONTENT
# The path of the directory is part of a stage's identity, and only in these tests does a spare have another one.
origin = checkpoints.begin_stage("Test", None)
own_save = os.environ["CIUIC_RESUME_FROM"] or None
if origin is not None:
    (step,) = {int(Path(origin, f"rank_{other}.bin").read_text()) for other in range(int(os.environ["WORLD_SIZE"]))}
    checkpoints.report_load(origin)
kind = "its own save" if origin in (None, own_save) else "an automatic save"
entries = sorted(path.name for path in root.iterdir())
print(f"attempt {os.environ['CIUIC_ATTEMPT']} trains from {kind} of step {step} with {entries}", flush=True)
heartbeats.begin_training(root, step)
save_requests.offer(Saver("Test", save, write, lambda: 4096, is_alone=True))
first_step = step
while not (control / "finish").exists():
    orders = read_instruction(Path(os.environ[ATTEMPT_DIR]), Orders)
    assert orders is not None
    is_ready = step == first_step or (
        orders.automatic_directory and not any(Path(orders.automatic_directory).glob("*"))
    )
    # Real ranks meet, so the order of any one pod decides the kind of the last save.
    is_drained = orders.is_stopping and orders.prefers_automatic
    if not is_ready or (step >= int((control / "until").read_text() or 0) and not is_drained):
        time.sleep(0.02)
        continue
    step += 1
    heartbeats.complete_batch(step)
    if step == OWN_SAVE_STEP:
        save()
    save_requests.reach_boundary(step)
    if step == LATE_SAVE_STEP:
        save()
checkpoints.end_stage()
time.sleep(3600)
