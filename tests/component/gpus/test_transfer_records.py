"""Tests the records of transfers with PyTorch's CUDA and NCCL code."""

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
def test_pending_receive_is_recorded_until_it_finishes(tmp_path: Path, backend: str) -> None:
    variables = simulated_gpus.build_variables(tmp_path / "gpus") | {"TORCH_FR_BUFFER_SIZE": "2000"}
    program = Program(Path(sys.executable), (str(SCRIPTS / "late_send.py"),), variables)
    run_attempt(tmp_path / "attempt", program, [backend])
    assert read_dump(tmp_path / "attempt/waiting")[1] == (Transfer(is_send=False, peer=1),)
    assert read_dump(tmp_path / "attempt/finished")[1] == ()
