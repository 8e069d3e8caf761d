"""Tests the Weights & Biases and MLflow trackers with the real packages, which the images do not include."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tools.python_environment import cache_directory

pytestmark = pytest.mark.suite("soak")
PACKAGES = ("wandb==0.31.0", "mlflow==3.18.0")
"""These packages take 700 MB with their dependencies."""
WRITE = """
import sys
from pathlib import Path
from ciuic_api.training.spec import TrackerKind
from ciuic_trainer.metrics.trackers import open_trackers

trackers = open_trackers((TrackerKind.WANDB, TrackerKind.MLFLOW), Path(sys.argv[1]), "team/tiny", 1)
for step in (1, 2):
    for tracker in trackers:
        tracker.add(step, {"train/loss": 4.0 / step})
"""
READ = """
import json, sys
import mlflow

mlflow.set_tracking_uri(f"sqlite:///{sys.argv[1]}/mlflow/mlflow.db")
client = mlflow.MlflowClient()
(experiment,) = client.search_experiments(filter_string="name = 'team/tiny'")
(run,) = client.search_runs([experiment.experiment_id])
print(json.dumps({metric.step: metric.value for metric in client.get_metric_history(run.info.run_id, "train/loss")}))
"""


def test_wandb_and_mlflow_metrics_round_trip(tmp_path: Path) -> None:
    install = [
        str(cache_directory() / "tools/bin/uv"),
        "pip",
        "install",
        "--quiet",
        "--target",
        str(tmp_path / "packages"),
    ]
    subprocess.run([*install, "--python", sys.executable, *PACKAGES], check=True)
    python_path = str(tmp_path / "packages")

    def run(script: str) -> str:
        command = [sys.executable, "-c", script, str(tmp_path)]
        environment = os.environ | {"PYTHONPATH": python_path}
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, env=environment).stdout

    run(WRITE)
    assert json.loads(run(READ).splitlines()[-1]) == {"1": 4.0, "2": 2.0}
    (file,) = (tmp_path / "wandb").glob("wandb/offline-run-*/run-*.wandb")
    assert file.read_bytes().count(b"train/loss") >= 2
