"""The schedule and the raw results of the comparison, as docs/measurements/comparison.json stores them."""

import enum
from typing import Any, NamedTuple

from pydantic import BaseModel

from benchmarks.comparison.turns import Rounds


class Fault(enum.StrEnum):
    CRASH = "crash"
    HANG = "hang"
    LOST_NODE = "lost node"
    DRAIN = "drain"
    FAILED_LINK = "failed link"


MIXED_FAULTS = (Fault.CRASH, Fault.HANG, Fault.LOST_NODE, Fault.DRAIN)
"""A rate of faults is an even mix of these. The failed link is left out, because it favors DeepSeekJob."""


class Schedule(NamedTuple):
    """The steps of the runs. They are the same in every row."""

    paired: Rounds
    steps: int
    """The length of a run with faults."""
    save_steps: int
    """The interval of saves in a run with faults. It is short, so that little time goes to repeated steps."""
    fault_steps: dict[Fault, int]
    """Each fault follows the first completion of its step, midway between two saves. They are in ascending order."""


_ORDER = (Fault.FAILED_LINK, Fault.CRASH, Fault.DRAIN, Fault.HANG, Fault.LOST_NODE)
"""The drain separates the crash from the hang, so that they hit different nodes, as independent faults would. The lost
node is last, because it takes the only free node."""
FULL = Schedule(Rounds(8, 36, 25), 170, 30, dict(zip(_ORDER, (45, 75, 105, 135, 165), strict=True)))
SHORT = Schedule(Rounds(4, 4, 10), 50, 10, dict(zip(_ORDER[1:], (15, 25, 35, 45), strict=True)))


class Step(NamedTuple):
    number: int
    seconds: float
    """The time of its completion, counted from that of the run's first step, without the waits for a turn."""


class Run(BaseModel):
    """One job that has trained to the last step."""

    row: str
    fault_steps: dict[Fault, int]
    """The step after which each fault was injected, in ascending order. The two jobs of the paired run have none."""
    date: str
    commit: str
    machine: str
    stolen_share: float = 0.0
    """The share of the CPU time that other virtual machines have taken during the run."""
    status: dict[str, Any] = {}
    """What a DeepSeekJob has said about its saves, its failures and its ETTR."""
    steps: list[Step]
    """All completed steps in the order of time, including the repeated ones."""


class Results(BaseModel):
    runs: list[Run] = []

    def find_run(self, row: str, *, has_faults: bool) -> Run | None:
        return next((run for run in self.runs if (run.row, bool(run.fault_steps)) == (row, has_faults)), None)
