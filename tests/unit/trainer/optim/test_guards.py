"""Tests the detection of bad steps and the response to them."""

import math
import random
from dataclasses import replace

import msgspec
import pytest

from ciuic.protocol.records import Skip
from ciuic_api.training.spec import Guards
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.sampler import build_sample_order
from ciuic_trainer.optim.guards import (
    RECENT_STEPS,
    GuardState,
    StepHealth,
    StepStart,
    advance_past_skips,
    apply_rollbacks,
    build_rollback,
    classify_step,
    find_bad_rows,
    is_normal_loss,
    reset_spike_baseline,
    update_guard_state,
)

CONFIG = Guards(spike_sigma=6, spike_window_steps=8)
BASELINE = GuardState(losses=(2.0, 2.2) * 4, gradient_norms=(0.5, 2.0) * 4)
"""The loss has mean 2.1 and standard deviation 0.1; the norm's logarithm has 0 and 0.693."""
FLAT = GuardState(losses=(2.0,) * 8, gradient_norms=(1.0,) * 8)


@pytest.mark.parametrize(
    ("state", "loss", "norm", "verdict"),
    [
        pytest.param(BASELINE, 2.69, 63.0, "Good", id="just below six sigma"),
        pytest.param(BASELINE, 2.71, 1.0, "LossSpike", id="just above"),
        pytest.param(BASELINE, 2.0, 65.0, "GradientSpike", id="gradient norm above the threshold"),
        pytest.param(BASELINE, 0.1, 0.1, "Good", id="low values are not spikes"),
        pytest.param(FLAT, 2.11, 1.0, "Good", id="constant loss allows six percent"),
        pytest.param(FLAT, 2.13, 1.0, "LossSpike", id="constant loss rejects more than six percent"),
        pytest.param(FLAT, 2.0, 4.4, "Good", id="norm below 4.5 times the baseline"),
        pytest.param(FLAT, 2.0, 4.6, "GradientSpike", id="norm above 4.5 times the baseline"),
        pytest.param(
            GuardState(losses=(2.0,) * 8, gradient_norms=(0.0,) * 8), 2.0, 1.0, "GradientSpike", id="a norm may be 0"
        ),
        pytest.param(
            GuardState(losses=(2.0,) * 3, gradient_norms=(1.0,) * 3), 9.0, 9.0, "Good", id="too little history"
        ),
        pytest.param(
            GuardState(losses=(2.0,) * 4, gradient_norms=(1.0,) * 4),
            9.0,
            9.0,
            "LossSpike",
            id="half a window is enough",
        ),
        pytest.param(GuardState(), math.nan, 1.0, "LossNotFinite", id="NaN loss"),
        pytest.param(GuardState(), 2.0, math.inf, "GradientNotFinite", id="infinite norm"),
        pytest.param(BASELINE, math.inf, math.nan, "LossNotFinite", id="non-finite loss takes precedence"),
    ],
)
def test_verdict(state: GuardState, loss: float, norm: float, verdict: str) -> None:
    assert classify_step(CONFIG, state, loss, norm).value == verdict


def test_spikes_can_be_turned_off() -> None:
    assert classify_step(Guards(spike_sigma=0), BASELINE, 100.0, 100.0) is StepHealth.GOOD


def test_normal_noise_is_not_a_spike() -> None:
    """A healthy run has a noisy, falling loss and log-normal gradient norms."""
    rng = random.Random(1)
    config = Guards(spike_sigma=6)
    state = GuardState()
    bad = 0
    for step in range(1, 1501):
        loss = 2 + 8 / (1 + step / 50) + rng.gauss(0, 0.05)
        norm = rng.lognormvariate(0, 0.5)
        verdict = classify_step(config, state, loss, norm)
        bad += verdict is not StepHealth.GOOD
        state = update_guard_state(config, state, step, 0, verdict, loss, norm, {})
    assert bad == 0 and len(state.losses) == 128


def test_baseline_adapts_to_a_lasting_change() -> None:
    state = BASELINE
    verdicts = []
    for step in range(8):
        verdicts.append(classify_step(CONFIG, state, 4.0, 1.0))
        state = update_guard_state(CONFIG, state, step, 0, verdicts[-1], 4.0, 1.0, {})
    assert verdicts[0] is StepHealth.LOSS_SPIKE and set(verdicts[2:]) == {StepHealth.GOOD}


def test_fp16_overflow_leaves_the_state_unchanged() -> None:
    """In particular, an overflow must not become the suspect step of a rollback."""
    assert update_guard_state(CONFIG, BASELINE, 9, 64, StepHealth.OVERFLOW, 2.0, math.inf, {}) == BASELINE
    assert not StepHealth.OVERFLOW.bad and StepHealth.LOSS_SPIKE.bad


