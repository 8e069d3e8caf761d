"""Tests the gradient accumulation schedule and its effect on the learning rate."""

from typing import Any

import pytest

from ciuic_api.training.accumulation import Accumulation, compute_micro_steps, compute_rate_factor
from ciuic_api.training.learning_rate import compute_learning_rate
from ciuic_api.training.spec import Training
from ciuic_cli.views.lr_chart import build_chart


def accumulation(**fields: Any) -> Accumulation:
    return Accumulation.model_validate({"mode": "ByStep", **fields})


@pytest.mark.parametrize(
    ("base", "completed", "count"),
    [
        pytest.param(8, 0, 8, id="the first step"),
        pytest.param(8, 999, 8, id="the last one below 1000"),
        pytest.param(8, 1000, 12, id="x 1.5"),
        pytest.param(8, 4999, 12, id="the last one below 5000"),
        pytest.param(8, 5000, 16, id="x 2"),
        pytest.param(3, 1000, 4, id="rounded down"),
        pytest.param(1, 1000, 1, id="a base of one grows only when it doubles"),
    ],
)
def test_by_step_default_schedule(base: int, completed: int, count: int) -> None:
    assert compute_micro_steps(base, accumulation(), completed) == count


def test_no_micro_step_is_lost_to_rounding() -> None:
    """In floating point, 25 times 1.16 is slightly less than 29."""
    assert compute_micro_steps(25, accumulation(stages=[{"fromStep": 1, "factor": 1.16}]), 1) == 29


def test_fixed_mode_ignores_stages() -> None:
    assert compute_micro_steps(8, Accumulation(), 10**6) == 8


def test_custom_stages() -> None:
    config = accumulation(stages=[{"fromStep": 2, "factor": 0.1}, {"fromStep": 4, "factor": 3}])
    assert [compute_micro_steps(4, config, completed) for completed in range(6)] == [4, 4, 1, 1, 12, 12]


def test_by_step_defaults_to_eight_micro_steps() -> None:
    def counts(**fields: Any) -> list[int]:
        training = Training.model_validate({"steps": 9999, "accumulation": {"mode": "ByStep", **fields}})
        return [
            compute_micro_steps(training.get_micro_steps(), training.accumulation, step)
            for step in (999, 1000, 4999, 5000)
        ]

    assert counts() == [8, 12, 12, 16] and counts(steps=2) == [2, 3, 3, 4]
    assert Training(steps=1).get_micro_steps() == 1


@pytest.mark.parametrize(("scaling", "factor"), [("Disabled", 1.0), ("SquareRoot", 2.0), ("Linear", 4.0)])
def test_learning_rate_scales_with_accumulation(scaling: str, factor: float) -> None:
    assert compute_rate_factor(8, accumulation(rateScaling=scaling), 32) == factor
    assert compute_rate_factor(8, accumulation(rateScaling=scaling), 8) == 1.0


def test_plotted_schedule_matches_the_trainer() -> None:
    fields = {"mode": "ByStep", "stages": [{"fromStep": 50, "factor": 4}], "rateScaling": "SquareRoot"}
    training = Training.model_validate({"steps": 100, "accumulation": {"steps": 2, **fields}}).resolve(1)
    schedule = build_chart(training, points=100)
    for step, factor in ((50, 1), (51, 2)):
        assert schedule.rates_at(step)[0] == compute_learning_rate(training.learning_rate, step, 100, 10) * factor
