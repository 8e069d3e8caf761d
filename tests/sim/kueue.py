"""A simulated cluster whose job is admitted by Kueue. It checks that the job's pods never exceed the admitted quota."""

from dataclasses import dataclass, replace

from ciuic_api.schedulers.adapter import AnyScheduler, Eviction, GroupOperation
from ciuic_api.schedulers.kueue import KUEUE, LABEL_QUEUE, Workload, count_pods
from ciuic_operator.core.model import ChangeGroup, CreatePod, Job, Pod, SchedulerState, World
from ciuic_operator.core.revision import hash_group_settings
from tests.sim.cluster import Cluster, Operator
from tests.sim.invariants import Violation


@dataclass
class QueuedCluster(Cluster):
    queue: str | None = "team"
    workload: Workload | None = None
    has_quota: bool = True
    """Whether the queue has room for the job."""
    admissions: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        self._admit()

    def _admit(self) -> None:
        if self.workload is not None and not self.workload.reserved and self.has_quota:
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
        is_observed = self.queue is not None or self.status.schedulers
        schedulers: dict[AnyScheduler, SchedulerState] = (
            {KUEUE: SchedulerState(group=self.workload)} if is_observed else {}
        )
        return replace(super().world(operator), schedulers=schedulers)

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
        super().create_pod(operator, action)

    def change_group(self, action: ChangeGroup) -> None:
        if action.operation is GroupOperation.CREATE:
            if KUEUE.name not in self.status.schedulers:
                raise Violation("a Workload is created before the status records it")
            job = self.job()
            spec_hash, size = hash_group_settings(job, KUEUE), count_pods(job.scheduler_request)
            self.workload = Workload(
                name="tiny", spec_hash=spec_hash, size=size, admitted=False, avoid_nodes=job.avoid_nodes
            )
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


def delete_workload(cluster: Cluster) -> str | None:
    assert isinstance(cluster, QueuedCluster)
    if cluster.workload is None:
        return None
    cluster.workload = None
    return "an administrator deletes the Workload"
