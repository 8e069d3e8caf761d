"""The schedule and the raw results of the comparison, as docs/measurements/comparison.json stores them."""

import enum
from typing import Any, NamedTuple

from pydantic import BaseModel


class Fault(enum.StrEnum):
    CRASH = "crash"
    HANG = "hang"
    LOST_NODE = "lost node"
    DRAIN = "drain"
    FAILED_LINK = "failed link"


MIXED_FAULTS = (Fault.CRASH, Fault.HANG, Fault.LOST_NODE, Fault.DRAIN)
"""A rate of faults is an even mix of these. The failed link is left out, because it favors DeepSeekJob."""


class Schedule(NamedTuple):
    """The steps of a run. They are the same in every row."""

    steps: int
    rare_save_steps: int
    frequent_save_steps: int
    fault_steps: dict[Fault, int]
    """Each fault follows the first completion of its step. They are in ascending order."""


_ORDER = (Fault.FAILED_LINK, Fault.CRASH, Fault.DRAIN, Fault.HANG, Fault.LOST_NODE)
"""The drain separates the crash from the hang, so that they hit different nodes, as independent faults would. The lost
node is last, because it takes the only free node."""
FULL = Schedule(750, 500, 125, dict(zip(_ORDER, (187, 312, 437, 562, 687), strict=True)))
"""The rare interval is the Trainer's default. The faults come in the middles of the frequent intervals."""
SHORT = Schedule(150, 100, 25, dict(zip(_ORDER, (37, 62, 87, 112, 137), strict=True)))


class Step(NamedTuple):
    number: int
    seconds: float
    """The time of its completion, counted from that of the run's first step."""


class Run(BaseModel):
    """One job that has trained to the last step."""

    row: str
    fault_steps: dict[Fault, int]
    """The step after which each fault was injected, in ascending order."""
    date: str
    commit: str
    machine: str
    status: dict[str, Any] = {}
    """What a DeepSeekJob has said about its saves, its failures and its ETTR."""
    steps: list[Step]
    """All completed steps in the order of time, including the repeated ones."""


class Results(BaseModel):
    runs: list[Run] = []

    def find_run(self, row: str, *, has_faults: bool) -> Run | None:
        return next((run for run in self.runs if (run.row, bool(run.fault_steps)) == (row, has_faults)), None)
