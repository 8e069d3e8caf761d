"""A Lightning script with DDP, which passes no `ckpt_path` and uses the default directory."""

from pathlib import Path

from benchmarks.compatibility.framework import SAVE_STEPS, STEPS, Framework, Program, link_example, read_example
from tests.support import environments


def prepare(_directory: Path) -> Program:
    spec, files = read_example("lightning", f"--epochs={STEPS // SAVE_STEPS}", f"--steps-per-epoch={SAVE_STEPS}")
    return Program(spec=spec, files=files, venv=environments.install("lightning"))


FRAMEWORKS = (
    Framework(
        name="lightning",
        title=link_example("Lightning, DDP", "lightning"),
        packages=("lightning", "torch"),
        imitated="Nothing.",
        prepare=prepare,
    ),
)
