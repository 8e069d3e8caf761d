"""The raw samples of the comparison, as docs/measurements/comparison.json stores them."""

import enum

from pydantic import BaseModel


class Fault(enum.StrEnum):
    CRASH = "crash"
    HANG = "hang"
    LOST_NODE = "lost node"
    DRAIN = "drain"


class Recovery(BaseModel):
    fault: Fault
    offset_steps: int
    """The steps that the job had completed since the script's own save, when its processes ended."""
    restart_seconds: float | None = None
    """The time from the fault, or from a later last step, until the next completed step. None if there was none."""
    repeated_seconds: float | None = None
    """The time from then until training was back at the step that it had reached. None if it did not get there."""
    repeated_steps: int = 0
    resumed_step: int | None = None
    status: dict[str, object] | None = None
    """The entry in the failure history of a DeepSeekJob."""

    @property
    def lost_seconds(self) -> float | None:
        """The time from the fault until training was back at its step. None if it did not get there."""
        if self.restart_seconds is None or self.repeated_seconds is None:
            return None
        return self.restart_seconds + self.repeated_seconds


class Sample(BaseModel):
    """One job of one scheme, with all its faults."""

    scheme: str
    date: str
    commit: str
    code_hash: str
    """Identifies the product's code. Samples of DeepSeekJob are only combined if it is equal."""
    machine: str
    """Samples are only combined if it is equal."""
    offset_steps: int
    """The faults were injected this many steps after a save of the script."""
    step_seconds: float | None = None
    """The mean time of a step before the first fault, with any automatic saves."""
    checkpoint_bytes: int | None = None
    save_seconds: float | None = None
    """The pause of the script's own save."""
    automatic_save_seconds: float | None = None
    """The pause of an automatic save, as the status reports it."""
    recoveries: list[Recovery] = []
    error: str | None = None
    """The reason why the remaining faults were not measured."""


class SaveRate(BaseModel):
    """The speed at which one process saves, in GB/s."""

    ordinary: float
    pooled: float


class Planning(BaseModel):
    """The CPU time of a sharded save of the 70B job without its bytes, by the kind of plan."""

    common_seconds: float
    reused_seconds: float
    rank_local_seconds: float


class Rates(BaseModel):
    """The results of other benchmarks that the model uses."""

    saves: dict[str, SaveRate]
    """The rates by file format."""
    peer: float
    """The speed of a copy between two pods, in GB/s."""
    planning: Planning


class Results(BaseModel):
    rates: Rates
    samples: list[Sample] = []
