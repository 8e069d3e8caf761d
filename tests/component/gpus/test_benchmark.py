"""Runs a part of the GPU benchmark at tiny sizes on the simulated GPU."""

import os
import re
import subprocess
import sys

import pytest

from tests.support import ROOT, benchmark_report
from tools import host

pytestmark = pytest.mark.suite("frameworks")


def test_the_trainer_and_a_peer_do_the_same_work_and_nothing_is_recorded(tmp_path):
    page = benchmark_report.FILE.read_text()
    selection = ["lora-1.5b-short", "recovery", "ours", "trl-best", "unsloth"]
    command = [sys.executable, "-m", "benchmarks", "gpu", *selection, "--logs", tmp_path]
    environment = os.environ | {host.SIMULATED_GPU: "1"}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=800)
    assert result.returncode == 0, result.stderr
    assert re.search(r"short records (\| [\d,]+ tokens/s[^|]*){2}\| no result \|", result.stdout), result.stdout
    assert "began with a loss" not in result.stdout
    assert "No module named 'unsloth'" in result.stdout
    assert re.search(r"The next step ends [\d.]+ s after the kill", result.stdout)
    assert benchmark_report.FILE.read_text() == page
