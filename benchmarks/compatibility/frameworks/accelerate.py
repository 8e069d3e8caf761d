"""A script with its own loop under `accelerate launch`, which uses `save_state` and `load_state`."""

import sys
from pathlib import Path

from benchmarks.compatibility.framework import SAVE_STEPS, STEPS, Framework, Program, link_example, read_example


def prepare(_directory: Path) -> Program:
    spec, files = read_example("accelerate-loop", f"--steps={STEPS}", f"--save-steps={SAVE_STEPS}")
    return Program(spec=spec, files=files, venv=Path(sys.prefix))


FRAMEWORKS = (
    Framework(
        name="accelerate",
        title=link_example("Accelerate, own loop", "accelerate-loop"),
        packages=("accelerate", "torch"),
        imitated="Nothing.",
        prepare=prepare,
    ),
)
