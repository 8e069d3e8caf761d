"""A simulated cluster whose job is admitted by Kueue, placed by a gang scheduler, or both.

It checks that the job's pods are those that were admitted, never exceed the quota, and give it back in time after an
eviction.
"""

from dataclasses import dataclass, replace
from typing import Any

from ciuic_api.schedulers import encode_fixed_settings
from ciuic_api.schedulers.adapter import AnyScheduler, Eviction, Group, GroupOperation
from ciuic_api.schedulers.kueue import KUEUE, LABEL_QUEUE, Workload, count_pods
from ciuic_api.schedulers.volcano import VOLCANO
from ciuic_operator.model.plan import ChangeGroup, CreatePod
from ciuic_operator.model.world import Job, Pod, SchedulerState, World
from ciuic_operator.pods.builder import build_common_pod
from tests.sim.cluster import Cluster, Operator
from tests.sim.invariants import Violation

EVICTION_SECONDS = 900.0
"""An evicted job has stopped within this time: a failing upload, a grace period, and the time until a pod counts as
stuck."""


@dataclass
class QueuedCluster(Cluster):
    queue: str | None = "team"
    workload: Workload | None = None
    has_quota: bool = True
    """Whether the queue has room for the job."""
    admissions: int = 0
    admitted_template: dict[str, Any] | None = None
    """The job's pod template when the Workload was created."""
    pod_group: Group | None = None
    within_quota_at: float = 0.0
    """The last time at which the job used only what Kueue granted, or had no operator."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._admit()

    def _check_quota(self) -> None:
        workload = self.workload
        now = self.clock.now
        if workload is not None and workload.reserved and not workload.finished:
            is_in_order = workload.eviction is None
        else:
            is_in_order = self.queue is None or not self.list_running_pods()
        if is_in_order or self.operator is None:
            self.within_quota_at = now
        elif now - self.within_quota_at > EVICTION_SECONDS:
            raise Violation(f"the job keeps its quota or pods {EVICTION_SECONDS:.0f} s after an eviction: {workload}")

    @property
    def holds_quota(self) -> bool:
        has_reservation = self.workload is not None and self.workload.reserved and not self.workload.finished
        return self.queue is not None and (has_reservation or bool(self.list_running_pods()))

    def _admit(self) -> None:
        self._check_quota()
        if self.workload is not None and not self.workload.reserved and not self.workload.finished and self.has_quota:
            self.workload = replace(self.workload, reserved=True, admitted=True, eviction=None, message=None)
            self.admissions += 1
            self.log("Kueue admits the job")
        self.clock.after(self.random.uniform(0.1, 2.0), self._admit)

    @property
    def is_queued(self) -> bool:
        return self.queue is not None and (self.workload is None or not self.workload.admitted)

    def job(self) -> Job:
        return replace(super().job(), labels={LABEL_QUEUE: self.queue} if self.queue else {})

    def world(self, operator: Operator) -> World:
        world = super().world(operator)
        groups: dict[AnyScheduler, Group | None] = {KUEUE: self.workload, VOLCANO: self.pod_group}
        schedulers = {
            scheduler: SchedulerState(group=group)
            for scheduler, group in groups.items()
            if scheduler in world.job.schedulers or scheduler.name in self.status.schedulers
        }
        return replace(world, schedulers=schedulers)

    def list_running_pods(self) -> list[Pod]:
        """Return the pods that use quota. No process of a pod outlives its grace period."""
        unfinished = (pod for pod in self.pods.values() if pod.phase not in ("Succeeded", "Failed"))
        now = self.clock.datetime
        return [pod for pod in unfinished if pod.deletion_deadline is None or pod.deletion_deadline > now]

    def create_pod(self, operator: Operator, action: CreatePod) -> None:
        if self.queue is not None:
            if self.workload is None or not self.workload.admitted or self.workload.eviction:
                raise Violation(f"{action} without an admission: {self.workload}")
            if action.quota_index not in {*range(self.workload.size)} - {
                p.quota_index for p in self.list_running_pods()
            }:
                raise Violation(f"{action} exceeds the quota: {self.list_running_pods()}")
            if self.spec.pod_template != self.admitted_template:
                raise Violation(f"{action} has {self.spec.pod_template}, but Kueue admitted {self.admitted_template}")
        if self.spec.scheduling.gang_scheduler and self.pod_group is None:
            raise Violation(f"{action} without a PodGroup")
        super().create_pod(operator, action)

    def has_room_for_gang(self, free_nodes: int) -> bool:
        placed = sum(pod.active and pod.node is not None for pod in self.pods.values())
        return self.pod_group is None or placed + free_nodes >= self.pod_group.size

    def change_group(self, action: ChangeGroup) -> None:
        if action.operation is GroupOperation.CREATE and action.scheduler.name not in self.status.schedulers:
            raise Violation(f"a {action.scheduler.kind} is created before the status records it")
        if action.scheduler is KUEUE:
            self._change_workload(action)
        elif action.operation is GroupOperation.DELETE:
            self.pod_group = None
        elif self.pod_group is None:
            self.pod_group = Group(**self._describe_group(VOLCANO, self.size))
        else:
            self.pod_group = Group(**self._describe_group(VOLCANO, self.size) | {"settings": self.pod_group.settings})

    def _describe_group(self, scheduler: AnyScheduler, size: int) -> dict[str, Any]:
        job = self.job()
        settings = encode_fixed_settings(job.scheduler_request, scheduler)
        demand = scheduler.describe_demand(build_common_pod(job)["spec"], size)
        return {"name": "tiny", "settings": settings, "demand": demand, "size": size}

    def _change_workload(self, action: ChangeGroup) -> None:
        if action.operation is GroupOperation.CREATE:
            fields = self._describe_group(KUEUE, count_pods(self.job().scheduler_request))
            self.workload = Workload(admitted=False, avoid_nodes=self.avoid_nodes, **fields)
            self.admitted_template = self.spec.pod_template
            return
        assert self.workload is not None
        if action.operation in (GroupOperation.SET_READY, GroupOperation.SET_NOT_READY):
            readiness = self.workload.readiness.advance(action.operation is GroupOperation.SET_READY)
            self.workload = replace(self.workload, readiness=readiness)
            return
        if self.workload.reserved and self.list_running_pods():
            raise Violation(f"{action.operation} frees the quota of running pods: {self.list_running_pods()}")
        self.log(f"Workload: {action.operation.name}")
        self.workload = {
            GroupOperation.DELETE: None,
            GroupOperation.RELEASE: replace(
                self.workload, reserved=False, admitted=False, message="insufficient quota"
            ),
            GroupOperation.FINISH: replace(self.workload, finished=True),
        }[action.operation]


def preempt_job(cluster: Cluster) -> str | None:
    """Evict the Workload. No fault is recorded, so the invariants do not allow counting a restart for it."""
    assert isinstance(cluster, QueuedCluster)
    if cluster.workload is None or not cluster.workload.admitted:
        return None
    cluster.workload = replace(cluster.workload, eviction=Eviction(message="for another job", is_preemption=True))
    return "Kueue preempts the job"


def preempt_and_fill_queue(cluster: Cluster) -> str | None:
    assert isinstance(cluster, QueuedCluster)
    if (description := preempt_job(cluster)) is None:
        return None
    cluster.has_quota = False
    cluster.clock.after(cluster.random.uniform(5, 120), lambda: setattr(cluster, "has_quota", True))
    return f"{description}, and the queue is full"


def delete_workload(cluster: Cluster) -> str | None:
    assert isinstance(cluster, QueuedCluster)
    if cluster.workload is None:
        return None
    cluster.workload = None
    return "an administrator deletes the Workload"
