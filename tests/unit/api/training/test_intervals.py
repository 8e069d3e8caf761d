"""Tests the settings that depend on the length of training, and those that need checkpoints."""

from typing import Any

import pytest

from ciuic_api.training.spec import Training
from ciuic_trainer.data.epochs import Epoch


def test_intervals_in_epochs_do_not_drift() -> None:
    due = [step for step in range(11) if Epoch(20, has_records=False).crosses_interval(0.5, 4 * step, 4)]
    assert due == [0, 3, 5, 8, 10]


@pytest.mark.parametrize(("ratio", "expected"), [(None, 10), (0, 0), (0.07, 7), (0.001, 1)])
def test_warmup_ratio_is_converted_to_steps(ratio: float | None, expected: int) -> None:
    training = Training.model_validate({"epochs": 1, "learningRate": {"warmupRatio": ratio}}).resolve(1)
    assert training.with_steps(100).learning_rate.warmup_steps == expected


def test_best_checkpoint_is_saved_only_on_request() -> None:
    assert not Training.model_validate({"model": {"pretrained": "/m"}}).saves_best()
    assert Training.model_validate({"eval": {"saveBest": True}}).saves_best()
    assert Training.model_validate({"export": {"checkpoint": "Best"}}).saves_best()


@pytest.mark.parametrize(
    ("settings", "uploads", "message"),
    [
        ({"everySteps": 0}, True, "no evaluated"),
        ({"saveBest": False}, True, "no evaluated"),
        ({}, False, "checkpoint.path"),
    ],
)
def test_best_export_needs_evaluated_checkpoints(settings: dict[str, Any], uploads: bool, message: str) -> None:
    training = Training.model_validate({"eval": settings, "export": {"path": "/out", "checkpoint": "Best"}})
    assert message in (training.find_checkpoint_error(uploads=uploads) or "")
