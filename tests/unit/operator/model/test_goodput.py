"""Tests for goodput accounting, both through the planner in virtual time and as pure arithmetic."""

from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from ciuic.protocol.phases import Phase
from ciuic_api.records import Incident
from ciuic_api.status.goodput import Goodput, ProgressMark, Stages
from ciuic_api.status.job import Failure
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Metrics, RankState, Report, Tier
from ciuic_cli.dashboard.lost_time import break_down_time
from ciuic_operator import planner
from ciuic_operator.model import goodput
from ciuic_operator.model.goodput import (
    BUCKET_MILLISECONDS,
    HOUR_MILLISECONDS,
    compute_ettr,
    compute_ettr_last_hour,
    record_restore,
    record_step,
    start_accounting,
)
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import timestamp
from ciuic_operator.model.world import Pod
from deepseekjob.cluster.job_summary import JobSummary, summarize_job
from tests.support.builders import (
    NOW,
    PODS,
    AgentFailure,
    AgentState,
    JobStatus,
    State,
    checkpoint,
    committed,
    exited_report,
    job,
    pod,
    quiesced_report,
    replace,
    report,
    run_state,
    status,
    training_report,
    world,
)

SECOND = 1000


@dataclass
class Job:
    """This job keeps its status between reconciles. Its ranks have just been started for the first time."""

    status: JobStatus = field(default_factory=lambda: status(State.STARTING))
    suspend: bool = False
    watchdog: bool | dict[str, Any] = True
    spec: dict[str, Any] = field(default_factory=dict)
    run_policy: dict[str, Any] = field(default_factory=dict)

    def at(
        self, seconds: float, *reports: Report, pods: tuple[Pod, ...] = PODS, heartbeat_age_seconds: float = 0.0
    ) -> Plan:
        source = job(self.status, self.watchdog, runPolicy={"suspend": self.suspend, **self.run_policy}, **self.spec)
        observed = world(source, pods, dict(enumerate(reports)))
        agents = {
            uid: replace(agent, heartbeat_age_seconds=heartbeat_age_seconds) for uid, agent in observed.agents.items()
        }
        plan = planner.plan(replace(observed, now=NOW + timedelta(seconds=seconds), agents=agents))
        # Round-trip the status through JSON, as the API server does.
        self.status = JobStatus.model_validate(plan.status.to_json())
        return plan

    def trains(self, seconds: float, step: int, attempt: int = 1) -> Plan:
        return self.at(seconds, training_report(0, attempt, step), training_report(1, attempt, step))

    def fails(self, seconds: float, step: int, attempt: int = 1, ago: float = 0.5, slot: int = 1) -> Plan:
        """Kill a rank. Two failures in one slot without progress between them also restart its container."""
        failure = AgentFailure(reason="RankExited", message="", rank=slot, at_seconds_ago=ago)
        reports = [training_report(0, attempt, step), training_report(1, attempt, step)]
        reports[slot] = exited_report(slot, -9, attempt, step, failure=failure)
        return self.at(seconds, *reports)

    def start_ranks(
        self,
        seconds: float,
        attempt: int,
        step: int,
        source: int = 1,
        tier: str = "Memory",
        pods: tuple[Pod, ...] = PODS,
    ) -> Plan:
        snapshots = (checkpoint(step, source),) if tier == "Memory" else ()
        run = run_state(attempt, manifests=() if tier == "Memory" else (checkpoint(step, source),))
        return self.at(
            seconds,
            quiesced_report(0, attempt, run=run, local_checkpoints=snapshots),
            quiesced_report(1, attempt, local_checkpoints=snapshots),
            pods=pods,
        )

    def entry(self) -> Failure:
        return self.status.failure_history[-1]


def make_trained_job() -> Job:
    """Return a job that started at 0 s, completed step 1 at 20 s and then one step every 10 s, up to step 9."""
    scenario = Job()
    scenario.at(0, quiesced_report(0, 1), quiesced_report(1, 1))
    for step in range(1, 10):
        scenario.trains(10 + 10 * step, step)
    return scenario


