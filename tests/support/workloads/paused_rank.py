"""A stand-in for `uneven_rank.py` that needs no PyTorch. It pauses in turn to compile, evaluate and save."""

import itertools
import os
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

from ciuic.ipc.progress import ProgressWriter
from ciuic.protocol.phases import Phase
from tests.support.workloads import rank

PAUSE_EVERY_STEPS = 40
phases = itertools.cycle((Phase.COMPILE, Phase.EVAL, Phase.CHECKPOINT))
report_step = ProgressWriter.step


def report_slow_step(progress: ProgressWriter, step: int, **metrics: Any) -> None:
    time.sleep(float(os.environ["STEP_SECONDS"]))
    report_step(progress, step, **metrics)
    if step % PAUSE_EVERY_STEPS == 0:
        with progress.within(next(phases)):
            time.sleep(float(os.environ["PAUSE_SECONDS"]))


if __name__ == "__main__":
    Path("last-step").write_text("1000000")
    with patch.object(ProgressWriter, "step", report_slow_step):
        rank.train("last-step")
