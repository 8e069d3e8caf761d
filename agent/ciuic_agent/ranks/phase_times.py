"""Statistics of training phase durations, from which the operator derives its stall timeouts."""

from collections.abc import Iterable, Mapping, Sequence

from ciuic.ipc.progress import Phase
from ciuic_api.wire.messages import PhaseTime

PhaseDurations = Mapping[Phase, tuple[int, tuple[float, ...]]]
"""For each phase of one rank, the number of completions and the most recent durations in seconds, oldest first."""
PAUSE_RATIO = 2.0
"""A step that takes this many times as long as both of its neighbors may contain an unreported save or evaluation."""


def summarize_phase_times(ranks: Iterable[PhaseDurations]) -> tuple[PhaseTime, ...]:
    """Return the highest p99 duration and sample count of any rank, for each phase.

    Counts are not summed, because ranks run in lockstep and their samples are not independent.
    """
    counts: dict[Phase, int] = {}
    slowest_seconds: dict[Phase, float] = {}
    pauses: dict[Phase, float] = {}
    for durations in ranks:
        for phase, (count, seconds) in durations.items():
            counts[phase] = max(counts.get(phase, 0), count)
            slowest_seconds[phase] = max(slowest_seconds.get(phase, 0.0), percentile(seconds, 0.99))
            pauses[phase] = max(pauses.get(phase, 0.0), _find_longest_pause(phase, seconds))
    return tuple(
        PhaseTime(
            phase=phase,
            count=counts[phase],
            p99_seconds=round(slowest_seconds[phase], 2),
            pause_seconds=round(pauses[phase], 2),
        )
        for phase in sorted(counts)
    )


def _find_longest_pause(phase: Phase, seconds: Sequence[float]) -> float:
    """Return the duration of the longest save or evaluation among the samples. Consecutive slow steps do not count."""
    if phase in (Phase.CHECKPOINT, Phase.EVAL):
        return max(seconds)
    if phase is not Phase.STEP:
        return 0.0
    triples = zip(seconds, seconds[1:], seconds[2:], strict=False)
    return max((step for before, step, after in triples if step > PAUSE_RATIO * max(before, after)), default=0.0)


def percentile(values: Iterable[float], fraction: float) -> float:
    """Return the nearest-rank percentile: the smallest value that at least `fraction` of the values do not exceed."""
    ordered = sorted(values)
    return ordered[max(0, -(-len(ordered) * round(fraction * 100) // 100) - 1)]
