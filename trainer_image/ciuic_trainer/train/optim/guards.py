"""What to do about steps that would harm the model. Pure; the state is kept in the checkpoint. Used by watch.py.

    a bad step            skipped by all ranks
    of bad samples        they are not used again
    ... of one rank       DAMAGED_STEPS times in a row: it is no sample, the rank's device computes wrong, and the rank ends
    of anything else      a second one within RECENT_STEPS halves the learning rate, which doubles again after as many good ones
    a third one in a row  of steps that were not finite or whose loss was a spike: the weights are to blame. The job goes back
                          to a checkpoint from before, leaves out the samples since then and halves the learning rate. Unless
                          samples from before have the loss that they had: then the data are others, and the job goes on

A step is of bad samples when the losses of a few of its micro-batches are not finite and those of the others are.
"""

import enum
import math
import statistics
import sys
from collections.abc import Collection, Mapping, Sequence

import msgspec

from ciuic_api.training.guards import Guards
from ciuic_api.wire.lineage import Skip
from ciuic_api.wire.messages import Rollback

RECENT_STEPS = 128
SKIPS_ALLOWED = 2
"""In a row, of steps that speak of damaged weights."""
LOWER, LOWEST = 0.5, 0.125
LEAST_SIGMA = 0.01
"""Of losses, as a part of their mean: where values hardly differ, six standard deviations are nothing."""
LEAST_LOG_SIGMA = 0.25
"""Of the logarithms of norms: six of them are 4.5 times the usual. Of 10,000 healthy steps of the tiny model 15 were more than six
standard deviations above it, at 1.4 to 1.9 times the usual."""
DAMAGED_STEPS = 5
"""Samples are drawn at random: bad ones do not meet the same rank again and again, and no other."""
BLACKLIST_LIMIT = 1024
"""Samples; with more of them the data is broken, and a person should look at it."""
BAD_MICRO_BATCHES = 16
"""So many may be large: a bad sample takes the others of its micro-batch with it."""


class Verdict(enum.StrEnum):
    GOOD = "Good"
    LOSS_NOT_FINITE = "LossNotFinite"
    GRADIENT_NOT_FINITE = "GradientNotFinite"
    LOSS_SPIKE = "LossSpike"
    GRADIENT_SPIKE = "GradientSpike"
    OVERFLOW = "Overflow"
    """Of fp16 under a loss scale that was too high. Skipped, and the scale lowered: how the scale finds its way."""

    @property
    def finite(self) -> bool:
        return self not in (Verdict.LOSS_NOT_FINITE, Verdict.GRADIENT_NOT_FINITE)

    @property
    def bad(self) -> bool:
        return self not in (Verdict.GOOD, Verdict.OVERFLOW)

    @property
    def speaks_of_damage(self) -> bool:
        """Of the weights, when it comes again and again. A large gradient alone passes by."""
        return self.bad and self is not Verdict.GRADIENT_SPIKE


class Start(msgspec.Struct, frozen=True, kw_only=True):
    """Of a step."""

    completed: int = msgspec.field(default=0, name="completed_steps")
    """Steps before it."""
    place: int = msgspec.field(default=0, name="cursor")
    """Of its first sample in their order."""
    micro_steps: int = 1


class Rate(msgspec.Struct, frozen=True, kw_only=True):
    """What bad steps have made of the learning rate."""

    factor: float = 1.0
    changed_at: int = msgspec.field(default=0, name="changed_at_step")
    last_bad_step: int | None = None


class GuardState(msgspec.Struct, frozen=True, kw_only=True):
    losses: tuple[float, ...] = ()
    norms: tuple[float, ...] = msgspec.field(default=(), name="gradient_norms")
    """Both of the last steps that were finite. Spikes are among them: what has become usual is no spike any more."""
    newest: Start = msgspec.field(default=Start(), name="latest_step")
    """Of the newest step, overflows left out: many of them may come between the damage and the first bad step."""
    damaged_in_a_row: int = msgspec.field(default=0, name="consecutive_bad_steps")
    """Steps that speak of damaged weights."""
    suspect: Start = msgspec.field(default=Start(), name="suspect_step")
    """Of the step before the first of those: its update may have done the damage."""
    previous: Start = msgspec.field(default=Start(), name="previous_step")
    """Of the step before the newest."""
    innocent: Start = msgspec.field(default=Start(), name="last_good_step")
    """Of the step before the suspect one, on whose samples a damaged model is worse than it was."""
    rate_before: Rate = msgspec.field(default=Rate(), name="lr_before_bad_steps")
    """As it was before the first of those."""
    last_bad_step: int | None = None
    """A spike, or one of those above."""
    rate_factor: float = msgspec.field(default=1.0, name="lr_factor")
    rate_changed_at: int = msgspec.field(default=0, name="lr_changed_at_step")
    blacklist: tuple[int, ...] = msgspec.field(default=(), name="excluded_samples")
    """Samples, sorted."""
    bad_rank: int | None = None
    """That had all bad samples of the newest step, if one had."""
    bad_rank_steps: int = 0
    """For how many steps in a row it was this one."""
    skips: tuple[Skip, ...] = msgspec.field(default=(), name="skipped_samples")
    """Places that are left out since the job went back, as far as they are ahead."""


