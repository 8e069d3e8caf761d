"""A Plan is the planner's output for one job: its new status, the actions to run and the directives for its agents.

A plan either takes a step (`make_plan`), waits (`make_wait_plan`) or changes nothing (`keep_state`). A step is
followed by another pass at once, so a rule cannot wait without naming a kind of wait, which has a deadline.
"""

import enum
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, NamedTuple

from ciuic_api.reasons import Reason, Severity
from ciuic_api.schedulers.adapter import AnyScheduler, GroupOperation
from ciuic_api.status.job import JobStatus, State
from ciuic_api.status.problems import MESSAGE_MAX, REMEDY_MAX, JobWarning, Problem
from ciuic_api.status.waits import WaitKind
from ciuic_api.wire.messages import Directive
from ciuic_api.wire.preflight import BenchmarkRequest, ProbeTarget

from .local_remedies import LOCAL_REMEDIES
from .status import find_warning, get_lineage_tip, replace_warning, set_state, timestamp, update_status
from .world import Pod, World

REASONS_WITHOUT_EVENT = frozenset(
    {Reason.WAITING_FOR_AGENTS, Reason.WAITING_FOR_PODS, Reason.PREPARING_PODS, Reason.BACK_OFF}
)
"""These waits appear only in the status. They take a few seconds, or the failure's event has announced them."""


@dataclass(frozen=True, kw_only=True)
class CreatePod:
    slot: int
    """The new pod gets this index in the job, or names.SPARE if it is a spare."""
    incarnation: int
    quota_index: int | None = None
    """The new pod's position in the job's quota."""


@dataclass(frozen=True, kw_only=True)
class PromoteSpare:
    """This action assigns a slot to a spare or surplus pod, with a new incarnation that supersedes the slot's earlier
    pods."""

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
        """Return whether the event has the type Warning instead of Normal."""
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
    """A Plan is the planner's decision for one job: its new status, the actions to run and the directives for its
    agents."""

    reason: Reason
    message: str
    status: JobStatus
    """The complete desired job status is written before any action, with the observed resourceVersion as a
    precondition."""
    urgent: bool = False
    """If true, the status must be written before actions run and directives are sent. Otherwise the write may be
    delayed."""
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


# Building plans


class Notice(NamedTuple):
    """A detector's findings about one occurrence of a problem."""

    cause: str
    """The cause, beginning with the most specific information. It includes neither the location nor the remedy."""
    slot: int | None = None
    rank: int | None = None
    remedy: str | None = None
    """A remedy that is more specific than the one in the catalog."""
    findings: tuple[str, ...] = ()
    """Stable identifiers of the separate problems in `cause`. A new one repeats the alert."""
    pod: str | None = None
    node: str | None = None
    """By default, the pod and the node are those that currently hold `slot`."""


def delete_pods(pods: Iterable[Pod], message: str, grace_seconds: int | None = None) -> tuple[DeletePod, ...]:
    """Return the actions that delete pods. `message` is the cause, as a clause that follows "because"."""
    return tuple(DeletePod(name=pod.name, uid=pod.uid, grace_seconds=grace_seconds, message=message) for pod in pods)


def starting_state(status: JobStatus) -> State:
    """Return the job state to show while ranks are starting: Restarting during a restart, otherwise Pending."""
    return State.RESTARTING if status.state is State.RESTARTING else State.PENDING


def make_plan(
    world: World,
    status: JobStatus,
    state: State,
    reason: Reason,
    message: str | Notice,
    *,
    actions: tuple[Action, ...] = (),
    urgent: bool = False,
) -> Plan:
    """Build a plan that takes a step. It sets the state, reason and message, and emits an event for a new reason.

    Unless the reason is part of normal operation, the message also becomes `status.problem`.
    """
    problem = None
    if isinstance(message, Notice):
        problem = build_problem(world, reason, message)
        message = problem.describe()
    elif reason.entry.severity is not Severity.INFO:
        problem = build_problem(world, reason, Notice(message))
    before = world.job.status
    # The next pass may follow at once only if it is certain to see the effect of this one.
    is_immediate = urgent and not any(isinstance(action, CreatePod | DeletePod) for action in actions)
    if status.start_time is None:
        status = update_status(status, start_time=timestamp(world.now))
    status = update_status(set_state(status, state, reason, message, world.now, world.job.generation), problem=problem)
    if before.reason != str(reason) and reason not in REASONS_WITHOUT_EVENT:
        actions = (*actions, EmitEvent(reason=reason, message=message))
    return Plan(
        reason=reason,
        message=message,
        status=status,
        urgent=urgent or status.state is not before.state,
        actions=actions,
        recheck_after=0.0 if is_immediate else 1.0,
    )