def test_startup_is_unproductive_and_training_is_productive() -> None:
    scenario = Job()
    scenario.at(0, quiesced_report(0, 1), quiesced_report(1, 1))
    assert scenario.status.ettr is None
    scenario.at(10, quiesced_report(0, 1), quiesced_report(1, 1))
    assert scenario.status.ettr == "0.000"
    scenario = make_trained_job()
    assert (scenario.status.ettr, scenario.status.ettr_last_hour, scenario.status.lost_steps) == ("0.800", "0.800", 0)


def test_slow_step_counts_as_productive() -> None:
    scenario = make_trained_job()
    scenario.trains(104, 9)
    assert scenario.status.ettr == "0.800"
    scenario.trains(200, 10)
    assert scenario.status.ettr == "0.900"


@pytest.mark.parametrize(
    ("totals_seconds", "lost_seconds"),
    [
        pytest.param((4, 4, 7), 7, id="two saves"),
        pytest.param((25, 25, 25), 25, id="a save that is reported late"),
        pytest.param((4, None, 7), 7, id="a missing report"),
        pytest.param((4, 1, 2), 6, id="a second training"),
        pytest.param((10**12, 10**12, 10**12), 30, id="a false report"),
    ],
)
def test_pauses_of_saves_are_lost(totals_seconds: tuple[int | None, ...], lost_seconds: int) -> None:
    scenario = make_trained_job()
    for step, total_seconds in enumerate(totals_seconds, start=10):
        metrics = None if total_seconds is None else Metrics(step=step, save_milliseconds=total_seconds * SECOND)
        leader = msgspec.structs.replace(training_report(0, 1, step), metrics=metrics)
        scenario.at(10 + 10 * step, leader, training_report(1, 1, step))
    assert scenario.status.goodput is not None
    assert scenario.status.goodput.marks[-1].productive_milliseconds == (110 - lost_seconds) * SECOND


def test_restore_from_memory_records_lost_steps_and_stages() -> None:
    """Steps 8 and 9 are lost, as is the time until the next completed step."""
    scenario = make_trained_job()
    plan = scenario.fails(103, 9, ago=2.0)
    assert plan.urgent and scenario.status.attempt == 2
    assert scenario.status.ettr == "0.776"  # 80 of 103 s
    plan = scenario.at(104, quiesced_report(0, 2), report(1, 2, AgentState.KILLING))
    assert scenario.entry().stages == Stages(detect=2000, decide=0)
    plan = scenario.start_ranks(105, 2, 7)
    assert (scenario.entry().lost_steps, scenario.entry().tier, scenario.status.lost_steps) == (2, "Memory", 2)
    assert scenario.status.ettr == "0.571"  # 60 of 105 s: steps 8 and 9 took 20
    plan = scenario.at(106, report(0, 2, AgentState.RESTORING), report(1, 2, AgentState.RESTORING))
    assert not plan.urgent
    loading = [training_report(slot, 2, ranks=(RankState(rank=slot, phase=Phase.INIT),)) for slot in (0, 1)]
    assert scenario.at(108, *loading).urgent, "a completed stage is written immediately"
    scenario.at(109, *(training_report(slot, 2, ranks=(RankState(rank=slot, phase=Phase.DATA),)) for slot in (0, 1)))
    scenario.at(113, *(training_report(slot, 2, ranks=(RankState(rank=slot, phase=Phase.COMPILE),)) for slot in (0, 1)))
    assert scenario.status.state is State.RESTARTING and not scenario.entry().recovered
    scenario.trains(115, 8, attempt=2)
    stages = Stages(detect=2000, decide=0, kill=2000, pods=0, restore=3000, start=5000, first_step=2000)
    assert scenario.entry().stages == stages and scenario.entry().recovered
    scenario.trains(125, 9, attempt=2)
    assert scenario.status.ettr == "0.560"  # 70 of 125 s
    assert (scenario.entry().slot, scenario.entry().rank, scenario.entry().node, scenario.entry().attempt) == (
        1,
        1,
        "node1",
        1,
    )
    failure = scenario.status.last_failure
    assert failure is not None and failure.stages is not None and (failure.stages.detect or 0) // 1000 == 2


