"""Tests for the alerts raised by the status changes that the planner produces."""

from dataclasses import replace
from datetime import timedelta
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace as changed

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason, Severity
from ciuic_api.status.goodput import Goodput, ProgressMark
from ciuic_api.status.job import Failure, RestartCounts, SlowRank
from ciuic_api.wire.messages import (
    AgentState,
    CheckpointUse,
    Diagnostics,
    GpuFault,
    LogObservation,
    Metrics,
    PeerHealth,
    Report,
    RestoreWait,
    Stack,
    UploadState,
)
from ciuic_operator import planner
from ciuic_operator.model.plan import EmitEvent
from ciuic_operator.model.status import is_blocked
from ciuic_operator.model.world import Pod, World
from ciuic_operator.outputs.alerts.model import Alert
from ciuic_operator.outputs.alerts.render import render_alert
from ciuic_operator.outputs.alerts.triggers import detect_alerts, resolve_open_alerts
from tests.support.builders import (
    KINDS,
    NOW,
    PODS,
    AgentFailure,
    JobStatus,
    RankState,
    State,
    agent_warnings,
    checkpoint,
    committed,
    exited_report,
    job,
    pod,
    quiesced_report,
    report,
    restarting,
    run_state,
    spec,
    status,
    training_report,
    warning,
    world,
)
from tests.unit.operator.planner_cases.fixtures import disconnect_agent

KILLED = exited_report(1, -9, failure=AgentFailure(reason="RankExited", message="", rank=1, at_seconds_ago=0.5))
STALE = warning("CheckpointStale")
HISTORY = (Failure(at="2026-11-30T11:59:52Z", reason="RankKilled", counts_toward_limit=True, step=17, cause=""),)


def get_alerts(before: World, after: JobStatus | None = None) -> list[Alert]:
    """Return the alerts that chat receivers get for the change to `after`, or to the planner's next status."""
    return [alert for alert in get_all_alerts(before, after) if not alert.quiet]


def get_all_alerts(before: World, after: JobStatus | None = None) -> list[Alert]:
    """Return all alerts for a status change, including resolutions that only Alertmanager gets."""
    persisted = planner.plan(before).status if after is None else after
    return list(detect_alerts(replace(before.job, status=persisted), before.job.status, NOW))


def get_kinds(alerts: list[Alert]) -> list[tuple[str, bool]]:
    return [(str(alert.kind), alert.resolved) for alert in alerts]


def make_world(
    persisted: JobStatus, pods: tuple[Pod, ...] = PODS, reports: dict[int, Report] | None = None, **fields: Any
) -> World:
    return world(job(persisted, **fields), pods, reports)


def test_healthy_job_raises_no_alerts() -> None:
    assert get_alerts(make_world(status(), reports={0: training_report(0), 1: training_report(1)})) == []
    assert get_alerts(world(job())) == [], "creating pods"


@pytest.mark.parametrize("kind", KINDS)
def test_restart_alert_has_reason_and_location(kind: str) -> None:
    reports = {0: training_report(0), 1: KILLED}
    (alert,) = get_alerts(make_world(status(highest_step=17), reports=reports, **KINDS[kind]))
    assert get_kinds([alert]) == [("Restarting", False)] and alert.severity is Severity.WARNING
    assert (alert.reason, alert.slot, alert.rank, alert.node) == ("RankKilled", 1, 1, "node1")
    assert (alert.attempt, alert.restarts, alert.step, alert.lost_steps) == (2, 1, 17, None)
    assert "SIGKILL" in str(alert.cause)


def make_recovering_status(**fields: Any) -> JobStatus:
    base: dict[str, Any] = {
        "state": State.RESTARTING,
        "attempt": 2,
        "reason": "Restoring",
        "restored": CheckpointId(step=10, attempt=1),
        "highest_step": 17,
        "restarts": RestartCounts(total=1, software=1),
    }
    failing = planner.plan(
        make_world(status(highest_step=17), reports={0: training_report(0), 1: KILLED})
    ).status.last_failure
    assert failing is not None
    times = {"at": "2026-11-30T11:59:52Z", "failed_at": "2026-11-30T11:59:52.000Z"}
    base["failure_history"] = (failing.model_copy(update=times),)
    return status(**(base | fields))


