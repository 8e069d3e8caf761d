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
    detection_seconds: float | None = None
    """The time from the fault, or from a later last step, until all training processes had ended. None if they did
    not."""
    restart_seconds: float | None = None
    """The time from then until the next completed step. None if there was none."""
    waited_seconds: float
    """The time from the fault until the next step, or until the benchmark gave up."""
    repeated_steps: int = 0
    resumed_step: int | None = None
    status: dict[str, object] | None = None
    """The entry in the failure history of a DeepSeekJob."""

    @property
    def total_seconds(self) -> float | None:
        """The time from the fault, or from a later last step, until the next step. None if there was none."""
        if self.detection_seconds is None or self.restart_seconds is None:
            return None
        return self.detection_seconds + self.restart_seconds


class Sample(BaseModel):
    """One job of one scheme, with all its faults."""

    scheme: str
    date: str
    commit: str
    code_hash: str
    """Identifies the product's code. Samples of one scheme are only combined if it is equal."""
    machine: str
    checkpoint_bytes: int | None = None
    save_seconds: float | None = None
    """The pause of the script's own save."""
    automatic_save_seconds: float | None = None
    """The pause of the first automatic save that reuses memory, as the status reports it."""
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
