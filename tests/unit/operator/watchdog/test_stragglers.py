"""Tests that sustained stragglers are reported, and replaced only on request."""

import pytest

from ciuic.protocol.phases import Phase
from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import ReplaceStragglers
from ciuic_api.status.job import ExclusionReason
from ciuic_api.wire.messages import RankState
from ciuic_operator.model.plan import CreatePod, EmitEvent
from ciuic_operator.planner.placement.node_exclusion import exclude_node
from ciuic_operator.watchdog.stragglers import DETECTION_RATIO, RECOVERY_RATIO, SUSTAINED_SECONDS
from tests.support.builders import PODS, job, status, training_report, world
from tests.unit.operator.watchdog.straggler_scenario import Scenario, make_report


def test_sustained_straggler_is_reported_once() -> None:
    scenario = Scenario()
    normal = make_report(0, 0.10, 0.11)
    slow = make_report(1, 0.10, 0.18, load=2.3)
    scenario.at(0, normal, slow)
    scenario.at(SUSTAINED_SECONDS - 1, normal, slow)
    assert scenario.warning == ""
    plan = scenario.at(SUSTAINED_SECONDS, normal, slow)
    assert scenario.warning.startswith(
        "Rank 3 takes 1.8 times as long to compute as the other ranks and slows down the job;"
        " its node has 2.3 runnable processes per CPU. Location: rank 3, pod tiny-1-1, node node1. Stragglers are not"
    )
    assert [action.reason for action in plan.actions if isinstance(action, EmitEvent)] == [Reason.SLOW_RANK]
    assert scenario.at(SUSTAINED_SECONDS + 60, normal, make_report(1, 0.10, 0.25)).actions == ()
    scenario.at(SUSTAINED_SECONDS + 61, normal, make_report(1, 0.10, 0.10))
    assert scenario.warning == ""


@pytest.mark.parametrize(("phase", "stalled_seconds"), [(Phase.STEP, 55.0), (Phase.EVAL, 0.0)], ids=["hang", "eval"])
def test_warning_does_not_begin_without_steps(phase: Phase, stalled_seconds: float) -> None:
    scenario = Scenario(policy=ReplaceStragglers(after_seconds=60))
    normal = make_report(0, 1.0)
    slow = make_report(1, 1.5)
    paused = RankState(rank=1, phase=phase, step=17, compute_seconds=1.5, stalled_seconds=stalled_seconds)
    scenario.at(0, normal, slow)
    scenario.at(SUSTAINED_SECONDS + 5, normal, training_report(1, ranks=(paused,)))
    assert scenario.warning == "" and not scenario.status.excluded_nodes
    scenario.at(SUSTAINED_SECONDS + 30, normal, slow)
    assert scenario.warning


@pytest.mark.parametrize(("times", "stays"), [(RECOVERY_RATIO + 0.01, True), (RECOVERY_RATIO - 0.01, False)])
def test_straggler_is_cleared_below_the_recovery_ratio(times: float, stays: bool) -> None:
    scenario = Scenario()
    for seconds in (0, SUSTAINED_SECONDS):
        scenario.at(seconds, make_report(0, 1.0), make_report(1, DETECTION_RATIO + 0.01))
    scenario.at(SUSTAINED_SECONDS + 1, make_report(0, 1.0), make_report(1, times))
    assert bool(scenario.warning) == stays


def test_slowdown_is_updated_without_a_new_event() -> None:
    scenario = Scenario()
    percentages = []
    for seconds, times in enumerate((1.4, 1.4, 1.5, 6.0, 6.3, 2.0)):
        plan = scenario.at(seconds * SUSTAINED_SECONDS, make_report(0, 1.0), make_report(1, times))
        assert scenario.status.slow_rank is not None
        percentages.append(scenario.status.slow_rank.percent)
        assert bool(plan.actions) == (seconds == 1)
    assert percentages == [140, 140, 140, 600, 600, 200]


