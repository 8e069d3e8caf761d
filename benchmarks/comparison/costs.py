"""Measures the costs of each row in the logs of steps, and calculates what a long run would lose.

A short run's total depends on where each fault falls between two saves, and on the faults before it. So the paired run
gives the cost of a step and of each kind of save, and a run with faults gives only the idle times. A long run pays for
every save, and repeats half an interval in a fault.
"""

import math
import statistics
from collections.abc import Mapping, Sequence
from itertools import pairwise
from types import MappingProxyType
from typing import Any, NamedTuple

from benchmarks.comparison.results import MIXED_FAULTS, Fault, Results, Run, Schedule
from benchmarks.comparison.rows import DEFAULT_SAVE_STEPS, PAIRED, Pair, Row
from benchmarks.comparison.turns import Kind, Turn
from ciuic.hook.requested_saves.schedule import OWN_SAVE_GAP, WARMUP_SAVES, choose_interval_seconds
from ciuic_api.spec.checkpoint import AutomaticSaves

HOUR_SECONDS = 3600
DAY_SECONDS = 24 * HOUR_SECONDS
HOST_SPEED_ERROR = 0.02
"""The host's speed can differ by this share between two runs. No single run shows that, so it enters each error."""


class Costs(NamedTuple):
    """The measured figures of a row. The cost of a save includes all that it adds to the steps after it."""

    slowdown: float
    """The time that a step without a save takes beyond a bare step, as a fraction of that."""
    own_save_seconds: float
    own_interval_seconds: float | None
    """The time between the script's saves, or None if it is the optimum for each rate of faults."""
    automatic_save_seconds: float | None
    idle_seconds: dict[Fault, float]
    """The time for which each fault has stopped the training."""
    saves_before_drain: bool
    pause_seconds: float = 0.0
    """The part of an automatic save that the hook sees, and from which it chooses the interval."""
    warmup_seconds: float = 0.0
    """The time that the first automatic saves after a start take beyond later ones."""
    errors: Mapping[str, float] = MappingProxyType({})
    """Two standard errors of each field that is a mean, by its name."""

    def compute_loss(self, fault_interval_seconds: float) -> float:
        """Return the time that a long run loses, as a fraction of its bare steps, with an even mix of faults."""
        own_seconds = self.own_interval_seconds or math.sqrt(2 * self.own_save_seconds * fault_interval_seconds)
        if math.isinf(own_seconds):
            return self.slowdown  # Without faults, the optimum is not to save.
        *automatic, _ = gaps = self._split_interval(own_seconds, fault_interval_seconds)
        saving_seconds = self.own_save_seconds + len(automatic) * (self.automatic_save_seconds or 0.0)
        # A fault falls into a gap as often as that is long, and repeats half of it.
        repeated_seconds = dict.fromkeys(MIXED_FAULTS, sum(gap**2 for gap in gaps) / own_seconds / 2)
        if self.saves_before_drain:
            repeated_seconds[Fault.DRAIN] = 0
        fault_seconds = statistics.fmean(self.idle_seconds[fault] + repeated_seconds[fault] for fault in MIXED_FAULTS)
        if automatic:
            fault_seconds += self.warmup_seconds
        return self.slowdown + saving_seconds / own_seconds + fault_seconds / fault_interval_seconds

    def _split_interval(self, own_seconds: float, fault_interval_seconds: float) -> list[float]:
        """Return the gaps into which the hook's automatic saves divide the time between two saves of the script."""
        if self.automatic_save_seconds is None:
            return [own_seconds]
        budget = AutomaticSaves().overhead_percent / 100
        chosen_seconds = choose_interval_seconds(self.pause_seconds, fault_interval_seconds, budget)
        count = max(0, math.floor(own_seconds / chosen_seconds - OWN_SAVE_GAP))
        return [chosen_seconds] * count + [own_seconds - count * chosen_seconds]

    def compute_error(self, fault_interval_seconds: float) -> float:
        """Return the error of `compute_loss`, from the independent errors of the means and of the host's speed."""
        loss = self.compute_loss(fault_interval_seconds)
        shifted = [self._replace(**{name: getattr(self, name) + error}) for name, error in self.errors.items()]
        shifts = [costs.compute_loss(fault_interval_seconds) - loss for costs in shifted]
        return math.hypot(HOST_SPEED_ERROR * loss, *shifts)


