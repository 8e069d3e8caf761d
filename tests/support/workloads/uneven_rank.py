"""Run the built-in trainer with the delays of a large job, most of them longer than the step timeout."""

import itertools
import os
import random
import sys
import time
from typing import Any

from ciuic.protocol.phases import Phase
from ciuic_trainer import __main__ as entry
from ciuic_trainer.checkpoints.manager import CheckpointManager
from ciuic_trainer.metrics.evaluate import Evaluation
from ciuic_trainer.step import Stepper

PAUSE_SECONDS = float(os.environ["PAUSE_SECONDS"])
STEP_SECONDS = float(os.environ["STEP_SECONDS"])
COMPILES_EVERY_STEPS = 60
rng = random.Random(int(os.environ["RANK"]))  # Delays differ by rank, so ranks wait for each other.


def add_delay(owner: Any, method: str, seconds: Any) -> None:
    original = getattr(owner, method)

    def slow(*arguments: Any, **named: Any) -> Any:
        time.sleep(seconds())
        return original(*arguments, **named)

    setattr(owner, method, slow)


def sample_step_seconds() -> float:
    """Return a random step duration in seconds. 2% of steps take five times as long."""
    return rng.uniform(0.2, 1.0) * STEP_SECONDS * (5 if rng.random() < 0.02 else 1)


def add_periodic_compilation(run_step: Any) -> Any:
    """Wrap the step function to add a compile phase every COMPILES_EVERY_STEPS steps."""
    counter = itertools.count()

    def step(stepper: Stepper, *arguments: Any) -> Any:
        if next(counter) % COMPILES_EVERY_STEPS == 0:
            with stepper.progress.within(Phase.COMPILE):
                time.sleep(PAUSE_SECONDS)
        time.sleep(sample_step_seconds())
        return run_step(stepper, *arguments)

    return step


Stepper.run_step = add_periodic_compilation(Stepper.run_step)  # type: ignore[method-assign]
add_delay(Evaluation, "loss", lambda: rng.uniform(0.9, 1.1) * PAUSE_SECONDS)
add_delay(CheckpointManager, "save", lambda: rng.uniform(0.0, 1.0) * PAUSE_SECONDS)

if __name__ == "__main__":
    sys.exit(entry.main((), os.environ))