def test_failure_of_a_script_records_the_restored_checkpoint() -> None:
    scenario = make_trained_job()
    scenario.spec = {"command": ("python", "train.py"), "checkpoint": {"path": "s3://bucket/runs"}}
    scenario.fails(101, 9)
    scenario.start_ranks(102, attempt=2, step=4, tier="Store")
    entry = scenario.entry()
    assert entry.restored is not None and (entry.restored.step, entry.tier) == (4, "Store")


def test_stale_reports_do_not_reduce_lost_steps() -> None:
    """With short steps, the failed rank's report can be several steps ahead of the other reports."""
    scenario = make_trained_job()
    failure = AgentFailure(reason="RankKilled", message="", rank=1, at_seconds_ago=0.1)
    scenario.at(101, training_report(0, 1, 9), exited_report(1, -9, 1, 14, failure=failure))
    scenario.start_ranks(105, 2, 8)
    assert (scenario.entry().lost_steps, scenario.status.lost_steps) == (6, 6)


@pytest.mark.parametrize("has_store", [True, False])
@pytest.mark.parametrize("is_report_late", [True, False])
def test_last_steps_of_a_deleted_pod_count_as_lost(has_store: bool, is_report_late: bool) -> None:
    """The script takes 4 steps per second. Its agent was quiet for the last 3 seconds before SIGTERM."""
    store = {"checkpoint": {"path": "s3://bucket/runs"}} if has_store else {}
    scenario = Job(spec={"nodes": 1, "command": ("python", "train.py"), **store})
    scenario.at(0, quiesced_report(0, 1), pods=(pod(0),))
    for seconds, step in ((1, 4), (91, 364)):
        scenario.at(seconds, training_report(0, 1, step), pods=(pod(0),))

    def terminate(seconds: float, last: Report) -> Plan:
        observed = world(job(scenario.status, **scenario.spec), (pod(0),), {0: last})
        plan = planner.plan(replace(observed, now=NOW + timedelta(seconds=seconds), pods=(pod(0, deleting=True),)))
        scenario.status = plan.status
        return plan

    if is_report_late:
        terminate(94, training_report(0, 1, 364))
    assert terminate(94, exited_report(0, -15, 1, 376, terminating=True)).urgent
    scenario.at(95, pods=())
    scenario.at(96, quiesced_report(0, 2, incarnation=1), pods=(pod(0, 1),))
    scenario.at(97, training_report(0, 2, 361, incarnation=1), pods=(pod(0, 1),))
    assert (scenario.entry().step, scenario.entry().lost_steps, scenario.status.lost_steps) == (376, 16, 16)
    assert scenario.status.goodput.marks[-1].productive_milliseconds == 89 * SECOND


def test_first_completed_step_is_written_immediately() -> None:
    """Productive time starts at this step, so a delayed write would undercount it."""
    scenario = make_trained_job()
    scenario.fails(103, 9)
    scenario.start_ranks(105, 2, 7)
    assert scenario.at(115, training_report(0, 2, 8), training_report(1, 2, 7)).status.state is State.RUNNING
    assert scenario.trains(116, 8, attempt=2).urgent
    assert not scenario.trains(126, 9, attempt=2).urgent


def test_a_restore_from_s3_costs_the_steps_since_its_checkpoint() -> None:
    scenario = make_trained_job()
    scenario.fails(100, 9)
    scenario.start_ranks(110, 2, 3, tier=Tier.STORE)
    assert (scenario.entry().lost_steps, scenario.entry().tier, scenario.status.lost_steps) == (6, "Store", 6)
    assert scenario.status.ettr == "0.181"  # steps 2 and 3: 20 of 110 s
    scenario.trains(120, 4, attempt=2)
    scenario.trains(180, 10, attempt=2)
    assert scenario.status.ettr == "0.444"  # and 60 s since: 80 of 180 s


def test_restart_from_step_0_discards_all_productive_time() -> None:
    scenario = make_trained_job()
    scenario.fails(100, 9)
    scenario.at(110, quiesced_report(0, 2), quiesced_report(1, 2))
    assert (scenario.entry().lost_steps, scenario.entry().tier, scenario.status.ettr) == (9, "None", "0.000")


