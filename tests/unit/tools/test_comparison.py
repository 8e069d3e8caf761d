"""Test that the comparison derives its figures from the logs of steps, and publishes only what was measured."""

import math
import random

import pytest

from benchmarks.comparison import model, report, targets
from benchmarks.comparison.__main__ import describe_stolen_time, list_missing_runs, select_comparable_runs
from benchmarks.comparison.costs import Costs, measure_costs
from benchmarks.comparison.results import FULL, MIXED_FAULTS, SHORT, Fault, Results, Run, Schedule, Step
from benchmarks.comparison.rows import DEFAULT, PAIRED, PAIRS, TUNED, Row
from benchmarks.comparison.turns import Kind
from ciuic.hook.requested_saves.schedule import WARMUP_SAVES
from tests.support import ROOT

ROWS = [row for pair in PAIRS for row in (pair.peer, pair.ours)]
DELAYS = {Kind.BARE_SAVE: [3], Kind.OWN_SAVE: [4, 0.25, 0.25], Kind.AUTOMATIC_SAVE: [1, *[0.05] * 10], Kind.QUIET: []}
"""What a save adds to each of the steps after it. Most of those are too close to a usual step to be told from one."""


def simulate_paired(row: Row, *, speeds: list[float] | None = None) -> Run:
    """Return a job of the paired run, whose bare step takes 1 s. `speeds` has a factor for each turn."""
    steps = [Step(0, 0.0)]
    automatic_saves = 0
    for index, turn in enumerate(FULL.paired.list_turns(is_bare=row.is_bare)):
        delays = dict(zip(turn.steps[1:], DELAYS[turn.kind], strict=False))
        if turn.kind is Kind.AUTOMATIC_SAVE and turn.steps and (automatic_saves := automatic_saves + 1) == 1:
            delays[turn.steps[1]] += 5
        for number in turn.steps:
            seconds = (1 if row.is_bare else 1.002) + delays.get(number, 0)
            steps.append(Step(number, steps[-1].seconds + seconds * (speeds[index] if speeds else 1)))
    return Run(row=row.name, fault_steps={}, date="", commit="", machine="", steps=steps[1:])


def simulate_faults(row: Row, idle_seconds: float) -> Run:
    """Return a run in which each fault stops the job and returns it to its last save."""
    fault_steps = list(FULL.fault_steps.values())
    steps = [Step(1, 0.0)]
    while (last := steps[-1]).number < FULL.steps:
        number = last.number + 1
        seconds = last.seconds + 1
        if last.number in fault_steps:
            fault_steps.remove(last.number)
            number -= last.number % FULL.save_steps
            seconds += idle_seconds
        elif last.number % FULL.save_steps == 0:
            seconds += 3
        steps.append(Step(number, seconds))
    return Run(row=row.name, fault_steps=FULL.fault_steps, date="", commit="", machine="", steps=steps)


def simulate(our_idle_seconds: float = 10, *, speeds: list[float] | None = None) -> Results:
    paired = [simulate_paired(row, speeds=speeds) for row in (PAIRED.peer, PAIRED.ours)]
    return Results(runs=paired + [simulate_faults(row, 100 if row.is_bare else our_idle_seconds) for row in ROWS])


def test_each_save_is_charged_with_all_that_follows_it() -> None:
    rows = report.measure_rows(simulate(), FULL)
    peer, ours = rows[DEFAULT.peer], rows[DEFAULT.ours]
    assert peer[:4] == (0, pytest.approx(3), pytest.approx(500), None)
    assert ours[:4] == pytest.approx((0.002, 4.5, 500, 1.5))
    assert (ours.pause_seconds, ours.warmup_seconds) == pytest.approx((1, 5))


def test_idle_time_leaves_out_the_repeated_steps() -> None:
    rows = report.measure_rows(simulate(), FULL)
    assert rows[TUNED.peer].idle_seconds == pytest.approx(dict.fromkeys(Fault, 100))
    assert rows[TUNED.ours].idle_seconds == pytest.approx(dict.fromkeys(Fault, 10))


