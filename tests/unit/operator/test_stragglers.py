"""Tests that sustained stragglers are reported, and replaced only on request."""

from collections.abc import Sequence

import pytest

from ciuic.hook.step_timing import MIN_SAMPLES, WINDOW_SAMPLES, Measurement, TimingWindow
from ciuic.protocol.phases import Phase
from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import ReplaceStragglers
from ciuic_api.status.job import ExclusionReason
from ciuic_api.wire.messages import RankState, StepTiming
from ciuic_operator.diagnosis.stragglers import DETECTION_RATIO, RECOVERY_RATIO, SUSTAINED_SECONDS
from ciuic_operator.model.plan import CreatePod, EmitEvent
from ciuic_operator.planner.placement.node_exclusion import exclude_node
from tests.support.builders import PODS, job, status, training_report, world
from tests.unit.operator.straggler_scenario import Scenario, make_report


def test_sustained_straggler_is_reported_once() -> None:
    scenario = Scenario()
    normal, slow = make_report(0, 0.10, 0.11), make_report(1, 0.10, 0.18, load=2.3)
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
    normal, slow = make_report(0, 1.0), make_report(1, 1.5)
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
    scenario, percentages = Scenario(), []
    for seconds, times in enumerate((1.4, 1.4, 1.5, 6.0, 6.3, 2.0)):
        plan = scenario.at(seconds * SUSTAINED_SECONDS, make_report(0, 1.0), make_report(1, times))
        assert scenario.status.slow_rank is not None
        percentages.append(scenario.status.slow_rank.percent)
        assert bool(plan.actions) == (seconds == 1)
    assert percentages == [140, 140, 140, 600, 600, 200]


def test_straggler_does_not_alternate_between_equally_slow_ranks() -> None:
    """The slowest rank changes with every report."""
    scenario, names = Scenario(), set()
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
    earlier = exclude_node(world(job(), PODS, {}), status(), "old", ExclusionReason.STRAGGLER, "")
    scenario = Scenario(earlier, ReplaceStragglers(max_per_day=1))
    assert list_excluded(scenario, 0, 1, 2) == list_excluded(scenario, 9000, 1, 2) == ["old"]
    assert list_excluded(scenario, 90000, 1, 2) == ["node1"]


def test_replacement_starts_while_the_straggler_keeps_training() -> None:
    scenario = Scenario(policy=ReplaceStragglers())
    plans = [scenario.at(seconds, make_report(0, 1), make_report(1, 2)) for seconds in (0, 600)]
    (action,) = [action for action in plans[-1].actions if not isinstance(action, EmitEvent)]
    assert isinstance(action, CreatePod) and action.slot == SPARE


# Custom scripts

Rank = dict[str, float]


def observe(ranks: Sequence[Rank], step: float = 2.0, policy: ReplaceStragglers | None = None) -> Scenario:
    """Report the same times for an hour. By default, a rank has always computed for 1 s in steps of 2 s."""
    states = [
        RankState(
            rank=number,
            phase=Phase.STEP,
            step=17,
            compute_seconds=rank.get("compute", 1.0),
            timing=StepTiming(
                workload=int(rank.get("workload", 0)),
                size=rank.get("size", 100),
                data_seconds=rank.get("data", 0.0),
                step_seconds=rank.get("step", step),
                usual_compute_seconds=rank.get("usual", rank.get("compute", 1.0)),
                usual_step_seconds=2.0,
            ),
        )
        for number, rank in enumerate(ranks)
    ]
    half, scenario = len(states) // 2, Scenario(policy=policy)
    for seconds in (0, 60, 3600):
        scenario.at(
            seconds, training_report(0, ranks=tuple(states[:half])), training_report(1, ranks=tuple(states[half:]))
        )
    return scenario


@pytest.mark.parametrize(
    ("ranks", "step", "text", "is_replaced"),
    [
        ([{}, {"compute": 1.5}], 2, "Rank 1 takes 1.5 times as long to compute as the other ranks", True),
        ([{"size": 200}, {"compute": 1.5}], 2, "Rank 1 takes 1.5 times", True),
        ([{}, {"compute": 1.8, "data": 0.8}], 2, "probably waits for data", False),
        (
            [{"compute": 1.9}, {"compute": 1.9}, {"workload": 1}, {"workload": 1, "compute": 1.5}],
            2,
            "Rank 3 takes 1.5 times",
            True,
        ),
        ([{}, {"workload": 1, "compute": 2, "usual": 1}], 3, "2.0 times as long to compute as it did earlier", False),
    ],
    ids=["compute", "despite less input", "data", "within its stage", "stage without replicas"],
)
def test_slow_rank_is_named(ranks: list[Rank], step: float, text: str, is_replaced: bool) -> None:
    scenario = observe(ranks, step, ReplaceStragglers())
    assert text in scenario.warning
    assert bool(scenario.status.excluded_nodes) == is_replaced


@pytest.mark.parametrize(
    ("ranks", "step"),
    [
        ([{}, {"compute": 1.9, "size": 190}], 2),
        ([{}, {"compute": 1.9, "workload": 1}], 2),
        ([{"compute": 2, "usual": 1}, {"compute": 2, "usual": 1, "workload": 1}], 4),
        ([{}, {"compute": 0.9, "usual": 0.3, "workload": 1}], 2),
        ([{}, {"compute": 2, "step": 3}], 2),
        ([{"compute": 0.01}, {"compute": 0.05}], 2),
        ([{"compute": 0.001}, {"compute": 0.005}], 0.006),
    ],
    ids=["larger batch", "heavier stage", "all slower", "step unchanged", "no rank waits", "small share", "noise"],
)
def test_uneven_ranks_are_not_stragglers(ranks: list[Rank], step: float) -> None:
    assert observe(ranks, step).status.slow_rank is None


def test_timing_needs_enough_samples_and_forgets_other_work() -> None:
    window, normal = TimingWindow(), Measurement(1, 100, 1.0, 0.1, 2.0)
    assert [window.add(normal) is None for _ in range(MIN_SAMPLES)] == [True] * (MIN_SAMPLES - 1) + [False]

    def repeat(sample: Measurement | None) -> tuple[float, float] | None:
        result = [window.add(sample) for _ in range(WINDOW_SAMPLES)][-1]
        return result and (result[0], result[1].usual_compute_seconds)

    assert repeat(normal._replace(compute_seconds=3.0)) == (3.0, 1.0)
    assert repeat(normal._replace(compute_seconds=3.0, size=300)) == (3.0, 3.0)
    assert repeat(None) is None
