"""Writes training metrics to TensorBoard, Weights & Biases or MLflow files on rank 0.

By default, all trackers work offline, and the agent uploads their files to S3. wandb and mlflow are imported only when
they are enabled, and continue one run across attempts as they do in a custom script.
"""

import importlib
import math
import os
import struct
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

from ciuic.hook import trackers as stable_runs
from ciuic_api.training.spec import TrackerKind
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.metrics.rotating_file import RotatingFile

VERSION = "brain.Event:2"
"""The first event of each TensorBoard file declares this format version."""


class EventFile:
    """Writes TensorBoard events.

    The writer of tensorboardX is not used, because a full disk ends its thread and blocks it.
    """

    def __init__(self, directory: Path) -> None:
        start_time = round(time.time())
        version = _encode_event(file_version=VERSION)
        self._file = RotatingFile(directory, lambda number: f"events.out.tfevents.{start_time}.{number:05d}", version)

    def add(self, step: int, metrics: Mapping[str, float]) -> None:
        values = [{"tag": name, "simple_value": value} for name, value in metrics.items()]
        self._file.write(_encode_event(step=step, summary={"value": values}))


def _encode_event(**fields: Any) -> bytes:
    """Return an event as a TFRecord: its length and its content, each followed by a checksum."""
    from tensorboardX.proto.event_pb2 import Event
    from tensorboardX.record_writer import masked_crc32c

    event = Event(wall_time=time.time(), **fields).SerializeToString()
    return b"".join(part + struct.pack("<I", masked_crc32c(part)) for part in (struct.pack("<Q", len(event)), event))


METRIC_PREFIXES = {"step": "train", "eval": "eval", "checkpoint": "checkpoint"}
"""Maps the log record kinds that are sent to trackers to their metric name prefixes."""


class Tracker(Protocol):
    def add(self, step: int, metrics: Mapping[str, float]) -> None: ...


def open_trackers(kinds: tuple[TrackerKind, ...], directory: Path, job: str) -> list[Tracker]:
    if TrackerKind.WANDB in kinds or TrackerKind.MLFLOW in kinds:
        stable_runs.install()
    return [_TRACKERS[kind](directory / kind.value.lower(), job) for kind in kinds if kind in _TRACKERS]


def extract_metrics(kind: str, fields: Mapping[str, Any]) -> dict[str, float]:
    """Return the finite numeric fields of a log record as tracker metrics, with names such as `train/loss`."""
    return {
        f"{METRIC_PREFIXES[kind]}/{name}": float(value)
        for name, value in fields.items()
        if name != "step" and isinstance(value, (int, float)) and math.isfinite(value)
    }


class WeightsAndBiases:
    """Writes a Weights & Biases run.

    Unless WANDB_MODE is set, it is offline, and `wandb sync DIRECTORY` can upload it.
    """

    def __init__(self, directory: Path, job: str) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._run = _import_tracker("wandb").init(
            mode=os.environ.get("WANDB_MODE", "offline"),
            dir=str(directory),
            project=os.environ.get("WANDB_PROJECT", "deepseekjob"),
            name=os.environ.get("WANDB_NAME", job),
        )

    def add(self, step: int, metrics: Mapping[str, float]) -> None:
        self._run.log(dict(metrics), step=step)


class Mlflow:
    """Writes metrics to the server in MLFLOW_TRACKING_URI, or else to the database DIRECTORY/mlflow.db of this
    attempt."""

    def __init__(self, directory: Path, job: str) -> None:
        self._library = _import_tracker("mlflow")
        directory.mkdir(parents=True, exist_ok=True)
        if not os.environ.get("MLFLOW_TRACKING_URI"):
            self._library.set_tracking_uri(f"sqlite:///{directory.absolute()}/mlflow.db")
        self._library.set_experiment(job or "deepseekjob")
        self._library.start_run(run_name=job or None)

    def add(self, step: int, metrics: Mapping[str, float]) -> None:
        self._library.log_metrics(dict(metrics), step=step)


_TRACKERS: dict[TrackerKind, Callable[[Path, str], Tracker]] = {
    TrackerKind.TENSORBOARD: lambda directory, _job: EventFile(directory),
    TrackerKind.WANDB: WeightsAndBiases,
    TrackerKind.MLFLOW: Mlflow,
}


def _import_tracker(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise ConfigurationError(
            f"training.trackers needs the Python package {name}, which is not installed ({error}); add it with"
            f" `pip install {name}`, or remove the tracker"
        ) from error