def test_recovery_alert_has_duration_and_lost_steps() -> None:
    (alert,) = get_alerts(
        make_world(
            make_recovering_status(), reports={0: training_report(0, 2, step=11), 1: training_report(1, 2, step=11)}
        )
    )
    assert get_kinds([alert]) == [("Recovered", False)] and alert.severity is Severity.INFO
    assert (alert.seconds, alert.step, alert.checkpoint_step, alert.lost_steps) == (8, 17, 10, 7)
    assert (alert.reason, alert.slot) == ("RankKilled", 1)


def test_script_without_steps_is_not_said_to_train_again():
    reports = {slot: training_report(slot, 2, step=0) for slot in (0, 1)}
    before = make_recovering_status(highest_step=0, restored=None)
    (alert,) = get_alerts(make_world(before, reports=reports, **KINDS["script without a store"]))
    rendered = render_alert(alert, "en")
    assert get_kinds([alert]) == [("Recovered", False)] and "Duration" not in dict(rendered.lines)
    assert rendered.headline == "team/tiny: the command is running again"
    assert dict(rendered.lines)["Operator action"].startswith("Attempt 2 has started")


def test_restart_alert_resolves_on_recovery_or_job_failure() -> None:
    resumed = make_world(
        make_recovering_status(), reports={0: training_report(0, 2, step=11), 1: training_report(1, 2, step=11)}
    )
    assert get_kinds(get_all_alerts(resumed)) == [("Recovered", False), ("Restarting", True)]
    failed = make_recovering_status(
        state=State.FAILED, reason="DeadlineExceeded", completion_time="2026-11-30T12:00:00Z"
    )
    assert get_kinds(get_all_alerts(resumed, failed)) == [("Restarting", True), ("Failed", False)]


def test_recovery_is_reported_once() -> None:
    reports = {0: training_report(0, 2, step=11), 1: training_report(1, 2, step=11)}
    after = planner.plan(make_world(make_recovering_status(), reports=reports)).status
    assert (
        get_alerts(make_world(after, reports={0: training_report(0, 2, step=12), 1: training_report(1, 2, step=12)}))
        == []
    )


def test_recovery_cost_includes_failed_recoveries() -> None:
    """The next attempt died before its first step, ten minutes later."""
    first = HISTORY[0].model_copy(update={"step": 1000, "attempt": 1, "failed_at": "2026-11-30T11:50:00.000Z"})
    second = first.model_copy(update={"step": 500, "attempt": 2, "failed_at": "2026-11-30T11:59:55.000Z"})
    before = status(attempt=3, failure_history=(first, second), restored=CheckpointId(step=500, attempt=1))
    done = second.model_copy(update={"recovered_seconds": 5})
    after = before.model_copy(update={"failure_history": (first, done)})
    (alert,) = get_alerts(make_world(before), after)
    assert (get_kinds([alert]), alert.lost_steps, alert.seconds) == ([("Recovered", False)], 500, 600)


@pytest.mark.parametrize("kind", KINDS)
def test_recovery_alert_has_the_lost_steps_of_the_status(kind: str) -> None:
    def advance(persisted: JobStatus, reports: dict[int, Report]) -> JobStatus:
        return planner.plan(make_world(persisted, reports=reports, **KINDS[kind])).status

    def train(attempt: int, step: int, first_step: int) -> dict[int, Report]:
        ranks = {slot: RankState(rank=slot, phase=Phase.STEP, step=step, first_step=first_step) for slot in (0, 1)}
        return {slot: training_report(slot, attempt, ranks=(rank,)) for slot, rank in ranks.items()}

    failed = advance(advance(advance(status(), train(1, 1, 0)), train(1, 17, 0)), {0: training_report(0), 1: KILLED})
    started = advance(failed, {slot: quiesced_report(slot, 2, local_checkpoints=(checkpoint(10),)) for slot in (0, 1)})
    resumed = make_world(started, reports=train(2, 11, 10), **KINDS[kind])
    (alert,) = get_alerts(resumed)
    assert (alert.step, alert.checkpoint_step, alert.lost_steps) == (17, 10, 7)
    assert planner.plan(resumed).status.lost_steps == 7
    if not spec(**KINDS[kind]).capabilities.has_managed_loop:
        use = CheckpointUse(other_training="The script now trains with other data.", displaced_offset=2)
        other = {slot: msgspec.structs.replace(item, checkpoint_use=use) for slot, item in train(2, 11, 10).items()}
        assert advance(started, other).lost_steps == 15, "a training that starts over loses all of its steps"


