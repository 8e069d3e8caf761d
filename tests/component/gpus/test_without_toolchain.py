"""The built-in trainer needs neither a compiler, a CUDA toolkit nor the data of its image."""

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support import simulated_gpus
from tests.support.processes.ranks import single_rank_env
from tests.support.simulated_gpus.attempts import PROBLEMS
from tools.processes.api_server import free_ports


@pytest.mark.suite("frameworks")
def test_the_default_job_trains_with_an_empty_path(tmp_path: Path) -> None:
    zero = {"stage": 3, "offload_optimizer": {"device": "cpu"}}
    training = {"steps": 2, "trackers": ["JsonStdout"], "deepspeed": {"zero_optimization": zero}}
    (tmp_path / "training.json").write_text(json.dumps(training))
    environ = simulated_gpus.build_variables(tmp_path / "gpus", count=1)
    del environ["TORCH_DISABLE_NATIVE_JIT"], environ["TORCHDYNAMO_DISABLE"]
    rank = replace(single_rank_env(tmp_path), accelerator="nvidia", master_port=free_ports(1)[0])
    environ |= rank.to_environ() | {"PATH": str(tmp_path), "HOME": str(tmp_path)}
    command = [sys.executable, "-m", "ciuic_trainer", "training.json"]
    result = subprocess.run(command, env=environ, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr[-4000:]
    assert not [problem for problem in PROBLEMS if problem in result.stdout + result.stderr]
    (start,) = [json.loads(line) for line in result.stdout.splitlines() if line.startswith('{"kind": "start"')]
    assert start["estimated_memory_bytes"] > 0 and start["device"].startswith("NVIDIA")
