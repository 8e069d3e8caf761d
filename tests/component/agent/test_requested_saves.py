"""Tests that real trainers continue exactly from a requested or automatic save at any step at which their adapter
allows one."""

import json
import re
import sys
from pathlib import Path

import pytest

from tests.support import environments, workloads
from tests.support.simulated_gpus.attempts import run_attempt
from tests.support.simulated_gpus.frameworks import Program

pytestmark = pytest.mark.suite("frameworks")

SCRIPT = Path(workloads.__file__).with_name("resuming_trainers.py")
VARIABLES = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "DS_ACCELERATOR": "cpu"}


def check(directory: Path, python: Path, expected: dict[str, tuple[list[int], str]], packages: str = "") -> None:
    """Run cases, given with the steps that can be resumed and a part of the limitation. The save of step 1 fails."""
    program = Program(python, (str(SCRIPT),), VARIABLES | {"PYTHONPATH": packages})
    attempt = run_attempt(directory / "attempt", program, list(expected))
    results = [json.loads(text) for text in re.findall(r"RESULT (\[.*(?:null|\")\])", attempt.output)]
    assert {case: steps for case, steps, _ in results} == {case: steps for case, (steps, _) in expected.items()}
    for case, _, cause in results:
        assert expected[case][1] in cause if expected[case][1] else cause is None


@pytest.mark.parametrize("version", ["4", pytest.param("5", marks=pytest.mark.suite("slow"))])
def test_trainer_resumes_exactly(tmp_path: Path, version: str) -> None:
    packages = (
        environments.install("transformers4", sys.executable).glob("lib/*/site-packages") if version == "4" else ()
    )
    expected = {
        "trainer": ([2, 3, 4, 5, 6, 7], ""),
        "stream": ([2], "ended earlier"),
        "only-model": ([], "save_only_model"),
    }
    check(tmp_path, Path(sys.executable), expected, ":".join(map(str, packages)))


def test_trainer_with_deepspeed_resumes_exactly(tmp_path: Path) -> None:
    check(tmp_path, Path(sys.executable), {"deepspeed": ([2, 3, 4, 5, 6, 7], "")})


@pytest.mark.suite("slow")
def test_lightning_resumes_exactly_within_an_epoch(tmp_path: Path) -> None:
    check(tmp_path, environments.install("lightning") / "bin/python", {"stateful-epochs": ([2, 5, 7], "")})


def test_lightning_resumes_exactly_with_other_loaders_and_limits(tmp_path: Path) -> None:
    expected = {
        "stateful-steps": ([2, 5, 7], ""),
        "plain-epochs": ([3, 6], "plain DataLoader"),
        "plain-steps": ([3, 6], "plain DataLoader"),
    }
    check(tmp_path, environments.install("lightning") / "bin/python", expected)