@pytest.mark.parametrize("kind", [kind for kind in KINDS if spec(**KINDS[kind]).capabilities.has_store])
def test_restart_from_step_zero_reports_lost_steps(kind: str) -> None:
    before = restarting(2, 1, failure_history=HISTORY, highest_step=17)
    reports = {0: quiesced_report(0, 2), 1: quiesced_report(1, 2)}
    (alert,) = get_alerts(make_world(before, reports=reports, **KINDS[kind]))
    assert get_kinds([alert]) == [("NoCheckpointYet", False)] and alert.lost_steps == 17


def test_alerts_have_no_steps_if_a_script_reports_none() -> None:
    script = job(status(), command=["python", "x.py"])
    killed = exited_report(1, -9, step=0)
    (alert,) = get_alerts(world(script, PODS, {0: training_report(0, step=0), 1: killed}))
    assert get_kinds([alert]) == [("Restarting", False)] and alert.step is None and alert.lost_steps is None
    again = world(
        job(restarting(2, 1), command=["python", "x.py"]), PODS, {0: quiesced_report(0, 2), 1: quiesced_report(1, 2)}
    )
    assert planner.plan(again).reason is Reason.STARTED and get_alerts(again) == []


def test_without_watchdog_a_failure_ends_the_job() -> None:
    before = make_world(
        status(highest_step=17, last_committed=committed(10)),
        reports={0: training_report(0), 1: KILLED},
        watchdog={"restarts": {"max": 0}},
    )
    (alert,) = get_alerts(before)
    assert get_kinds([alert]) == [("Failed", False)] and alert.severity is Severity.CRITICAL
    assert (alert.reason, alert.rank, alert.seconds, alert.lost_steps) == ("RestartLimitExceeded", 1, 300, 7)


def test_failed_alert_omits_location_of_earlier_failure() -> None:
    policy = {"activeDeadlineSeconds": 60}
    before = make_world(
        make_recovering_status(
            state=State.RUNNING, reason="Training", ranks_started=False, allocated_at="2026-01-01T00:00:00Z"
        ),
        reports={0: training_report(0, 2), 1: training_report(1, 2)},
        runPolicy=policy,
    )
    (alert,) = get_alerts(before)
    assert (alert.reason, alert.slot, alert.node) == ("DeadlineExceeded", None, None)


def test_lost_steps_are_unknown_when_checkpoints_are_lost() -> None:
    gone = restarting(last_committed=committed(4990), highest_step=5000)
    (alert,) = get_alerts(
        make_world(gone, reports={0: quiesced_report(0, 2, run=run_state(2, manifests=())), 1: quiesced_report(1, 2)})
    )
    assert (alert.reason, alert.step, alert.lost_steps) == ("CheckpointsLost", 5000, None)


def test_completion_is_reported_once() -> None:
    done = {slot: exited_report(slot, 0, step=100, uploads_done=True) for slot in (0, 1)}
    before = status(highest_step=100, last_committed=committed(100))
    (alert,) = get_alerts(make_world(before, reports=done))
    assert get_kinds([alert]) == [("Complete", False)] and (alert.step, alert.seconds) == (100, 300)
    after = planner.plan(make_world(before, reports=done)).status
    assert get_alerts(make_world(after, reports=done)) == []


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"phase": "Pending", "unschedulable": "0/3 nodes"}, "Unschedulable"),
        ({"phase": "Pending", "waiting_reason": "ImagePullBackOff"}, "ImageUnavailable"),
        ({"phase": "Pending", "waiting_reason": "CreateContainerConfigError"}, "PodConfigError"),
        ({"phase": "Running", "restarts": 3}, "PodFailed"),
    ],
)
def test_blocked_job_raises_waiting_alert(fields: dict[str, Any], reason: str) -> None:
    before = JobStatus(next_incarnation=2, state=State.PENDING, reason="WaitingForPods")
    waiting = make_world(before, (pod(0), pod(1, **fields)))
    (alert,) = get_alerts(waiting)
    assert get_kinds([alert]) == [("Waiting", False)] and alert.reason == reason
    after = planner.plan(waiting).status
    assert is_blocked(after) and get_alerts(make_world(after, (pod(0), pod(1, **fields)))) == [], (
        "the alert is not repeated"
    )
    assert not is_blocked(before)


