"""Tests learning rate schedules, warm-up, layer groups and reduce-on-plateau."""

import math
from typing import Any

import pytest

from ciuic_api.training.learning_rate import (
    LayerGroup,
    LearningRate,
    ReduceOnPlateau,
    compute_learning_rate,
    compute_warmup_steps,
    group_layers,
)
from ciuic_trainer.optim.reduce_on_plateau import PlateauState, observe_loss, reset_loss_history

STEPS = 110


def config(**fields: Any) -> LearningRate:
    return LearningRate.model_validate(
        {"peak": 1.0, "warmupSteps": 10, "minRatio": 0.1, "schedule": "Cosine", **fields}
    )


@pytest.mark.parametrize(
    ("schedule", "step", "rate"),
    [
        pytest.param("Cosine", 1, 0.1, id="the first step has a nonzero rate"),
        pytest.param("Cosine", 10, 1.0, id="the peak ends the warm-up"),
        pytest.param("Cosine", 35, (1 + math.cos(math.pi / 4)) / 2, id="cosine, a quarter"),
        pytest.param("Cosine", 60, 0.5, id="cosine, half way between peak and end"),
        pytest.param("Cosine", 100, 0.1, id="cosine, already at its lowest"),
        pytest.param("Cosine", 110, 0.1, id="cosine, the last step"),
        pytest.param("QuarterCosine", 5, 0.5, id="quarter cosine, warm-up"),
        pytest.param("QuarterCosine", 60, math.cos(math.pi / 4), id="quarter cosine, half way"),
        pytest.param("QuarterCosine", 110, 0.1, id="quarter cosine, the last step"),
        pytest.param("RisingCosine", 5, 0.1, id="rising cosine, start"),
        pytest.param("RisingCosine", 60, math.cos(math.pi / 4), id="rising cosine, half way"),
        pytest.param("RisingCosine", 109, math.cos(math.pi * 0.01 / 2), id="rising cosine, near the end"),
        pytest.param("RisingCosine", 110, 1.0, id="rising cosine, the last step"),
    ],
)
def test_rate(schedule: str, step: int, rate: float) -> None:
    assert compute_learning_rate(config(schedule=schedule), step, STEPS, warmup=10) == pytest.approx(rate)


@pytest.mark.parametrize("schedule", ["Cosine", "QuarterCosine"])
def test_rate_rises_then_falls(schedule: str) -> None:
    rates = [compute_learning_rate(config(schedule=schedule), step, STEPS, warmup=10) for step in range(1, 111)]
    assert rates[:10] == sorted(rates[:10]) and rates[9:] == sorted(rates[9:], reverse=True)


def test_without_warmup() -> None:
    assert compute_learning_rate(config(minRatio=0), 1, steps=1, warmup=0) == pytest.approx(0.0)
    assert compute_learning_rate(config(minRatio=0), 1, steps=1000, warmup=0) == pytest.approx(1.0, abs=1e-4)


def test_a_warmup_longer_than_the_training() -> None:
    assert compute_learning_rate(config(), 50, steps=50, warmup=100) == pytest.approx(0.5)


def test_layers_warm_up_one_after_the_other() -> None:
    """w_i = i * total / layers, and the schedule of each begins at its own w_i."""
    layer_wise = config(warmup="LayerWise", warmupSteps=40)
    assert group_layers(layer_wise, 4) == (LayerGroup(1, 1), LayerGroup(2, 2), LayerGroup(3, 3), LayerGroup(4, 4))
    warmups = [compute_warmup_steps(layer_wise, group, 4) for group in group_layers(layer_wise, 4)]
    assert warmups == [10, 20, 30, 40]
    assert [compute_learning_rate(layer_wise, 10, STEPS, warmup) for warmup in warmups] == pytest.approx(
        [1, 1 / 2, 1 / 3, 1 / 4]
    )
    later = [compute_learning_rate(layer_wise, 60, STEPS, warmup) for warmup in warmups]
    assert later[0] == pytest.approx(0.5) and later == sorted(later) and len({*later}) == 4
    assert {compute_learning_rate(layer_wise, STEPS, STEPS, warmup) for warmup in warmups} == {0.1}


def test_uniform_warmup_has_one_layer_group() -> None:
    assert group_layers(config(), 61) == (LayerGroup(1, 61),)
    assert compute_warmup_steps(config(), LayerGroup(1, 61), 61) == 10


