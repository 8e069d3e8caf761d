"""The model for `training.guards`, which configures when an optimizer step is skipped."""

from typing import Annotated

from ciuic_api.schema import Schema, bounded


class Guards(Schema):
    """Skips and reports optimizer steps with a loss or gradient spike. Steps with a NaN or infinite loss or gradient are
    always skipped."""

    spike_sigma: Annotated[float, bounded("training.guards.spikeSigma", 0, 1000, "0 turns spike detection off")] = 6.0
    """A step is skipped if its loss or log gradient norm is this many standard deviations above the recent mean. 0
    disables spike detection. At the default of 6, a norm below 4.5 times the typical norm is never a spike."""
    spike_window_steps: Annotated[
        int, bounded("training.guards.spikeWindowSteps", 8, 512, "128 gives a stable baseline")
    ] = 128
    """The number of recent steps used as the baseline for spike detection. Detection starts when the window is half full."""
