"""Tests the startup hook's check of sharded weights with PyTorch's CUDA and NCCL code."""

import sys
from pathlib import Path

import pytest

from ciuic.ipc.processes import read_records
from ciuic.protocol.records import merge_divergences
from tests.support import simulated_gpus
from tests.support.simulated_gpus.attempts import run_attempt
from tests.support.simulated_gpus.frameworks import SCRIPTS, Program

pytestmark = pytest.mark.suite("frameworks")


@pytest.mark.parametrize("sharding", ["fsdp", "zero"])
def test_nan_weights_are_found_without_synchronization(tmp_path: Path, sharding: str) -> None:
    variables = simulated_gpus.build_variables(tmp_path / "gpus")
    program = Program(Path(sys.executable), (str(SCRIPTS / "nan_shards.py"),), variables)
    attempt = run_attempt(tmp_path / "attempt", program, [sharding])
    assert "nan_shards.py" in attempt.output, "the simulator lists the lines that have synchronized"
    assert "divergence.py" not in attempt.output
    found = merge_divergences(record.divergence for record in read_records(tmp_path / "attempt"))
    assert found is not None and (found.step, found.finite_step, found.is_fatal) == (4, 3, True)