@pytest.mark.parametrize("layers", [1, 3, 16, 17, 61, 512])
def test_layer_groups_cover_all_layers_with_at_most_32_parameter_groups(layers: int) -> None:
    groups = group_layers(config(warmup="LayerWise"), layers)
    assert [layer for group in groups for layer in range(group.first, group.last + 1)] == list(range(1, layers + 1))
    assert 2 * len(groups) <= 32
    sizes = {group.last - group.first + 1 for group in groups}
    assert max(sizes) - min(sizes) <= 1
    assert compute_warmup_steps(config(warmup="LayerWise"), groups[-1], layers) == 10


PLATEAU = ReduceOnPlateau(window_steps=2, min_improvement=0.1, factor=0.5, floor=0.2)


@pytest.mark.parametrize(
    ("windows", "factor"),
    [
        pytest.param([4.0], 1.0, id="nothing to compare with"),
        pytest.param([4.0, 3.9], 1.0, id="one flat window"),
        pytest.param([4.0, 3.9, 3.8], 0.5, id="two consecutive flat windows"),
        pytest.param([4.0, 3.9, 3.0, 2.9], 1.0, id="not in a row"),
        pytest.param([4.0, 3.0, 2.5, 2.0], 1.0, id="falling loss"),
        pytest.param([4.0, 3.6], 1.0, id="exactly enough"),
        pytest.param([4.0, 4.1, 4.2, 4.3], 0.5, id="rising loss counts as a plateau"),
        pytest.param([4.0, 4.0, 4.0, 4.0, 4.0], 0.25, id="twice"),
        pytest.param([4.0] * 20, 0.2, id="not below the floor"),
    ],
)
def test_reduce_on_plateau(windows: list[float], factor: float) -> None:
    state = PlateauState()
    for mean in windows:
        for loss in (mean - 0.01, mean + 0.01):
            state = observe_loss(PLATEAU, state, loss)
    assert state.factor == pytest.approx(factor)


def test_rate_changes_only_at_the_end_of_a_window() -> None:
    state = PlateauState()
    for _ in range(5):
        state = observe_loss(PLATEAU, state, 4.0)
    assert state.factor == 1.0
    assert observe_loss(PLATEAU, state, 4.0).factor == 0.5


def test_loss_history_is_reset_after_a_data_change() -> None:
    """New data may have a higher loss, which must not lower the learning rate permanently."""
    window = [3.0] * PLATEAU.window_steps
    state = PlateauState()
    for loss in window:
        state = observe_loss(PLATEAU, state, loss)
    state = reset_loss_history(state)
    for level in (4.0, 3.6, 3.2):
        for _ in window:
            state = observe_loss(PLATEAU, state, level)
    assert state.factor == 1.0


def test_disabled_reduce_on_plateau_keeps_no_state() -> None:
    assert observe_loss(None, PlateauState(), 4.0) == PlateauState()


@pytest.mark.parametrize(
    ("fields", "rates"),
    [
        ({"schedule": "Constant"}, {5: 0.5, 10: 1, 100: 1}),
        ({"schedule": "Linear"}, {10: 1, 55: 0.55, 100: 0.1}),
        ({"schedule": "MultiStep"}, {5: 0.5, 80: 1, 81: 0.316, 90: 0.316, 91: 0.1}),
        ({"schedule": "MultiStep", "multiStep": {"milestones": [0.29], "factor": 0.5}}, {29: 1, 30: 0.5, 100: 0.5}),
        ({"schedule": "WarmupStableDecay"}, {5: 0.5, 90: 1, 95: 0.55, 100: 0.1}),
        (
            {"schedule": "WarmupStableDecay", "minRatio": 0, "decay": {"fraction": 0.3, "shape": "Cosine"}},
            {70: 1, 80: 0.75, 100: 0},
        ),
        ({"schedule": "WarmupStableDecay", "decay": {"fraction": 1}}, {10: 1, 55: 0.55, 100: 0.1}),
    ],
)
def test_recipe_schedules(fields: dict[str, object], rates: dict[int, float]) -> None:
    schedule = LearningRate.model_validate({"peak": 1, "minRatio": 0.1, **fields})
    assert {step: compute_learning_rate(schedule, step, 100, warmup=10) for step in rates} == pytest.approx(rates)