def test_non_finite_values_are_not_added_to_the_baseline() -> None:
    assert (
        update_guard_state(CONFIG, BASELINE, 9, 0, StepHealth.LOSS_NOT_FINITE, math.nan, math.nan, {}).losses
        == BASELINE.losses
    )
    assert update_guard_state(CONFIG, BASELINE, 9, 0, StepHealth.GOOD, 3.0, 1.5, {}).losses == (
        *BASELINE.losses[1:],
        3.0,
    )


def collect_lr_factors(bad_steps: set[int], last: int) -> dict[int, float]:
    """Return the learning rate factor at each step where it changed."""
    state = GuardState()
    changes = {}
    for step in range(1, last + 1):
        verdict = StepHealth.GRADIENT_NOT_FINITE if step in bad_steps else StepHealth.GOOD
        before = state
        state = update_guard_state(Guards(spike_sigma=0), state, step, 0, verdict, 2.0, 1.0, {})
        if state.lr_factor != before.lr_factor:
            changes[step] = state.lr_factor
    return changes


@pytest.mark.parametrize(
    ("bad_steps", "changes"),
    [
        pytest.param({10}, {}, id="one bad step keeps the rate"),
        pytest.param({10, 10 + RECENT_STEPS}, {138: 0.5, 266: 1.0}, id="a second bad step lowers the rate temporarily"),
        pytest.param({10, 11 + RECENT_STEPS}, {}, id="old bad steps expire"),
        pytest.param({10, 20, 30}, {20: 0.5, 30: 0.25, 158: 0.5, 286: 1.0}, id="recovers in two stages"),
        pytest.param({10, 20, 30, 40, 50}, {20: 0.5, 30: 0.25, 40: 0.125, 178: 0.25, 306: 0.5, 434: 1.0}, id="lowest"),
    ],
)
def test_repeated_bad_steps_lower_the_rate(bad_steps: set[int], changes: dict[int, float]) -> None:
    assert collect_lr_factors(bad_steps, 500) == changes


@pytest.mark.parametrize(
    ("verdicts", "bad_samples", "in_a_row"),
    [
        (["LossNotFinite"] * 3, {}, 3),
        (["LossNotFinite", "Good", "GradientNotFinite"], {}, 1),
        (["LossSpike", "LossNotFinite", "LossSpike"], {}, 3),
        (["GradientSpike"] * 3, {}, 0),
        (["LossNotFinite"] * 3, {5: 0}, 0),
    ],
)
def test_consecutive_bad_steps_are_counted(verdicts: list[str], bad_samples: dict[int, int], in_a_row: int) -> None:
    state = GuardState()
    for step, verdict in enumerate(verdicts):
        state = update_guard_state(
            CONFIG, state, step, 0, StepHealth(verdict), 2.0, 1.0, bad_samples if verdict != "Good" else {}
        )
    assert state.consecutive_bad_steps == in_a_row


def test_bad_samples_are_remembered_and_do_not_lower_the_rate() -> None:
    state = GuardState()
    for step, samples in enumerate(((7, 3), (3, 5), (9,))):
        state = update_guard_state(
            CONFIG, state, step, 0, StepHealth.LOSS_NOT_FINITE, math.nan, math.nan, dict.fromkeys(samples, 0)
        )
    assert (state.excluded_samples, state.lr_factor) == ((3, 5, 7, 9), 1.0)


@pytest.mark.parametrize(
    ("ranks", "expected"),
    [
        pytest.param([{1}, {1}, {1}], (1, 3), id="same rank"),
        pytest.param([{1}, {1}, {0}], (0, 1), id="different rank"),
        pytest.param([{1}, set(), {1}], (1, 1), id="a good step in between"),
        pytest.param([{1}, {0, 1}], (None, 0), id="two ranks"),
    ],
)
def test_bad_samples_of_one_rank_alone_are_counted(ranks: list[set[int]], expected: tuple[int | None, int]) -> None:
    state = GuardState()
    for step, bad in enumerate(ranks):
        verdict = StepHealth.LOSS_NOT_FINITE if bad else StepHealth.GOOD
        state = update_guard_state(CONFIG, state, step, 0, verdict, 2.0, 1.0, {10 * step + rank: rank for rank in bad})
    assert (state.bad_rank, state.bad_rank_steps) == expected