def make_wait_plan(
    world: World,
    kind: WaitKind,
    reason: Reason,
    message: str | Notice,
    *,
    status: JobStatus | None = None,
    state: State | None = None,
    pods: Iterable[Pod] = (),
    deadline: datetime | None = None,
    actions: tuple[Action, ...] = (),
    urgent: bool = False,
    recheck_after: float = 5.0,
) -> Plan:
    """Build a plan that waits. `pods` are those that hold the job up, and `deadline` replaces the timeout of the kind.

    By default, a job whose ranks have started keeps its state, and any other job is Pending or Restarting.
    """
    status = status or world.job.status
    if state is None and status.ranks_started:
        state = status.state
    state = state or starting_state(status)
    plan = make_plan(world, status, state, reason, message, actions=actions, urgent=urgent)
    return replace(plan, waiting=Waiting(kind=kind, pods=tuple(pods), deadline=deadline), recheck_after=recheck_after)


def keep_state(world: World, *, actions: tuple[Action, ...] = (), recheck_after: float = 1.0) -> Plan:
    """Build a plan that leaves the job's state, reason and message as they are, and continues its current wait."""
    status = world.job.status
    waiting = None
    if status.wait is not None:
        waiting = Waiting(kind=status.wait.kind)
    return Plan(
        reason=Reason.parse(status.reason),
        message=status.message,
        status=status,
        actions=actions,
        recheck_after=recheck_after,
        waiting=waiting,
    )


class Keep(enum.Enum):
    KEEP = enum.auto()


KEEP = Keep.KEEP
Detection = Notice | Keep | None
"""A Notice raises or updates a warning, and None clears it. KEEP leaves it as it is, for example for lack of
evidence."""


def find_general_remedy(world: World, reason: Reason) -> str | None:
    """Return the remedy for a problem whose detector has no specific one."""
    if world.is_attended and reason in LOCAL_REMEDIES:
        return LOCAL_REMEDIES[reason]
    return reason.entry.remedy and reason.entry.remedy.en


def build_problem(world: World, reason: Reason, notice: Notice) -> Problem:
    """Complete a notice with the name and node of its pod, and with the catalog's remedy if it has none."""
    pod_name = notice.pod or None
    node = notice.node or None
    if notice.slot is not None and notice.slot in world.current_pods:
        pod = world.current_pods[notice.slot]
        pod_name = pod_name or pod.name
        node = node or pod.node
    remedy = notice.remedy
    if remedy is None:
        remedy = find_general_remedy(world, reason)
    return Problem(
        reason=str(reason),
        cause=notice.cause[:MESSAGE_MAX],  # It is compared with the persisted text.
        remedy=remedy and remedy[:REMEDY_MAX],
        rank=notice.rank,
        slot=notice.slot,
        pod=pod_name,
        node=node,
    )


def set_warning(world: World, status: JobStatus, reason: Reason, detection: Detection) -> JobStatus:
    """Raise, update or clear a warning. Its event and its alert follow from the change in the status."""
    current = find_warning(status, reason)
    if detection is KEEP or (detection is None and current is None):
        return status
    if detection is None:
        return replace_warning(status, reason, None)
    assert reason.entry.alert is not None, f"the catalog entry of {reason} needs an `alert` to be a warning"
    fields = dict(build_problem(world, reason, detection), findings=detection.findings)
    if current is None:
        return replace_warning(status, reason, JobWarning(**fields, since=timestamp(world.now)))
    fields["diagnostics_uri"] = current.diagnostics_uri
    return replace_warning(status, reason, current.model_copy(update=fields))


def clear_stall(world: World, status: JobStatus) -> JobStatus:
    """Clear the NoProgress warning and the diagnostics request after ranks have made progress or exited."""
    status = update_status(status, diagnostics_request_time=None, earlier_stacks_hash=None)
    return set_warning(world, status, Reason.NO_PROGRESS, None)


def fail_job(world: World, status: JobStatus, reason: Reason, message: str | Notice) -> Plan:
    """Build a plan that marks the job as Failed, after which only the user can start it again."""
    status = update_status(clear_stall(world, status), completion_time=timestamp(world.now), success=None)
    return make_plan(world, status, State.FAILED, reason, message, urgent=True)


def next_attempt(world: World, status: JobStatus) -> JobStatus:
    """Advance the job status to the next attempt.

    Its parent is the most recent attempt whose ranks actually started.
    """
    return update_status(
        clear_stall(world, status),
        attempt=status.attempt + 1,
        ranks_started=False,
        stop=None,
        finished_slots=(),
        success=None,
        unused_attempts=0,
        parent=get_lineage_tip(status),
        restored=None,
    )


def make_blocked_plan(world: World, reason: Reason, message: str | Notice) -> Plan:
    """Build a plan which reports that ranks cannot start until the user acts or a dependency recovers."""
    state = starting_state(world.job.status)
    return make_wait_plan(world, WaitKind.INTERVENTION, reason, message, state=state)
