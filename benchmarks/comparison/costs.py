"""Measures the costs of each row in the logs of its two runs, and calculates what a long run would lose.

A short run's total depends on where each fault falls between two saves, and on the faults before it. So only the
pauses and the idle times are measured. A long run pays for every save, and repeats half an interval in a fault.
"""

import math
import statistics
from itertools import pairwise
from typing import NamedTuple

from benchmarks.comparison.results import MIXED_FAULTS, Fault, Results, Run, Schedule
from benchmarks.comparison.rows import Pair, Row
from ciuic.hook.requested_saves.schedule import WARMUP_SAVES, choose_interval_seconds
from ciuic_api.spec.checkpoint import AutomaticSaves

HOUR_SECONDS = 3600
DAY_SECONDS = 24 * HOUR_SECONDS
PAUSED_STEP_FACTOR = 1.1
"""A step that takes longer than the median by this factor has waited for a save."""
DRIFT_WINDOW_STEPS = 100


class Gap(NamedTuple):
    """The time from one completed step to the next."""

    seconds: float
    from_step: int
    to_step: int


class Costs(NamedTuple):
    """The measured figures of a row."""

    slowdown: float
    """The time that a step without a save takes beyond a bare step, as a fraction of that."""
    own_save_seconds: float
    own_interval_seconds: float | None
    """The time between the script's saves, or None if it is tuned for each rate of faults."""
    automatic_save_seconds: float | None
    idle_seconds: dict[Fault, float]
    """The time for which each fault has stopped the training."""
    saves_before_drain: bool
    warmup_seconds: float = 0.0
    """The time that the first automatic saves after a restart take beyond later ones."""

    def compute_loss(self, fault_interval_seconds: float) -> float:
        """Return the time that a long run loses, as a fraction of its bare steps, with an even mix of faults."""
        interval_seconds = self.own_interval_seconds or math.sqrt(2 * self.own_save_seconds * fault_interval_seconds)
        loss = self.slowdown + self.own_save_seconds / interval_seconds
        if self.automatic_save_seconds is not None:
            budget = AutomaticSaves().overhead_percent / 100
            chosen_seconds = choose_interval_seconds(self.automatic_save_seconds, fault_interval_seconds, budget)
            interval_seconds = min(interval_seconds, chosen_seconds)
            loss += self.automatic_save_seconds / chosen_seconds
        repeated_seconds = dict.fromkeys(MIXED_FAULTS, interval_seconds / 2)
        if self.saves_before_drain:
            repeated_seconds[Fault.DRAIN] = 0
        fault_seconds = statistics.fmean(self.idle_seconds[fault] + repeated_seconds[fault] for fault in MIXED_FAULTS)
        return loss + (fault_seconds + self.warmup_seconds) / fault_interval_seconds


def list_step_seconds(results: Results, row: Row) -> list[float]:
    """Return the times of the steps in a row's runs that have waited for neither a save nor a fault."""
    runs = [run for run in results.runs if run.row == row.name]
    durations = [step.seconds - before.seconds for run in runs for before, step in pairwise(run.steps)]
    limit_seconds = PAUSED_STEP_FACTOR * statistics.median(durations)
    return [seconds for seconds in durations if seconds <= limit_seconds]


def measure_drift(results: Results, row: Row) -> float:
    """Return how much a row's speed varies by itself, as a fraction. The host can explain a smaller slowdown."""
    durations = list_step_seconds(results, row)
    starts = range(0, len(durations) - DRIFT_WINDOW_STEPS + 1, DRIFT_WINDOW_STEPS)
    means = [statistics.fmean(durations[start : start + DRIFT_WINDOW_STEPS]) for start in starts]
    return max(means) / min(means) - 1


def measure_own_save_seconds(runs: list[Run], save_steps: int, step_seconds: float) -> float:
    return statistics.fmean(
        step.seconds - before.seconds - step_seconds
        for run in runs
        for before, step in pairwise(run.steps)
        if before.number % save_steps == 0
    )


def sort_gaps(run: Run) -> dict[Fault, list[Gap]]:
    """Return the gaps from each fault to the next one, longest first. The first one is the fault's own stop."""
    gaps: dict[Fault, list[Gap]] = {fault: [] for fault in run.fault_steps}
    furthest = 0
    for before, step in pairwise(run.steps):
        furthest = max(furthest, before.number)
        if injected := [fault for fault, number in run.fault_steps.items() if number <= furthest]:
            gaps[injected[-1]].append(Gap(step.seconds - before.seconds, before.number, step.number))
    return {fault: sorted(found, reverse=True) for fault, found in gaps.items()}


def measure_warmup_seconds(gaps: list[Gap], save_steps: int, saving_step_seconds: float) -> float:
    """Return what the longest pauses after a fault's stop add to steps with a usual automatic save."""
    automatic = [gap for gap in gaps[1:] if gap.from_step % save_steps]
    return sum(max(0.0, gap.seconds - saving_step_seconds) for gap in automatic[:WARMUP_SAVES])


def measure_costs(results: Results, pair: Pair, row: Row, schedule: Schedule) -> Costs | None:
    """Return the costs of one row of a pair, or None if a run that they need is missing."""
    control = results.find_run(pair.peer.name, has_faults=False)
    healthy = results.find_run(row.name, has_faults=False)
    faulty = results.find_run(row.name, has_faults=True)
    if control is None or healthy is None or faulty is None:
        return None
    bare_seconds = statistics.fmean(list_step_seconds(results, pair.peer))
    step_seconds = statistics.fmean(list_step_seconds(results, row))
    save_steps = schedule.frequent_save_steps if row.tunes_its_interval else schedule.rare_save_steps
    gaps = sort_gaps(faulty)
    drain = gaps[Fault.DRAIN][0]
    automatic_seconds = None
    warmup_seconds = 0.0
    if faulty.status:  # The run without faults may end before the warmup does, and then has no cost.
        automatic_seconds = faulty.status["automaticSaves"]["costMilliseconds"] / 1000
        warmup_seconds = statistics.fmean(
            measure_warmup_seconds(gaps[fault], save_steps, step_seconds + automatic_seconds) for fault in MIXED_FAULTS
        )
    return Costs(
        slowdown=step_seconds / bare_seconds - 1,
        own_save_seconds=measure_own_save_seconds([healthy, faulty], save_steps, step_seconds),
        own_interval_seconds=None if row.tunes_its_interval else save_steps * bare_seconds,
        automatic_save_seconds=automatic_seconds,
        idle_seconds={fault: found[0].seconds - step_seconds for fault, found in gaps.items()},
        saves_before_drain=drain.to_step > drain.from_step,
        warmup_seconds=warmup_seconds,
    )
