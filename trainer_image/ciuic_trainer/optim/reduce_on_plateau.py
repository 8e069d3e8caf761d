"""Lowers the learning rate when the training loss stops improving (`training.learningRate.reduceOnPlateau`).

The input is the mean loss of each applied step, which is the same on all ranks. The state is checkpointed, so a resumed
run makes the same decisions at the same steps.
"""

import msgspec

from ciuic_api.training.learning_rate import ReduceOnPlateau

PATIENCE_WINDOWS = 2
"""The learning rate drops after this many consecutive windows without improvement. A single one may be noise."""


class PlateauState(msgspec.Struct, frozen=True, kw_only=True):
    factor: float = 1.0
    """The multiplier on the scheduled learning rate."""
    loss_sum: float = 0.0
    """The sum of the losses in the current window of steps."""
    loss_count: int = 0
    previous_mean: float | None = None
    """The mean loss of the previous window of steps."""
    plateau_windows: int = 0
    """The number of consecutive windows in which the loss did not improve."""


def reset_loss_history(state: PlateauState) -> PlateauState:
    """Discard the loss history after the data has changed, but keep the learning rate factor."""
    return PlateauState(factor=state.factor)


def observe_loss(config: ReduceOnPlateau | None, state: PlateauState, loss: float) -> PlateauState:
    """Record the loss of an applied step, and lower the learning rate factor if the loss has plateaued."""
    if config is None:
        return state
    state = msgspec.structs.replace(state, loss_sum=state.loss_sum + loss, loss_count=state.loss_count + 1)
    if state.loss_count < config.window_steps:
        return state
    mean = state.loss_sum / state.loss_count
    improved = state.previous_mean is None or state.previous_mean - mean >= config.min_improvement * state.previous_mean
    plateau_windows = 0 if improved else state.plateau_windows + 1
    factor = state.factor
    if plateau_windows == PATIENCE_WINDOWS:
        plateau_windows = 0
        factor = min(factor, max(config.floor, factor * config.factor))
    return PlateauState(factor=factor, previous_mean=mean, plateau_windows=plateau_windows)
