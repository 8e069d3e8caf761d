"""Tests the startup hook's step timing and the records of transfers with PyTorch's CUDA and NCCL code."""

import sys
from pathlib import Path

import pytest

from ciuic_agent.diagnostics.collect import read_dump
from ciuic_api.wire.messages import Transfer
from tests.support import simulated_gpus
from tests.support.simulated_gpus.attempts import run_attempt
from tests.support.simulated_gpus.frameworks import SCRIPTS, Program

pytestmark = pytest.mark.suite("frameworks")


@pytest.mark.parametrize("backend", ["nccl", "nccl-legacy"])
def test_slow_loader_is_measured_without_synchronization(tmp_path: Path, backend: str) -> None:
    variables = simulated_gpus.build_variables(tmp_path / "gpus") | {"TORCH_FR_BUFFER_SIZE": "2000"}
    program = Program(Path(sys.executable), (str(SCRIPTS / "slow_loader.py"),), variables)
    attempt = run_attempt(tmp_path / "attempt", program, [backend])
    assert "step_timing.py" not in attempt.output, "the simulator lists the lines that have synchronized"
    fast, slow = attempt.progress
    assert fast and slow and fast.timing and slow.timing
    assert (fast.timing.workload, fast.timing.size) == (slow.timing.workload, slow.timing.size)
    assert slow.timing.data_seconds >= 0.6 and fast.compute_seconds < slow.compute_seconds / 2
    assert read_dump(tmp_path / "attempt/waiting")[1] == (Transfer(is_send=False, peer=1),)
    assert read_dump(tmp_path / "attempt/finished")[1] == ()
