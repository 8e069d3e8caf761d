"""Tests how spec changes, suspension and resumption affect learned durations and failure limits."""

from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId, Rollback, Skip
from ciuic_api.reasons import Reason
from ciuic_api.status.job import ObservedCheckpoint, PendingRollback
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Tier, UploadState
from ciuic_operator import planner
from ciuic_operator.model.phase_timeouts import hash_timing_fields
from ciuic_operator.model.plan import CreatePod, DeletePod, StopPod
from ciuic_operator.model.revision import compute_revision, normalize_template
from ciuic_operator.model.world import Job
from tests.support.builders import (
    PODS,
    JobStatus,
    State,
    exited_report,
    get_warning_text,
    job,
    quiesced_report,
    replace,
    run_state,
    spec,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import make_history


def test_pod_template_change_resets_phase_durations() -> None:
    slower = spec(podTemplate={"spec": {"nodeSelector": {"gpu": "t4"}}})
    assert hash_timing_fields(slower) != hash_timing_fields(spec())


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
    back = PendingRollback(to_step=10, skip=Skip(start=160, end=272))
    assert plan.status.state is State.SUSPENDING and plan.status.rollback == back
    resumed = planner.plan(world(job(plan.status.model_copy(update={"state": State.SUSPENDED})), ()))
    assert resumed.reason is Reason.RESUMED and resumed.status.rollback == back


def test_resume_resets_the_restart_limit() -> None:
    spent = status(State.SUSPENDED, failures_without_progress=6)
    assert planner.plan(world(job(spent), ())).status.failures_without_progress == 0


@pytest.mark.parametrize(
    ("failing_seconds", "progressing", "deleted"),
    [(0.0, False, False), (299.0, False, False), (301.0, False, True), (301.0, True, False)],
)
def test_suspension_waits_for_a_large_upload(failing_seconds: float, progressing: bool, deleted: bool) -> None:
    """The pods stay past the normal timeout unless the upload fails without progress."""
    upload = UploadState(pending=1, failing_seconds=failing_seconds, progressing=progressing)
    reports = {slot: exited_report(slot, 75, upload=upload, upload_idle_seconds=0.0) for slot in (0, 1)}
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
    plan = planner.plan(world(base, PODS, {slot: training_report(slot) for slot in (0, 1)}))
    return next((warning.cause for warning in plan.status.warnings if warning.reason == "SpecIgnored"), "")


def test_ignored_spec_changes_are_reported() -> None:
    original = job(status())
    assert ignored(original) == ""
    invalid = replace(original, problems=((Reason.INVALID_SPEC, "avoid-nodes: no blanks"),))
    assert ignored(invalid) == "avoid-nodes: no blanks."


def edited(persisted: JobStatus, **fields: Any) -> Job:
    """Return a job whose pods were built from the default spec, and whose spec now has these fields."""
    recorded = persisted.model_copy(update={"revision": compute_revision(spec(), 1)})
    return replace(job(recorded, **fields), revision=compute_revision(spec(**fields), 2))


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        (spec().to_json(), Reason.TRAINING),
        ({"args": [], "podTemplate": {}}, Reason.TRAINING),
        ({"podTemplate": {"metadata": {"labels": {}}, "spec": {"hostname": None, "tolerations": []}}}, Reason.TRAINING),
        ({"podTemplate": {"spec": {"automountServiceAccountToken": False}}}, Reason.UPDATING),
        ({"cache": {}}, Reason.UPDATING),
    ],
)
def test_defaults_and_empty_values_restart_nothing(fields: dict[str, Any], reason: Reason) -> None:
    reports = {slot: training_report(slot) for slot in (0, 1)}
    assert planner.plan(world(edited(status(), **fields), PODS, reports)).reason is reason


def test_resumed_job_waits_while_its_deepspeed_configuration_is_invalid() -> None:
    resumed = job(
        status(State.PENDING, attempt=3, ranks_started=False),
        training={"steps": 9, "deepspeed": {"optimizer": {"type": "Lamb"}}},
    )
    invalid = replace(resumed, problems=((Reason.INVALID_SPEC, "optimizer.type is wrong"),))
    plan = planner.plan(world(invalid, (), {}))
    assert plan.reason is Reason.INVALID_SPEC and not any(isinstance(action, CreatePod) for action in plan.actions)


def test_invalid_edit_is_reported() -> None:
    invalid = replace(edited(status(), image="other"), problems=((Reason.INVALID_SPEC, "x is wrong"),))
    assert ignored(invalid) == "The change to image is not applied because the spec is invalid: x is wrong."
    failed = replace(invalid, status=invalid.status.model_copy(update={"state": State.FAILED}))
    for refused in (failed, replace(failed, revision=None)):
        assert ignored(refused) == "The job is not retried because its spec is invalid: x is wrong."


