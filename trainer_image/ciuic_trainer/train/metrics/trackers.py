"""The numbers of steps and evaluations in the files of TensorBoard, Weights & Biases or MLflow. Used by log.py on rank 0.

None of them speaks with a server: the agent brings the files to S3. wandb and mlflow are imported when their files are asked
for; those of TensorBoard need no library.
"""

import importlib
import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

from ciuic_api.training.spec import TrackerKind
from ciuic_trainer.train.base.errors import ConfigurationError

from .tensorboard import EventFile

KINDS = {"step": "train", "eval": "eval", "checkpoint": "checkpoint"}
"""Records that are shown as curves, and the group that their numbers are shown in."""


class Tracker(Protocol):
    def add(self, step: int, numbers: Mapping[str, float]) -> None: ...


def open_trackers(wanted: tuple[TrackerKind, ...], folder: Path, job: str, attempt: int) -> list[Tracker]:
    return [_TRACKERS[one](folder / one.value.lower(), job, attempt) for one in wanted if one in _TRACKERS]


def numbers(kind: str, fields: Mapping[str, Any]) -> dict[str, float]:
    """`train/loss` and the like."""
    return {
        f"{KINDS[kind]}/{name}": float(value)
        for name, value in fields.items()
        if name != "step" and isinstance(value, (int, float)) and math.isfinite(value)
    }


class WeightsAndBiases:
    """`wandb sync FOLDER` sends them later."""

    def __init__(self, folder: Path, job: str, attempt: int) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._run = _library("wandb").init(
            mode="offline", dir=str(folder), project="deepseekjob", group=job, name=f"{job} attempt {attempt}"
        )

    def add(self, step: int, numbers: Mapping[str, float]) -> None:
        self._run.log(dict(numbers), step=step)


class Mlflow:
    """`mlflow ui --backend-store-uri sqlite:///FOLDER/mlflow.db` shows them."""

    def __init__(self, folder: Path, job: str, attempt: int) -> None:
        self._library = _library("mlflow")
        folder.mkdir(parents=True, exist_ok=True)
        self._library.set_tracking_uri(f"sqlite:///{folder.absolute()}/mlflow.db")
        self._library.set_experiment(job or "deepseekjob")
        self._library.start_run(run_name=f"attempt {attempt}")

    def add(self, step: int, numbers: Mapping[str, float]) -> None:
        self._library.log_metrics(dict(numbers), step=step)


_TRACKERS: dict[TrackerKind, Callable[[Path, str, int], Tracker]] = {
    TrackerKind.TENSORBOARD: lambda folder, _job, _attempt: EventFile(folder),
    TrackerKind.WANDB: WeightsAndBiases,
    TrackerKind.MLFLOW: Mlflow,
}


def _library(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise ConfigurationError(
            f"training.trackers needs the Python package {name}, which this image does not have ({error}); build one"
            f" FROM it with `pip install {name}`, or leave those files out"
        ) from error
