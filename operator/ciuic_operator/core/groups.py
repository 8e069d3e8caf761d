"""These immutable types describe a job's groups: its Kueue Workload and its PodGroup. See decision 0046."""

import enum
from dataclasses import dataclass

from ciuic_api.spec.scheduling import Scheduler


class Readiness(enum.StrEnum):
    """The reasons of a Workload's PodsReady condition, which Kueue uses to choose a timeout."""

    WAIT_FOR_START = "WaitForStart"
    STARTED = "Started"
    WAIT_FOR_RECOVERY = "WaitForRecovery"
    RECOVERED = "Recovered"

    @property
    def is_ready(self) -> bool:
        return self in (Readiness.STARTED, Readiness.RECOVERED)


PREEMPTED = "Preempted"
"""The eviction reason of a Workload whose quota goes to another one."""


@dataclass(frozen=True, kw_only=True)
class Group:
    """The observed state of a Workload or PodGroup. The fields from `reserved` onward apply only to Workloads."""

    name: str
    spec_hash: str
    """The hash of the job settings that the group was created from."""
    size: int
    """The number of pods in a Workload, or the minimum number in a PodGroup."""
    admitted: bool = True
    deleting: bool = False
    message: str = ""
    """The scheduler's explanation of why the group is waiting."""
    reserved: bool = False
    """Whether the Workload holds quota. It may still be waiting for admission checks."""
    eviction_reason: str = ""
    eviction_message: str = ""
    finished: bool = False
    readiness: Readiness = Readiness.WAIT_FOR_START
    priority_class: str = ""
    """The name of the WorkloadPriorityClass, or an empty string if the priority has another source."""
    assigned_nodes: frozenset[str] = frozenset()
    """The nodes that topology-aware scheduling has chosen."""
    avoid_nodes: tuple[str, ...] = ()
    """The nodes that the user had excluded when the Workload was created."""


@dataclass(frozen=True, kw_only=True)
class SchedulerState:
    """The observed state of one scheduler for one job."""

    group: Group | None = None
    api_error: str = ""
    """This explains why the scheduler's API cannot be read. It is then unknown whether the group exists."""
    write_error: str = ""
    """This explains why the last change to the group failed."""


class GroupOperation(enum.Enum):
    CREATE = enum.auto()
    DELETE = enum.auto()
    RESIZE = enum.auto()
    """Set the minimum size of a PodGroup to the job's current number of nodes."""
    SET_PRIORITY = enum.auto()
    SET_READINESS = enum.auto()
    RELEASE = enum.auto()
    """Give up the quota of an evicted Workload, which returns it to its queue."""
    FINISH = enum.auto()


@dataclass(frozen=True, kw_only=True)
class ChangeGroup:
    """This action changes the job's Workload or PodGroup."""

    scheduler: Scheduler
    operation: GroupOperation
    readiness: Readiness = Readiness.WAIT_FOR_START
    """The new value for SET_READINESS."""
