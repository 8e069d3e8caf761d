"""Tests restart backoff while a shared service is down, and when several nodes of a job fail together."""

from dataclasses import dataclass, field, replace
from datetime import timedelta
from itertools import pairwise
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import update_status
from ciuic_operator.model.world import Node, World
from ciuic_operator.planner.recovery.failure_policy import MAX_BACKOFF_SECONDS, OUTAGE_BACKOFF_SECONDS, OUTAGE_SECONDS
from tests.support.builders import (
    NOW,
    PODS,
    AgentFailure,
    JobStatus,
    State,
    committed,
    exited_report,
    job,
    pod,
    status,
    training_report,
    world,
)

ATTEMPT_SECONDS = 10
NODES = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "node1", "free")}
SCRIPT = {"command": ("python", "train.py")}


@dataclass
class FailingJob:
    """A job whose ranks all fail with the same error, ATTEMPT_SECONDS after each start."""

    signature: str = "ServiceUnavailable"
    spec: dict[str, Any] = field(default_factory=dict)
    name: str = "tiny"
    step: int = 17
    status: JobStatus = field(default_factory=status)
    free_nodes: dict[str, Node] = field(default_factory=dict)
    seconds: float = 0.0
    backoffs: list[float] = field(default_factory=list)
    """The delay before each restart."""

    def observe(self) -> World:
        reports = {}
        for rank in (0, 1):
            error = AgentFailure(
                reason="RankExited",
                message="",
                rank=rank,
                fingerprint="x",
                signature=self.signature,
                at_seconds_ago=ATTEMPT_SECONDS,
            )
            reports[rank] = exited_report(rank, 1, self.status.attempt, self.step, failure=error)
        observed = world(replace(job(self.status, **self.spec), name=self.name), PODS, reports)
        return replace(observed, now=NOW + timedelta(seconds=self.seconds), nodes=NODES, free_nodes=self.free_nodes)

    def reconcile(self) -> Plan:
        plan = planner.plan(self.observe())
        self.status = plan.status
        return plan

    def fail(self) -> "FailingJob":
        """Fail once, wait for the backoff, and start the next attempt unless the job has failed."""
        failed_at = self.seconds
        while (plan := self.reconcile()).status.backoff is not None:
            self.seconds += plan.recheck_after
        self.backoffs.append(self.seconds - failed_at)
        if self.status.state is not State.FAILED:
            self.status = update_status(self.status, ranks_started=True, state=State.RUNNING)
            self.seconds += ATTEMPT_SECONDS
        return self

    def fail_until(self, seconds: float) -> "FailingJob":
        while self.seconds < seconds and self.status.state is not State.FAILED:
            self.fail()
        return self


@pytest.mark.parametrize("signature", ["ServiceUnavailable", "CollectiveTimedOut"])
@pytest.mark.parametrize("spec", [{}, SCRIPT], ids=["trainer", "script"])
def test_outage_of_30_minutes_uses_one_restart_of_the_limit(spec: dict[str, Any], signature: str) -> None:
    subject = FailingJob(signature, spec | {"watchdog": {"restarts": {"max": 1}}}).fail_until(1800)
    assert subject.status.state is State.RUNNING
    assert subject.status.failures_without_progress == 1
    first, *later = subject.backoffs
    assert first == 0
    for seconds, limit in zip(later, (60, 120, 240, *[MAX_BACKOFF_SECONDS] * 20), strict=False):
        assert limit / 2 - 1 <= seconds <= limit


@pytest.mark.parametrize(("signature", "is_blamed"), [("ServiceUnavailable", False), ("", True)])
def test_service_that_no_pod_can_reach_blames_no_node(signature: str, is_blamed: bool) -> None:
    after = FailingJob(signature, free_nodes={"free": NODES["free"]}).fail().fail().status
    assert bool(after.excluded_nodes or after.repairs) == is_blamed


@pytest.mark.parametrize("spec", [{}, SCRIPT], ids=["trainer", "script"])
def test_endless_outage_exceeds_the_limit(spec: dict[str, Any]) -> None:
    subject = FailingJob(spec=spec).fail_until(7200)
    assert subject.status.reason == Reason.RESTART_LIMIT_EXCEEDED and subject.seconds > OUTAGE_SECONDS