@pytest.mark.parametrize(
    ("reason", "fields", "is_retried"),
    [
        ("CrashLoop", {"image": "other"}, True),
        ("CrashLoop", {}, False),
        ("DeadlineExceeded", {"runPolicy": {"activeDeadlineSeconds": 9000}}, True),
        ("CrashLoop", {"runPolicy": {"ttlSecondsAfterFinished": 9000}}, False),
        ("CrashLoop", {"runPolicy": {"suspend": True}, "image": "other"}, False),
    ],
)
def test_only_corrections_retry_a_failed_job(reason: str, fields: dict[str, Any], is_retried: bool) -> None:
    failed = status(State.FAILED, reason=reason, completion_time="2026-11-30T11:59:00Z")
    assert (planner.plan(world(edited(failed, **fields))).reason is Reason.RESUMED) is is_retried


def test_edit_of_a_failed_job_that_has_trained_waits_for_a_request() -> None:
    failed = edited(status(State.FAILED, reason="RestartLimitExceeded", has_trained=True), image="other")
    waiting = planner.plan(world(failed)).status
    assert waiting.state is State.FAILED
    assert "kubectl deepseek restart tiny -n team" in get_warning_text(waiting, Reason.SPEC_IGNORED)
    retried = planner.plan(world(replace(failed, status=waiting, restart_request="now"))).status
    assert (retried.state, retried.revision, retried.warnings) == (State.PENDING, failed.revision, ())


def test_edit_that_fails_a_job_does_not_retry_it() -> None:
    lowered = edited(
        status(State.RESTARTING, 2, False, allocated_at="2026-01-01T00:00:00Z"), runPolicy={"activeDeadlineSeconds": 1}
    )
    failed = planner.plan(world(lowered)).status
    assert planner.plan(world(replace(lowered, status=failed))).reason is Reason.DEADLINE_EXCEEDED


@pytest.mark.parametrize(("policy", "action"), [("Running", StopPod), ("All", DeletePod), ("None", None)])
def test_pod_with_a_running_sidecar_keeps_its_logs(policy: str, action: type | None) -> None:
    complete = job(status(State.COMPLETE, completion_time="2026-11-30T11:59:00Z"), runPolicy={"cleanPodPolicy": policy})
    pod = replace(PODS[0], exit_code=0)
    assert [type(entry) for entry in planner.plan(world(complete, (pod,))).actions] == ([action] if action else [])
    if action is StopPod:
        assert not planner.plan(world(complete, (replace(pod, stop_requested=True),))).actions


@pytest.mark.parametrize(
    ("before", "after", "is_changed"),
    [("1024Mi", "1Gi", False), ("2000m", 2, False), ("500m", 0.5, False), ("1G", "1Gi", True), ("100m", "200m", True)],
)
def test_quantities_are_compared_by_value(before: Any, after: Any, is_changed: bool) -> None:
    templates = [normalize_template({"limits": {"memory": amount}}) for amount in (before, after)]
    assert (templates[0] != templates[1]) is is_changed


SAVED = ObservedCheckpoint(step=5, attempt=3, tier=Tier.STORE, at="2026-11-30T11:59:00Z")


def edit_size(state: State, **fields: Any) -> Job:
    persisted = status(state, attempt=3, has_trained=True, revision=compute_revision(spec(), 1), **fields)
    return replace(job(persisted, nodes=4), revision=compute_revision(spec(nodes=4), 2))


@pytest.mark.parametrize("state", [State.FAILED, State.SUSPENDED])
@pytest.mark.parametrize(
    "fields", [{}, {"last_committed": SAVED, "has_early_edit": True}], ids=["unsaved", "saved later"]
)
def test_early_edit_starts_the_job_over(state: State, fields: dict[str, Any]) -> None:
    after = planner.plan(world(edit_size(state, **fields), ())).status
    assert (after.state, after.attempt, after.superseded_attempt) == (State.PENDING, 0, 3)
    assert after.last_committed is None and not after.has_early_edit


def test_checkpoint_from_before_an_edit_is_never_forgotten() -> None:
    after = planner.plan(world(edit_size(State.SUSPENDED, last_committed=SAVED), ())).status
    assert (after.attempt, after.last_committed) == (4, SAVED)


def test_unusable_early_edit_can_be_undone_after_a_checkpoint() -> None:
    unusable = replace(edit_size(State.RUNNING), revision=None)
    saved = planner.plan(world(unusable, PODS)).status.model_copy(update={"last_committed": SAVED})
    assert planner.plan(world(replace(unusable, status=saved), PODS)).status.has_early_edit
    undone = replace(job(saved), revision=compute_revision(spec(), 3))
    assert not planner.plan(world(undone, PODS)).status.has_early_edit


@pytest.mark.parametrize(
    ("is_committed", "changes", "parent", "run_start"),
    [(True, (), 2, None), (True, ("training.seed",), None, 4), (False, (), None, 4)],
)
def test_save_after_an_early_edit_is_continued_or_kept(
    is_committed: bool, changes: tuple[str, ...], parent: int | None, run_start: int | None
) -> None:
    manifests = (CheckpointId(5, 2),) if is_committed else ()
    run = run_state(
        0, manifests=manifests, attempts=(Attempt(attempt=2, parent=None, restored=None),), changed_settings=changes
    )
    reports = {0: quiesced_report(0, 0, run=run), 1: quiesced_report(1, 0)}
    after = planner.plan(world(job(JobStatus(superseded_attempt=3, next_incarnation=2)), PODS, reports)).status
    assert (after.attempt, after.parent, after.run_start) == (4, parent, run_start)
