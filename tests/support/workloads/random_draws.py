"""Records what each start has drawn, saves once with a small framework of its own, and crashes when it is told to.

Usage: `random_draws.py [ARGUMENT...]`. With the argument `--prepare`, it does nothing. Attempt 1 never saves.
"""

import json
import os
import random
import sys
import time
from pathlib import Path

import numpy.random

from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.heartbeats import heartbeats
from ciuic.ipc.checkpoint_directory import Scope

if "--prepare" in sys.argv:
    sys.exit()
base, attempt, rank = Path(os.environ["TEST_DIRECTORY"]), int(os.environ["CIUIC_ATTEMPT"]), os.environ["RANK"]
draws = [random.random(), numpy.random.random(), hash("text")]
(base / f"draws-{attempt}-{rank}").write_text(json.dumps(draws))

restored = checkpoints.begin_stage("Test", base / "output")
first = int(Path(restored, rank).read_text()) if restored else 0
if restored:
    checkpoints.report_load(restored)
heartbeats.begin_training(base, first)
step = first
while step < first + 2 or not (base / f"end-{attempt}").exists():
    if step < first + 2:
        step += 1
        heartbeats.complete_batch(step)
    elif attempt > 1 and not (save := base / f"output/step-{step}").joinpath(rank).exists():
        with checkpoints.saving(save, Scope.RANK, step=step):
            save.mkdir(parents=True, exist_ok=True)
            (save / rank).write_text(str(step))
    time.sleep(0.05)
os._exit(1)
