"""Tests how reported metrics appear in the job status."""

import math

import pytest
from msgspec.structs import replace as changed

from ciuic_api.reasons import Reason
from ciuic_api.status.job import SlowRank, State
from ciuic_api.wire.messages import Metrics, RankState
from ciuic_api.wire.phases import Phase
from ciuic_operator import planner
from tests.support.builders import PODS, job, status, trains, world


@pytest.mark.parametrize("number", [1e300, math.inf, -math.inf, math.nan])
def test_out_of_range_metrics_are_omitted(number: float) -> None:
    told = Metrics(step=17, loss=number, tokens_per_second=number, steps_per_second=1e-300)
    seen = planner.plan(world(job(status()), PODS, {0: trains(0, metrics=told), 1: trains(1)})).status
    assert (seen.step, seen.tokens_per_second, seen.eta_seconds) == (17, None, None)
    assert seen.loss is not None and len(seen.loss) < 12


def test_stalled_job_has_no_throughput() -> None:
    told = Metrics(step=17, tokens_per_second=2267.0, steps_per_second=1.0)
    still = (RankState(rank=0, phase=Phase.STEP, step=17, stalled_seconds=950.0),)
    reports = {0: trains(0, metrics=told, ranks=still), 1: trains(1, ranks=(changed(still[0], rank=1),))}
    decided = planner.plan(world(job(status(), watchdog=False), PODS, reports))
    assert decided.reason is Reason.STALLED and decided.status.tokens_per_second is None


@pytest.mark.parametrize("state", [State.COMPLETE, State.FAILED, State.SUSPENDED])
def test_finished_or_suspended_job_has_no_straggler(state: State) -> None:
    slow = SlowRank(rank=1, since="2026-11-30T11:58:00Z", percent=180, sustained=True)
    before = planner.plan(world(job(status(slow_rank=slow)), PODS, {0: trains(0), 1: trains(1)})).status
    assert [one.status for one in before.conditions if one.type == "SlowRank"] == ["True"]
    suspended = {"suspend": state is State.SUSPENDED}
    over = before.model_copy(update={"state": state, "completion_time": "2026-11-30T11:59:00Z"})
    decided = planner.plan(world(job(over, runPolicy=suspended), (), {}))
    assert decided.status.state is state and decided.status.slow_rank is None
    assert [one.status for one in decided.status.conditions if one.type == "SlowRank"] == ["False"]
