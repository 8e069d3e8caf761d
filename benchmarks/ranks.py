"""Helpers for benchmarks that run the trainer without a cluster."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ciuic.ipc.progress import ProgressReader
from tests.support.processes.ranks import Attempt

WORLD = 2


def training(data: Path, steps: int, **more: Any) -> dict[str, Any]:
    return {"steps": steps, "data": {"path": str(data)}, "eval": {"everySteps": 0}, **more}


def wait(attempt: Attempt, on_step: Callable[[int], None] = lambda step: None) -> None:
    """Wait without a timeout for all ranks to exit, passing rank 0's current step to the callback."""
    reader = ProgressReader(attempt.envs[0].progress_file)
    while any(process.is_alive() for process in attempt.processes):
        seen = reader.read()
        on_step(seen.step if seen is not None else 0)
        time.sleep(0.1)
    if any(code != 0 for code in attempt.wait()):
        raise SystemExit(attempt.outputs())