def test_replaced_pod_raises_restarting_instead_of_waiting() -> None:
    alerts = get_alerts(make_world(status(), (pod(0), pod(1, phase="Failed")), {0: training_report(0)}))
    assert get_kinds(alerts) == [("Restarting", False)] and alerts[0].reason == "PodFailed"


def test_waiting_for_healthy_gpu_is_reported_after_restart() -> None:
    """The restart and the subsequent wait both have the reason GpuFault."""

    def checked(persisted: JobStatus, *faults: GpuFault) -> World:
        return make_world(persisted, reports={0: quiesced_report(0, 2), 1: quiesced_report(1, 2, gpu_faults=faults)})

    failed = make_world(
        status(), reports={0: training_report(0), 1: exited_report(1, 1, gpu_faults=(GpuFault(gpu=3, recovery=1),))}
    )
    assert ("Waiting", False) not in get_kinds(get_alerts(failed))
    restarts = planner.plan(failed).status.model_copy(update={"warnings": ()})
    waiting = checked(restarts, GpuFault(gpu=3, recovery=1))
    assert get_kinds(get_alerts(waiting)) == [("Waiting", False), ("GpuFault", False)]
    assert ("Waiting", True) in get_kinds(get_alerts(checked(planner.plan(waiting).status)))
    assert ("Waiting", True) not in get_kinds(get_alerts(checked(restarts))), "no Waiting alert was firing"


def test_upload_failure_fires_and_resolves() -> None:
    stale = UploadState(failing_seconds=90, message="503 SlowDown")
    before = make_world(
        status(highest_step=17, last_committed=committed(10)),
        reports={0: training_report(0, upload=stale), 1: training_report(1)},
    )
    (alert,) = get_alerts(before)
    assert (
        get_kinds([alert]) == [("CheckpointStale", False)]
        and "503 SlowDown" in str(alert.cause)
        and alert.lost_steps == 7
    )
    after = planner.plan(before).status
    result = get_alerts(make_world(after, (), runPolicy={"suspend": True}))
    assert result == [], "removing the pods does not prove that uploads work"
    alerts = get_alerts(make_world(after, reports={0: training_report(0), 1: training_report(1)}))
    assert get_kinds(alerts) == [("CheckpointStale", True)] and alerts[0].severity is Severity.INFO


def test_blocked_restore_is_not_reported_as_upload_failure() -> None:
    """A CheckpointStale alert would wrongly claim that training continues."""

    def at(seconds: float) -> World:
        waits = RestoreWait(seconds=seconds, message="checkpoint 10 is waited for: buffers are being read")
        restores = report(1, 2, AgentState.RESTORING, restore_wait=waits)
        return make_world(
            status(State.RESTARTING, 2, reason="Restoring"), reports={0: training_report(0, 2), 1: restores}
        )

    assert get_alerts(at(50.0)) == []
    (alert,) = get_alerts(at(70.0))
    assert (get_kinds([alert]), alert.reason) == ([("Waiting", False)], "WaitingForStore")
    assert str(alert.cause).startswith(
        "Training has not started yet: checkpoint 10 is waited for: buffers are being read (pod tiny-1-1, "
    )
    after = planner.plan(at(70.0)).status
    assert (
        planner.plan(make_world(after, reports={0: training_report(0, 2), 1: training_report(1, 2)})).reason
        is Reason.TRAINING
    )


EVERY_100_STEPS = {"steps": 1000, "checkpointEverySteps": 100}


@pytest.mark.parametrize(("training", "steps_per_second"), [(EVERY_100_STEPS, None), ({"steps": 1000}, 99.5 / 1800)])
def test_uploads_slower_than_checkpoint_interval_raise_alert(training: object, steps_per_second: float | None) -> None:
    """Checkpoints are due at steps 100 and 200, and neither has been uploaded by step 200."""

    def at(step: int, waiting_seconds: float) -> list[tuple[str, bool]]:
        before = status(highest_step=step, step=step)
        upload = UploadState(pending=1, waiting_seconds=waiting_seconds)
        metrics = Metrics(step=step, steps_per_second=steps_per_second)
        reports = {0: training_report(0, step=step, upload=upload, metrics=metrics), 1: training_report(1, step=step)}
        return get_kinds(get_alerts(make_world(before, reports=reports, training=training)))

    assert at(199, 90.0) == at(200, 30.0) == []
    assert at(200, 90.0) == [("CheckpointStale", False)]


