"""Gives a test's processes one GPU: the host's in the suite `gpu`, and otherwise a simulated one.

SIMULATED_GPU=1 selects the simulated GPU in that suite too, which tests the suite itself.
"""

import os
from pathlib import Path

import pytest

from tests.support import simulated_gpus
from tools import host

IS_SIMULATED = os.environ.get(host.SIMULATED_GPU) != "0"
"""The suite `gpu` sets the variable to 0 unless the user has set it."""


def build_variables(directory: Path) -> dict[str, str]:
    """Return the environment variables that give a process exactly one GPU. A simulated one uses `directory`."""
    if IS_SIMULATED:
        return simulated_gpus.build_variables(directory, count=1)
    if not host.has_gpu():
        pytest.fail(host.NO_GPU)
    first, *_ = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")
    return {"CUDA_VISIBLE_DEVICES": first, "DS_ACCELERATOR": "cuda"}
