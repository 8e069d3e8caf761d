"""Runs the built-in trainer, whose first attempt waits forever before the step in HELD_STEP."""

import os
import sys
import threading
from typing import Any

from ciuic_trainer import __main__ as entry
from ciuic_trainer.step import Stepper

run_step = Stepper.run_step
started_steps = 0


def run_step_or_wait(*arguments: Any) -> Any:
    global started_steps
    started_steps += 1
    if os.environ["CIUIC_ATTEMPT"] == "1" and started_steps == int(os.environ["HELD_STEP"]):
        threading.Event().wait()
    return run_step(*arguments)


if __name__ == "__main__":
    Stepper.run_step = run_step_or_wait  # type: ignore[method-assign,assignment]
    sys.exit(entry.main((), os.environ))