def test_persistently_slow_uploads_are_reported_once() -> None:
    """A checkpoint that arrives late does not resolve the alert for slow uploads."""

    def at(persisted: JobStatus, committed_step: int, waiting_seconds: float, steps_per_second: float = 1.0) -> World:
        upload = UploadState(committed=checkpoint(committed_step), pending=1, waiting_seconds=waiting_seconds)
        before = persisted.model_copy(update={"step": 900, "highest_step": 900})
        metrics = Metrics(step=900, steps_per_second=steps_per_second)
        return make_world(
            before,
            reports={0: training_report(0, step=900, upload=upload, metrics=metrics), 1: training_report(1, step=900)},
            training=EVERY_100_STEPS,
        )

    slow = at(status(), 500, 90.0)
    assert get_kinds(get_alerts(slow)) == [("CheckpointStale", False)]
    assert get_alerts(at(planner.plan(slow).status, 700, 1.0)) == []
    assert get_kinds(get_alerts(at(planner.plan(slow).status, 801, 1.0))) == [("CheckpointStale", True)]
    assert get_kinds(get_alerts(at(planner.plan(slow).status, 700, 1.0, 100.0))) == [("CheckpointStale", True)], (
        "2 s behind"
    )


def test_alert_step_excludes_rolled_back_steps() -> None:
    goodput = Goodput(
        since="2026-11-30T09:00:00Z",
        attempt=2,
        marks=(ProgressMark(step=3013, elapsed_milliseconds=0, productive_milliseconds=0),),
    )
    rolled_back = status(highest_step=5000, last_committed=committed(3000), goodput=goodput)
    low_memory = training_report(0, step=3013, warnings=agent_warnings("ResourcePressure", "has 1 MiB of memory left"))
    (alert,) = get_alerts(make_world(rolled_back, reports={0: low_memory, 1: training_report(1, step=3013)}))
    assert (alert.step, alert.lost_steps) == (3013, 13)


def test_change_from_slow_to_failing_uploads_is_reported() -> None:
    def uploads(persisted: JobStatus, **fields: Any) -> World:
        upload = UploadState(pending=1, **fields)
        reports = {slot: training_report(slot, step=900, upload=upload) for slot in (0, 1)}
        return make_world(persisted, reports=reports, training=EVERY_100_STEPS)

    slow = planner.plan(uploads(status(highest_step=900, step=900), waiting_seconds=100.0)).status
    before = replace(
        uploads(slow, waiting_seconds=400.0, failing_seconds=300.0, message="AccessDenied: the key was revoked"),
        now=NOW + timedelta(seconds=300),
    )
    (alert,) = get_alerts(before)
    assert get_kinds([alert]) == [("CheckpointStale", False)] and "AccessDenied" in str(alert.cause)
    after = planner.plan(before).status
    (stale,) = (item for item in after.warnings if item.reason == "CheckpointStale")
    assert (*stale.findings, stale.since) == ("UploadsFailing", "2026-11-30T12:00:00Z")
    assert get_alerts(uploads(after, waiting_seconds=500.0)) == [], "still stale"


def test_unschedulable_spare_is_reported_after_a_minute() -> None:
    def at(age_seconds: int) -> list[tuple[str, bool]]:
        created_at = NOW - timedelta(seconds=age_seconds)
        spare = pod(
            SPARE, 9, phase="Pending", node=None, unschedulable="0/2 nodes are available", created_at=created_at
        )
        return get_kinds(
            get_alerts(
                make_world(
                    status(), (*PODS, spare), {0: training_report(0), 1: training_report(1)}, watchdog={"spares": 1}
                )
            )
        )

    assert (at(59), at(61)) == ([], [("SpareNotReady", False)])