def test_both_tuned_rows_choose_the_interval_and_ours_is_at_most_an_hour() -> None:
    rows = report.measure_rows(simulate(), FULL)
    assert rows[TUNED.peer].compute_loss(math.inf) == 0
    assert rows[TUNED.ours].compute_loss(math.inf) == pytest.approx(0.002 + (4.5 + 3 * 1.5) / 3600)


def test_drift_between_the_turns_does_not_enter_the_cost_of_a_step() -> None:
    speeds = [random.Random(index).uniform(0.98, 1.02) for index in range(1 + 4 * FULL.paired.rounds)]
    ours = measure_costs(simulate(speeds=speeds), DEFAULT, DEFAULT.ours, FULL)
    assert ours.slowdown == pytest.approx(0.002)
    assert 0 < abs(ours.own_save_seconds - 4.5) < ours.errors["own_save_seconds"]


def test_no_slow_step_is_dropped() -> None:
    results = simulate()
    steps = results.find_run(PAIRED.ours.name, has_faults=False).steps
    steps[-1] = Step(steps[-1].number, steps[-1].seconds + 9)
    ours = measure_costs(results, DEFAULT, DEFAULT.ours, FULL)
    added = 9 / FULL.paired.quiet_steps / (FULL.paired.rounds + 1)
    assert ours.slowdown == pytest.approx(0.002 + added)
    assert ours.errors["slowdown"] == pytest.approx(2 * added)


@pytest.mark.parametrize("read_results", [simulate, report.read_results], ids=["simulated", "recorded"])
@pytest.mark.parametrize("slowed", ROWS, ids=lambda row: row.name)
def test_slower_host_during_the_runs_of_a_row_moves_no_figure_beyond_its_error(read_results, slowed: Row) -> None:
    results = read_results()
    before = report.measure_rows(results, FULL)
    for run in results.runs:
        if run.row == slowed.name or not run.fault_steps:  # The jobs of the paired run share their time.
            run.steps = [Step(step.number, 1.01 * step.seconds) for step in run.steps]
    after = report.measure_rows(results, FULL)
    assert after[slowed].idle_seconds != before[slowed].idle_seconds
    for row, costs in before.items():
        for seconds in report.RATES.values():
            assert abs(after[row].compute_loss(seconds) - costs.compute_loss(seconds)) <= costs.compute_error(seconds)


def test_drain_that_repeats_no_step_is_recognized() -> None:
    results = simulate()
    steps = results.find_run(DEFAULT.ours.name, has_faults=True).steps
    first, repeated, *_ = (index for index, step in enumerate(steps) if step.number == FULL.fault_steps[Fault.DRAIN])
    del steps[first + 1 : repeated + 1]
    assert measure_costs(results, DEFAULT, DEFAULT.ours, FULL).saves_before_drain
    assert not measure_costs(results, DEFAULT, DEFAULT.peer, FULL).saves_before_drain


AUTOMATIC = {"automatic_save_seconds": 0.8, "pause_seconds": 0.5}
"""At a fault per hour, the hook chooses 60 s. It makes 7 saves in 500 s, because one at 480 s is close to the next."""
REPEATED_SECONDS = (7 * 60 * 30 + 80 * 40) / 500


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 0.01 + 2 / 500 + (40 + 250) / 3600),
        ({"own_interval_seconds": None}, 0.01 + 2 / 120 + (40 + 60) / 3600),
        ({"saves_before_drain": True}, 0.01 + 2 / 500 + (40 + 250 * 3 / 4) / 3600),
        (AUTOMATIC, 0.01 + (2 + 7 * 0.8) / 500 + (40 + REPEATED_SECONDS) / 3600),
        (AUTOMATIC | {"warmup_seconds": 6}, 0.01 + (2 + 7 * 0.8) / 500 + (40 + 6 + REPEATED_SECONDS) / 3600),
        (AUTOMATIC | {"own_interval_seconds": 80, "warmup_seconds": 6}, 0.01 + 2 / 80 + (40 + 40) / 3600),
    ],
    ids=["fixed interval", "optimal interval", "save before a drain", "automatic saves", "warmup", "none is due"],
)
def test_long_run_pays_for_each_save_and_repeats_half_an_interval(changes, expected) -> None:
    idle_seconds = dict.fromkeys(MIXED_FAULTS, 40) | {Fault.FAILED_LINK: 9999}
    costs = Costs(0.01, 2, 500, None, idle_seconds, saves_before_drain=False)
    assert costs._replace(**changes).compute_loss(3600) == pytest.approx(expected)