def test_work_that_is_lost_twice_is_counted_once_in_time_and_twice_in_steps() -> None:
    scenario = make_trained_job()
    scenario.fails(100, 9)
    scenario.start_ranks(110, 2, 7)
    scenario.trains(120, 8, attempt=2)
    scenario.trains(130, 9, attempt=2)
    scenario.fails(130, 9, attempt=2, ago=0.0, slot=0)
    scenario.start_ranks(140, 3, 7)
    assert (scenario.entry().lost_steps, scenario.status.lost_steps) == (2, 4)
    assert scenario.status.ettr == "0.428"  # still the 60 s until step 7, now of 140


def test_crash_during_recovery_is_a_separate_failure() -> None:
    """The first failure stays unrecovered, and the time between the two failures is unproductive."""
    scenario = make_trained_job()
    scenario.fails(100, 9)
    scenario.start_ranks(110, 2, 8)
    scenario.fails(120, 0, attempt=2, slot=0)
    first, second = scenario.status.failure_history
    assert not first.recovered and first.stages is not None
    assert (first.stages.pods, first.stages.restore, first.lost_steps) == (0, None, 1)
    scenario.start_ranks(130, 3, 8)
    scenario.trains(140, 9, attempt=3)
    first, second = scenario.status.failure_history
    assert not first.recovered and second.recovered and (first.lost_steps, second.lost_steps) == (1, 0)
    assert scenario.status.ettr == "0.500"  # 70 of 140 s


def test_suspended_time_is_excluded() -> None:
    scenario = make_trained_job()
    scenario.suspend = True
    scenario.trains(100, 9)
    scenario.at(100, pods=())
    assert scenario.status.state is State.SUSPENDED
    scenario.at(5000, pods=())
    assert scenario.status.ettr == "0.800"
    scenario.suspend = False
    assert scenario.at(5100, pods=()).status.state is State.PENDING
    scenario.start_ranks(5200, 2, 9)
    assert scenario.status.ettr == "0.800" and scenario.status.lost_steps == 0
    scenario.trains(5220, 10, attempt=2)
    assert scenario.status.ettr == "0.666"  # the start after it counts: 80 of 120 s
    scenario.trains(5300, 18, attempt=2)
    assert scenario.status.ettr == "0.800"


def test_resuming_does_not_complete_a_recovery_from_before_suspension() -> None:
    scenario = make_trained_job()
    scenario.fails(100, 9)
    scenario.suspend = True
    scenario.at(101, pods=())
    scenario.suspend = False
    scenario.at(9000, pods=())
    scenario.start_ranks(9100, 3, 8)
    scenario.trains(9120, 9, attempt=3)
    assert not scenario.entry().recovered and scenario.entry().stages == Stages(detect=500, decide=0, kill=1000)
    assert scenario.status.last_failure is not None and scenario.status.last_failure.recovered_seconds is None
    assert scenario.status.lost_steps == 1


def test_operator_downtime_does_not_distort_goodput() -> None:
    """Training during the downtime is productive, and a failure is dated by the agent's report."""
    scenario = make_trained_job()
    scenario.trains(700, 69)
    assert scenario.status.ettr == "0.971"  # 680 of 700 s
    scenario.fails(1000, 79, ago=200.0)
    assert scenario.entry().failed_at == goodput.format_timestamp(NOW + timedelta(seconds=800))
    assert scenario.entry().stages == Stages(detect=200_000, decide=0)
    assert scenario.status.goodput is not None and scenario.status.goodput.marks[-1] == ProgressMark(
        step=79, elapsed_milliseconds=800_000, productive_milliseconds=780_000
    )


def test_missing_reports_leave_goodput_unchanged() -> None:
    scenario = make_trained_job()
    before = scenario.status
    scenario.at(110)
    assert (scenario.status.goodput, scenario.status.ettr) == (before.goodput, before.ettr)


