"""Statistics of training phase durations, from which the operator derives its stall timeouts."""

from collections.abc import Iterable, Mapping

from ciuic_api.wire.messages import PhaseTime
from ciuic_trainer.ipc.progress import Phase

PhaseDurations = Mapping[Phase, tuple[int, tuple[float, ...]]]
"""For each phase of one rank, the number of completions and the most recent durations in seconds."""


def summarize_phase_times(ranks: Iterable[PhaseDurations]) -> tuple[PhaseTime, ...]:
    """Return the highest p99 duration and sample count of any rank, for each phase.

    Counts are not summed, because ranks run in lockstep and their samples are not independent.
    """
    counts: dict[Phase, int] = {}
    slowest_seconds: dict[Phase, float] = {}
    for durations in ranks:
        for phase, (count, seconds) in durations.items():
            counts[phase] = max(counts.get(phase, 0), count)
            slowest_seconds[phase] = max(slowest_seconds.get(phase, 0.0), percentile(seconds, 0.99))
    return tuple(
        PhaseTime(phase=phase, count=counts[phase], p99_seconds=round(slowest_seconds[phase], 2))
        for phase in sorted(counts)
    )


def percentile(values: Iterable[float], fraction: float) -> float:
    """Return the nearest-rank percentile: the smallest value that at least `fraction` of the values do not exceed."""
    ordered = sorted(values)
    return ordered[max(0, -(-len(ordered) * round(fraction * 100) // 100) - 1)]
