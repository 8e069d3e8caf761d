"""Tests how reported metrics appear in the job status."""

import math

import pytest
from msgspec.structs import replace as changed

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.status.job import SlowRank, State
from ciuic_api.wire.messages import LoggedLoss, LogObservation, Metrics, NamedValue, RankState
from ciuic_operator import planner
from ciuic_operator.controller.execute import is_transition
from ciuic_operator.model.status import find_warning
from tests.support.builders import KINDS, PODS, job, status, training_report, world
from tests.unit.operator.planner_cases.fixtures import log_rule_world


@pytest.mark.parametrize("number", [1e300, math.inf, -math.inf, math.nan])
def test_out_of_range_metrics_are_omitted(number: float) -> None:
    metrics = Metrics(step=17, loss=number, tokens_per_second=number, steps_per_second=1e-300)
    updated = planner.plan(
        world(job(status()), PODS, {0: training_report(0, metrics=metrics), 1: training_report(1)})
    ).status
    assert (updated.step, updated.tokens_per_second, updated.eta_seconds) == (17, None, None)
    assert updated.loss is not None and len(updated.loss) < 12


def test_named_metrics_keep_their_last_value_and_a_logged_step_is_not_progress() -> None:
    current = status()
    for values in ({"accuracy": 0.5, "reward": 1.0}, {"reward": 1 / 3, "\x1b[2J": 1.0}):
        named = tuple(NamedValue(name=name, value=value) for name, value in values.items())
        metrics = Metrics(step=9000, loss=2.0, values=named, is_step_from_log=True)
        reports = {0: training_report(0, metrics=metrics), 1: training_report(1)}
        current = planner.plan(world(job(current), PODS, reports)).status
    assert [(each.name, each.value) for each in current.metrics] == [("accuracy", "0.5"), ("reward", "0.333333")]
    assert current.loss == "2.0000" and current.step != 9000


LINE = LoggedLoss(number=3, step=71, is_step_named=True, loss=0.25)


def plan_script(before, step=0, **fields):
    reports = {0: training_report(0, step=step, **fields), 1: training_report(1, step=step)}
    return planner.plan(world(job(before, **KINDS["script with a directory"]), PODS, reports)).status


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"logged_losses": (LINE,)}, (71, ("Step", "Loss"))),
        ({"logged_losses": (changed(LINE, is_step_named=False),)}, (None, ("Loss",))),
        ({"metrics": Metrics(step=71, loss=0.25, is_step_from_log=True, is_step_named=True)}, (71, ("Step", "Loss"))),
        ({"metrics": Metrics(step=3, loss=0.25, is_step_from_log=True)}, (None, ("Loss",))),
    ],
)
def test_logged_figures_are_shown_but_not_counted(fields, expected):
    after = plan_script(plan_script(status(), **fields), **fields)
    assert (after.step, after.from_log) == expected and after.loss == "0.2500"
    assert (after.unsaved_steps, after.ettr, after.highest_step, after.has_trained) == (None, None, 0, False)
    assert after.message == "All 2 ranks are training (attempt 1)."


def test_reported_figures_replace_logged_ones():
    logged = plan_script(status(), logged_losses=(LINE,))
    ranks = (RankState(rank=0, phase=Phase.STEP, step=9, relative_step=True),)
    counted = plan_script(logged, step=9, ranks=ranks, metrics=Metrics(step=9), logged_losses=(LINE,))
    assert (counted.step, counted.unsaved_steps, counted.loss, counted.from_log) == (9, 9, "0.2500", ("Loss",))
    reported = plan_script(counted, step=10, metrics=Metrics(step=10, loss=2.0))
    assert (reported.step, reported.loss, reported.from_log) == (10, "2.0000", ())


def test_only_the_message_waits_for_the_first_step_of_the_first_attempt():
    waiting = plan_script(status(State.STARTING))
    assert waiting.message == "The command is running. Waiting for its first step (attempt 1)."
    training = plan_script(waiting, step=1)
    assert training.message == "All 2 ranks are training (attempt 1)."
    for each in (waiting, training):
        conditions = {condition.type: condition.status for condition in each.conditions}
        assert (each.state, each.reason, conditions["Running"]) == (State.RUNNING, "Training", "True")
        assert [condition.message for condition in each.conditions if condition.type == "Running"] == [each.message]
    assert plan_script(training).message == training.message, "a second stage counts from zero again"


@pytest.mark.parametrize(
    ("loss", "text"),
    [(1.03e-6, "1.03e-06"), (-0.0012345678, "-0.001235"), (0.05, "0.0500"), (0.0, "0.0000"), (math.nan, "nan")],
)
def test_small_loss_keeps_its_digits(loss, text):
    assert plan_script(status(), step=1, metrics=Metrics(step=1, loss=loss)).loss == text


def test_another_step_is_only_a_progress_update() -> None:
    statuses = [status()]
    for step in (17, 18, 19):
        reports = {slot: training_report(slot, step=step, metrics=Metrics(step=step)) for slot in (0, 1)}
        statuses.append(planner.plan(world(job(statuses[-1]), PODS, reports)).status)
    assert statuses[-1].unsaved_steps == 19 and not is_transition(statuses[-2], statuses[-1])


def test_rule_that_only_records_neither_restarts_nor_warns() -> None:
    rule = {"name": "loss", "pattern": r"loss (?P<loss>\S+)"}
    lines = {0: LogObservation(name="loss", watched_seconds=5.0, seen_seconds_ago=1.0, line="loss 2")}
    recorded = planner.plan(log_rule_world(rule | {"action": "Record"}, lines)).status
    assert recorded.last_failure is None and not find_warning(recorded, "LogRuleTriggered")
    assert "set action: Record" in str(planner.plan(log_rule_world(rule, lines)).status.last_failure)


def test_stalled_job_has_no_throughput() -> None:
    metrics = Metrics(step=17, tokens_per_second=2267.0, steps_per_second=1.0)
    stalled = (RankState(rank=0, phase=Phase.STEP, step=17, stalled_seconds=950.0),)
    reports = {
        0: training_report(0, metrics=metrics, ranks=stalled),
        1: training_report(1, ranks=(changed(stalled[0], rank=1),)),
    }
    plan = planner.plan(world(job(status(), watchdog={"restarts": {"max": 0}}), PODS, reports))
    assert plan.reason is Reason.NO_PROGRESS and plan.status.tokens_per_second is None


@pytest.mark.parametrize("state", [State.COMPLETE, State.FAILED, State.SUSPENDED])
def test_finished_or_suspended_job_has_no_straggler(state: State) -> None:
    slow = SlowRank(rank=1, since="2026-11-30T11:58:00Z", percent=180, sustained=True)
    before = planner.plan(
        world(job(status(slow_rank=slow)), PODS, {0: training_report(0), 1: training_report(1)})
    ).status
    assert find_warning(before, "SlowRank")
    suspended = {"suspend": state is State.SUSPENDED}
    finished = before.model_copy(update={"state": state, "completion_time": "2026-11-30T11:59:00Z"})
    plan = planner.plan(world(job(finished, runPolicy=suspended), (), {}))
    assert plan.status.state is state and plan.status.slow_rank is None
    assert not find_warning(plan.status, "SlowRank")
