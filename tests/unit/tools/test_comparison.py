"""Test that the comparison derives its figures from the logs of steps, and publishes only what was measured."""

import pytest

from benchmarks.comparison import model, report
from benchmarks.comparison.__main__ import list_missing_runs, select_comparable_runs
from benchmarks.comparison.costs import Costs, measure_costs, measure_drift
from benchmarks.comparison.results import FULL, MIXED_FAULTS, SHORT, Fault, Results, Run, Schedule, Step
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
    injected = {} if stall_seconds is None else FULL.fault_steps
    return Run(row=row.name, fault_steps=injected, date="", commit="", machine="", steps=steps)


def simulate_pair(our_stall_seconds: float) -> Results:
    peer = [simulate_run(DEFAULT.peer), simulate_run(DEFAULT.peer, stall_seconds=100)]
    ours = [simulate_run(DEFAULT.ours, step_seconds=1.02, stall_seconds=stall) for stall in (None, our_stall_seconds)]
    return Results(runs=peer + ours)


def test_costs_are_measured_without_the_repeated_steps() -> None:
    results = simulate_pair(10)
    results.runs[2].status = {"automaticSaves": {"intervalSeconds": 213}}  # This run has only made its warmup saves.
    results.runs[3].status = {"automaticSaves": {"costMilliseconds": 200}}
    peer = measure_costs(results, DEFAULT, DEFAULT.peer, FULL)
    ours = measure_costs(results, DEFAULT, DEFAULT.ours, FULL)
    assert peer == Costs(0, 3, 500, None, dict.fromkeys(Fault, 100), saves_before_drain=False)
    assert ours[:4] == pytest.approx((0.02, 3, 500, 0.2))
    assert ours.idle_seconds == pytest.approx(dict.fromkeys(Fault, 10))


def test_steps_of_both_runs_count_and_show_the_drift_of_the_host() -> None:
    results = simulate_pair(10)
    assert measure_drift(results, DEFAULT.peer) == 0
    results.runs[1] = simulate_run(DEFAULT.peer, step_seconds=1.04, stall_seconds=100)
    assert measure_drift(results, DEFAULT.peer) == pytest.approx(0.04)
    healthy, faulty = (len(run.steps) for run in results.runs[:2])
    bare_seconds = (healthy + 1.04 * faulty) / (healthy + faulty)
    slowdown = measure_costs(results, DEFAULT, DEFAULT.ours, FULL).slowdown
    assert slowdown == pytest.approx(1.02 / bare_seconds - 1, abs=1e-4)


def add_pause(run: Run, after_step: int, *, delay_seconds: float) -> None:
    """Pause a run after the first completion of a step."""
    index = next(index for index, step in enumerate(run.steps) if step.number == after_step) + 1
    run.steps[index:] = [Step(step.number, step.seconds + delay_seconds) for step in run.steps[index:]]


def test_slow_first_saves_after_a_restart_are_a_cost_of_the_fault() -> None:
    results = simulate_pair(10)
    results.runs[3].status = {"automaticSaves": {"costMilliseconds": 200}}
    # The script's own save at step 500 also follows the drain.
    for step, seconds in ((450, 2.2), (460, 1.2), (470, 0.3)):
        add_pause(results.runs[3], step, delay_seconds=seconds)
    costs = measure_costs(results, DEFAULT, DEFAULT.ours, FULL)
    assert costs.warmup_seconds == pytest.approx((2 + 1) / len(MIXED_FAULTS))


def test_drain_that_repeats_no_step_is_recognized() -> None:
    results = simulate_pair(10)
    steps = results.runs[3].steps
    first, repeated, *_ = (index for index, step in enumerate(steps) if step.number == FULL.fault_steps[Fault.DRAIN])
    del steps[first + 1 : repeated + 1]
    assert measure_costs(results, DEFAULT, DEFAULT.ours, FULL).saves_before_drain
    assert not measure_costs(results, DEFAULT, DEFAULT.peer, FULL).saves_before_drain


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 0.01 + 2 / 500 + (40 + 250) / 3600),
        ({"own_interval_seconds": None}, 0.01 + 2 / 120 + (40 + 60) / 3600),
        ({"automatic_save_seconds": 0.5}, 0.01 + 2 / 500 + 0.5 / 60 + (40 + 30) / 3600),
        ({"saves_before_drain": True}, 0.01 + 2 / 500 + (40 + 250 * 3 / 4) / 3600),
        ({"warmup_seconds": 6}, 0.01 + 2 / 500 + (40 + 6 + 250) / 3600),
    ],
    ids=["fixed interval", "optimal interval", "automatic saves", "save before a drain", "warmup"],
)
def test_long_run_pays_for_each_save_and_repeats_half_an_interval(changes, expected) -> None:
    idle_seconds = dict.fromkeys(MIXED_FAULTS, 40) | {Fault.FAILED_LINK: 9999}
    costs = Costs(0.01, 2, 500, None, idle_seconds, saves_before_drain=False)
    assert costs._replace(**changes).compute_loss(3600) == pytest.approx(expected)


def test_report_shows_where_we_lose() -> None:
    text = report.render_measurements(simulate_pair(10), FULL)
    assert "| 5.16 % | 9.82 %: **missed** |" in text
    assert "| Default settings | none | a fault in 6 hours, a fault per day |" in text
    assert "| failed link, crash, drain, hang, lost node |" in report.render_measurements(simulate_pair(101), FULL)


def test_row_without_both_runs_has_no_figures() -> None:
    results = Results(runs=simulate_pair(10).runs[:-1])
    assert list(report.measure_rows(results, FULL)) == [DEFAULT.peer]
    assert f"Not measured: {DEFAULT.ours.title}; {TUNED.ours.title}" in report.render_measurements(results, FULL)


@pytest.mark.parametrize("schedule", [FULL, SHORT])
def test_faults_are_in_order_and_between_the_saves(schedule: Schedule) -> None:
    steps = list(schedule.fault_steps.values())
    assert steps == sorted(steps) and steps[-1] < schedule.steps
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
