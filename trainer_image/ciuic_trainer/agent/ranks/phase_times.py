"""How long ranks stay in one place while all is well: what the planner measures a standstill against. Used by `local_ranks`."""

from collections.abc import Iterable, Mapping

from ciuic_api.wire.messages import PhaseTime
from ciuic_trainer.ipc.progress import Phase

Stays = Mapping[Phase, tuple[int, tuple[float, ...]]]
"""Of one rank, as its progress record has them: how many, and the seconds of the newest."""


def phase_times(ranks: Iterable[Stays]) -> tuple[PhaseTime, ...]:
    """Of the slowest rank, and counted by one: many ranks that start at the same moment have seen one start."""
    counts: dict[Phase, int] = {}
    slowest_seconds: dict[Phase, float] = {}
    for stays in ranks:
        for phase, (count, seconds) in stays.items():
            counts[phase] = max(counts.get(phase, 0), count)
            slowest_seconds[phase] = max(slowest_seconds.get(phase, 0.0), percentile(seconds, 0.99))
    return tuple(
        PhaseTime(phase=phase, count=counts[phase], p99_seconds=round(slowest_seconds[phase], 2))
        for phase in sorted(counts)
    )


def percentile(values: Iterable[float], share: float) -> float:
    """The smallest value that at least `share` of all do not exceed."""
    ordered = sorted(values)
    return ordered[max(0, -(-len(ordered) * round(share * 100) // 100) - 1)]
