"""Runs the scripts of the examples on a simulated GPU, as `accelerator: nvidia` does."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support import ROOT, simulated_gpus
from tests.support.simulated_gpus.attempts import PROBLEMS
from tools.processes.api_server import free_ports

pytestmark = pytest.mark.suite("frameworks")
ARGUMENTS = {
    "custom-script": (),
    "accelerate": ("2", "2", "output"),
    "hf-trainer": ("2", "50", "output"),
    "frameworks/accelerate-loop": ("--steps=2", "--use-cpu=false"),
}


@pytest.mark.parametrize("name", ARGUMENTS)
def test_the_script_trains_on_the_gpu(tmp_path: Path, name: str) -> None:
    config_map = next(yaml.safe_load_all((ROOT / f"deploy/examples/{name}.yaml").read_text()))
    (tmp_path / "train.py").write_text(config_map["data"]["train.py"])
    environment = {
        **os.environ,
        **simulated_gpus.build_variables(tmp_path / "gpus", count=1),
        **{"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "STEPS": "2"},
        **{"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_ports(1)[0])},
    }
    command = [sys.executable, "train.py", *ARGUMENTS[name]]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert not [problem for problem in PROBLEMS if problem in result.stderr]
    summary = json.loads(result.stderr.rpartition("SIMGPU summary")[2].splitlines()[0])
    assert summary["operators"] > 0 and summary["collectives"] > 0
