"""Tests for the alerts raised by the status changes that the planner produces."""

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace as changed

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.remediation import REMEDIATIONS
from ciuic_api.status.goodput import Goodput, ProgressMark
from ciuic_api.status.job import Condition, Failure, FailureRecord, RestartCounts, SlowRank
from ciuic_api.wire.messages import (
    AgentState,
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
from ciuic_api.wire.phases import Phase
from ciuic_operator import planner
from ciuic_operator.alerts.model import Alert, Severity
from ciuic_operator.alerts.triggers import NEEDS_INTERVENTION, detect_alerts, is_waiting, resolve_open_alerts
from ciuic_operator.core.model import EmitEvent, Pod, World
from tests.support.builders import (
    NOW,
    PODS,
    AgentFailure,
    CheckpointRef,
    JobStatus,
    RankState,
    State,
    checkpoint,
    committed,
    ended,
    job,
    pod,
    quiet,
    report,
    restarting,
    run_state,
    spec,
    status,
    trains,
    world,
)
from tests.unit.operator.planner_cases.fixtures import silent

KILLED = ended(
    1, -9, failure=AgentFailure(reason="RankExited", message="", rank=1, fingerprint="k", at_seconds_ago=0.5)
)
STALE = Condition(type="CheckpointStale", status="True", reason="x", last_transition_time="x")
LEDGER = (
    FailureRecord(at="2026-11-30T11:59:52Z", reason="RankKilled", fingerprint="k", counts_toward_limit=True, step=17),
)


def told(before: World, after: JobStatus | None = None) -> list[Alert]:
    """Return the alerts that chat receivers get for the change to `after`, or to the planner's next status."""
    return [alert for alert in noted(before, after) if not alert.quiet]


def noted(before: World, after: JobStatus | None = None) -> list[Alert]:
    """Return all alerts for a status change, including resolutions that only Alertmanager gets."""
    persisted = planner.plan(before).status if after is None else after
    return list(detect_alerts(replace(before.job, status=persisted), before.job.status, NOW))


def kinds(alerts: list[Alert]) -> list[tuple[str, bool]]:
    return [(str(alert.kind), alert.resolved) for alert in alerts]


def of(
    persisted: JobStatus, pods: tuple[Pod, ...] = PODS, reports: dict[int, Report] | None = None, **fields: Any
) -> World:
    return world(job(persisted, **fields), pods, reports)


def test_healthy_job_raises_no_alerts() -> None:
    assert told(of(status(), reports={0: trains(0), 1: trains(1)})) == []
    assert told(world(job())) == [], "creating pods"


def test_restart_alert_has_reason_and_location() -> None:
    (alert,) = told(of(status(highest_step=17), reports={0: trains(0), 1: KILLED}))
    assert kinds([alert]) == [("Restarting", False)] and alert.severity is Severity.WARNING
    assert (alert.reason, alert.slot, alert.rank, alert.node) == ("RankKilled", 1, 1, "node1")
    assert (alert.attempt, alert.restarts, alert.step, alert.lost_steps) == (2, 1, 17, None)
    assert "SIGKILL" in alert.message


def recovering(**fields: Any) -> JobStatus:
    base: dict[str, Any] = {
        "state": State.RESTARTING,
        "attempt": 2,
        "reason": "Restoring",
        "restored": CheckpointRef(step=10, attempt=1),
        "failure_history": LEDGER,
        "highest_step": 17,
        "restarts": RestartCounts(total=1, software=1),
    }
    failing = planner.plan(of(status(highest_step=17), reports={0: trains(0), 1: KILLED})).status.last_failure
    assert failing is not None
    base["last_failure"] = failing.model_copy(update={"at": "2026-11-30T11:59:52Z"})
    return status(**(base | fields))


def test_recovery_alert_has_duration_and_lost_steps() -> None:
    (alert,) = told(of(recovering(), reports={0: trains(0, 2, step=11), 1: trains(1, 2, step=11)}))
    assert kinds([alert]) == [("Recovered", False)] and alert.severity is Severity.INFO
    assert (alert.seconds, alert.step, alert.checkpoint_step, alert.lost_steps) == (8, 17, 10, 7)
    assert (alert.reason, alert.slot) == ("RankKilled", 1)


def test_restart_alert_resolves_on_recovery_or_job_failure() -> None:
    trains_again = of(recovering(), reports={0: trains(0, 2, step=11), 1: trains(1, 2, step=11)})
    assert kinds(noted(trains_again)) == [("Recovered", False), ("Restarting", True)]
    over = recovering(state=State.FAILED, reason="DeadlineExceeded", completion_time="2026-11-30T12:00:00Z")
    assert kinds(noted(trains_again, over)) == [("Restarting", True), ("Failed", False)]


def test_recovery_is_reported_once() -> None:
    reports = {0: trains(0, 2, step=11), 1: trains(1, 2, step=11)}
    after = planner.plan(of(recovering(), reports=reports)).status
    assert told(of(after, reports={0: trains(0, 2, step=12), 1: trains(1, 2, step=12)})) == []


def test_recovery_cost_includes_failed_recoveries() -> None:
    """The next attempt died before its first step, ten minutes later."""
    first = LEDGER[0].model_copy(update={"step": 1000, "attempt": 1, "failed_at": "2026-11-30T11:50:00.000Z"})
    second = first.model_copy(update={"step": 500, "attempt": 2, "failed_at": "2026-11-30T11:59:55.000Z"})
    failure = Failure(reason="RankKilled", message="", at="2026-11-30T11:59:55Z", attempt=2)
    before = status(
        attempt=3, failure_history=(first, second), last_failure=failure, restored=CheckpointRef(step=500, attempt=1)
    )
    done = second.model_copy(update={"recovered": True})
    after = before.model_copy(
        update={"failure_history": (first, done), "last_failure": failure.model_copy(update={"recovered_seconds": 5})}
    )
    (alert,) = told(of(before), after)
    assert (kinds([alert]), alert.lost_steps, alert.seconds) == ([("Recovered", False)], 500, 600)


def test_restart_from_step_zero_reports_lost_steps() -> None:
    before = restarting(2, 1, failure_history=LEDGER, highest_step=17)
    (alert,) = told(of(before, reports={0: quiet(0, 2), 1: quiet(1, 2)}))
    assert kinds([alert]) == [("NoCheckpointYet", False)] and alert.lost_steps == 17


def test_custom_script_alerts_have_no_steps() -> None:
    script = job(status(), command=["python", "x.py"])
    killed = ended(1, -9)
    (alert,) = told(world(script, PODS, {0: trains(0), 1: killed}))
    assert kinds([alert]) == [("Restarting", False)] and alert.step is None and alert.lost_steps is None
    again = world(job(restarting(2, 1), command=["python", "x.py"]), PODS, {0: quiet(0, 2), 1: quiet(1, 2)})
    assert planner.plan(again).reason is Reason.SCRIPT_STARTED and told(again) == []


def test_without_watchdog_a_failure_ends_the_job() -> None:
    before = of(
        status(highest_step=17, last_committed=committed(10)), reports={0: trains(0), 1: KILLED}, watchdog=False
    )
    (alert,) = told(before)
    assert kinds([alert]) == [("Failed", False)] and alert.severity is Severity.CRITICAL
    assert (alert.reason, alert.rank, alert.seconds, alert.lost_steps) == ("WatchdogOff", 1, 300, 7)


def test_failed_alert_omits_location_of_earlier_failure() -> None:
    policy = {"activeDeadlineSeconds": 60}
    before = of(
        recovering(state=State.RUNNING, reason="Training"), reports={0: trains(0, 2), 1: trains(1, 2)}, runPolicy=policy
    )
    (alert,) = told(before)
    assert (alert.reason, alert.slot, alert.node) == ("DeadlineExceeded", None, None)


def test_lost_steps_are_unknown_when_checkpoints_are_lost() -> None:
    gone = restarting(last_committed=committed(4990), highest_step=5000)
    (alert,) = told(of(gone, reports={0: quiet(0, 2, run=run_state(2, manifests=())), 1: quiet(1, 2)}))
    assert (alert.reason, alert.step, alert.lost_steps) == ("CheckpointsLost", 5000, None)


def test_completion_is_reported_once() -> None:
    done = {slot: ended(slot, 0, step=100, uploads_done=True) for slot in (0, 1)}
    before = status(highest_step=100, last_committed=committed(100))
    (alert,) = told(of(before, reports=done))
    assert kinds([alert]) == [("Complete", False)] and (alert.step, alert.seconds) == (100, 300)
    after = planner.plan(of(before, reports=done)).status
    assert told(of(after, reports=done)) == []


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
    waiting = of(before, (pod(0), pod(1, **fields)))
    (alert,) = told(waiting)
    assert kinds([alert]) == [("Waiting", False)] and alert.reason == reason
    after = planner.plan(waiting).status
    assert is_waiting(after) and told(of(after, (pod(0), pod(1, **fields)))) == [], "the alert is not repeated"
    assert not is_waiting(before)


def test_replaced_pod_raises_restarting_instead_of_waiting() -> None:
    alerts = told(of(status(), (pod(0), pod(1, phase="Failed")), {0: trains(0)}))
    assert kinds(alerts) == [("Restarting", False)] and alerts[0].reason == "PodFailed"


def test_waiting_for_healthy_gpu_is_reported_after_restart() -> None:
    """The restart and the subsequent wait both have the reason GpuFault."""

    def checked(persisted: JobStatus, *faults: GpuFault) -> World:
        return of(persisted, reports={0: quiet(0, 2), 1: quiet(1, 2, gpu_faults=faults)})

    failed = of(status(), reports={0: trains(0), 1: ended(1, 1, gpu_faults=(GpuFault(gpu=3, recovery=1),))})
    assert ("Waiting", False) not in kinds(told(failed))
    restarts = planner.plan(failed).status.model_copy(update={"conditions": ()})
    waiting = checked(restarts, GpuFault(gpu=3, recovery=1))
    assert kinds(told(waiting)) == [("Waiting", False), ("GpuFault", False)]
    assert ("Waiting", True) in kinds(told(checked(planner.plan(waiting).status)))
    assert ("Waiting", True) not in kinds(told(checked(restarts))), "no Waiting alert was firing"


def test_upload_failure_fires_and_resolves() -> None:
    stale = UploadState(failing_seconds=90, message="503 SlowDown")
    before = of(
        status(highest_step=17, last_committed=committed(10)), reports={0: trains(0, upload=stale), 1: trains(1)}
    )
    (alert,) = told(before)
    assert kinds([alert]) == [("CheckpointStale", False)] and "503 SlowDown" in alert.message and alert.lost_steps == 7
    after = planner.plan(before).status
    ends = told(of(after, (), runPolicy={"suspend": True}))
    assert ends == [], "removing the pods does not prove that uploads work"
    alerts = told(of(after, reports={0: trains(0), 1: trains(1)}))
    assert kinds(alerts) == [("CheckpointStale", True)] and alerts[0].severity is Severity.INFO


def test_blocked_restore_is_not_reported_as_upload_failure() -> None:
    """A CheckpointStale alert would wrongly claim that training continues."""

    def at(seconds: float) -> World:
        waits = RestoreWait(seconds=seconds, message="checkpoint 10.a1 is waited for: buffers are being read")
        restores = report(1, 2, AgentState.RESTORING, restore_wait=waits)
        return of(status(State.RESTARTING, 2, reason="Restoring"), reports={0: trains(0, 2), 1: restores})

    assert told(at(50.0)) == []
    (alert,) = told(at(70.0))
    assert (kinds([alert]), alert.reason) == ([("Waiting", False)], "WaitingForCheckpoint")
    assert alert.message.startswith(
        "no rank trains yet: checkpoint 10.a1 is waited for: buffers are being read (slot 1, "
    )
    after = planner.plan(at(70.0)).status
    assert planner.plan(of(after, reports={0: trains(0, 2), 1: trains(1, 2)})).reason is Reason.TRAINING


def test_uploads_slower_than_checkpoint_interval_raise_alert() -> None:
    """Checkpoints are due at steps 100 and 200, and neither has been uploaded by step 200."""

    def at(step: int, waiting_seconds: float) -> list[tuple[str, bool]]:
        before = status(highest_step=step, step=step)
        slow = trains(0, step=step, upload=UploadState(pending=1, waiting_seconds=waiting_seconds))
        return kinds(told(of(before, reports={0: slow, 1: trains(1, step=step)})))

    assert at(199, 90.0) == at(200, 30.0) == []
    assert at(200, 90.0) == [("CheckpointStale", False)]


def test_persistently_slow_uploads_are_reported_once() -> None:
    """A checkpoint that arrives late does not resolve the alert for slow uploads."""

    def at(persisted: JobStatus, committed_step: int, waiting_seconds: float, steps_per_second: float = 1.0) -> World:
        upload = UploadState(committed=checkpoint(committed_step), pending=1, waiting_seconds=waiting_seconds)
        before = persisted.model_copy(update={"step": 900, "highest_step": 900})
        metrics = Metrics(step=900, steps_per_second=steps_per_second)
        return of(before, reports={0: trains(0, step=900, upload=upload, metrics=metrics), 1: trains(1, step=900)})

    slow = at(status(), 500, 90.0)
    assert kinds(told(slow)) == [("CheckpointStale", False)]
    assert told(at(planner.plan(slow).status, 700, 1.0)) == []
    assert kinds(told(at(planner.plan(slow).status, 801, 1.0))) == [("CheckpointStale", True)]
    assert kinds(told(at(planner.plan(slow).status, 700, 1.0, 100.0))) == [("CheckpointStale", True)], "2 s behind"


def test_alert_step_excludes_rolled_back_steps() -> None:
    account = Goodput(
        since="2026-11-30T09:00:00Z",
        attempt=2,
        marks=(ProgressMark(step=3013, elapsed_milliseconds=0, productive_milliseconds=0),),
    )
    went_back = status(highest_step=5000, last_committed=committed(3000), goodput=account)
    short = trains(0, step=3013, resource_pressure=("has 1 MiB of memory left",))
    (alert,) = told(of(went_back, reports={0: short, 1: trains(1, step=3013)}))
    assert (alert.step, alert.lost_steps) == (3013, 13)


def test_change_from_slow_to_failing_uploads_is_reported() -> None:
    def uploads(persisted: JobStatus, **fields: Any) -> World:
        upload = UploadState(pending=1, **fields)
        return of(persisted, reports={slot: trains(slot, step=900, upload=upload) for slot in (0, 1)})

    slow = planner.plan(uploads(status(highest_step=900, step=900), waiting_seconds=100.0)).status
    before = replace(
        uploads(slow, waiting_seconds=400.0, failing_seconds=300.0, message="AccessDenied: the key was revoked"),
        now=NOW + timedelta(seconds=300),
    )
    (alert,) = told(before)
    assert kinds([alert]) == [("CheckpointStale", False)] and "AccessDenied" in alert.message
    after = planner.plan(before).status
    (stale,) = (one for one in after.conditions if one.type == "CheckpointStale")
    assert (stale.reason, stale.last_transition_time) == ("UploadsFailing", "2026-11-30T12:00:00Z")
    assert told(uploads(after, waiting_seconds=500.0)) == [], "still stale"


def test_unschedulable_spare_is_reported_after_a_minute() -> None:
    def at(age_seconds: int) -> list[tuple[str, bool]]:
        made = NOW - timedelta(seconds=age_seconds)
        spare = pod(SPARE, 9, phase="Pending", node=None, unschedulable="0/2 nodes are available", created_at=made)
        return kinds(told(of(status(), (*PODS, spare), {0: trains(0), 1: trains(1)}, watchdog={"spares": 1})))

    assert (at(59), at(61)) == ([], [("SpareNotReady", False)])


def hung(seconds: float = 700) -> dict[int, Report]:
    stands = [RankState(rank=slot, phase=Phase.STEP, step=17, stalled_seconds=seconds) for slot in (0, 1)]
    return {rank.rank: report(rank.rank, 1, AgentState.RUNNING, ranks=(rank,)) for rank in stands}


def test_stall_fires_and_resolves() -> None:
    asks = of(status(highest_step=17), reports=hung())
    assert not told(asks), "diagnostics are still being collected"
    before = replace(of(planner.plan(asks).status, reports=hung(711)), now=NOW + timedelta(seconds=11))
    (alert,) = told(before)
    assert kinds([alert]) == [("Stalled", False)] and "no rank has moved" in alert.message
    after = planner.plan(before).status
    assert kinds(told(of(after, reports={0: trains(0), 1: trains(1)}))) == [("Stalled", True)]
    assert kinds(told(of(after, reports={0: trains(0), 1: KILLED}))) == [("Restarting", False)], (
        "a restart does not resolve it"
    )


def test_hang_without_watchdog_is_reported_once_with_diagnostics() -> None:
    def stands(persisted: JobStatus, seconds: float, *places: str) -> World:
        kept = [
            Diagnostics(attempt=1, request_id=1, stacks=(Stack(rank=slot, frames=("x.py:3 loop",)),), uri=place)
            for slot, place in enumerate(places)
        ]
        reports = {
            slot: changed(one, diagnostics=kept[slot] if slot < len(kept) else None)
            for slot, one in hung(700 + seconds).items()
        }
        return replace(of(persisted, reports=reports, watchdog=False), now=NOW + timedelta(seconds=seconds))

    asked = planner.plan(stands(status(highest_step=17), 0)).status
    open_ = stands(asked, 11)
    (alert,) = told(open_)
    assert "it counts as a hang after" in alert.message
    uploaded = planner.plan(stands(planner.plan(open_).status, 15, "", "s3://b/slot-1.json"))
    (event,) = (one for one in uploaded.actions if isinstance(one, EmitEvent))
    assert event.message == "what was kept of the standstill of attempt 1 lies in s3://b/slot-1.json"
    settled = stands(uploaded.status, 9999)
    (alert,) = told(settled)
    assert kinds([alert]) == [("Stalled", False)] and "the watchdog is off, nothing is restarted" in alert.message
    assert (alert.slot, alert.diagnostics_uri) == (None, "s3://b/slot-1.json")
    after = planner.plan(settled)
    assert [one.diagnostics_uri for one in after.status.conditions if one.type == "Stalled"] == ["s3://b/slot-1.json"]
    assert told(stands(after.status, 10005)) == []


def test_hang_restart_raises_only_restarting() -> None:
    stalled = planner.plan(of(status(highest_step=17), reports=hung())).status
    later = replace(of(stalled, reports=hung(9999)), now=NOW + timedelta(seconds=60))
    alerts = told(later)
    assert kinds(alerts) == [("Restarting", False)] and alerts[0].reason == "Hang"


def printed(persisted: JobStatus, *lines: tuple[LogObservation, ...]) -> World:
    """Build a world with two Notify log rules and the given matches for each slot."""
    rules = [{"name": name, "pattern": "x", "action": "Notify"} for name in ("slow-disk", "loss-nan")]
    found = of(persisted, reports={slot: trains(slot, log=log) for slot, log in enumerate(lines)})
    return replace(found, job=replace(found.job, spec=spec(watchdog={"logRules": rules})))


def line(name: str, text: str, rank: int = 0, seconds_ago: float = 1.0) -> LogObservation:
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
    slow = line("slow-disk", "read took 40 s")
    before = printed(status(highest_step=17), (slow,), ())
    (alert,) = told(before)
    assert kinds([alert]) == [("LogRuleTriggered", False)] and "slow-disk looks for: read took 40 s" in alert.message
    assert (alert.slot, alert.rank, alert.node) == (0, 0, "node0")
    after = planner.plan(before).status
    assert told(printed(after, (slow,), ())) == [] and told(printed(after, (), ())) == []

    both = printed(after, (slow,), (line("loss-nan", "loss is nan", rank=1),))
    (alert,) = told(both)
    assert "loss-nan looks for: loss is nan" in alert.message and alert.slot is None, "the old location is omitted"
    after = planner.plan(both).status
    assert told(printed(after, (), (line("loss-nan", "loss is nan", rank=1),))) == [], (
        "a removed finding raises no alert"
    )


def test_simultaneous_matches_on_two_ranks_are_reported_once() -> None:
    """Jitter between agent reports can change which rank appears to have matched first."""

    def nan(first: float, second: float, persisted: JobStatus) -> World:
        lines = (line("loss-nan", "loss is nan", rank, ago) for rank, ago in enumerate((first, second)))
        return printed(persisted, *((one,) for one in lines))

    before = nan(1.0, 1.1, status(highest_step=17))
    (alert,) = told(before)
    assert alert.rank == 1
    assert told(nan(6.1, 6.0, planner.plan(before).status)) == []


def test_second_gpu_fault_is_reported_and_not_repeated_after_operator_restart() -> None:
    worn, lost = (GpuFault(gpu=3, recovery=4),), (GpuFault(gpu=0, xid=79),)
    first = planner.plan(of(status(highest_step=17), reports={0: trains(0, gpu_faults=worn), 1: trains(1)})).status
    reports = {0: trains(0, gpu_faults=worn), 1: trains(1, gpu_faults=lost)}
    (alert,) = told(of(first, reports=reports))
    assert "it has fallen off the bus" in alert.message and alert.node is None
    second = planner.plan(of(first, reports=reports)).status
    hears_one = replace(of(second, reports={0: reports[0]}), hub_started_seconds_ago=2.0)
    assert told(hears_one) == [] and told(of(planner.plan(hears_one).status, reports=reports)) == []


def test_gpu_fault_and_straggler_alerts_have_a_location() -> None:
    """The command suggested in these alerts needs the node name."""
    slow = SlowRank(rank=1, since="2026-11-30T11:58:00Z", percent=180, sustained=True)
    broken = trains(1, gpu_faults=(GpuFault(gpu=3, xid=95),))
    alerts = told(of(status(highest_step=17, slow_rank=slow), reports={0: trains(0), 1: broken}))
    places = {str(alert.kind): (alert.slot, alert.rank, alert.node) for alert in alerts}
    assert places == {"GpuFault": (1, None, "node1"), "SlowRank": (1, 1, "node1")}


def test_restart_resolves_straggler_alert_quietly() -> None:
    slow = SlowRank(rank=1, since="2026-11-30T11:58:00Z", percent=180, sustained=True)
    before = planner.plan(of(status(highest_step=17, slow_rank=slow), reports={0: trains(0), 1: trains(1)})).status
    now, heard = planner.plan(of(before, reports={0: KILLED, 1: trains(1)})).status, []
    for _ in range(3):
        ends = of(now, reports={0: quiet(0, 2), 1: quiet(1, 2)})
        heard += [alert for alert in noted(ends) if alert.kind == "SlowRank"]
        now = planner.plan(ends).status
    assert [(alert.resolved, alert.quiet) for alert in heard] == [(True, True)]


def unheard(persisted: JobStatus, attempt: int = 1) -> World:
    """Build a world in which the agent in slot 1 has sent no heartbeat for over a minute."""
    pods = tuple(pod(slot, running_since=NOW - timedelta(hours=1)) for slot in (0, 1))
    return silent(of(persisted, pods, {slot: trains(slot, attempt) for slot in (0, 1)}), 1, 61.0)


def test_unreachable_agent_fires_and_resolves() -> None:
    before = unheard(status(highest_step=17))
    (alert,) = told(before)
    assert kinds([alert]) == [("AgentUnreachable", False)] and (alert.slot, alert.node) == (1, "node1")
    after = planner.plan(before).status
    assert told(unheard(after)) == []
    heard = of(after, reports={0: trains(0), 1: trains(1)})
    assert kinds(told(heard)) == [("AgentUnreachable", True)]
    assert kinds(told(of(after, reports={0: trains(0), 1: KILLED}))) == [("Restarting", False)], "another attempt"


def test_network_partition_fires_and_resolves() -> None:
    def asked_in_vain(persisted: JobStatus, seconds: float) -> World:
        first = trains(0, peers=(PeerHealth(incarnation=1, unreachable_seconds=seconds),))
        second = trains(1, peers=(PeerHealth(incarnation=0, unreachable_seconds=seconds),))
        return of(persisted, reports={0: first, 1: second})

    before = asked_in_vain(status(), 61.0)
    assert kinds(told(before)) == [("NetworkPartition", False)]
    after = planner.plan(before).status
    assert told(asked_in_vain(after, 62.0)) == []
    assert kinds(told(asked_in_vain(after, 0.5))) == [("NetworkPartition", True)]


def test_completion_and_suspension_resolve_alerts_quietly() -> None:
    short = ("has 1 MiB of memory left",)
    before = of(status(highest_step=17), reports={0: trains(0, resource_pressure=short), 1: trains(1)})
    assert kinds(told(before)) == [("ResourcePressure", False)]
    after = planner.plan(before).status
    assert kinds(told(of(after, reports={0: trains(0), 1: trains(1)}))) == [("ResourcePressure", True)]
    done = {slot: ended(slot, 0, step=100, uploads_done=True) for slot in (0, 1)}
    complete = of(after.model_copy(update={"last_committed": committed(100)}), reports=done)
    assert kinds(told(complete)) == [("Complete", False)]
    assert kinds(noted(complete)) == [("ResourcePressure", True), ("Complete", False)]
    suspended = planner.plan(of(after, reports={0: trains(0), 1: trains(1)}, runPolicy={"suspend": True})).status
    assert kinds(noted(of(after), suspended)) == [("ResourcePressure", True)] and not told(of(after), suspended)


@pytest.mark.parametrize(
    ("persisted", "policy", "open_kinds"),
    [
        (status(), {}, []),
        (status(conditions=(STALE,)), {}, ["CheckpointStale"]),
        (status(State.PENDING, reason="Unschedulable"), {}, ["Waiting"]),
        (status(State.FAILED, reason="WatchdogOff"), {}, ["Failed"]),
        (status(State.FAILED, reason="WatchdogOff"), {"ttlSecondsAfterFinished": 0}, []),
    ],
)
def test_job_deletion_resolves_open_alerts(persisted: JobStatus, policy: dict[str, int], open_kinds: list[str]) -> None:
    ends = list(resolve_open_alerts(job(persisted, runPolicy=policy), NOW))
    assert [str(alert.kind) for alert in ends] == open_kinds
    assert all(alert.resolved and alert.quiet for alert in ends)


def test_merged_status_changes_raise_all_alerts() -> None:
    """If the response to a status write is lost, the dispatcher observes two changes as one."""
    healthy = of(status(highest_step=17), reports={0: trains(0), 1: KILLED})
    failing = planner.plan(healthy).status
    stale = failing.model_copy(update={"conditions": (STALE,)})
    assert kinds(told(healthy, stale)) == [("Restarting", False), ("CheckpointStale", False)]


def test_reasons_that_need_intervention_have_a_remediation() -> None:
    assert set(REMEDIATIONS) >= NEEDS_INTERVENTION and Reason.WAITING_FOR_PODS not in NEEDS_INTERVENTION
