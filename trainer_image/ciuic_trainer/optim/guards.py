"""Decides how to handle bad steps, whose loss or gradient is non-finite or spikes. The state is stored in checkpoints.

All ranks skip a bad step. What happens next depends on the cause:

- If at most half of the rows have a non-finite loss, their samples are excluded from further training.
- If those rows are on the same rank for FAULTY_RANK_STEPS consecutive steps, its device is faulty and the rank exits.
- Otherwise, a second bad step within RECENT_STEPS halves the learning rate. It doubles again after as many good steps.
- A third consecutive non-finite step or loss spike means that the model has diverged. The job rolls back to an earlier
  checkpoint, skips the suspect samples and halves the learning rate. However, if earlier samples still have a normal
  loss, the data has changed rather than the model, and training continues.
"""

import enum
import math
import statistics
import sys
from collections.abc import Mapping, Sequence
from fractions import Fraction

import msgspec
from msgspec.structs import replace

from ciuic.protocol.records import Rollback, Skip
from ciuic_api.training.defaults import SPIKE_SIGMA
from ciuic_api.training.spec import Guards

RECENT_STEPS = 128
SKIPS_ALLOWED = 2
"""This many consecutive non-finite steps or loss spikes are tolerated. One more triggers a rollback."""
LR_REDUCTION = 0.5
MIN_LR_FACTOR = 0.125
MIN_RELATIVE_SIGMA = 0.01
"""The minimum standard deviation of the loss, relative to its mean. It prevents false spikes when the loss is nearly
constant."""
MIN_LOG_SIGMA = 0.25
"""The minimum standard deviation of the log gradient norm, which puts the six-sigma spike threshold at 4.5 times the
usual norm.

Without it, 15 of 10,000 healthy steps of the tiny model counted as spikes, at only 1.4 to 1.9 times the usual norm.
"""
FAULTY_RANK_STEPS = 5
"""A rank that alone has non-finite losses for this many consecutive steps is faulty: shuffled bad samples would hit
others too."""
MAX_EXCLUDED_SAMPLES = 1024
"""If more samples than this are excluded for non-finite losses, the job fails so that the user checks the data."""
BAD_MICRO_BATCHES = 16
"""The limit on excluded samples covers at least this many micro-batches, because a faulty device has all its samples
excluded until it is recognized."""


class StepHealth(enum.StrEnum):
    GOOD = "Good"
    LOSS_NOT_FINITE = "LossNotFinite"
    GRADIENT_NOT_FINITE = "GradientNotFinite"
    LOSS_SPIKE = "LossSpike"
    GRADIENT_SPIKE = "GradientSpike"
    OVERFLOW = "Overflow"
    """The fp16 gradients overflowed. The step is skipped and the loss scale lowered, which is normal for dynamic loss
    scaling."""

    @property
    def finite(self) -> bool:
        return self not in (StepHealth.LOSS_NOT_FINITE, StepHealth.GRADIENT_NOT_FINITE)

    @property
    def bad(self) -> bool:
        return self not in (StepHealth.GOOD, StepHealth.OVERFLOW)

    @property
    def suggests_divergence(self) -> bool:
        """Whether repeated steps with this verdict indicate a diverged model. Gradient spikes alone are transient."""
        return self.bad and self is not StepHealth.GRADIENT_SPIKE


class StepStart(msgspec.Struct, frozen=True, kw_only=True):
    """Records the step count and data cursor at the start of a training step."""

    completed_steps: int = 0
    """The number of steps completed before this step."""
    cursor: int = 0
    """The position of the step's first sample in the shuffled order."""
    micro_steps: int = 1


class LrReduction(msgspec.Struct, frozen=True, kw_only=True):
    """Records how far the learning rate has been reduced because of bad steps."""

    factor: float = 1.0
    changed_at_step: int = 0
    last_bad_step: int | None = None