def make_stalled_reports(seconds: float = 700) -> dict[int, Report]:
    stalled = [RankState(rank=slot, phase=Phase.STEP, step=17, stalled_seconds=seconds) for slot in (0, 1)]
    return {rank.rank: report(rank.rank, 1, AgentState.RUNNING, ranks=(rank,)) for rank in stalled}


def test_stall_fires_and_resolves() -> None:
    collecting = make_world(status(highest_step=17), reports=make_stalled_reports())
    assert not get_alerts(collecting), "diagnostics are still being collected"
    before = replace(
        make_world(planner.plan(collecting).status, reports=make_stalled_reports(711)), now=NOW + timedelta(seconds=11)
    )
    (alert,) = get_alerts(before)
    assert get_kinds([alert]) == [("NoProgress", False)] and "No rank has made progress" in str(alert.cause)
    after = planner.plan(before).status
    assert get_kinds(get_alerts(make_world(after, reports={0: training_report(0), 1: training_report(1)}))) == [
        ("NoProgress", True)
    ]
    assert get_kinds(get_alerts(make_world(after, reports={0: training_report(0), 1: KILLED}))) == [
        ("Restarting", False)
    ], "a restart does not resolve it"


def test_hang_without_watchdog_is_reported_once_with_diagnostics() -> None:
    def stalled(persisted: JobStatus, seconds: float, *locations: str) -> World:
        diagnostics = [
            Diagnostics(attempt=1, request_id=1, stacks=(Stack(rank=slot, frames=("x.py:3 loop",)),), uri=uri)
            for slot, uri in enumerate(locations)
        ]
        reports = {
            slot: changed(item, diagnostics=diagnostics[slot] if slot < len(diagnostics) else None)
            for slot, item in make_stalled_reports(700 + seconds).items()
        }
        return replace(make_world(persisted, reports=reports, watchdog=False), now=NOW + timedelta(seconds=seconds))

    requested = planner.plan(stalled(status(highest_step=17), 0)).status
    unconfirmed = stalled(requested, 11)
    (alert,) = get_alerts(unconfirmed)
    assert "will be treated as a hang after" in str(alert.cause)
    uploaded = planner.plan(stalled(planner.plan(unconfirmed).status, 15, "", "s3://b/slot-1.json"))
    (event,) = (item for item in uploaded.actions if isinstance(item, EmitEvent))
    assert event.message == "Diagnostics for the stall in attempt 1 were saved to s3://b/slot-1.json"
    confirmed = stalled(uploaded.status, 9999)
    (alert,) = get_alerts(confirmed)
    assert get_kinds([alert]) == [("NoProgress", False)] and "not restarted because the watchdog is disabled" in str(
        alert.cause
    )
    assert (alert.slot, alert.diagnostics_uri) == (None, "s3://b/slot-1.json")
    after = planner.plan(confirmed)
    assert [item.diagnostics_uri for item in after.status.warnings if item.reason == "NoProgress"] == [
        "s3://b/slot-1.json"
    ]
    assert get_alerts(stalled(after.status, 10005)) == []


def test_hang_restart_raises_only_restarting() -> None:
    stalled = planner.plan(make_world(status(highest_step=17), reports=make_stalled_reports())).status
    later = replace(make_world(stalled, reports=make_stalled_reports(9999)), now=NOW + timedelta(seconds=60))
    alerts = get_alerts(later)
    assert get_kinds(alerts) == [("Restarting", False)] and alerts[0].reason == "Hang"


def make_log_world(persisted: JobStatus, *lines: tuple[LogObservation, ...]) -> World:
    """Build a world with two Notify log rules and the given matches for each slot."""
    rules = [{"name": name, "pattern": "x", "action": "Notify"} for name in ("slow-disk", "loss-nan")]
    base = make_world(persisted, reports={slot: training_report(slot, log=log) for slot, log in enumerate(lines)})
    return replace(base, job=replace(base.job, spec=spec(watchdog={"logRules": rules})))


def make_match(name: str, text: str, rank: int = 0, seconds_ago: float = 1.0) -> LogObservation:
    return LogObservation(
        name=name,
        pattern="x",
        watched_seconds=9.0,
        seen_seconds_ago=0.5,
        rank=rank,
        line=text,
        first_seconds_ago=seconds_ago,
    )


