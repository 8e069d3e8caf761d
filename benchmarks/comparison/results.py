"""The schedule and the raw results of the comparison, as docs/measurements/comparison.json stores them."""

import enum
from typing import Any, NamedTuple

from pydantic import BaseModel


class Fault(enum.StrEnum):
    CRASH = "crash"
    HANG = "hang"
    LOST_NODE = "lost node"
    DRAIN = "drain"


class Schedule(NamedTuple):
    """The steps of a run. They are the same in every row."""

    steps: int
    rare_save_steps: int
    frequent_save_steps: int
    fault_steps: dict[Fault, int]
    """Each fault follows the first completion of its step. They are in ascending order."""


FULL = Schedule(750, 500, 125, {Fault.CRASH: 312, Fault.DRAIN: 437, Fault.HANG: 562, Fault.LOST_NODE: 687})
"""The rare interval is the Trainer's default. The faults come in the middles of its quarters, which are also the
middles of the frequent intervals. The drain separates the crash from the hang, so that they hit different nodes, as
independent faults would. The lost node is last, because it takes the only free node."""
SHORT = Schedule(150, 100, 25, {Fault.CRASH: 62, Fault.DRAIN: 87, Fault.HANG: 112, Fault.LOST_NODE: 137})


class Step(NamedTuple):
    number: int
    seconds: float
    """The time of its completion, counted from that of the run's first step."""


class Run(BaseModel):
    """One job that has trained to the last step."""

    row: str
    has_faults: bool
    date: str
    commit: str
    machine: str
    status: dict[str, Any] = {}
    """What a DeepSeekJob has said about its saves, its failures and its ETTR."""
    steps: list[Step]
    """All completed steps in the order of time, including the repeated ones."""

    def get_arrival_seconds(self, number: int) -> float:
        """Return the time at which a step was first completed."""
        return next(step.seconds for step in self.steps if step.number >= number)


class Results(BaseModel):
    runs: list[Run] = []

    def find_run(self, row: str, *, has_faults: bool) -> Run | None:
        return next((run for run in self.runs if (run.row, run.has_faults) == (row, has_faults)), None)