class PairedJob:
    """The durations of one job's steps in the paired run. Each step after the first counts, in exactly one turn."""

    def __init__(self, run: Run, turns: Sequence[Turn]) -> None:
        seconds = {step.number: step.seconds - before.seconds for before, step in pairwise(run.steps)}
        self._turns = [(turn.kind, [seconds[number] for number in turn.steps if number > 1]) for turn in turns]
        self.quiet_seconds = [statistics.fmean(durations) for durations in self._select(Kind.QUIET)]
        """The mean step of each quiet turn."""

    def list_delays(self, kind: Kind) -> list[list[float]]:
        """Return for each save what the steps of its turn take beyond those of the quiet turns before and after it."""
        rounds = zip(self._select(kind), pairwise(self.quiet_seconds), strict=True)
        return [[seconds - statistics.fmean(quiet) for seconds in durations] for durations, quiet in rounds]

    def _select(self, kind: Kind) -> list[list[float]]:
        return [durations for found, durations in self._turns if found is kind]


class Gap(NamedTuple):
    """The time from one completed step to the next."""

    seconds: float
    from_step: int
    to_step: int


def find_stops(run: Run) -> dict[Fault, Gap]:
    """Return the longest gap from each fault to the next one."""
    gaps: dict[Fault, list[Gap]] = {fault: [] for fault in run.fault_steps}
    furthest = 0
    for before, step in pairwise(run.steps):
        furthest = max(furthest, before.number)
        if injected := [fault for fault, number in run.fault_steps.items() if number <= furthest]:
            gaps[injected[-1]].append(Gap(step.seconds - before.seconds, before.number, step.number))
    return {fault: max(found) for fault, found in gaps.items()}


def measure_costs(results: Results, pair: Pair, row: Row, schedule: Schedule) -> Costs | None:
    """Return the costs of one row of a pair, or None if a run that they need is missing."""
    bare_run = results.find_run(PAIRED.peer.name, has_faults=False)
    our_run = results.find_run(PAIRED.ours.name, has_faults=False)
    faulty = results.find_run(row.name, has_faults=True)
    if bare_run is None or our_run is None or faulty is None:
        return None
    bare = PairedJob(bare_run, schedule.paired.list_turns(is_bare=True))
    step_seconds = statistics.fmean(bare.quiet_seconds)
    own_interval_seconds: float | None = DEFAULT_SAVE_STEPS * step_seconds
    if row.tunes_its_interval:
        # Automatic saves make the script's own ones needless, except in a job that loses all of its pods.
        own_interval_seconds = None if row is pair.peer else HOUR_SECONDS
    stops = find_stops(faulty)
    costs = Costs(
        slowdown=0.0,
        own_save_seconds=0.0,
        own_interval_seconds=own_interval_seconds,
        automatic_save_seconds=None,
        idle_seconds={fault: stop.seconds - step_seconds for fault, stop in stops.items()},
        saves_before_drain=stops[Fault.DRAIN].to_step > stops[Fault.DRAIN].from_step,
    )
    if row is pair.peer:
        return _set_means(costs, own_save_seconds=[sum(delays) for delays in bare.list_delays(Kind.BARE_SAVE)])
    ours = PairedJob(our_run, schedule.paired.list_turns(is_bare=False))
    automatic = ours.list_delays(Kind.AUTOMATIC_SAVE)
    first, later = automatic[:WARMUP_SAVES], automatic[WARMUP_SAVES:]
    return _set_means(
        costs._replace(warmup_seconds=sum(map(sum, first)) - len(first) * statistics.fmean(map(sum, later))),
        slowdown=[our / other - 1 for our, other in zip(ours.quiet_seconds, bare.quiet_seconds, strict=True)],
        own_save_seconds=[sum(delays) for delays in ours.list_delays(Kind.OWN_SAVE)],
        automatic_save_seconds=[sum(delays) for delays in later],
        pause_seconds=[max(delays) for delays in later],
    )


def _set_means(costs: Costs, **samples: list[float]) -> Costs:
    """Set each named field to the mean of its samples, and record its error."""
    means: dict[str, Any] = {name: statistics.fmean(values) for name, values in samples.items()}
    errors = {name: 2 * statistics.stdev(values) / math.sqrt(len(values)) for name, values in samples.items()}
    return costs._replace(**means, errors=errors)
