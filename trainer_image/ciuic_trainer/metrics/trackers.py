"""Writes training metrics to TensorBoard, Weights & Biases or MLflow files on rank 0.

All trackers work offline, and the agent uploads their files to S3. wandb and mlflow are imported only when they are enabled.
"""

import importlib
import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

from ciuic.errors import ConfigurationError
from ciuic_api.training.spec import TrackerKind

from .tensorboard import EventFile

METRIC_PREFIXES = {"step": "train", "eval": "eval", "checkpoint": "checkpoint"}
"""Maps the log record kinds that are sent to trackers to their metric name prefixes."""


class Tracker(Protocol):
    def add(self, step: int, metrics: Mapping[str, float]) -> None: ...


def open_trackers(kinds: tuple[TrackerKind, ...], directory: Path, job: str, attempt: int) -> list[Tracker]:
    return [_TRACKERS[kind](directory / kind.value.lower(), job, attempt) for kind in kinds if kind in _TRACKERS]


def extract_metrics(kind: str, fields: Mapping[str, Any]) -> dict[str, float]:
    """Return the finite numeric fields of a log record as tracker metrics, with names such as `train/loss`."""
    return {
        f"{METRIC_PREFIXES[kind]}/{name}": float(value)
        for name, value in fields.items()
        if name != "step" and isinstance(value, (int, float)) and math.isfinite(value)
    }


class WeightsAndBiases:
    """Writes an offline Weights & Biases run, which `wandb sync DIRECTORY` can upload later."""

    def __init__(self, directory: Path, job: str, attempt: int) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._run = _import_tracker("wandb").init(
            mode="offline", dir=str(directory), project="deepseekjob", group=job, name=f"{job} attempt {attempt}"
        )

    def add(self, step: int, metrics: Mapping[str, float]) -> None:
        self._run.log(dict(metrics), step=step)


class Mlflow:
    """Writes metrics to a local MLflow database. View it with `mlflow ui --backend-store-uri sqlite:///DIRECTORY/mlflow.db`."""

    def __init__(self, directory: Path, job: str, attempt: int) -> None:
        self._library = _import_tracker("mlflow")
        directory.mkdir(parents=True, exist_ok=True)
        self._library.set_tracking_uri(f"sqlite:///{directory.absolute()}/mlflow.db")
        self._library.set_experiment(job or "deepseekjob")
        self._library.start_run(run_name=f"attempt {attempt}")

    def add(self, step: int, metrics: Mapping[str, float]) -> None:
        self._library.log_metrics(dict(metrics), step=step)


_TRACKERS: dict[TrackerKind, Callable[[Path, str, int], Tracker]] = {
    TrackerKind.TENSORBOARD: lambda directory, _job, _attempt: EventFile(directory),
    TrackerKind.WANDB: WeightsAndBiases,
    TrackerKind.MLFLOW: Mlflow,
}


def _import_tracker(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise ConfigurationError(
            f"training.trackers needs the Python package {name}, which this image does not have ({error}); extend the"
            f" image with `pip install {name}`, or remove the tracker"
        ) from error