def judge(config: Guards, state: GuardState, loss: float, norm: float) -> Verdict:
    """Of a step whose gradient is complete and not applied yet."""
    if not math.isfinite(loss):
        return Verdict.LOSS_NOT_FINITE
    if not math.isfinite(norm):
        return Verdict.GRADIENT_NOT_FINITE
    if config.spike_sigma and len(state.losses) >= config.spike_window_steps // 2:
        if loss > _limit(config.spike_sigma, state.losses):
            return Verdict.LOSS_SPIKE
        if norm > _log_limit(config.spike_sigma, state.norms):
            return Verdict.GRADIENT_SPIKE
    return Verdict.GOOD


def after(
    config: Guards,
    state: GuardState,
    step: int,
    place: int,
    verdict: Verdict,
    loss: float,
    norm: float,
    bad_samples: Mapping[int, int],
    micro_steps: int = 1,
) -> GuardState:
    """`step` is done or skipped, over the samples from `place` on. `bad_samples`: with the rank that had each."""
    if verdict is Verdict.OVERFLOW:
        return state
    newest = Start(completed=step - 1, place=place, micro_steps=micro_steps)
    changes: dict[str, object] = {"newest": newest, "previous": state.newest}
    if not bad_samples:
        changes["damaged_in_a_row"] = state.damaged_in_a_row + 1 if verdict.speaks_of_damage else 0
        if not state.damaged_in_a_row:
            rate = Rate(factor=state.rate_factor, changed_at=state.rate_changed_at, last_bad_step=state.last_bad_step)
            changes |= {"suspect": state.newest, "innocent": state.previous, "rate_before": rate}
    if verdict.finite:
        changes["losses"] = (*state.losses, loss)[-config.spike_window_steps :]
        changes["norms"] = (*state.norms, norm)[-config.spike_window_steps :]
    bad_ranks = {*bad_samples.values()}
    changes["bad_rank"] = alone = bad_ranks.pop() if len(bad_ranks) == 1 else None
    changes["bad_rank_steps"] = 0 if alone is None else 1 + state.bad_rank_steps * (alone == state.bad_rank)
    if bad_samples:
        changes["blacklist"] = tuple(sorted({*state.blacklist, *bad_samples}))
    elif verdict.bad:
        repeated = state.last_bad_step is not None and step - state.last_bad_step <= RECENT_STEPS
        changes["last_bad_step"] = step
        if repeated and state.rate_factor > LOWEST:
            changes |= {"rate_factor": state.rate_factor * LOWER, "rate_changed_at": step}
    elif state.rate_factor < 1.0 and step - max(state.last_bad_step or 0, state.rate_changed_at) >= RECENT_STEPS:
        changes |= {"rate_factor": state.rate_factor / LOWER, "rate_changed_at": step}
    return msgspec.structs.replace(state, **changes)


def back(since: Start, place: int, why: str, restored: int | None = None) -> Rollback:
    """To before a step, leaving out its samples and all up to `place`. `restored`: the step from which the job went on after
    it had gone back a moment ago, which was not far enough."""
    to_step = since.completed if restored is None else min(since.completed, restored - 1)
    return Rollback(
        message=why,
        to_step=max(0, to_step),
        skip=Skip(first=since.place, end=place, rate_factor=LOWER) if place else None,
    )


def gone_back(state: GuardState, skips: Sequence[Skip], step: int) -> GuardState:
    """Of a checkpoint of `step`, with what became known after it was made."""
    if not skips:
        return state
    factor = max(LOWEST, state.rate_factor * math.prod(skip.rate_factor for skip in skips))
    return msgspec.structs.replace(state, skips=(*state.skips, *skips), rate_factor=factor, rate_changed_at=step)


def is_usual(config: Guards, state: GuardState, loss: float) -> bool:
    """Among the losses before the newest bad steps."""
    before = state.losses[: -state.damaged_in_a_row]
    return bool(before) and loss <= _limit(config.spike_sigma, before)


def with_other_data(state: GuardState) -> GuardState:
    """What was usual is none any more: a loss that is higher from now on speaks of no damage, nor did the newest ones."""
    if state.damaged_in_a_row:
        rate = state.rate_before
        state = msgspec.structs.replace(
            state, rate_factor=rate.factor, rate_changed_at=rate.changed_at, last_bad_step=rate.last_bad_step
        )
    return msgspec.structs.replace(state, losses=(), norms=(), damaged_in_a_row=0)


def passed(state: GuardState, place: int, count: int) -> tuple[GuardState, int]:
    """Where the next `count` samples are that may be used, from `place` on."""
    while skip := next((one for one in state.skips if one.first < place + count and place < one.end), None):
        place = skip.end
    ahead = tuple(skip for skip in state.skips if skip.end > place)
    return (state if ahead == state.skips else msgspec.structs.replace(state, skips=ahead)), place


def bad_rows(finite: Collection[bool]) -> list[int]:
    """Which micro-batches of a step are themselves to blame, by whether the loss of each is finite. None when most of them
    are not: then it is the model."""
    rows = [number for number, is_finite in enumerate(finite) if not is_finite]
    return rows if 2 * len(rows) <= len(finite) else []


def _limit(sigma: float, values: Sequence[float]) -> float:
    mean = statistics.fmean(values)
    return mean + sigma * max(statistics.pstdev(values, mean), LEAST_SIGMA * abs(mean))


def _log_limit(sigma: float, values: Sequence[float]) -> float:
    """Of norms, whose logarithms are spread evenly: counted on the norms themselves, healthy runs have spikes."""
    logarithms = [math.log(max(value, sys.float_info.min)) for value in values]
    mean = statistics.fmean(logarithms)
    return math.exp(mean + sigma * max(statistics.pstdev(logarithms, mean), LEAST_LOG_SIGMA))
