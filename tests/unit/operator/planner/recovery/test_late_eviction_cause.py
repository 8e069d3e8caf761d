"""Tests evictions for exceeding a storage limit, whose cause is reported only after the restart."""

from dataclasses import replace
from datetime import timedelta

from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import Failure
from ciuic_api.wire.messages import Report
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.world import Pod
from tests.support.builders import (
    NOW,
    JobStatus,
    State,
    exited_report,
    job,
    pod,
    quiesced_report,
    status,
    training_report,
    world,
)

FULL = 'Usage of EmptyDir volume "scratch" exceeds the limit "20Mi". '


class DiskFillingJob:
    """A simulated job in which every pod of slot 1 exceeds its storage limit."""

    def __init__(self) -> None:
        self.status = status()
        self.seconds = 0.0
        self.incarnation = 1

    def plan_at(self, *pods: Pod, reports: dict[int, Report], after: float = 1.0) -> Plan:
        self.seconds += after
        base = world(job(self.status), pods, reports)
        plan = planner.plan(replace(base, now=NOW + timedelta(seconds=self.seconds)))
        self.status = JobStatus.model_validate(plan.status.to_json())
        return plan

    def fill_disk(self, cause: str = FULL) -> tuple[Plan, Plan]:
        """Evict the pod. Return the plans from before and after the kubelet reports the cause."""
        number = self.status.attempt
        current = pod(1, self.incarnation)
        stopped = {
            0: exited_report(0, STOPPED_EXIT_CODE, number, uploads_done=True),
            1: exited_report(1, STOPPED_EXIT_CODE, number, uploads_done=True, terminating=True),
        }
        first = self.plan_at(pod(0), current, reports=stopped, after=5.0)
        dead = replace(current, phase="Failed", status_reason="Evicted", status_message=cause)
        second = self.plan_at(pod(0), dead, pod(1, self.incarnation + 1), reports={0: quiesced_report(0, number + 1)})
        self.incarnation += 1
        if self.status.state is not State.FAILED:
            self.status = self.status.model_copy(update={"ranks_started": True, "state": State.RUNNING})
            self.plan_at(
                pod(0),
                pod(1, self.incarnation),
                reports={0: training_report(0, number + 1), 1: training_report(1, number + 1)},
            )
        return first, second


def test_storage_eviction_counts_once_its_cause_is_known() -> None:
    job = DiskFillingJob()
    first, second = job.fill_disk()
    assert first.reason is Reason.POD_DELETED and first.status.restarts.disruption == 1
    assert second.reason is Reason.RESOURCES_EXCEEDED and "Raise the sizeLimit of volume scratch" in second.message
    counts = second.status.restarts
    assert (counts.total, counts.disruption, counts.software) == (1, 0, 1)
    assert second.status.failures_without_progress == 1
    assert second.status.last_failure is not None and second.status.last_failure.reason == "ResourcesExceeded"


def test_repeated_storage_evictions_exceed_the_limit() -> None:
    job = DiskFillingJob()
    for _ in range(7):
        assert job.status.state is not State.FAILED
        job.fill_disk()
    assert (job.status.state, job.status.reason) == (State.FAILED, "RestartLimitExceeded")
    assert "scratch" in job.status.message


def test_other_evictions_do_not_count() -> None:
    first, second = DiskFillingJob().fill_disk(cause="The node was low on resource: memory.")
    assert first.reason is Reason.POD_DELETED and second.status.restarts.disruption == 1


def test_eviction_of_an_older_pod_is_ignored() -> None:
    """The old pod object remains, but it does not explain the deletion of its replacement."""
    job = DiskFillingJob()
    job.fill_disk()
    job.status = job.status.model_copy(update={"failure_history": ()})  # Simulate pruning.
    old = pod(1, 1, phase="Failed", status_reason="Evicted", status_message=FULL)
    plan = job.plan_at(pod(0), old, pod(1, 2, deleting=True), reports={0: training_report(0, 2)}, after=60.0)
    assert (plan.reason, plan.status.attempt) == (Reason.POD_DELETED, 3)
    plan = job.plan_at(pod(0), old, pod(1, 3), reports={0: quiesced_report(0, 3)})
    assert job.status.restarts.software == 1 and plan.reason is not Reason.RESOURCES_EXCEEDED


def test_earlier_rank_failure_does_not_prevent_reclassification() -> None:
    job = DiskFillingJob()
    crashed = Failure(
        at="2026-11-30T11:59:00Z",
        reason="RankFailed",
        counts_toward_limit=True,
        step=9,
        slot=1,
        cause="",
    )
    job.status = job.status.model_copy(update={"failure_history": (crashed,)})
    _, second = job.fill_disk()
    assert second.reason is Reason.RESOURCES_EXCEEDED
