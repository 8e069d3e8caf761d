"""Tests that each warning is reported once and is cleared when its cause is resolved."""

from dataclasses import replace
from datetime import timedelta

import pytest

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import Failure
from ciuic_api.wire.messages import Diagnostics, Metrics, PeerHealth, RankWarning, UploadState
from ciuic_operator import planner
from ciuic_operator.core.model import EmitEvent, Plan, World
from tests.support.builders import NOW, PODS, JobStatus, State, job, pod, quiet, restarting, spec, status, trains, world
from tests.unit.operator.planner_cases.fixtures import ledger, silent


def situation(persisted: JobStatus, *named: str, known: tuple[str, ...] = ("oncall",)) -> World:
    one = job(persisted, alerts=[{"receiver": name} for name in named] or None)
    return world(one, PODS, {0: trains(0), 1: trains(1)}, receivers=frozenset(known))


def said(plan: Plan) -> tuple[str, str] | None:
    found = [c for c in plan.status.conditions if c.type == "UnknownReceiver"]
    return (found[0].status, found[0].message) if found else None


def events(plan: Plan) -> list[str]:
    return [a.message for a in plan.actions if isinstance(a, EmitEvent) and a.reason is Reason.UNKNOWN_RECEIVER]


@pytest.mark.parametrize("named", [(), ("oncall",)])
def test_known_receivers_cause_no_warning(named: tuple[str, ...]) -> None:
    plan = planner.plan(situation(status(), *named))
    assert said(plan) is None and events(plan) == []


def test_unknown_receiver_warns_without_stopping_training() -> None:
    plan = planner.plan(situation(status(), "oncall", "oncal"))
    held = said(plan)
    assert held is not None and held[0] == "True"
    assert "names oncal, but namespace team may use only these receivers: oncall." in held[1]
    assert events(plan) == [held[1]]
    assert plan.status.state is State.RUNNING and plan.reason is Reason.TRAINING and plan.directives


def test_warning_event_is_repeated_only_when_its_message_changes() -> None:
    first = planner.plan(situation(status(), "a"))
    again = planner.plan(situation(first.status, "a"))
    assert events(again) == [] and said(again) == said(first)
    other = planner.plan(replace(situation(again.status, "b"), now=NOW + timedelta(minutes=1)))
    assert len(events(other)) == 1 and "names b," in (said(other) or ("", ""))[1]
    right = planner.plan(situation(other.status, "oncall"))
    assert said(right) == ("False", "") and events(right) == []


def test_finished_job_still_gets_warnings() -> None:
    ended = status(State.COMPLETE, reason="Completed", completion_time="2026-11-30T11:59:59Z")
    assert events(planner.plan(situation(ended, "a")))


def test_resource_pressure_is_reported_once() -> None:
    def after(persisted: JobStatus, *short: str) -> tuple[Plan, tuple[str, str]]:
        reports = {0: trains(0), 1: trains(1, resource_pressure=short)}
        plan = planner.plan(world(job(persisted), PODS, reports))
        (held,) = (c for c in plan.status.conditions if c.type == "ResourcePressure")
        return plan, (held.status, held.message)

    first, told = after(status(), "has 1 MiB left in /out; make room")
    assert told == ("True", "Pod tiny-1-1 (node node1) has 1 MiB left in /out; make room.")
    assert [a.reason for a in first.actions if isinstance(a, EmitEvent)] == [Reason.RESOURCE_PRESSURE]
    assert first.reason is Reason.TRAINING
    again, _ = after(first.status, "has 1 MiB left in /out; make room")
    assert again.actions == ()
    assert after(again.status)[1] == ("False", "")


def test_diagnostics_uri_is_reported_once() -> None:
    """Agents upload diagnostics while the ranks are already restarting."""
    failure = Failure(reason="Hang", message="", attempt=1, at="2026-11-30T11:59:00Z")
    kept = Diagnostics(attempt=1, request_id=1, uri="s3://b/runs/tiny/evidence/a1/slot-00001-1.json")
    failed = status(last_failure=failure, failure_history=ledger(17, reason="Hang"), diagnostics_request_id=1)
    situation = world(job(failed), PODS, {0: trains(0), 1: trains(1, diagnostics=kept)})
    first = planner.plan(situation)
    (event,) = first.actions
    assert isinstance(event, EmitEvent) and event.reason is Reason.HANG and kept.uri in event.message
    assert planner.plan(situation.with_status(first.status)).actions == ()
    crashed = failed.model_copy(update={"last_failure": failure.model_copy(update={"reason": "RankKilled"})})
    assert not planner.plan(situation.with_status(crashed)).actions, "the diagnostics belong to an earlier stall"