def test_accounting_starts_at_the_current_step_if_the_status_has_none() -> None:
    scenario = Job(status())
    scenario.trains(0, 500)
    scenario.trains(10, 501)
    scenario.trains(20, 502)
    assert scenario.status.goodput is not None and scenario.status.goodput.marks[0] == ProgressMark(
        step=500, elapsed_milliseconds=0, productive_milliseconds=0
    )
    assert (scenario.status.ettr, scenario.status.lost_steps) == ("0.500", 0)


def test_hang_is_dated_to_the_last_progress() -> None:
    scenario = Job()
    scenario.at(0, quiesced_report(0, 1), quiesced_report(1, 1))
    for step in range(1, 10):
        scenario.trains(10 * step, step)
    stalled = [
        training_report(s, ranks=(RankState(rank=s, phase=Phase.STEP, step=9, stalled_seconds=2000.0),)) for s in (0, 1)
    ]
    scenario.at(2090, *stalled)
    assert scenario.status.diagnostics_request_time is not None and scenario.status.attempt == 1
    stalled = [
        training_report(s, ranks=(RankState(rank=s, phase=Phase.STEP, step=9, stalled_seconds=2011.0),)) for s in (0, 1)
    ]
    scenario.at(2101, *stalled)
    assert scenario.status.attempt == 2 and scenario.entry().stages == Stages(detect=2_000_000, decide=11_000)
    scenario.start_ranks(2102, 2, 9)
    scenario.trains(2104, 10, attempt=2)
    assert scenario.status.last_failure is not None and scenario.status.last_failure.recovered_seconds == 2014


@pytest.mark.parametrize("is_save", [False, True])
@pytest.mark.parametrize("next_step", [9, 10])
def test_stall_that_ends_by_itself_stays_lost(next_step, is_save):
    scenario = make_trained_job()
    ranks = [RankState(rank=slot, phase=Phase.STEP, step=9, stalled_seconds=1900.0) for slot in (0, 1)]
    scenario.at(2000, *(training_report(rank.rank, ranks=(rank,)) for rank in ranks))
    assert (scenario.status.reason, scenario.status.ettr) == ("NoProgress", "0.040")
    for seconds, step in ((2000, next_step), (2500, 60)):
        metrics = Metrics(step=step, save_milliseconds=1900 * SECOND if is_save else 0)
        scenario.at(seconds, training_report(0, step=step, metrics=metrics), training_report(1, step=step))
    assert (scenario.status.reason, scenario.status.ettr) == ("Training", "0.232")  # 580 of 2,500 s
    assert scenario.status.goodput.stalled_milliseconds == 1900 * SECOND


def test_job_that_completes_between_two_records_has_no_ettr():
    scenario = Job(spec={"command": ("python", "train.py")})
    scenario.at(0, quiesced_report(0, 1), quiesced_report(1, 1))
    scenario.trains(2, 20)
    scenario.at(3, *(exited_report(slot, 0, step=20, uploads_done=True) for slot in (0, 1)))
    assert (scenario.status.state, scenario.status.ettr, scenario.status.ettr_last_hour) == (State.COMPLETE, None, None)


def test_lost_steps_are_exact_if_one_rank_reports_its_first_step_earlier():
    scenario = Job(spec={"command": ("python", "train.py")})
    scenario.at(0, quiesced_report(0, 1), quiesced_report(1, 1))
    scenario.trains(1, 1)
    scenario.trains(60, 60)
    scenario.fails(61, 60)
    scenario.at(62, quiesced_report(0, 2), quiesced_report(1, 2))
    scenario.at(63, training_report(0, 2, 51), training_report(1, 2, 0))
    scenario.trains(68, 56, attempt=2)
    assert (scenario.entry().lost_steps, scenario.status.lost_steps) == (10, 10)


def test_custom_script_without_steps_has_no_ettr() -> None:
    scenario = status(State.STARTING)
    observed = world(
        job(scenario, command=("python", "train.py")),
        PODS,
        {0: training_report(0, step=0), 1: training_report(1, step=0)},
    )
    assert planner.plan(observed).status.ettr is None


