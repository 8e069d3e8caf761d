"""Tests that MPI is refused before a job with several nodes gets pods."""

from ciuic_api.spec.validation import find_setting_errors
from tests.support.builders import spec

COMMAND = ["bash", "-c", "cd /app && mpiexec -n 2 python train.py"]


def test_mpi_needs_a_single_node() -> None:
    (error,) = find_setting_errors(spec(2, command=COMMAND))
    assert "mpiexec" in error and "torchrun" in error
    assert find_setting_errors(spec(1, command=COMMAND)) == []