def test_diagnostics_of_the_suspect_slot_are_preferred() -> None:
    """The suspect slot may upload last, or may disappear afterward."""
    failure = Failure(reason="Hang", message="", slot=1, attempt=1, at="2026-11-30T11:59:00Z")
    places = [f"s3://b/runs/tiny/evidence/a1/slot-0000{slot}-1.json" for slot in (0, 1)]
    kept = [Diagnostics(attempt=1, request_id=1, uri=place) for place in places]

    def known(persisted: JobStatus, *evidence: Diagnostics | None) -> JobStatus:
        reports = {slot: trains(slot, diagnostics=one) for slot, one in enumerate(evidence)}
        return planner.plan(world(job(persisted), PODS, reports)).status

    failed = status(last_failure=failure, failure_history=ledger(17, reason="Hang"), diagnostics_request_id=1)
    for evidence, place in ((kept, places[1]), ((kept[0], None), places[0])):
        found = known(failed, *evidence).last_failure
        assert found is not None and found.diagnostics_uri == place
    late = known(known(failed, kept[0], None), *kept)
    assert late.last_failure is not None and late.last_failure.diagnostics_uri == places[1]
    gone = known(late, kept[0], None)
    assert gone.last_failure is not None and gone.last_failure.diagnostics_uri == places[1]


def test_operator_mismatch_is_reported_until_the_pods_are_replaced() -> None:
    there = tuple(pod(slot, hub="wss://there:8443/v1/agent#1") for slot in (0, 1))
    situation = world(job(status()), there, {}, hub="wss://here:8443/v1/agent#2")
    first = planner.plan(situation)
    (condition,) = (c for c in first.status.conditions if c.type == "OperatorMismatch" and c.status == "True")
    assert "tiny-0-0, tiny-1-1 are bound to another installation" in condition.message
    assert "wss://there:8443/v1/agent." in condition.message
    assert [a.reason for a in first.actions if isinstance(a, EmitEvent)] == [Reason.OPERATOR_MISMATCH]
    assert planner.plan(situation.with_status(first.status)).actions == ()
    here = world(job(first.status), PODS, {0: trains(0), 1: trains(1)})
    assert "OperatorMismatch" not in {c.type for c in planner.plan(here).status.conditions if c.status == "True"}


def unheard(persisted: JobStatus, seconds: float, *slots: int) -> Plan:
    """Plan a running job in which the agents of `slots` have been disconnected for `seconds`."""
    pods = tuple(pod(slot, running_since=NOW - timedelta(hours=1)) for slot in (0, 1))
    situation = world(job(persisted), pods, {0: trains(0), 1: trains(1)})
    for slot in slots:
        situation = silent(situation, slot, seconds)
    return planner.plan(situation)


def test_unreachable_agent_is_reported_once_and_not_counted_as_training() -> None:
    assert condition(unheard(status(), 59.0, 1), "AgentUnreachable") is None
    first = unheard(status(), 61.0, 1)
    ((reason, message),) = emitted(first)
    assert reason is Reason.AGENT_UNREACHABLE and "pod tiny-1-1 (node node1) for more" in message
    assert "hangs cannot be detected" in message and condition(first, "AgentUnreachable") == ("True", message)
    assert (first.reason, first.status.attempt) == (Reason.TRAINING, 1)
    assert first.message == "1 of 2 ranks are known to be training (attempt 1)."
    assert emitted(unheard(first.status, 600.0, 1)) == []
    assert "tiny-0-0 (node node0) and others" in emitted(unheard(status(), 61.0, 0, 1))[0][1]
    over = status(State.FAILED, reason="CrashLoop", completion_time="2026-11-30T11:59:59Z")
    assert condition(unheard(over, 61.0, 1), "AgentUnreachable") is None
    pods = tuple(pod(slot, running_since=NOW - timedelta(hours=1)) for slot in (0, 1))
    since = planner.plan(world(job(first.status), pods, {0: trains(0)}, hub_started_seconds_ago=20.0))
    assert condition(since, "AgentUnreachable") == ("True", message), "a new operator does not know yet"
    again = unheard(first.status, 0.0)
    assert (
        condition(again, "AgentUnreachable") == ("False", "")
        and again.message == "All 2 ranks are training (attempt 1)."
    )


def after_remarks(persisted: JobStatus, *remarks: RankWarning, step: int = 17, skipped: int = 0) -> Plan:
    """Plan a job whose rank 0 reports the given warnings."""
    first = trains(0, step=step, warnings=remarks, metrics=Metrics(step=step, skipped_steps=skipped))
    return planner.plan(world(job(persisted), PODS, {0: first, 1: trains(1, step=step)}))


def condition(plan: Plan, kind: str) -> tuple[str, str] | None:
    return next(((one.status, one.message) for one in plan.status.conditions if one.type == kind), None)


def emitted(plan: Plan) -> list[tuple[Reason, str]]:
    return [(one.reason, one.message) for one in plan.actions if isinstance(one, EmitEvent)]


@pytest.mark.parametrize("reason", ["StepSkipped", "LearningRateLowered"])
def test_guard_warnings_last_128_steps(reason: str) -> None:
    remark = RankWarning(reason=reason, message="Step 17: the loss is nan.", step=17)
    first = after_remarks(status(), remark, skipped=1)
    assert condition(first, "StepsSkipped") == ("True", remark.message)
    assert emitted(first) == [(Reason.STEPS_SKIPPED, remark.message)]
    assert first.status.skipped_steps == 1
    assert first.status.state is State.RUNNING and first.reason is Reason.TRAINING
    again = after_remarks(first.status, remark, step=17 + 128, skipped=1)
    assert condition(again, "StepsSkipped") == ("True", remark.message) and emitted(again) == []
    later = after_remarks(again.status, remark, step=17 + 129, skipped=1)
    assert condition(later, "StepsSkipped") == ("False", "") and emitted(later) == []
    assert later.status.skipped_steps == 1, "the counter is not reset"


