"""The raw samples of the comparison, as docs/comparison.json stores them."""

import enum

from pydantic import BaseModel


class Fault(enum.StrEnum):
    CRASH = "crash"
    HANG = "hang"
    LOST_NODE = "lost node"
    DRAIN = "drain"


class Recovery(BaseModel):
    fault: Fault
    detection_seconds: float | None = None
    """The time from the fault, or from a later last step, until all training processes had ended. None if they did not."""
    restart_seconds: float | None = None
    """The time from then until the next completed step. None if there was none."""
    waited_seconds: float
    """The time from the fault until the next step, or until the benchmark gave up."""
    repeated_steps: int = 0
    from_automatic_save: bool = False
    """Whether training continued from a step that the script had not saved by its own schedule."""
    status: dict[str, object] | None = None
    """The entry in the failure history of a DeepSeekJob."""


class AutomaticSaves(BaseModel):
    """The interval and the pause of the automatic saves, as the ranks have measured them."""

    interval_seconds: float
    cost_seconds: float
    overhead_fraction: float
    """The share of the training time so far. The script's frequent saves replace some automatic ones, which lowers it."""


class Sample(BaseModel):
    """One job of one scheme, with all its faults."""

    scheme: str
    date: str
    commit: str
    machine: str
    timeout_seconds: float
    save_steps: int
    step_seconds: float | None = None
    """The mean time per step before the first fault, including all saves."""
    save_seconds: float | None = None
    """The median duration of the script's own saves."""
    automatic_saves: list[AutomaticSaves] = []
    """The values in the status before each fault."""
    recoveries: list[Recovery] = []
    error: str | None = None
    """The reason why the remaining faults were not measured."""


class Results(BaseModel):
    samples: list[Sample] = []
