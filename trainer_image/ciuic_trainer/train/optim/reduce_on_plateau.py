"""Lowers the learning rate when the training loss stops improving (`training.learningRate.reduceOnPlateau`).

The input is the mean loss of each applied step, which is the same on all ranks. The state is checkpointed, so a resumed run makes
the same decisions at the same steps.
"""

import msgspec

from ciuic_api.training.learning_rate import ReduceOnPlateau

FLAT_WINDOWS = 2
"""The learning rate drops after this many consecutive windows without improvement. A single one may be noise."""


class Annealing(msgspec.Struct, frozen=True, kw_only=True):
    factor: float = 1.0
    """The multiplier on the scheduled learning rate."""
    loss_sum: float = 0.0
    """The sum of the losses in the current window of steps."""
    loss_count: int = 0
    previous_mean: float | None = None
    """The mean loss of the previous window of steps."""
    flat_windows: int = msgspec.field(default=0, name="plateau_windows")
    """The number of consecutive windows in which the loss did not improve."""


def measured_anew(state: Annealing) -> Annealing:
    """Discard the loss history after the data has changed, but keep the learning rate factor."""
    return Annealing(factor=state.factor)


def observe(config: ReduceOnPlateau | None, state: Annealing, loss: float) -> Annealing:
    """Record the loss of an applied step, and lower the learning rate factor if the loss has plateaued."""
    if config is None:
        return state
    state = msgspec.structs.replace(state, loss_sum=state.loss_sum + loss, loss_count=state.loss_count + 1)
    if state.loss_count < config.window_steps:
        return state
    mean = state.loss_sum / state.loss_count
    falls = state.previous_mean is None or state.previous_mean - mean >= config.min_improvement * state.previous_mean
    flat_windows = 0 if falls else state.flat_windows + 1
    factor = state.factor
    if flat_windows == FLAT_WINDOWS:
        flat_windows, factor = 0, min(factor, max(config.floor, factor * config.factor))
    return Annealing(factor=factor, previous_mean=mean, flat_windows=flat_windows)
