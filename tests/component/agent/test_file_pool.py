"""Tests pooled saves with real PyTorch and safetensors."""

import re
import sys
from pathlib import Path

import pytest

from tests.support import ROOT, WORKLOADS, simulated_gpus
from tests.support.plugins.selection import HAS_TORCH
from tests.support.processes.hooked import HookedAttempt
from tests.support.simulated_gpus.attempts import run_attempt
from tests.support.simulated_gpus.frameworks import Program
from tests.support.stacks import install_stack

pytestmark = pytest.mark.skipif(not HAS_TORCH, reason="the script needs PyTorch")

SCRIPT = WORKLOADS / "pooled_saves.py"


@pytest.mark.parametrize("stack", [None, pytest.param("torch26", marks=pytest.mark.suite("stacks"))])
def test_pooled_files_are_reused_and_load_as_usual(tmp_path: Path, stack: str | None) -> None:
    python = install_stack(stack) if stack else Path(sys.executable)
    output = HookedAttempt(tmp_path, python).run(SCRIPT.read_text().replace("sys.argv[1]", "'cpu'"))
    assert re.findall(r"cannot be pooled: (\w+)", output) == ["PicklingError"]


@pytest.mark.suite("components")
def test_kill_at_any_line_of_a_pooled_save_leaves_the_last_one_usable(tmp_path: Path) -> None:
    script = f"import sys; sys.path.append({str(ROOT)!r})\n{(WORKLOADS / 'killed_saves.py').read_text()}"
    output = HookedAttempt(tmp_path).run(script, OMP_NUM_THREADS="1")
    assert "cannot be pooled" not in output
    assert int(re.findall(r"survived (\d+) kills", output)[0]) > 100


@pytest.mark.suite("frameworks")
def test_pooled_save_from_a_gpu_has_no_race(tmp_path: Path) -> None:
    program = Program(Path(sys.executable), (str(SCRIPT),), simulated_gpus.build_variables(tmp_path / "gpus"))
    output = run_attempt(tmp_path / "attempt", program, ["cuda"]).output
    assert set(re.findall(r"cannot be pooled: (\w+)", output)) == {"PicklingError"}
