"""Test that the comparison derives its figures from the logs of steps, and publishes only what was measured."""

import pytest

from benchmarks.comparison import model, report
from benchmarks.comparison.__main__ import list_missing_runs, select_comparable_runs
from benchmarks.comparison.costs import Costs, compute_costs, describe_break_even
from benchmarks.comparison.results import FULL, SHORT, Fault, Results, Run, Schedule, Step
from benchmarks.comparison.rows import DEFAULT, PAIRS, TUNED, Row
from tests.support import ROOT


def simulate_run(row: Row, *, step_seconds: float = 1.0, stall_seconds: float | None = None) -> Run:
    """Return a run whose saves take 3 s. With `stall_seconds`, each fault also returns it to its last save."""
    fault_steps = [] if stall_seconds is None else list(FULL.fault_steps.values())
    steps = [Step(1, 0.0)]
    while (last := steps[-1]).number < FULL.steps:
        number = last.number + 1
        seconds = last.seconds + step_seconds
        if last.number in fault_steps:
            fault_steps.remove(last.number)
            number -= last.number % FULL.rare_save_steps
            seconds += stall_seconds or 0
        elif last.number % FULL.rare_save_steps == 0:
            seconds += 3
        steps.append(Step(number, seconds))
    return Run(row=row.name, has_faults=stall_seconds is not None, date="", commit="", machine="", steps=steps)


def simulate_pair(our_stall_seconds: float) -> Results:
    peer = [simulate_run(DEFAULT.peer), simulate_run(DEFAULT.peer, stall_seconds=100)]
    ours = [simulate_run(DEFAULT.ours, step_seconds=1.02, stall_seconds=stall) for stall in (None, our_stall_seconds)]
    return Results(runs=peer + ours)


def test_costs_include_saves_slower_steps_and_repeated_steps() -> None:
    results = simulate_pair(10)
    peer = compute_costs(results, DEFAULT, DEFAULT.peer, FULL)
    ours = compute_costs(results, DEFAULT, DEFAULT.ours, FULL)
    assert peer is not None and ours is not None
    assert peer.overhead == pytest.approx(3 / 749)
    assert ours.overhead == pytest.approx(0.02 + 3 / 749)
    assert peer.fault_seconds == {Fault.CRASH: 412, Fault.DRAIN: 537, Fault.HANG: 162, Fault.LOST_NODE: 287}
    assert peer.total_seconds == 749 + 3 + sum(peer.fault_seconds.values())
    assert peer.compute_goodput(3600) == pytest.approx(3600 / (3600 * 752 / 749 + 349.5))


def test_report_shows_the_repeated_steps_of_each_fault() -> None:
    assert f"| {DEFAULT.peer.title} | 312 | 62 | 187 | 437 |" in report.render_measurements(simulate_pair(10), FULL)


def test_report_shows_where_we_lose() -> None:
    text = report.render_measurements(simulate_pair(97), FULL)
    assert "| 2.40 %: **missed** | 2173 s and 2150 s: **missed** | at no rate of faults |" in text
    assert "| without faults, crash, lost node, drain |" in text
    assert "1825 s and 2150 s: met | with more than one fault in 1.2 h |" in report.render_targets(
        simulate_pair(10), FULL
    )


def test_row_without_both_runs_has_no_figures() -> None:
    results = Results(runs=simulate_pair(10).runs[:-1])
    assert DEFAULT.ours.title not in report.render_costs(results, FULL)
    assert f"Not measured: {DEFAULT.ours.title}; {TUNED.ours.title}" in report.render_measurements(results, FULL)


@pytest.mark.parametrize(
    ("overhead", "fault_seconds", "expected"),
    [
        (0.0, 50, "at every rate of faults"),
        (0.02, 28, "with more than one fault in 2.0 h"),
        (0.0, 136, "with less than one fault in 1.0 h"),
        (0.02, 136, "at no rate of faults"),
    ],
)
def test_break_even(overhead: float, fault_seconds: float, expected: str) -> None:
    peer = Costs(0.01, {Fault.CRASH: 100}, 0)
    assert describe_break_even(Costs(overhead, {Fault.CRASH: fault_seconds}, 0), peer) == expected


@pytest.mark.parametrize("schedule", [FULL, SHORT])
def test_faults_are_spread_over_both_save_intervals(schedule: Schedule) -> None:
    steps = list(schedule.fault_steps.values())
    assert steps == sorted(steps) and steps[-1] < schedule.steps
    assert sorted(8 * (step + 1) // schedule.rare_save_steps % 8 for step in steps) == [1, 3, 5, 7]
    assert {step % schedule.frequent_save_steps for step in steps} == {schedule.frequent_save_steps // 2}
    assert schedule.rare_save_steps % schedule.frequent_save_steps == 0


def test_stopped_measurement_continues_only_on_the_same_kind_of_host() -> None:
    results = Results(runs=simulate_pair(10).runs[:-1])
    assert list_missing_runs(select_comparable_runs(results, ""), [DEFAULT]) == [(DEFAULT.ours, True)]
    assert len(list_missing_runs(select_comparable_runs(results, "another host"), PAIRS)) == 8


@pytest.mark.parametrize("job", model.JOBS)
def test_estimate_agrees_with_the_text_about_asynchronous_saves(job: model.Job) -> None:
    arguments = (job, report.read_rates(), 24 * 3600)
    assert model.estimate_deepseekjob(*arguments) <= model.estimate_asynchronous_peer(*arguments)


def test_pages_show_the_recorded_runs() -> None:
    for name, text in report.render_pages(report.read_results()).items():
        assert (ROOT / name).read_text() == text, "run `python -m benchmarks.comparison.report`"
