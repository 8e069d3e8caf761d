"""Derives the cost of each row from the logs of its two runs."""

import statistics
from itertools import pairwise
from typing import NamedTuple

from benchmarks.comparison.results import Fault, Results, Run, Schedule
from benchmarks.comparison.rows import Pair, Row

HOUR_SECONDS = 3600
DAY_SECONDS = 24 * HOUR_SECONDS


class Costs(NamedTuple):
    overhead: float
    """The time that the run without faults takes beyond its bare steps, as a fraction of those."""
    fault_seconds: dict[Fault, float]
    """The time that each fault adds."""
    total_seconds: float
    """The time from the first to the last step of the run with faults."""

    @property
    def mean_fault_seconds(self) -> float:
        return statistics.fmean(self.fault_seconds.values())

    def compute_goodput(self, fault_interval_seconds: float) -> float:
        """Return the share of the time that goes into bare steps, with an even mix of the four faults."""
        return 1 / (1 + self.overhead + self.mean_fault_seconds / fault_interval_seconds)


def compute_bare_step_seconds(run: Run, schedule: Schedule) -> float:
    """Return the mean step of a run of torchrun without faults, leaving out each step that may follow a save."""
    durations = []
    for before, step in pairwise(run.steps):
        if before.number % schedule.frequent_save_steps != 0:  # The rare interval is a multiple of this one.
            durations.append(step.seconds - before.seconds)
    return statistics.fmean(durations)


def compute_costs(results: Results, pair: Pair, row: Row, schedule: Schedule) -> Costs | None:
    """Return the costs of one row of a pair, or None if a run that they need is missing.

    A fault is charged with all the delay until the next one, so its cost includes any slower steps after the recovery.
    """
    control = results.find_run(pair.peer.name, has_faults=False)
    healthy = results.find_run(row.name, has_faults=False)
    faulty = results.find_run(row.name, has_faults=True)
    if control is None or healthy is None or faulty is None:
        return None
    bare_seconds = (schedule.steps - 1) * compute_bare_step_seconds(control, schedule)
    boundaries = (*schedule.fault_steps.values(), schedule.steps)
    delays = [faulty.get_arrival_seconds(step) - healthy.get_arrival_seconds(step) for step in boundaries]
    added_seconds = [after - before for before, after in pairwise(delays)]
    return Costs(
        overhead=healthy.get_arrival_seconds(schedule.steps) / bare_seconds - 1,
        fault_seconds=dict(zip(schedule.fault_steps, added_seconds, strict=True)),
        total_seconds=faulty.get_arrival_seconds(schedule.steps),
    )


def count_repeated_steps(run: Run, schedule: Schedule) -> dict[Fault, int]:
    """Return the number of completed steps that each fault has discarded."""
    counts = dict.fromkeys(schedule.fault_steps, 0)
    furthest = 0
    for before, step in pairwise(run.steps):
        furthest = max(furthest, before.number)
        if step.number <= before.number:
            injected = [fault for fault, number in schedule.fault_steps.items() if number <= furthest]
            if injected:
                counts[injected[-1]] += before.number - step.number + 1
    return counts


def describe_break_even(ours: Costs, peer: Costs) -> str:
    """Say at which rate of faults DeepSeekJob has the higher goodput."""
    extra_overhead = ours.overhead - peer.overhead
    saved_seconds = peer.mean_fault_seconds - ours.mean_fault_seconds
    if extra_overhead <= 0 <= saved_seconds:
        return "at every rate of faults"
    if saved_seconds <= 0 <= extra_overhead:
        return "at no rate of faults"
    hours = saved_seconds / extra_overhead / HOUR_SECONDS
    return f"with {'more' if saved_seconds > 0 else 'less'} than one fault in {hours:.1f} h"