@pytest.mark.parametrize(
    ("finite", "rows"),
    [
        ([[1, 1, 0, 1]], [(0, 2)]),
        ([[0], [1]], [(0, 0)]),
        ([[0, 0, 1]], []),
        ([[0], []], []),
        ([[1], [1]], []),
        ([[1], [0, 0, 0]], [(1, 0), (1, 1), (1, 2)]),  # A fast, faulty device has most of the rows.
    ],
)
def test_samples_are_not_blamed_if_most_rows_are_bad(finite, rows) -> None:
    assert find_bad_rows([list(map(bool, flags)) for flags in finite]) == rows


def test_the_state_survives_the_checkpoint() -> None:
    state = GuardState(
        losses=(0.1, 1 / 3), gradient_norms=(2e-7,), last_bad_step=4, lr_factor=0.25, excluded_samples=(1, 2)
    )
    assert msgspec.json.decode(msgspec.json.encode(state), type=GuardState) == state


def test_excluded_samples_are_never_drawn() -> None:
    plain = build_sample_order([(20, 30)], 1, Mixture())
    bad = {plain.sample(cursor) for cursor in (3, 4, 20)}
    order = replace(plain, excluded_samples=frozenset(bad))
    for epoch in range(3):
        positions = range(50 * epoch, 50 * epoch + 50)
        drawn = [order.sample(cursor) for cursor in positions]
        assert not bad & {*drawn} and len({*drawn}) == 47
        assert all(order.sample(n) == plain.sample(n) for n in positions if plain.sample(n) not in bad), (
            "other samples are unchanged"
        )


def test_sampling_terminates_if_all_samples_are_excluded() -> None:
    assert replace(build_sample_order([(2,)], 1, Mixture()), excluded_samples=frozenset({0, 1})).sample(0) in (0, 1)


def test_rollback_targets_the_step_before_the_bad_ones() -> None:
    state = GuardState()
    for step, verdict in enumerate(("Good", "Good", "LossNotFinite", "LossNotFinite", "LossNotFinite"), 1):
        state = update_guard_state(CONFIG, state, step, 16 * (step - 1), StepHealth(verdict), math.nan, math.nan, {})
    assert (state.consecutive_bad_steps, state.suspect_step) == (3, StepStart(completed_steps=1, cursor=16))
    rollback = build_rollback(state.suspect_step, 80, "why")
    assert (rollback.to_step, rollback.skip) == (1, Skip(start=16, end=80, lr_factor=0.5))
    assert build_rollback(state.suspect_step, 80, "why", restored=1).to_step == 0, (
        "a repeated rollback goes further back"
    )


def test_data_change_restores_the_previous_learning_rate() -> None:
    """The check uses the step before the suspect one, because the suspect update was fitted to its own samples."""
    state = GuardState(lr_factor=0.5, lr_changed_at_step=0)
    for step, verdict in enumerate(("Good", "Good", "Good", "LossSpike", "LossSpike", "LossSpike"), 1):
        loss = 2.0 if verdict == "Good" else 4.0
        state = update_guard_state(
            CONFIG, state, step, 16 * (step - 1), StepHealth(verdict), loss, 1.0, {}, micro_steps=step
        )
    assert (state.consecutive_bad_steps, state.lr_factor) == (3, 0.125)
    assert state.last_good_step == StepStart(completed_steps=1, cursor=16, micro_steps=2) and is_normal_loss(
        CONFIG, state, 2.1
    )
    assert not is_normal_loss(CONFIG, state, 2.5)
    reset = reset_spike_baseline(state)
    assert (reset.lr_factor, reset.last_bad_step, reset.losses, reset.consecutive_bad_steps) == (0.5, None, (), 0)


def test_skipped_ranges_are_passed_and_dropped() -> None:
    state = apply_rollbacks(GuardState(lr_factor=0.5), (Skip(start=20, end=40, lr_factor=0.5),), step=9)
    assert (state.lr_factor, state.lr_changed_at_step) == (0.25, 9)
    assert advance_past_skips(state, 0, 16) == (state, 0)
    later, cursor = advance_past_skips(state, 16, 16)
    assert (cursor, later.skipped_samples) == (40, ()), "an overlapping batch starts after the range"
    assert apply_rollbacks(state, (), step=12) == state


def test_second_rollback_keeps_the_samples_that_the_first_one_skipped() -> None:
    state = apply_rollbacks(GuardState(), (Skip(start=32, end=64, lr_factor=0.5),), step=1)
    state = apply_rollbacks(state, (Skip(start=80, end=112, lr_factor=0.5),), step=2)
    state, cursor = advance_past_skips(state, 32, 16)
    assert cursor == 64
    assert advance_past_skips(state, 80, 16)[1] == 112