def test_each_log_rule_is_reported_once() -> None:
    slow = make_match("slow-disk", "read took 40 s")
    before = make_log_world(status(highest_step=17), (slow,), ())
    (alert,) = get_alerts(before)
    assert get_kinds([alert]) == [("LogRuleTriggered", False)] and "slow-disk: read took 40 s" in str(alert.cause)
    assert (alert.slot, alert.rank, alert.node) == (0, 0, "node0")
    after = planner.plan(before).status
    assert get_alerts(make_log_world(after, (slow,), ())) == [] and get_alerts(make_log_world(after, (), ())) == []

    both = make_log_world(after, (slow,), (make_match("loss-nan", "loss is nan", rank=1),))
    (alert,) = get_alerts(both)
    assert "loss-nan: loss is nan" in str(alert.cause) and alert.slot is None, "the old location is omitted"
    after = planner.plan(both).status
    assert get_alerts(make_log_world(after, (), (make_match("loss-nan", "loss is nan", rank=1),))) == [], (
        "a removed finding raises no alert"
    )


def test_simultaneous_matches_on_two_ranks_are_reported_once() -> None:
    """Jitter between agent reports can change which rank appears to have matched first."""

    def nan(first: float, second: float, persisted: JobStatus) -> World:
        lines = (make_match("loss-nan", "loss is nan", rank, ago) for rank, ago in enumerate((first, second)))
        return make_log_world(persisted, *((item,) for item in lines))

    before = nan(1.0, 1.1, status(highest_step=17))
    (alert,) = get_alerts(before)
    assert alert.rank == 1
    assert get_alerts(nan(6.1, 6.0, planner.plan(before).status)) == []


def test_second_gpu_fault_is_reported_and_not_repeated_after_operator_restart() -> None:
    degraded = (GpuFault(gpu=3, recovery=4),)
    lost = (GpuFault(gpu=0, xid=79),)
    first = planner.plan(
        make_world(status(highest_step=17), reports={0: training_report(0, gpu_faults=degraded), 1: training_report(1)})
    ).status
    reports = {0: training_report(0, gpu_faults=degraded), 1: training_report(1, gpu_faults=lost)}
    (alert,) = get_alerts(make_world(first, reports=reports))
    assert "has fallen off the bus" in str(alert.cause) and alert.node is None
    second = planner.plan(make_world(first, reports=reports)).status
    reconnecting = replace(make_world(second, reports={0: reports[0]}), server_uptime_seconds=2.0)
    assert (
        get_alerts(reconnecting) == []
        and get_alerts(make_world(planner.plan(reconnecting).status, reports=reports)) == []
    )


def test_gpu_fault_and_straggler_alerts_have_a_location() -> None:
    """The command suggested in these alerts needs the node name."""
    slow = SlowRank(rank=1, since="2026-11-30T11:58:00Z", percent=180, sustained=True)
    broken = training_report(1, gpu_faults=(GpuFault(gpu=3, xid=95),))
    alerts = get_alerts(make_world(status(highest_step=17, slow_rank=slow), reports={0: training_report(0), 1: broken}))
    locations = {str(alert.kind): (alert.slot, alert.rank, alert.node) for alert in alerts}
    assert locations == {"GpuFault": (1, None, "node1"), "SlowRank": (1, 1, "node1")}


def test_restart_resolves_straggler_alert_quietly() -> None:
    slow = SlowRank(rank=1, since="2026-11-30T11:58:00Z", percent=180, sustained=True)
    before = planner.plan(
        make_world(status(highest_step=17, slow_rank=slow), reports={0: training_report(0), 1: training_report(1)})
    ).status
    now = planner.plan(make_world(before, reports={0: KILLED, 1: training_report(1)})).status
    observed = []
    for _ in range(3):
        result = make_world(now, reports={0: quiesced_report(0, 2), 1: quiesced_report(1, 2)})
        observed += [alert for alert in get_all_alerts(result) if alert.kind == "SlowRank"]
        now = planner.plan(result).status
    assert [(alert.resolved, alert.quiet) for alert in observed] == [(True, True)]


def make_unreachable_world(persisted: JobStatus, attempt: int = 1) -> World:
    """Build a world in which the agent in slot 1 has sent no heartbeat for over a minute."""
    pods = tuple(pod(slot, running_since=NOW - timedelta(hours=1)) for slot in (0, 1))
    return disconnect_agent(
        make_world(persisted, pods, {slot: training_report(slot, attempt) for slot in (0, 1)}), 1, 61.0
    )