class GuardState(msgspec.Struct, frozen=True, kw_only=True):
    losses: tuple[float, ...] = ()
    gradient_norms: tuple[float, ...] = ()
    """The gradient norms of recent finite steps. Like `losses`, they include spikes, so that the baseline adapts."""
    latest_step: StepStart = StepStart()
    """The latest step, ignoring fp16 overflows, many of which can occur between a harmful update and the first bad
    step."""
    consecutive_bad_steps: int = 0
    """The number of consecutive steps with a non-finite value or a loss spike."""
    suspect_step: StepStart = StepStart()
    """The step just before the consecutive bad steps. Its update may have damaged the weights."""
    previous_step: StepStart = StepStart()
    """The step that preceded `latest_step`."""
    last_good_step: StepStart = StepStart()
    """The step before `suspect_step`. Its samples are evaluated again to test whether the model got worse."""
    lr_before_bad_steps: LrReduction = LrReduction()
    """The learning rate reduction that was in effect before the consecutive bad steps."""
    last_bad_step: int | None = None
    """The most recent step with a spike or a non-finite value that was not attributed to specific samples."""
    lr_factor: float = 1.0
    lr_changed_at_step: int = 0
    excluded_samples: tuple[int, ...] = ()
    """The sorted indices of the samples that are excluded because they caused a non-finite loss."""
    bad_rank: int | None = None
    """The only rank with non-finite losses in the latest step, or None if there was not exactly one."""
    bad_rank_steps: int = 0
    """The number of consecutive steps in which only `bad_rank` had non-finite losses."""
    skipped_samples: tuple[Skip, ...] = ()
    """The sample ranges to skip after a rollback. Ranges behind the data cursor are dropped."""


def classify_step(config: Guards, state: GuardState, loss: float, norm: float) -> StepHealth:
    """Classify a step as good, non-finite or a spike from its loss and gradient norm, before the update is applied."""
    if not math.isfinite(loss):
        return StepHealth.LOSS_NOT_FINITE
    if not math.isfinite(norm):
        return StepHealth.GRADIENT_NOT_FINITE
    if config.spike_sigma and len(state.losses) >= config.spike_window_steps // 2:
        if loss > _spike_threshold(config.spike_sigma, state.losses):
            return StepHealth.LOSS_SPIKE
        if norm > _log_spike_threshold(config.spike_sigma, state.gradient_norms):
            return StepHealth.GRADIENT_SPIKE
    return StepHealth.GOOD


def update_guard_state(
    config: Guards,
    state: GuardState,
    step: int,
    cursor: int,
    verdict: StepHealth,
    loss: float,
    norm: float,
    bad_samples: Mapping[int, int],
    micro_steps: int = 1,
) -> GuardState:
    """Return the guard state after an applied or skipped step.

    `bad_samples` maps samples with a non-finite loss to their ranks.
    """
    if verdict is StepHealth.OVERFLOW:
        return state
    newest = StepStart(completed_steps=step - 1, cursor=cursor, micro_steps=micro_steps)
    if not bad_samples:
        state = _count_bad_steps(state, verdict)
    state = replace(state, latest_step=newest, previous_step=state.latest_step)
    if verdict.finite:
        window = config.spike_window_steps
        state = replace(
            state, losses=(*state.losses, loss)[-window:], gradient_norms=(*state.gradient_norms, norm)[-window:]
        )
    state = _track_bad_rank(state, {*bad_samples.values()})
    if bad_samples:
        return replace(state, excluded_samples=tuple(sorted({*state.excluded_samples, *bad_samples})))
    return _adjust_learning_rate(state, step, verdict)


def _count_bad_steps(state: GuardState, verdict: StepHealth) -> GuardState:
    """Count the consecutive steps that suggest divergence. Until the first one, remember where a rollback would go."""
    if not state.consecutive_bad_steps:
        rate = LrReduction(
            factor=state.lr_factor, changed_at_step=state.lr_changed_at_step, last_bad_step=state.last_bad_step
        )
        state = replace(
            state, suspect_step=state.latest_step, last_good_step=state.previous_step, lr_before_bad_steps=rate
        )
    count = state.consecutive_bad_steps + 1 if verdict.suggests_divergence else 0
    return replace(state, consecutive_bad_steps=count)


def _track_bad_rank(state: GuardState, bad_ranks: set[int]) -> GuardState:
    """Count the consecutive steps in which the same rank, and no other, had a non-finite loss."""
    if len(bad_ranks) != 1:
        return replace(state, bad_rank=None, bad_rank_steps=0)
    (bad_rank,) = bad_ranks
    if bad_rank != state.bad_rank:
        return replace(state, bad_rank=bad_rank, bad_rank_steps=1)
    return replace(state, bad_rank_steps=state.bad_rank_steps + 1)


