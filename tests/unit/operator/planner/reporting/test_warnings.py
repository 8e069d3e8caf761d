"""Tests that each warning is reported once and is cleared when its cause is resolved."""

from dataclasses import replace
from datetime import timedelta

import pytest

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason, rank_warning
from ciuic_api.status.job import Failure, Revision
from ciuic_api.status.problems import JobWarning
from ciuic_api.wire.messages import (
    Diagnostics,
    EntryScript,
    Metrics,
    PeerHealth,
    PodWarning,
    UploadState,
    WarningReason,
)
from ciuic_operator import planner
from ciuic_operator.model.plan import EmitEvent, Plan
from ciuic_operator.model.status import update_status
from ciuic_operator.model.world import World
from tests.support.builders import (
    NOW,
    PODS,
    JobStatus,
    State,
    agent_warnings,
    get_warning_text,
    job,
    pod,
    quiesced_report,
    restarting,
    spec,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import disconnect_agent


def receiver_world(persisted: JobStatus, *named: str, known: tuple[str, ...] = ("oncall",)) -> World:
    item = job(persisted, alerts=[{"receiver": name} for name in named] or None)
    return world(item, PODS, {0: training_report(0), 1: training_report(1)}, receivers=frozenset(known))


def receiver_warning(plan: Plan) -> str:
    return get_warning_text(plan.status, "SpecIgnored")


def events(plan: Plan) -> list[str]:
    return [a.message for a in plan.actions if isinstance(a, EmitEvent) and a.reason is Reason.SPEC_IGNORED]


@pytest.mark.parametrize("named", [(), ("oncall",)])
def test_known_receivers_cause_no_warning(named: tuple[str, ...]) -> None:
    plan = planner.plan(receiver_world(status(), *named))
    assert not receiver_warning(plan) and events(plan) == []


def test_unknown_receiver_warns_without_stopping_training() -> None:
    plan = planner.plan(receiver_world(status(), "oncall", "oncal"))
    warning = receiver_warning(plan)
    assert "names oncal, but namespace team may use only these receivers: oncall." in warning
    assert events(plan) == [warning]
    assert plan.status.state is State.RUNNING and plan.reason is Reason.TRAINING and plan.directives


def test_warning_event_is_repeated_only_when_its_message_changes() -> None:
    first = planner.plan(receiver_world(status(), "a"))
    again = planner.plan(receiver_world(first.status, "a"))
    assert events(again) == [] and receiver_warning(again) == receiver_warning(first)
    other = planner.plan(replace(receiver_world(again.status, "b"), now=NOW + timedelta(minutes=1)))
    assert len(events(other)) == 1 and "names b," in receiver_warning(other)
    right = planner.plan(receiver_world(other.status, "oncall"))
    assert not receiver_warning(right) and events(right) == []


def test_pods_of_a_deleted_job_are_a_problem_only_after_a_deadline() -> None:
    base = world(job(), foreign_pods=("tiny-0-0",))
    waiting = planner.plan(base).status
    assert waiting.problem is None and not waiting.warnings
    late = planner.plan(
        replace(base.with_status(waiting), now=NOW + timedelta(minutes=11), server_uptime_seconds=660)
    ).status
    assert "deleted job" in get_warning_text(late, "WaitOverdue")


def test_finished_job_still_gets_warnings() -> None:
    ended = status(State.COMPLETE, reason="Completed", completion_time="2026-11-30T11:59:59Z")
    assert events(planner.plan(receiver_world(ended, "a")))


def test_lagging_replication_is_reported_until_it_recovers() -> None:
    current = status()
    for seconds, expected in ((30.0, False), (61.0, True), (0.0, False)):
        reports = {0: training_report(0), 1: training_report(1, replication_failing_seconds=seconds)}
        current = planner.plan(world(job(current), PODS, reports)).status
        assert bool(get_warning_text(current, "SnapshotsFailing")) == expected


def test_resource_pressure_is_reported_once() -> None:
    def after(persisted: JobStatus, *problems: str) -> tuple[Plan, str]:
        reports = {0: training_report(0), 1: training_report(1, warnings=agent_warnings("ResourcePressure", *problems))}
        plan = planner.plan(world(job(persisted), PODS, reports))
        return plan, get_warning_text(plan.status, "ResourcePressure")

    first, reported = after(status(), "has 1 MiB left in /out; make room")
    assert reported.startswith("A pod has 1 MiB left in /out; make room. Location: pod tiny-1-1, node node1.")
    assert [a.reason for a in first.actions if isinstance(a, EmitEvent)] == [Reason.RESOURCE_PRESSURE]
    assert first.reason is Reason.TRAINING
    again, _ = after(first.status, "has 1 MiB left in /out; make room")
    assert again.actions == ()
    assert after(again.status)[1] == ""


def test_diagnostics_uri_is_reported_once() -> None:
    """Agents upload diagnostics while the ranks are already restarting."""
    failure = Failure(reason="Hang", cause="", attempt=1, at="2026-11-30T11:59:00Z")
    uploaded = Diagnostics(attempt=1, request_id=1, uri="s3://b/runs/tiny/diagnostics/a1/slot-00001-1.json")
    failed = status(failure_history=(failure,), diagnostics_request_id=1)
    base = world(job(failed), PODS, {0: training_report(0), 1: training_report(1, diagnostics=uploaded)})
    first = planner.plan(base)
    (event,) = first.actions
    assert isinstance(event, EmitEvent) and event.reason is Reason.HANG and uploaded.uri in event.message
    assert planner.plan(base.with_status(first.status)).actions == ()
    crashed = failed.model_copy(update={"failure_history": (failure.model_copy(update={"reason": "RankKilled"}),)})
    assert not planner.plan(base.with_status(crashed)).actions, "the diagnostics belong to an earlier stall"


def test_diagnostics_of_the_suspect_slot_are_preferred() -> None:
    """The suspect slot may upload last, or may disappear afterward."""
    failure = Failure(reason="Hang", cause="", slot=1, attempt=1, at="2026-11-30T11:59:00Z")
    uris = [f"s3://b/runs/tiny/diagnostics/a1/slot-0000{slot}-1.json" for slot in (0, 1)]
    uploaded = [Diagnostics(attempt=1, request_id=1, uri=uri) for uri in uris]

    def known(persisted: JobStatus, *bundles: Diagnostics | None) -> JobStatus:
        reports = {slot: training_report(slot, diagnostics=item) for slot, item in enumerate(bundles)}
        return planner.plan(world(job(persisted), PODS, reports)).status

    failed = status(failure_history=(failure,), diagnostics_request_id=1)
    for bundles, uri in ((uploaded, uris[1]), ((uploaded[0], None), uris[0])):
        actual = known(failed, *bundles).last_failure
        assert actual is not None and actual.diagnostics_uri == uri
    late = known(known(failed, uploaded[0], None), *uploaded)
    assert late.last_failure is not None and late.last_failure.diagnostics_uri == uris[1]
    gone = known(late, uploaded[0], None)
    assert gone.last_failure is not None and gone.last_failure.diagnostics_uri == uris[1]


def test_operator_mismatch_is_reported_until_the_pods_are_replaced() -> None:
    mismatched = tuple(pod(slot, server_identity="wss://there:8443/v1/agent") for slot in (0, 1))
    base = world(job(status()), mismatched, {}, server_identity="wss://here:8443/v1/agent")
    first = planner.plan(base)
    (mismatch,) = first.status.warnings
    assert "tiny-0-0, tiny-1-1 are bound to another installation" in mismatch.cause
    assert "wss://there:8443/v1/agent." in mismatch.cause
    assert [a.reason for a in first.actions if isinstance(a, EmitEvent)] == [Reason.AGENT_UNREACHABLE]
    assert planner.plan(base.with_status(first.status)).actions == ()
    here = world(job(first.status), PODS, {0: training_report(0), 1: training_report(1)})
    assert not planner.plan(here).status.warnings


def plan_disconnected(persisted: JobStatus, seconds: float, *slots: int) -> Plan:
    """Plan a running job in which the agents of `slots` have been disconnected for `seconds`."""
    pods = tuple(pod(slot, running_since=NOW - timedelta(hours=1)) for slot in (0, 1))
    base = world(job(persisted), pods, {0: training_report(0), 1: training_report(1)})
    for slot in slots:
        base = disconnect_agent(base, slot, seconds)
    return planner.plan(base)


def test_unreachable_agent_is_reported_once_and_not_counted_as_training() -> None:
    assert get_cause(plan_disconnected(status(), 59.0, 1), "AgentUnreachable") is None
    first = plan_disconnected(status(), 61.0, 1)
    ((reason, message),) = emitted(first)
    assert reason is Reason.AGENT_UNREACHABLE and "Location: pod tiny-1-1, node node1." in message
    assert "hangs cannot be detected" in message and get_warning_text(first.status, "AgentUnreachable") == message
    assert (first.reason, first.status.attempt) == (Reason.TRAINING, 1)
    assert first.message == "1 of 2 ranks are known to be training (attempt 1)."
    assert emitted(plan_disconnected(first.status, 600.0, 1)) == []
    assert "Several pods have" in emitted(plan_disconnected(status(), 61.0, 0, 1))[0][1]
    finished = status(State.FAILED, reason="CrashLoop", completion_time="2026-11-30T11:59:59Z")
    assert get_cause(plan_disconnected(finished, 61.0, 1), "AgentUnreachable") is None
    pods = tuple(pod(slot, running_since=NOW - timedelta(hours=1)) for slot in (0, 1))
    since = planner.plan(world(job(first.status), pods, {0: training_report(0)}, server_uptime_seconds=20.0))
    assert since.status.warnings == first.status.warnings, "a new operator does not know yet"
    again = plan_disconnected(first.status, 0.0)
    assert get_cause(again, "AgentUnreachable") is None and again.message == "All 2 ranks are training (attempt 1)."


def plan_with_warnings(persisted: JobStatus, *warnings: PodWarning, step: int = 17, skipped: int = 0) -> Plan:
    """Plan a job whose rank 0 reports the given warnings."""
    first = training_report(0, step=step, warnings=warnings, metrics=Metrics(step=step, skipped_steps=skipped))
    return planner.plan(world(job(persisted), PODS, {0: first, 1: training_report(1, step=step)}))


def get_cause(plan: Plan, reason: str) -> str | None:
    return next((item.cause for item in plan.status.warnings if item.reason == reason), None)


def emitted(plan: Plan) -> list[tuple[Reason, str]]:
    return [(item.reason, item.message) for item in plan.actions if isinstance(item, EmitEvent)]


@pytest.mark.parametrize("reason", ["StepSkipped", "LearningRateLowered"])
def test_guard_warnings_last_128_steps(reason: str) -> None:
    warning = PodWarning(reason=reason, message="Step 17: the loss is nan.", step=17)
    first = plan_with_warnings(status(), warning, skipped=1)
    assert get_cause(first, "TrainerWarning") == warning.message
    assert emitted(first) == [(Reason.TRAINER_WARNING, first.status.warnings[0].describe())]
    assert first.status.skipped_steps == 1
    assert first.status.state is State.RUNNING and first.reason is Reason.TRAINING
    again = plan_with_warnings(first.status, warning, step=17 + 128, skipped=1)
    assert get_cause(again, "TrainerWarning") == warning.message and emitted(again) == []
    later = plan_with_warnings(again.status, warning, step=17 + 129, skipped=1)
    assert get_cause(later, "TrainerWarning") is None and emitted(later) == []
    assert later.status.skipped_steps == 1, "the counter is not reset"


@pytest.mark.parametrize("reason", [*WarningReason, "AddedLater", "GpuFault"])
def test_every_warning_of_any_pod_reaches_the_status(reason: str) -> None:
    sent = PodWarning(reason=reason, message="Something is wrong.", step=17)
    reports = {0: training_report(0, step=17), 1: training_report(1, step=17, warnings=(sent,))}
    (shown,) = planner.plan(world(job(status()), PODS, reports)).status.warnings
    assert shown.cause == sent.message and shown.reason != "GpuFault"


@pytest.mark.parametrize("reason", [reason for reason in Reason if reason.entry.is_from_agent])
def test_rank_cannot_raise_a_warning_of_the_agent(reason: Reason) -> None:
    plan = plan_with_warnings(status(), PodWarning(reason=reason, message="Something is wrong.", step=17))
    assert [warning.reason for warning in plan.status.warnings] == ["TrainerWarning"]


@pytest.mark.parametrize("reason", ["GpuFault", "StepSkipped", "AddedLater"])
def test_agent_raises_only_the_warnings_that_the_catalog_allows(reason: str) -> None:
    assert not plan_with_warnings(status(), *agent_warnings(reason, "Something is wrong.")).status.warnings


def test_repeated_trainer_warning_has_one_event_and_expires() -> None:
    first = plan_with_warnings(status(), PodWarning(reason="Busy", message="Step 17.", step=17))
    repeated = PodWarning(reason="Busy", message="Step 18.", step=18)
    assert len(emitted(first)) == 1 and not emitted(plan_with_warnings(first.status, repeated, step=18))
    assert not plan_with_warnings(first.status, repeated, step=200).status.warnings


@pytest.mark.parametrize(("sent", "shown"), [("ColumnsUnused", "DataUnused"), ("WarmupTooLong", "TrainerLimited")])
def test_warning_about_the_result_stays_on_a_complete_job(sent: str, shown: str) -> None:
    complete = plan_with_warnings(status(state=State.COMPLETE), PodWarning(reason=sent, message="Look.")).status
    assert get_cause(plan_with_warnings(complete), shown) == "Look."
    assert get_cause(planner.plan(world(job(complete), (), {})), shown) == "Look."


def test_no_warning_of_the_trainer_hides_another() -> None:
    sent = [PodWarning(reason=reason, message=f"{reason}.", step=17) for reason in WarningReason]
    shown = " ".join(warning.cause for warning in plan_with_warnings(status(), *sent).status.warnings)
    assert all(warning.message in shown for warning in sent)


def test_restart_does_not_repeat_the_warnings_of_the_trainer() -> None:
    sent = [PodWarning(reason=reason, message=reason) for reason in ("WarmupTooLong", "KernelUnavailable")]
    warnings = plan_with_warnings(status(), *sent).status.warnings
    starting = job(status(State.STARTING, attempt=2, warnings=warnings))
    reports = {0: training_report(0, 2, warnings=(sent[0],)), 1: quiesced_report(1, 2)}
    assert planner.plan(world(starting, PODS, reports)).status.warnings == warnings


def test_each_ignored_setting_is_shown_and_is_a_finding() -> None:
    base = receiver_world(status(), "oncal")
    (shown,) = planner.plan(replace(base, job=replace(base.job, labels={"ciuic.io/watch-dog": "true"}))).status.warnings
    assert "watch-dog" in shown.cause and "oncal," in shown.cause and len(shown.findings) == 2


def test_precision_warning_lasts_until_an_attempt_trains_without_it() -> None:
    warning = PodWarning(reason="PrecisionUnavailable", message="The CPU does not support fp8.")
    first = plan_with_warnings(status(), warning)
    assert get_cause(first, "TrainerLimited") == warning.message
    assert get_cause(first, "TrainerWarning") is None
    assert emitted(first) == [(Reason.TRAINER_LIMITED, first.status.warnings[0].describe())]
    much_later = plan_with_warnings(first.status, warning, step=100_000)
    assert get_cause(much_later, "TrainerLimited") == warning.message and emitted(much_later) == []
    warnings = much_later.status.warnings
    starts = planner.plan(
        world(job(restarting(warnings=warnings)), PODS, {0: quiesced_report(0, 2), 1: quiesced_report(1, 2)})
    )
    assert get_cause(starts, "TrainerLimited") == warning.message, "clearing it would repeat the event"
    trains_now = world(
        job(status(attempt=2, warnings=warnings)), PODS, {0: training_report(0, 2), 1: training_report(1, 2)}
    )
    supported = planner.plan(trains_now)
    assert get_cause(supported, "TrainerLimited") is None


def test_long_warning_is_truncated_and_reported_once() -> None:
    """An oversized message would make the API server reject the whole status."""

    def after(persisted: JobStatus) -> Plan:
        warnings = agent_warnings("ResourcePressure", "x" * 5000)
        return planner.plan(
            world(job(persisted), PODS, {0: training_report(0), 1: training_report(1, warnings=warnings)})
        )

    first = after(status())
    assert JobStatus.model_validate(first.status.to_json()) == first.status
    assert len(first.actions) == 1 and after(first.status).actions == ()


def test_upload_failure_in_one_pod_names_that_pod() -> None:
    pods = tuple(pod(slot) for slot in range(4))
    upload = UploadState(pending=1, failing_seconds=400.0, message="name resolution")
    reports = {slot: training_report(slot, upload=upload if slot == 2 else UploadState()) for slot in range(4)}
    first = planner.plan(world(job(status(), nodes=4), pods, reports))
    expected = "in 1 of 4 pods for 400 s: name resolution. Location: pod tiny-2-2, node node2."
    assert expected in get_warning_text(first.status, "CheckpointStale")


def test_changing_scheduler_counts_do_not_repeat_the_spare_warning() -> None:
    persisted = status()
    events = 0
    for nodes in (7, 8, 9):
        message = f"0/120 nodes are available: {nodes} Insufficient memory"
        spare = pod(
            SPARE, 2, phase="Pending", node=None, created_at=NOW - timedelta(seconds=700), unschedulable=message
        )
        item = replace(job(persisted), spec=spec(watchdog={"spares": 1}))
        actual = world(item, (*PODS, spare), {0: training_report(0), 1: training_report(1)})
        plan = planner.plan(actual)
        events += sum(reason is Reason.SPARE_NOT_READY for reason, _ in emitted(plan))
        persisted = plan.status
    assert events == 1


def partitioned_world(persisted: JobStatus, *seconds: float) -> World:
    """Build a world in which each slot has been unable to reach the next one for the given time."""
    nodes = len(seconds)
    reports = {
        slot: training_report(
            slot, peers=(PeerHealth(incarnation=(slot + 1) % nodes, unreachable_seconds=silent_seconds),)
        )
        for slot, silent_seconds in enumerate(seconds)
    }
    return world(job(persisted, nodes=nodes), tuple(map(pod, range(nodes))), reports)


def test_network_partition_is_reported_before_the_hang_timeout() -> None:
    assert get_cause(planner.plan(partitioned_world(status(), 59.0, 59.0)), "NetworkPartition") is None
    first = planner.plan(partitioned_world(status(), 61.0, 61.0))
    reported = get_cause(first, "NetworkPartition")
    assert reported is not None and "tiny-0-0 (node node0) and tiny-1-1 (node node1)" in reported
    assert first.status.attempt == status().attempt, "the job is not restarted"
    assert get_cause(planner.plan(partitioned_world(first.status, 0.5, 0.5)), "NetworkPartition") is None


def test_partition_warning_keeps_the_first_pair_of_pods() -> None:
    first = planner.plan(partitioned_world(status(), 0.0, 0.0, 61.0, 0.0))
    then = planner.plan(partitioned_world(first.status, 61.0, 61.0, 63.0, 61.0))
    assert get_cause(then, "NetworkPartition") == get_cause(first, "NetworkPartition")


def test_partition_is_not_reported_right_after_agents_reconnect() -> None:
    base = partitioned_world(status(), 90.0, 90.0)
    back = {uid: replace(agent, stable_seconds=1.0) for uid, agent in base.agents.items()}
    assert get_cause(planner.plan(replace(base, agents=back)), "NetworkPartition") is None


def test_changed_entry_script_is_reported_until_the_spec_is_edited() -> None:
    def observe(persisted: JobStatus, *digests: str) -> JobStatus:
        reports = {
            slot: training_report(
                slot, attempt=persisted.attempt, entry_script=EntryScript(path="train.py", digest=digest)
            )
            for slot, digest in enumerate(digests)
        }
        return planner.plan(world(job(persisted), PODS, reports)).status

    first = observe(status(attempt=1), "a", "a")
    second = update_status(first, attempt=2)
    assert get_warning_text(observe(second, "a", "a"), "CodeChanged") == ""
    assert "differs between the pods" in get_warning_text(observe(first, "a", "b"), "CodeChanged")
    changed = observe(second, "a", "b")
    assert "train.py changed between attempts 1 and 2" in get_warning_text(observe(changed, "a", "a"), "CodeChanged")
    assert (
        get_warning_text(observe(update_status(changed, revision=Revision(generation=9)), "b", "b"), "CodeChanged")
        == ""
    )


@pytest.mark.parametrize("key", ["ciuic.io/watch-dog", "ciuic.com/watchdog", "cuiic.io/watchdog", "ciuic.io/restarts"])
def test_misspelled_label_is_reported_until_it_is_corrected(key: str) -> None:
    plan = planner.plan(world(replace(job(JobStatus()), labels={key: "true"}), (), {}))
    text = get_warning_text(plan.status, "SpecIgnored")
    assert key in text and "ciuic.io/watchdog" in text
    labels = dict.fromkeys(("ciuic.io/watchdog", "acme.io/watchdog", "ciuic.com/team"), "true")
    assert not planner.plan(world(replace(job(plan.status), labels=labels), (), {})).status.warnings


def test_stored_warnings_are_sorted_by_importance() -> None:
    reasons = ("RunNotContinued", "SettingsChanged", "ExitedWithoutTraining")
    warnings = tuple(JobWarning(reason=reason, cause="", since="2026-11-30T12:00:00Z") for reason in reasons)
    plan = planner.plan(receiver_world(status(warnings=warnings)))
    assert [warning.reason for warning in plan.status.warnings] == [reasons[2], reasons[0], reasons[1]]
    assert min((*reasons, "ResumeFailed"), key=rank_warning) == "ResumeFailed"
    assert max((*reasons, "ResumeInexact"), key=rank_warning) == "ResumeInexact"