def test_straggler_does_not_alternate_between_equally_slow_ranks() -> None:
    """The slowest rank changes with every report."""
    scenario = Scenario()
    names = set()
    for seconds in range(0, 300, 10):
        more = 0.02 if seconds // 10 % 2 else 0.0
        scenario.at(seconds, make_report(0, 1.0, 1.0, 1.0, 1.0), make_report(1, 1.0, 1.0, 1.6 + more, 1.61))
        names.add(scenario.warning[:7])
    assert names == {"", "Rank 7 "}


def test_much_slower_rank_replaces_the_straggler() -> None:
    scenario = Scenario()
    for seconds in range(0, 300, 10):
        scenario.at(seconds, make_report(0, 1.0, 1.0), make_report(1, 1.4, 1.0 if seconds < 100 else 4.0))
    assert scenario.warning.startswith("Rank 3 ")


def test_alternating_slow_ranks_are_not_reported() -> None:
    scenario = Scenario()
    for seconds in range(0, 300, 30):
        slow = seconds // 30 % 2
        scenario.at(seconds, make_report(0, 2.0 if slow else 1.0), make_report(1, 1.0 if slow else 2.0))
    assert scenario.warning == ""


def test_missing_report_keeps_the_straggler() -> None:
    scenario = Scenario()
    for seconds in (0, SUSTAINED_SECONDS):
        scenario.at(seconds, make_report(0, 1.0), make_report(1, 2.0))
    scenario.at(SUSTAINED_SECONDS + 1, make_report(0, 1.0))
    assert scenario.warning


def test_no_straggler_without_compute_times() -> None:
    scenario = Scenario()
    for seconds in (0, SUSTAINED_SECONDS):
        scenario.at(seconds, training_report(0), training_report(1))
    assert scenario.status.slow_rank is None


def list_excluded(scenario: Scenario, seconds: float, *compute_seconds: float) -> list[str]:
    scenario.at(seconds, *(make_report(slot, duration) for slot, duration in enumerate(compute_seconds)))
    return [entry.node for entry in scenario.status.excluded_nodes]


def test_straggler_is_not_replaced_by_default() -> None:
    scenario = Scenario()
    assert list_excluded(scenario, 0, 1, 2) == list_excluded(scenario, 9000, 1, 2) == []


def test_node_of_a_persistent_straggler_is_excluded_until_it_recovers() -> None:
    scenario = Scenario(policy=ReplaceStragglers())
    assert list_excluded(scenario, 0, 1, 2) == list_excluded(scenario, 599, 1, 2) == []
    assert list_excluded(scenario, 600, 1) == [], "an old measurement is not enough"
    assert list_excluded(scenario, 601, 1, 2) == ["node1"]
    assert list_excluded(scenario, 700, 2, 1) == list_excluded(scenario, 1400, 2, 1) == ["node1"], "one move at a time"
    assert list_excluded(scenario, 1500, 1, 1) == []


def test_straggler_replacements_are_limited_per_day() -> None:
    earlier = status()
    for node in ("old1", "old2"):
        earlier = exclude_node(world(job(), PODS, {}), earlier, node, ExclusionReason.STRAGGLER, "")
    scenario = Scenario(earlier, ReplaceStragglers())
    assert list_excluded(scenario, 0, 1, 2) == list_excluded(scenario, 9000, 1, 2) == ["old1", "old2"]
    assert list_excluded(scenario, 90000, 1, 2) == ["node1"]


def test_replacement_starts_while_the_straggler_keeps_training() -> None:
    scenario = Scenario(policy=ReplaceStragglers())
    plans = [scenario.at(seconds, make_report(0, 1), make_report(1, 2)) for seconds in (0, 600)]
    (action,) = [action for action in plans[-1].actions if not isinstance(action, EmitEvent)]
    assert isinstance(action, CreatePod) and action.slot == SPARE