def test_precision_warning_lasts_until_an_attempt_trains_without_it() -> None:
    remark = RankWarning(reason="PrecisionUnavailable", message="The CPU does not support fp8.")
    first = after_remarks(status(), remark)
    assert condition(first, "PrecisionUnavailable") == ("True", remark.message)
    assert condition(first, "StepsSkipped") is None
    assert emitted(first) == [(Reason.PRECISION_UNAVAILABLE, remark.message)]
    much_later = after_remarks(first.status, remark, step=100_000)
    assert condition(much_later, "PrecisionUnavailable") == ("True", remark.message) and emitted(much_later) == []
    conditions = much_later.status.conditions
    starts = planner.plan(world(job(restarting(conditions=conditions)), PODS, {0: quiet(0, 2), 1: quiet(1, 2)}))
    assert condition(starts, "PrecisionUnavailable") == ("True", remark.message), "clearing it would repeat the event"
    trains_now = world(job(status(attempt=2, conditions=conditions)), PODS, {0: trains(0, 2), 1: trains(1, 2)})
    elsewhere = planner.plan(trains_now)
    assert condition(elsewhere, "PrecisionUnavailable") == ("False", "")


def test_long_warning_is_truncated_and_reported_once() -> None:
    """An oversized message would make the API server reject the whole status."""

    def after(persisted: JobStatus) -> Plan:
        return planner.plan(world(job(persisted), PODS, {0: trains(0), 1: trains(1, resource_pressure=("x" * 5000,))}))

    first = after(status())
    assert JobStatus.model_validate(first.status.to_json()) == first.status
    assert len(first.actions) == 1 and after(first.status).actions == ()


def test_upload_failure_in_one_pod_names_that_pod() -> None:
    pods = tuple(pod(slot) for slot in range(4))
    upload = UploadState(pending=1, failing_seconds=400.0, message="name resolution")
    reports = {slot: trains(slot, upload=upload if slot == 2 else UploadState()) for slot in range(4)}
    first = planner.plan(world(job(status(), nodes=4), pods, reports))
    found = condition(first, "CheckpointStale")
    assert found is not None and "in 1 of 4 pods (slot 2, pod tiny-2-2, node node2) for 400 s: name" in found[1]


def test_changing_scheduler_counts_do_not_repeat_the_spare_warning() -> None:
    persisted, events = status(), 0
    for nodes in (7, 8, 9):
        why = f"0/120 nodes are available: {nodes} Insufficient memory"
        spare = pod(SPARE, 2, phase="Pending", node=None, created_at=NOW - timedelta(seconds=700), unschedulable=why)
        one = replace(job(persisted), spec=spec(watchdog={"spares": 1}))
        found = world(one, (*PODS, spare), {0: trains(0), 1: trains(1)})
        plan = planner.plan(found)
        events += sum(reason is Reason.SPARE_NOT_READY for reason, _ in emitted(plan))
        persisted = plan.status
    assert events == 1


def apart(persisted: JobStatus, *seconds: float) -> World:
    """Build a world in which each slot has been unable to reach the next one for the given time."""
    nodes = len(seconds)
    seen = {
        slot: trains(slot, peers=(PeerHealth(incarnation=(slot + 1) % nodes, unreachable_seconds=silent_seconds),))
        for slot, silent_seconds in enumerate(seconds)
    }
    return world(job(persisted, nodes=nodes), tuple(map(pod, range(nodes))), seen)


def test_network_partition_is_reported_before_the_hang_timeout() -> None:
    assert condition(planner.plan(apart(status(), 59.0, 59.0)), "NetworkPartition") is None
    first = planner.plan(apart(status(), 61.0, 61.0))
    told = condition(first, "NetworkPartition")
    assert told is not None and told[0] == "True" and "tiny-0-0 (node node0) and tiny-1-1 (node node1)" in told[1]
    assert first.status.attempt == status().attempt, "the job is not restarted"
    assert condition(planner.plan(apart(first.status, 0.5, 0.5)), "NetworkPartition") == ("False", "")


def test_partition_warning_keeps_the_first_pair_of_pods() -> None:
    first = planner.plan(apart(status(), 0.0, 0.0, 61.0, 0.0))
    then = planner.plan(apart(first.status, 61.0, 61.0, 63.0, 61.0))
    assert condition(then, "NetworkPartition") == condition(first, "NetworkPartition")


def test_partition_is_not_reported_right_after_agents_reconnect() -> None:
    of = apart(status(), 90.0, 90.0)
    back = {uid: replace(agent, steady_seconds=1.0) for uid, agent in of.agents.items()}
    assert condition(planner.plan(replace(of, agents=back)), "NetworkPartition") is None
