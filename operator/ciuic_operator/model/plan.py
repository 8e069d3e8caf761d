"""A Plan is the planner's output for one job: its new status, the actions to run and the directives for its agents."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from ciuic_api.reasons import Reason, Severity
from ciuic_api.schedulers.adapter import AnyScheduler, GroupOperation
from ciuic_api.status.job import JobStatus
from ciuic_api.status.waits import WaitKind
from ciuic_api.wire.messages import Directive
from ciuic_api.wire.preflight import BenchmarkRequest, ProbeTarget

from .world import Pod


@dataclass(frozen=True, kw_only=True)
class CreatePod:
    slot: int
    """The new pod gets this index in the job, or names.SPARE if it is a spare."""
    incarnation: int
    quota_index: int | None = None
    """The new pod's position in the job's quota."""


@dataclass(frozen=True, kw_only=True)
class PromoteSpare:
    """This action assigns a slot to a spare or surplus pod, with a new incarnation that supersedes the slot's earlier pods."""

    name: str
    uid: str
    slot: int
    incarnation: int


@dataclass(frozen=True, kw_only=True)
class DeletePod:
    name: str
    uid: str
    """The UID is a deletion precondition that protects a newer pod with the same name."""
    grace_seconds: int | None = None
    message: str = ""


@dataclass(frozen=True, kw_only=True)
class StopPod:
    """This action stops all containers of a pod and releases its resources, but keeps the pod and its logs."""

    name: str
    uid: str


@dataclass(frozen=True, kw_only=True)
class EmitEvent:
    """This action emits a Kubernetes event for the job. Repeats of the same reason and message are dropped."""

    reason: Reason
    message: str
    is_problem: bool = False
    """Whether the event reports a problem although its reason is part of normal operation."""

    @property
    def warning(self) -> bool:
        """Whether the event has the type Warning instead of Normal."""
        return self.is_problem or self.reason.entry.severity is not Severity.INFO


@dataclass(frozen=True, kw_only=True)
class DeleteJob:
    """This action deletes a finished job whose time to live has expired."""


@dataclass(frozen=True, kw_only=True)
class ChangeGroup:
    """This action changes the job's group in a scheduler."""

    scheduler: AnyScheduler
    operation: GroupOperation


Action = CreatePod | PromoteSpare | DeletePod | StopPod | EmitEvent | DeleteJob | ChangeGroup


@dataclass(frozen=True, kw_only=True)
class Waiting:
    """The event that a plan waits for."""

    kind: WaitKind
    pods: tuple[Pod, ...] = ()
    """The pods that hold the job up."""
    deadline: datetime | None = None
    """This replaces the timeout of the kind."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """A Plan is the planner's decision for one job: its new status, the actions to run and the directives for its agents."""

    reason: Reason
    message: str
    status: JobStatus
    """The complete desired job status is written before any action, with the observed resourceVersion as a precondition."""
    urgent: bool = False
    """If true, the status must be written before actions run and directives are sent. Otherwise the write may be delayed."""
    actions: tuple[Action, ...] = ()
    directives: Mapping[str, Directive] = field(default_factory=dict)
    """The directives for agents are keyed by pod UID. Pods without an entry receive none."""
    probes: Mapping[int, tuple[ProbeTarget, ...]] = field(default_factory=dict)
    benchmarks: Mapping[int, BenchmarkRequest] = field(default_factory=dict)
    """The preflight probes and benchmarks, keyed by slot, are added to the directives."""
    recheck_after: float = 30.0
    """The job is reconciled again after this many seconds, unless an event triggers it earlier."""
    waiting: Waiting | None = None
    idle_limit_seconds: float = 0.0
    """If this is set, the agents may be quiet until a rank has been inactive for so long."""

    def is_waiting_for(self, kind: WaitKind) -> bool:
        return self.waiting is not None and self.waiting.kind is kind


PodBody = dict[str, Any]
