"""Tests the simulated GPUs themselves."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import simulated_gpus
from tests.support.simulated_gpus.frameworks import SCRIPTS

pytestmark = pytest.mark.suite("frameworks")


def run_python(directory: Path, *arguments: str, **variables: str) -> str:
    environment = os.environ | simulated_gpus.build_variables(directory) | variables
    result = subprocess.run(
        [sys.executable, *arguments], env=environment, stdout=subprocess.PIPE, text=True, check=True
    )
    return result.stdout.splitlines()[-1]


def test_it_computes_correctly_and_finds_mistakes(tmp_path: Path) -> None:
    results = json.loads(run_python(tmp_path, str(SCRIPTS / "self_check.py")))
    assert results
    assert [check for check, has_passed in results.items() if not has_passed] == []


@pytest.mark.parametrize(("fault", "expected"), [("", "0 2"), ("802", "802 0")])
def test_the_fault_file_fails_the_initialization(tmp_path: Path, fault: str, expected: str) -> None:
    (tmp_path / "fault").write_text(fault)
    code = "import ctypes as c; n = c.c_int(); print(c.CDLL('libcuda.so.1').cuDeviceGetCount(c.byref(n)), n.value)"
    assert run_python(tmp_path, "-c", code, SIMGPU_FAULT_FILE=str(tmp_path / "fault")) == expected