def _adjust_learning_rate(state: GuardState, step: int, verdict: StepHealth) -> GuardState:
    """Halve the learning rate at the second bad step within RECENT_STEPS, and double it after as many good steps."""
    if verdict.bad:
        is_repeated = state.last_bad_step is not None and step - state.last_bad_step <= RECENT_STEPS
        if is_repeated and state.lr_factor > MIN_LR_FACTOR:
            state = replace(state, lr_factor=state.lr_factor * LR_REDUCTION, lr_changed_at_step=step)
        return replace(state, last_bad_step=step)
    stable_steps = step - max(state.last_bad_step or 0, state.lr_changed_at_step)
    if state.lr_factor < 1.0 and stable_steps >= RECENT_STEPS:
        return replace(state, lr_factor=state.lr_factor / LR_REDUCTION, lr_changed_at_step=step)
    return state


def build_rollback(since: StepStart, cursor: int, message: str, restored: int | None = None) -> Rollback:
    """Build a request to roll back to before the step `since` and skip the samples from there up to `cursor`.

    If a recent rollback did not go far enough, `restored` is the step it resumed from, and this request goes further
    back.
    """
    to_step = since.completed_steps
    if restored is not None:
        to_step = min(to_step, restored - 1)
    return Rollback(
        message=message,
        to_step=max(0, to_step),
        skip=Skip(start=since.cursor, end=cursor, lr_factor=LR_REDUCTION) if cursor else None,
    )


def apply_rollbacks(state: GuardState, skips: Sequence[Skip], step: int) -> GuardState:
    """Add the skipped sample ranges and learning rate reductions of later rollbacks to the state restored at `step`."""
    if not skips:
        return state
    factor = max(MIN_LR_FACTOR, state.lr_factor * math.prod(skip.lr_factor for skip in skips))
    return replace(state, skipped_samples=(*state.skipped_samples, *skips), lr_factor=factor, lr_changed_at_step=step)


def is_normal_loss(config: Guards, state: GuardState, loss: float) -> bool:
    """Return whether a loss is within the spike threshold of the losses recorded before the latest bad steps."""
    before = state.losses[: -state.consecutive_bad_steps]
    return bool(before) and loss <= _spike_threshold(config.spike_sigma or SPIKE_SIGMA, before)


def reset_spike_baseline(state: GuardState) -> GuardState:
    """Clear the spike baseline after the data has changed, and undo learning rate cuts caused by the latest bad
    steps."""
    if state.consecutive_bad_steps:
        rate = state.lr_before_bad_steps
        state = replace(
            state, lr_factor=rate.factor, lr_changed_at_step=rate.changed_at_step, last_bad_step=rate.last_bad_step
        )
    return replace(state, losses=(), gradient_norms=(), consecutive_bad_steps=0)


def advance_past_skips(state: GuardState, cursor: int, count: int) -> tuple[GuardState, int]:
    """Advance the data cursor until the next `count` samples overlap no skipped range.

    Return the new state and cursor.
    """
    for skip in sorted(state.skipped_samples, key=lambda skip: skip.start):
        if skip.start < cursor + count and cursor < skip.end:
            cursor = skip.end
    remaining = tuple(skip for skip in state.skipped_samples if skip.end > cursor)
    if remaining != state.skipped_samples:
        state = replace(state, skipped_samples=remaining)
    return state, cursor


def find_bad_rows(finite: Sequence[Sequence[bool]]) -> list[tuple[int, int]]:
    """Return the rank and the index of each row with a non-finite loss, given whether each rank's rows are finite.

    If they are the majority, blame the model and return []. All ranks count equally, so that one faulty device with
    many rows is no majority.
    """
    bad_share = sum(Fraction(flags.count(False), len(flags)) for flags in finite if flags)
    if 2 * bad_share > sum(map(bool, finite)):
        return []
    return [(rank, row) for rank, flags in enumerate(finite) for row, is_finite in enumerate(flags) if not is_finite]


def _spike_threshold(sigma: float, values: Sequence[float]) -> float:
    mean = statistics.fmean(values)
    return mean + sigma * max(statistics.pstdev(values, mean), MIN_RELATIVE_SIGMA * abs(mean))


def _log_spike_threshold(sigma: float, values: Sequence[float]) -> float:
    """Return the spike threshold for gradient norms.

    It uses log space, because healthy norms have a long upper tail.
    """
    logarithms = [math.log(max(value, sys.float_info.min)) for value in values]
    mean = statistics.fmean(logarithms)
    return math.exp(mean + sigma * max(statistics.pstdev(logarithms, mean), MIN_LOG_SIGMA))