@pytest.mark.parametrize(("code", "state"), [(0, State.COMPLETE), (-9, State.FAILED)])
def test_goodput_of_a_finished_job_is_final(code: int, state: State) -> None:
    scenario = make_trained_job()
    scenario.watchdog = {"restarts": {"max": 0}}
    scenario.status = (
        scenario.status.model_copy(update={"last_committed": committed(100)}) if code == 0 else scenario.status
    )
    done = [exited_report(slot, code, step=100, uploads_done=True) for slot in (0, 1)]
    scenario.at(1100, *done)
    final = (scenario.status.state, scenario.status.goodput, scenario.status.ettr)
    scenario.at(9000, *done)
    assert (scenario.status.state, scenario.status.goodput, scenario.status.ettr) == final and final[0] is state


def test_failure_is_dated_by_the_earliest_fault() -> None:
    """The failed pod is the cause, but an earlier rank exit shows when training stopped."""
    scenario = make_trained_job()
    failure = AgentFailure(reason="RankExited", message="", rank=0, at_seconds_ago=30.0)
    broken = exited_report(0, 1, step=9, failure=failure)
    scenario.at(140, broken, pods=(pod(0), pod(1, phase="Failed")), heartbeat_age_seconds=2.0)
    assert scenario.entry().reason == "PodFailed" and scenario.entry().stages == Stages(detect=32_000, decide=0)
    other = make_trained_job()
    other.at(140, broken, training_report(1, step=9), heartbeat_age_seconds=2.0)
    assert other.entry().reason == "RankFailed" and other.entry().stages == Stages(detect=30_000, decide=2000)


def test_status_stays_small_after_many_failures() -> None:
    scenario = make_trained_job()
    step = 9
    now = 100.0
    attempt = 1
    for _ in range(12):
        for _ in range(40):
            step = step + 1
            now = now + 100
            scenario.trains(now, step, attempt)
        scenario.fails(now, step, attempt)
        attempt += 1
        scenario.start_ranks(now + 5, attempt, step - 1, source=attempt - 1)
        step = step - 1
        now = now + 10
    text = scenario.status.model_dump_json(by_alias=True, exclude_none=True)
    assert len(scenario.status.failure_history) == 8 and len(text) < 11_000, f"{len(text)} bytes"


# ---- arithmetic


