"""Planner test cases for Kueue and PodGroup schedulers. tests/sim/test_kueue.py covers sequences of them."""

from datetime import timedelta
from typing import Any

from ciuic_api.reasons import Reason
from ciuic_api.schedulers import encode_fixed_settings
from ciuic_api.schedulers.adapter import AnyScheduler, Eviction, GroupOperation
from ciuic_api.schedulers.kueue import KUEUE, LABEL_PRIORITY_CLASS, LABEL_QUEUE, Readiness, Workload
from ciuic_api.schedulers.volcano import VOLCANO
from ciuic_api.status.job import JobStatus
from ciuic_operator.model.plan import ChangeGroup, CreatePod, DeletePod, Plan
from ciuic_operator.model.world import Node, SchedulerState, World
from ciuic_operator.pods.builder import build_common_pod
from tests.support.builders import NOW, PODS, State, job, pod, replace, restarting, status, training_report, world
from tests.unit.operator.planner_cases.fixtures import HEALTHY, NEW_STATUS, Case, Check, message_contains

GANG: dict[str, Any] = {"scheduling": {"gangScheduler": "Volcano"}}
MISSING: dict[AnyScheduler, SchedulerState] = {KUEUE: SchedulerState(api_error="Kueue is not installed")}
REPLACING = world(
    job(restarting()),
    (pod(0, quota_index=0), pod(1, quota_index=1, deleting=True)),
    nodes={"node1": Node(name="node1", ready=True, unreachable=False)},
)
UNSCHEDULED = tuple(pod(slot, node=None, phase="Pending", created_at=NOW - timedelta(minutes=2)) for slot in (0, 1))


def queued(base: World, priority_class: str = "") -> World:
    return replace(base, job=replace(base.job, labels={LABEL_QUEUE: "team", LABEL_PRIORITY_CLASS: priority_class}))


def with_group(base: World, scheduler: AnyScheduler = KUEUE, **fields: Any) -> World:
    defaults: dict[str, Any] = {"size": 2, "reserved": True}
    defaults["settings"] = encode_fixed_settings(base.job.scheduler_request, scheduler)
    defaults["demand"] = scheduler.describe_demand(build_common_pod(base.job)["spec"], fields.get("size", 2))
    group = Workload(name="tiny", readiness=Readiness.STARTED, **(defaults | fields))
    return replace(base, schedulers={**base.schedulers, scheduler: SchedulerState(group=group)})


def changes(*operations: GroupOperation) -> Check:
    return lambda plan: tuple(a.operation for a in plan.actions if isinstance(a, ChangeGroup)) == operations


def list_quota_indexes(plan: Plan) -> list[int | None]:
    return [action.quota_index for action in plan.actions if isinstance(action, CreatePod)]


CASES: tuple[Case, ...] = (
    Case(
        "a job does not start without the Kueue that it asks for",
        replace(queued(world(job())), schedulers=MISSING),
        Reason.SCHEDULER_UNAVAILABLE,
        lambda plan: plan.status.state is State.PENDING and not list_quota_indexes(plan),
    ),
    Case(
        "an unreadable Kueue does not stop training",
        replace(queued(HEALTHY), schedulers=MISSING),
        Reason.TRAINING,
        lambda plan: any("Kueue is not installed" in warning.cause for warning in plan.status.warnings),
    ),
    Case(
        "an unreadable Kueue blocks new pods",
        replace(queued(REPLACING), schedulers=MISSING),
        Reason.SCHEDULER_UNAVAILABLE,
        lambda plan: not list_quota_indexes(plan),
    ),
    Case(
        "a running job that gets a queue label goes to the queue",
        replace(queued(HEALTHY), schedulers={KUEUE: SchedulerState()}),
        Reason.REQUEUING,
        changes(),
    ),
    Case(
        "a replacement waits for the quota of its predecessor",
        with_group(queued(REPLACING)),
        Reason.WAITING_FOR_PODS,
        message_contains("Waiting for pod tiny-1-1 to terminate"),
    ),
    Case(
        "a pod on a lost node holds no quota",
        replace(with_group(queued(REPLACING)), nodes={"node1": Node(name="node1", ready=False, unreachable=True)}),
        Reason.CREATING_PODS,
        lambda plan: list_quota_indexes(plan) == [1],
    ),
    Case(
        "a job keeps training if only the operator builds its pods differently",
        with_group(queued(HEALTHY), demand={"containers": []}),
        Reason.TRAINING,
        lambda plan: any("other resources than Kueue admitted" in warning.cause for warning in plan.status.warnings),
    ),
    Case(
        "a replacement that the Workload does not cover needs a new admission",
        with_group(queued(world(job(restarting()), PODS[:1])), demand={"containers": []}),
        Reason.REQUEUING,
        lambda plan: not list_quota_indexes(plan),
    ),
    Case(
        "a long grace period cannot hold up a preemption",
        with_group(
            queued(replace(REPLACING, pods=(pod(1, deleting=True, deletion_grace_seconds=10**8),))),
            eviction=Eviction(message="", is_preemption=True),
        ),
        Reason.REQUEUING,
        lambda plan: [action.grace_seconds for action in plan.actions if isinstance(action, DeletePod)] == [3600],
    ),
    Case(
        "a new priority class applies without a restart",
        with_group(queued(HEALTHY, "high"), priority_class="low"),
        Reason.TRAINING,
        changes(GroupOperation.SET_PRIORITY),
    ),
    Case(
        "a retried job replaces its finished Workload",
        with_group(queued(world(job(status(State.PENDING, 2, ranks_started=False)))), finished=True),
        Reason.WAITING_FOR_PODS,
        changes(GroupOperation.DELETE),
    ),
    Case(
        "pods that Kueue queues a second time are reported",
        with_group(
            queued(world(job(NEW_STATUS), tuple(replace(p, gates=("kueue.x-k8s.io/admission",)) for p in UNSCHEDULED)))
        ),
        Reason.SCHEDULER_UNAVAILABLE,
        message_contains("externalFrameworks"),
    ),
    Case(
        "a PodGroup is not created before Kueue admits the job",
        with_group(
            replace(queued(world(job(JobStatus(), **GANG))), schedulers={VOLCANO: SchedulerState()}),
            admitted=False,
            reserved=False,
        ),
        Reason.QUEUED,
        changes(),
    ),
    Case(
        "a gang that does not fit quotes its scheduler",
        with_group(world(job(NEW_STATUS, **GANG), UNSCHEDULED), VOLCANO, message="queue is full"),
        Reason.UNSCHEDULABLE,
        message_contains("all 2 pods together: queue is full"),
    ),
    Case(
        "a gang scheduler that does not run is reported",
        with_group(world(job(NEW_STATUS, **GANG), UNSCHEDULED), VOLCANO),
        Reason.SCHEDULER_UNAVAILABLE,
        message_contains("has not considered"),
    ),
    Case(
        "a PodGroup follows the size of the job",
        with_group(world(job(status(), **GANG), PODS, {n: training_report(n) for n in (0, 1)}), VOLCANO, size=3),
        Reason.TRAINING,
        changes(GroupOperation.RESIZE),
    ),
)