def test_errors_of_the_means_and_of_the_host_add_up() -> None:
    errors = {"slowdown": 0.003, "own_save_seconds": 2.0}
    costs = Costs(0.01, 5, 500, None, dict.fromkeys(Fault, 40), saves_before_drain=False, errors=errors)
    assert costs.compute_error(math.inf) == pytest.approx(math.hypot(0.003, 2 / 500, 0.02 * 0.02))


def test_page_shows_where_we_lose_and_only_the_output_has_targets() -> None:
    text = report.render_measurements(simulate(), FULL)
    assert "| Default settings | none | a fault per day, no fault |" in text
    assert "missed" not in text
    assert "| failed link, crash, drain, hang, lost node |" in report.render_measurements(simulate(101), FULL)
    verdicts = targets.judge(report.measure_rows(simulate(), FULL)).splitlines()
    assert verdicts[0].startswith("Default settings, a fault in 1 h: ") and verdicts[0].endswith("10.32 %, met).")
    assert targets.judge(report.measure_rows(simulate(500), FULL)).splitlines()[0].endswith("10.32 %, missed).")


def test_row_without_its_runs_has_no_figures() -> None:
    results = Results(runs=simulate().runs[:3])
    assert list(report.measure_rows(results, FULL)) == [DEFAULT.peer]
    assert f"Not measured: {DEFAULT.ours.title}; {TUNED.ours.title}" in report.render_measurements(results, FULL)
    assert not report.measure_rows(Results(runs=simulate().runs[2:]), FULL)


@pytest.mark.parametrize("schedule", [FULL, SHORT])
def test_faults_are_in_order_and_between_the_saves(schedule: Schedule) -> None:
    steps = list(schedule.fault_steps.values())
    assert steps == sorted(steps) and schedule.save_steps < steps[0] and steps[-1] < schedule.steps
    assert {step % schedule.save_steps for step in steps} == {schedule.save_steps // 2}


@pytest.mark.parametrize("schedule", [FULL, SHORT])
def test_jobs_train_together_only_in_quiet_turns(schedule: Schedule) -> None:
    bare, ours = (schedule.paired.list_turns(is_bare=is_bare) for is_bare in (True, False))
    for first, second in zip(bare, ours, strict=True):
        assert first.kind is second.kind
        assert bool(first.steps) + bool(second.steps) == (2 if first.kind is Kind.QUIET else 1)
    assert [number for turn in ours for number in turn.steps] == list(range(1, ours[-1].steps.stop))
    assert schedule.paired.rounds >= WARMUP_SAVES + 2, "an error needs two saves after the warmup"


def test_stopped_measurement_continues_only_on_the_same_kind_of_host() -> None:
    results = Results(runs=simulate().runs[:-1])
    assert list_missing_runs(select_comparable_runs(results, ""), PAIRS) == [TUNED.ours]
    assert list_missing_runs(select_comparable_runs(results, "another host"), PAIRS) == [PAIRED, *ROWS]


def test_run_is_refused_if_other_virtual_machines_took_much_of_its_time() -> None:
    run = simulate_faults(DEFAULT.ours, 10)
    assert describe_stolen_time(run.model_copy(update={"stolen_share": 0.03})) is None
    assert "took 20% of the CPU time" in describe_stolen_time(run.model_copy(update={"stolen_share": 0.2}))


@pytest.mark.parametrize("job", model.JOBS)
def test_estimate_agrees_with_the_text_about_asynchronous_saves(job: model.Job) -> None:
    arguments = (job, report.read_rates(), 24 * 3600)
    assert model.estimate_deepseekjob(*arguments) <= model.estimate_asynchronous_peer(*arguments)


def test_pages_show_the_recorded_runs() -> None:
    for name, text in report.render_pages(report.read_results()).items():
        assert (ROOT / name).read_text() == text, "run `python -m benchmarks.comparison.report`"