def make_steady_goodput(until: int, every: int = 10 * SECOND) -> Goodput:
    """Return the goodput of a job with equally long steps and no failures."""
    totals = record_step(start_accounting(NOW, 0), 1, 0, NOW)
    for number in range(1, until // every + 1):
        totals = record_step(totals, 1, number, NOW + timedelta(milliseconds=number * every))
    return totals


def test_downsampled_marks_cover_the_last_hour() -> None:
    totals = make_steady_goodput(10 * HOUR_MILLISECONDS)
    assert len(totals.marks) <= 20 and totals.marks[0] == ProgressMark(
        step=0, elapsed_milliseconds=0, productive_milliseconds=0
    )
    assert all(
        later.elapsed_milliseconds - earlier.elapsed_milliseconds <= BUCKET_MILLISECONDS
        for earlier, later in zip(totals.marks[2:], totals.marks[3:], strict=False)
    )


@pytest.mark.parametrize("back", [1, 2, 30, 359, 720, 3000])
def test_restore_interpolates_the_time_of_its_step(back: int) -> None:
    """With equally long steps, interpolation is exact even after downsampling."""
    totals = make_steady_goodput(10 * HOUR_MILLISECONDS)
    tip = totals.marks[-1]
    assert (
        record_restore(totals, tip.step - back).marks[-1].productive_milliseconds
        == tip.productive_milliseconds - 10 * SECOND * back
    )


def test_last_hour_ettr_ignores_earlier_losses() -> None:
    totals = make_steady_goodput(HOUR_MILLISECONDS)
    totals = record_step(totals, 2, 361, NOW + timedelta(hours=2))  # an hour of recovery
    assert (compute_ettr(totals, 2 * HOUR_MILLISECONDS), compute_ettr_last_hour(totals, 2 * HOUR_MILLISECONDS)) == (
        "0.498",
        "0.000",
    )
    for number in range(1, 361):
        totals = record_step(totals, 2, 361 + number, NOW + timedelta(hours=2, seconds=10 * number))
    assert compute_ettr_last_hour(totals, 3 * HOUR_MILLISECONDS) == "1.000"


def test_backward_clock_jump_keeps_productive_time() -> None:
    totals = make_steady_goodput(HOUR_MILLISECONDS)
    later = record_step(totals, 1, 1000, NOW)
    assert later.marks[-1] == replace_mark(totals.marks[-1], step=1000)


def replace_mark(mark: ProgressMark, step: int) -> ProgressMark:
    return mark.model_copy(update={"step": step})


def test_inherited_steps_add_no_productive_time() -> None:
    totals = start_accounting(NOW, 500)
    totals = record_step(totals, 1, 501, NOW + timedelta(seconds=10))
    back = record_restore(totals, 400)
    assert (goodput.count_lost_steps(totals, 400), back.marks[-1]) == (
        101,
        ProgressMark(step=400, elapsed_milliseconds=10_000, productive_milliseconds=0),
    )


def test_goodput_is_independent_of_the_lineage() -> None:
    """Dropping lineage entries from the status does not affect goodput."""
    scenario = make_trained_job()
    scenario.status = scenario.status.model_copy(update={"lineage": (Attempt(attempt=1),)})
    scenario.trains(110, 10)
    assert scenario.status.ettr == "0.818"


def test_pod_replacement_is_a_recovery_stage() -> None:
    scenario = make_trained_job()
    scenario.at(100, training_report(0, 1, 9), pods=(pod(0), pod(1, phase="Failed", exit_message="gone")))
    assert scenario.status.attempt == 2 and scenario.entry().reason == "PodFailed"
    scenario.at(101, quiesced_report(0, 2), pods=(pod(0), pod(1, phase="Failed")))
    scenario.start_ranks(109, 2, 8, pods=(pod(0), pod(1, 2)))
    assert scenario.entry().stages == Stages(detect=0, decide=0, kill=1000, pods=8000)


def test_job_with_no_remaining_steps_has_no_ettr() -> None:
    """A completed job that is applied again restores the last step and exits."""
    scenario = Job(status(State.PENDING, 2, ranks_started=False, parent=1, lineage=(Attempt(attempt=1),)))
    scenario.start_ranks(0, 2, 100, tier=Tier.STORE)
    assert scenario.status.restored is not None and scenario.status.restored.step == 100
    run = run_state(2, manifests=(checkpoint(100),))
    done = [exited_report(0, 0, 2, 100, uploads_done=True, run=run), exited_report(1, 0, 2, 100, uploads_done=True)]
    scenario.at(20, *done)
    assert (scenario.status.state, scenario.status.ettr, scenario.status.lost_steps) == (State.COMPLETE, None, 0)


@pytest.mark.parametrize(
    ("reason", "slot", "steps", "false_positives"),
    [
        pytest.param("Hang", 1, (10, 10), 1, id="all ranks progressed"),
        pytest.param("Hang", 1, (10, 9), 0, id="only one rank is ahead"),
        pytest.param("LogRuleTriggered", None, (10, 10), 1, id="expected log line is missing"),
        pytest.param("LogRuleTriggered", 1, (10, 10), 0, id="error log line matched"),
        pytest.param("RankKilled", 1, (10, 10), 0, id="rank was killed"),
    ],
)
def test_restart_of_progressing_ranks_is_a_false_positive(
    reason: str, slot: int | None, steps: tuple[int, int], false_positives: int
) -> None:
    """Progress is detected in the old attempt's last reports, while its ranks are being stopped."""
    scenario = make_trained_job()
    scenario.fails(103, 9)
    record = scenario.entry().model_copy(update={"reason": reason, "slot": slot})
    scenario.status = scenario.status.model_copy(update={"failure_history": (record,)})
    for seconds in (104, 105):
        scenario.at(seconds, *(training_report(slot, 1, step) for slot, step in enumerate(steps)))
    assert (scenario.status.restarts.false_positive, scenario.entry().false_positive) == (
        false_positives,
        bool(false_positives),
    )


def test_start_after_a_suspension_is_a_restart_and_no_pause():
    record = start_accounting(NOW, 0)
    for step, seconds in ((1, 20), (9, 100)):
        record = record_step(record, 1, step, NOW + timedelta(seconds=seconds))
    record = goodput.record_suspension(record, NOW + timedelta(seconds=103))
    record = record_restore(goodput.record_resumption(record, NOW + timedelta(seconds=1000)), 9)
    for step, seconds in ((10, 1085), (11, 1095)):
        record = record_step(record, 2, step, NOW + timedelta(seconds=seconds))
    summary = JobSummary.model_construct(state=State.RUNNING, reason="Training", goodput=record, ettr="0.454")
    causes = {cause: seconds for cause, seconds in break_down_time(summary, [], NOW).items() if seconds}
    assert causes == {"productive": 90, "startup": 20, "restart": 85, "other": 3}


def make_script(first_step: int, first_seconds: float = 1.0) -> Job:
    """Return a script without saves whose first report is `first_step`, and that has then made 100 steps in 50 s."""
    scenario = Job(spec={"command": ("python", "train.py"), "checkpoint": {"directory": "/out"}})
    scenario.at(0, quiesced_report(0, 1), quiesced_report(1, 1))
    for steps in (0, 10, 100):
        step = first_step + steps
        reports = (training_report(slot, step=step, metrics=Metrics(step=step)) for slot in (0, 1))
        scenario.at(first_seconds + steps / 2, *reports)
    return scenario


def list_lost_seconds(scenario: Job, seconds: float) -> dict[str, float]:
    body = {"metadata": {"namespace": "a", "name": "b"}, "status": scenario.status.to_json()}
    incidents = [Incident(entry.attempt, 0, entry.to_json(), True) for entry in scenario.status.failure_history]
    causes = break_down_time(summarize_job(body), incidents, NOW + timedelta(seconds=seconds))
    return {cause: time for cause, time in causes.items() if time}


@pytest.mark.parametrize(("first_step", "first_seconds", "unsaved"), [(1, 1, 101), (6, 3, 106), (120_001, 1, 101)])
def test_crash_would_lose_only_the_steps_that_the_script_has_made(first_step, first_seconds, unsaved):
    assert make_script(first_step, first_seconds).status.unsaved_steps == unsaved


@pytest.mark.parametrize("origin", [0, 120_000])
def test_repeated_steps_cost_their_own_time_wherever_the_count_begins(origin):
    scenario = make_script(origin + 1)
    scenario.fails(51, origin + 101, ago=0)
    scenario.at(52, quiesced_report(0, 2), quiesced_report(1, 2))
    scenario.trains(53, origin + 21, attempt=2)
    scenario.trains(58, origin + 31, attempt=2)
    causes = list_lost_seconds(scenario, 58)
    assert (scenario.status.lost_steps, causes["repeated"], causes.get("other")) == (81, 40.5, None)
    assert scenario.status.goodput.step_milliseconds == pytest.approx(500, abs=20)


@pytest.mark.parametrize(("has_time_limit", "end_seconds"), [(False, 112), (True, 111)])
def test_backoff_is_no_wait_for_pods(has_time_limit, end_seconds):
    scenario = make_trained_job()
    scenario.fails(101, 9)
    scenario.start_ranks(102, 2, 8)
    scenario.fails(103, 8, attempt=2, ago=0, slot=0)
    assert scenario.start_ranks(104, 3, 8).reason == "BackOff"
    if has_time_limit:
        scenario.status = scenario.status.model_copy(update={"allocated_at": timestamp(NOW)})
        scenario.run_policy = {"activeDeadlineSeconds": 110}
    scenario.start_ranks(end_seconds, 3, 8)
    assert (scenario.status.state is State.FAILED) == has_time_limit
    stages = scenario.entry().stages
    assert (stages.backoff, stages.pods) == ((end_seconds - 104) * SECOND, None if has_time_limit else 0)
    assert scenario.status.failure_history[0].stages.backoff is None
    assert list_lost_seconds(scenario, end_seconds)["backoff"] == end_seconds - 104
