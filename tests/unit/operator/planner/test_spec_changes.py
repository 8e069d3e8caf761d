"""Tests how spec changes, suspension and resumption affect learned durations and failure limits."""

from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import PendingRollback, RestartBudget, SkippedSamples
from ciuic_api.wire.lineage import Skip
from ciuic_api.wire.messages import Rollback, UploadState
from ciuic_operator import planner
from ciuic_operator.core.model import DeletePod
from ciuic_operator.core.phase_timeouts import hash_timing_fields
from ciuic_operator.pods.builder import pod_template_hash
from tests.support.builders import (
    PODS,
    JobStatus,
    State,
    exited_report,
    job,
    quiesced_report,
    replace,
    restarting,
    spec,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import make_history


def test_pod_template_change_resets_phase_durations() -> None:
    slower = spec(podTemplate={"spec": {"nodeSelector": {"gpu": "t4"}}})
    assert hash_timing_fields(slower) != hash_timing_fields(spec())


@pytest.mark.parametrize(("started_at", "reason"), [("11:00", Reason.CRASH_LOOP), ("11:59", Reason.RANK_KILLED)])
def test_resume_resets_crash_loop_detection(started_at: str, reason: Reason) -> None:
    """The job fails twice before the suspension and once after it."""
    before = make_history(17, 17, fingerprint="signal 9")
    persisted = status(attempt=3, start_time=f"2026-11-30T{started_at}:00Z", failure_history=before)
    killed = {0: training_report(0, 3, 17), 1: exited_report(1, -9, 3, 17)}
    plan = planner.plan(world(job(persisted), PODS, killed))
    fingerprint = plan.status.failure_history[-1].fingerprint
    again = persisted.model_copy(update={"failure_history": make_history(17, 17, fingerprint=fingerprint)})
    assert planner.plan(world(job(again), PODS, killed)).reason is reason


@pytest.mark.parametrize(("started_at", "reason"), [("11:00", Reason.DIVERGED), ("11:59", Reason.ROLLED_BACK)])
def test_resume_resets_the_rollback_limit(started_at: str, reason: Reason) -> None:
    """The job rolled back twice before the user lowered its learning rate."""
    before = make_history(17, 17, reason="RolledBack")
    persisted = status(attempt=3, start_time=f"2026-11-30T{started_at}:00Z", failure_history=before)
    diverged = training_report(0, 3, 17, rollback=Rollback(to_step=10, message="losses went bad"))
    assert planner.plan(world(job(persisted), PODS, {0: diverged, 1: training_report(1, 3, 17)})).reason is reason


def test_pending_rollback_survives_suspension() -> None:
    skip = Skip(start=160, end=272)
    diverged = training_report(0, 1, 17, rollback=Rollback(to_step=10, message="losses went bad", skip=skip))
    plan = planner.plan(
        world(job(status(), runPolicy={"suspend": True}), PODS, {0: diverged, 1: training_report(1, 1, 17)})
    )
    back = PendingRollback(to_step=10, skip=SkippedSamples(first=160, end=272))
    assert plan.status.state is State.SUSPENDING and plan.status.rollback == back
    resumed = planner.plan(world(job(plan.status.model_copy(update={"state": State.SUSPENDED})), ()))
    assert resumed.reason is Reason.RESUMED and resumed.status.rollback == back


def test_resume_resets_the_restart_limit() -> None:
    spent = status(State.SUSPENDED, budget=RestartBudget(times=("2026-11-30T11:30:00Z",) * 10))
    assert planner.plan(world(job(spent), ())).status.budget is None


@pytest.mark.parametrize(
    ("failing_seconds", "progressing", "deleted"),
    [(0.0, False, False), (299.0, False, False), (301.0, False, True), (301.0, True, False)],
)
def test_suspension_waits_for_a_large_upload(failing_seconds: float, progressing: bool, deleted: bool) -> None:
    """The pods stay past the normal timeout unless the upload fails without progress."""
    upload = UploadState(pending=1, failing_seconds=failing_seconds, progressing=progressing)
    reports = {slot: exited_report(slot, 75, upload=upload, uploads_done=False) for slot in (0, 1)}
    stops = status(State.SUSPENDING, state_since="2026-11-30T11:54:00Z")
    plan = planner.plan(world(job(stops, runPolicy={"suspend": True}), PODS, reports))
    assert any(isinstance(action, DeletePod) for action in plan.actions) is deleted
    base = world(job(stops, runPolicy={"suspend": True}), PODS, reports)
    reconnecting = planner.plan(replace(base, agents={}, server_uptime_seconds=1.0))
    assert not any(isinstance(action, DeletePod) for action in reconnecting.actions), "a new operator does not know yet"


@pytest.mark.parametrize(
    ("highest_step", "reason"), [(0, Reason.STARTUP_DEADLINE_EXCEEDED), (90, Reason.UNSCHEDULABLE)]
)
def test_startup_deadline_applies_only_before_the_first_progress(highest_step: int, reason: Reason) -> None:
    waits: dict[str, Any] = {"node": None, "phase": "Pending", "unschedulable": "0/9 nodes are available"}
    pods = tuple(replace(pod, **waits) for pod in PODS)
    resumed = JobStatus(
        state=State.PENDING, reason="Resumed", attempt=7, highest_step=highest_step, start_time="2026-11-30T11:00:00Z"
    )
    base = job(resumed, runPolicy={"startupDeadlineSeconds": 60})
    assert planner.plan(world(base, pods, {})).reason is reason


def ignored(base: Any) -> str:
    """Return the message of the SpecIgnored condition, or an empty string if it is not set."""
    conditions = planner.plan(world(base, PODS, {slot: training_report(slot) for slot in (0, 1)})).status.conditions
    return next(
        (
            condition.message
            for condition in conditions
            if condition.type == "SpecIgnored" and condition.status == "True"
        ),
        "",
    )


def test_ignored_spec_changes_are_reported() -> None:
    original = job(status())
    recorded = status(pod_template_hash=pod_template_hash(original))
    assert ignored(replace(original, status=recorded)) == ""
    invalid = replace(original, status=recorded, problems=((Reason.INVALID_SPEC, "avoid-nodes: no blanks"),))
    assert ignored(invalid) == "avoid-nodes: no blanks."
    changed = job(recorded, podTemplate={"spec": {"priorityClassName": "high"}})
    assert ignored(changed).startswith("podTemplate was changed on a running job")
    resumed = restarting(pod_template_hash=None)
    plan = planner.plan(world(job(resumed), PODS, {slot: quiesced_report(slot, 2) for slot in (0, 1)}))
    assert all(condition.type != "SpecIgnored" for condition in plan.status.conditions)
