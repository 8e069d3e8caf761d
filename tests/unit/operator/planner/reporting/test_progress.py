"""Tests how reported metrics appear in the job status."""

import math

import pytest
from msgspec.structs import replace as changed

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.status.job import SlowRank, State
from ciuic_api.wire.messages import LogObservation, Metrics, NamedValue, RankState
from ciuic_operator import planner
from ciuic_operator.controller.execute import is_transition
from ciuic_operator.model.status import find_warning
from tests.support.builders import PODS, job, status, training_report, world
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