def test_unreachable_agent_fires_and_resolves() -> None:
    before = make_unreachable_world(status(highest_step=17))
    (alert,) = get_alerts(before)
    assert get_kinds([alert]) == [("AgentUnreachable", False)] and (alert.slot, alert.node) == (1, "node1")
    after = planner.plan(before).status
    assert get_alerts(make_unreachable_world(after)) == []
    observed = make_world(after, reports={0: training_report(0), 1: training_report(1)})
    assert get_kinds(get_alerts(observed)) == [("AgentUnreachable", True)]
    assert get_kinds(get_alerts(make_world(after, reports={0: training_report(0), 1: KILLED}))) == [
        ("Restarting", False)
    ], "another attempt"


def test_network_partition_fires_and_resolves() -> None:
    def make_partition(persisted: JobStatus, seconds: float) -> World:
        first = training_report(0, peers=(PeerHealth(incarnation=1, unreachable_seconds=seconds),))
        second = training_report(1, peers=(PeerHealth(incarnation=0, unreachable_seconds=seconds),))
        return make_world(persisted, reports={0: first, 1: second})

    before = make_partition(status(), 61.0)
    assert get_kinds(get_alerts(before)) == [("NetworkPartition", False)]
    after = planner.plan(before).status
    assert get_alerts(make_partition(after, 62.0)) == []
    assert get_kinds(get_alerts(make_partition(after, 0.5))) == [("NetworkPartition", True)]


def test_completion_and_suspension_resolve_alerts_quietly() -> None:
    low_memory = agent_warnings("ResourcePressure", "has 1 MiB of memory left")
    before = make_world(
        status(highest_step=17), reports={0: training_report(0, warnings=low_memory), 1: training_report(1)}
    )
    assert get_kinds(get_alerts(before)) == [("ResourcePressure", False)]
    after = planner.plan(before).status
    assert get_kinds(get_alerts(make_world(after, reports={0: training_report(0), 1: training_report(1)}))) == [
        ("ResourcePressure", True)
    ]
    done = {slot: exited_report(slot, 0, step=100, uploads_done=True) for slot in (0, 1)}
    complete = make_world(after.model_copy(update={"last_committed": committed(100)}), reports=done)
    assert get_kinds(get_alerts(complete)) == [("Complete", False)]
    assert get_kinds(get_all_alerts(complete)) == [("ResourcePressure", True), ("Complete", False)]
    suspended = planner.plan(
        make_world(after, reports={0: training_report(0), 1: training_report(1)}, runPolicy={"suspend": True})
    ).status
    assert get_kinds(get_all_alerts(make_world(after), suspended)) == [("ResourcePressure", True)] and not get_alerts(
        make_world(after), suspended
    )


@pytest.mark.parametrize(
    ("persisted", "policy", "open_kinds"),
    [
        (status(), {}, []),
        (status(warnings=(STALE,)), {}, ["CheckpointStale"]),
        (status(State.PENDING, reason="Unschedulable"), {}, ["Waiting"]),
        (status(State.FAILED, reason="RestartLimitExceeded"), {}, ["Failed"]),
        (status(State.FAILED, reason="RestartLimitExceeded"), {"ttlSecondsAfterFinished": 0}, []),
    ],
)
def test_job_deletion_resolves_open_alerts(persisted: JobStatus, policy: dict[str, int], open_kinds: list[str]) -> None:
    result = list(resolve_open_alerts(job(persisted, runPolicy=policy), NOW))
    assert [str(alert.kind) for alert in result] == open_kinds
    assert all(alert.resolved and alert.quiet for alert in result)


def test_merged_status_changes_raise_all_alerts() -> None:
    """If the response to a status write is lost, the dispatcher observes two changes as one."""
    healthy = make_world(status(highest_step=17), reports={0: training_report(0), 1: KILLED})
    failing = planner.plan(healthy).status
    stale = failing.model_copy(update={"warnings": (STALE,)})
    assert get_kinds(get_alerts(healthy, stale)) == [("Restarting", False), ("CheckpointStale", False)]
