"""A loop without PyTorch that overwrites one save in the directory in its argument, and allows automatic saves.

It writes what it has seen to DIRECTORY.json. It ends when DIRECTORY.end exists, and dies in a save if
DIRECTORY.tear does.
"""

import atexit
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from ciuic.adapters import Saver, Scope, checkpoints, heartbeats, save_requests

SAVE_BYTES = 2 * 1024**2
output = Path(sys.argv[1]).absolute()
step = 0
if restored := checkpoints.begin_stage("loop", output):
    with checkpoints.loading():
        step = int(Path(restored).read_text())
    checkpoints.report_load(restored)
seen = {"pid": os.getpid(), "first_step": step, "environ": dict(os.environ), "path": sys.path}


def publish(**facts: object) -> None:
    output.with_suffix(".new").write_text(json.dumps(seen | facts))
    output.with_suffix(".new").replace(output.with_suffix(".json"))


def write_state(directory: Path) -> Path:
    directory.mkdir(exist_ok=True)
    (directory / "last").write_text(str(step).ljust(SAVE_BYTES))
    return directory / "last"


def save() -> None:
    with checkpoints.saving(output / "last", Scope.RANK, step=step):
        if output.with_suffix(".tear").exists():
            output.with_suffix(".tear").unlink()
            (output / "last").write_text("torn")
            os.kill(os.getpid(), signal.SIGKILL)
        write_state(output)


def save_automatically(directory: Path) -> Path:
    publish(automatic=str(directory))
    return write_state(directory)


# Its environment does not show that this process belongs to the job.
helper = subprocess.Popen(["/bin/sleep", "600"], env={})
atexit.register(helper.kill)
heartbeats.begin_training(helper, step)
save_requests.offer(Saver("loop", save, save_automatically, lambda: SAVE_BYTES, is_alone=True))
publish()
while not output.with_suffix(".end").exists():
    time.sleep(0.05)
    step += 1
    heartbeats.complete_batch(step)
    if step == 3 or output.with_suffix(".tear").exists():
        save()
    save_requests.reach_boundary(step)
save()
checkpoints.end_stage()
heartbeats.end_training()