@pytest.mark.parametrize(
    ("fields", "backoffs"),
    [({"signature": ""}, [0] * 7), ({"step": 0}, [0, 10, 20, 40, 80, 160, 0])],
    ids=["another error", "the job has never made progress"],
)
def test_other_failures_get_six_restarts(fields: dict[str, Any], backoffs: list[int]) -> None:
    subject = FailingJob(**fields).fail_until(7200)
    assert (subject.status.reason, subject.backoffs) == (Reason.RESTART_LIMIT_EXCEEDED, backoffs)


def test_second_outage_after_progress_starts_over() -> None:
    subject = FailingJob().fail_until(1800)
    subject.step += 100
    subject.status = update_status(subject.status, last_committed=committed(100, subject.status.attempt))
    assert subject.fail().backoffs[-1] == 0
    assert subject.fail_until(subject.seconds + 1800).status.state is State.RUNNING


def test_second_outage_starts_over_although_no_progress_is_visible() -> None:
    subject = FailingJob(spec=SCRIPT).fail_until(1800)
    subject.seconds += 86400
    assert subject.fail_until(subject.seconds + 1800).status.failures_without_progress == 2


def test_jobs_do_not_restart_together() -> None:
    seconds = sorted(FailingJob(name=f"job-{number}").fail_until(600).seconds for number in range(4))
    assert all(later - earlier >= 1 for earlier, later in pairwise(seconds))


def back_off() -> FailingJob:
    subject = FailingJob().fail()
    plan = subject.reconcile()
    assert (plan.reason, plan.status.state, plan.status.attempt) == (Reason.RANK_FAILED, State.RESTARTING, 2)
    assert plan.urgent and "The restart is delayed until" in plan.message
    return subject


def test_backoff_is_persisted_once() -> None:
    subject = back_off()
    backoff, subject.seconds = subject.status.backoff, subject.seconds + 5
    plan = subject.reconcile()
    assert plan.status.backoff == backoff and not plan.urgent


def test_setting_the_clock_back_does_not_extend_backoff() -> None:
    subject = back_off()
    subject.seconds -= 1800
    assert subject.reconcile().status.attempt == 3


@pytest.mark.parametrize("is_running", [False, True], ids=["failed ranks", "stalled ranks"])
def test_manual_restart_skips_backoff(is_running: bool) -> None:
    observed = back_off().observe()
    if is_running:
        observed = world(observed.job, PODS, {slot: training_report(slot, 2) for slot in (0, 1)})
    after = planner.plan(replace(observed, job=replace(observed.job, restart_request="now"))).status
    assert (after.attempt, after.backoff) == (3, None)


def test_ranks_that_recover_during_backoff_are_not_restarted() -> None:
    """This happens when shared storage returns after an outage."""
    plan = planner.plan(world(job(back_off().status), PODS, {slot: training_report(slot, 2) for slot in (0, 1)}))
    assert (plan.reason, plan.status.state, plan.status.backoff) == (Reason.TRAINING, State.RUNNING, None)


def test_suspension_clears_backoff() -> None:
    subject = back_off()
    subject.spec = {"runPolicy": {"suspend": True}}
    assert subject.reconcile().reason is Reason.SUSPENDING
    subject.spec = {}
    assert subject.reconcile().status.backoff is None, "backoff must not apply to later failures"


def two_lost_nodes(persisted: JobStatus) -> World:
    first = 10 * persisted.attempt
    lost = {name: Node(name=name, ready=False, unreachable=True) for name in ("node0", "node1")}
    return world(
        job(persisted, nodes=3),
        (pod(0, first, deleting=True), pod(1, first + 1, deleting=True), pod(2)),
        {2: training_report(2, persisted.attempt)},
        nodes=lost,
    )


def test_repeated_multi_node_failure_backs_off() -> None:
    first = planner.plan(two_lost_nodes(status()))
    assert (first.reason, first.status.attempt) == (Reason.NODE_LOST, 2)
    assert first.status.failure_history[-1].node is None and "2 nodes failed at the same time" in first.message
    delayed = planner.plan(two_lost_nodes(update_status(first.status, ranks_started=True, state=State.RUNNING)))
    assert delayed.status.backoff is not None
    later = replace(two_lost_nodes(delayed.status), now=NOW + timedelta(seconds=OUTAGE_BACKOFF_SECONDS))
    failure = planner.plan(later).status.failure_history[-1]
    assert (failure.attempt, failure.failed_at) == (2, "2026-11-30T12:00:00.000Z"), (
        "the recovery time includes the backoff"
    )
