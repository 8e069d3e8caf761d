"""Which rank holds up the others because it works slower, by what its own part of a micro-step takes. Pure; part of `plan`.

Only the built-in trainer measures that. Nothing is restarted for a slow rank: somebody is told.
"""

import statistics
from collections.abc import Mapping, Sequence
from datetime import datetime

from ciuic_api.status.job import SlowRank
from ciuic_api.wire.messages import Report
from ciuic_operator.core.status import seconds_since, timestamp

SLOW = 1.3
"""Times as long as the median of its peers."""
STILL_SLOW = 1.2
"""Of one that is known already."""
PERSISTS_SECONDS = 60.0
CHANGED = 0.1
"""Part of itself by which the figure of one that lasts changes before it is written again."""
BUSY = 1.2
"""Runnable processes per CPU of a node from which on they have to wait for each other."""


def judged(known: SlowRank | None, reports: Sequence[Report], now: datetime) -> SlowRank | None:
    """`reports` of ranks that train. The one that is known stays it until it is nearly as quick as its peers."""
    work = {rank.rank: rank.compute_seconds for report in reports for rank in report.ranks if rank.compute_seconds}
    if len(work) < 2 or (known is not None and known.rank not in work):
        return known  # of an agent that is not heard nothing is known
    slowest = max(work, key=lambda rank: (work[rank], -rank))
    alike = known is not None and work[slowest] < STILL_SLOW * work[known.rank]
    if known is not None and alike and _times(work, known.rank) >= STILL_SLOW:
        slowest = known.rank  # of GPUs that are throttled together now one is the slowest, now another
    times = _times(work, slowest)
    if known is None or known.rank != slowest:
        return SlowRank(rank=slowest, since=timestamp(now), percent=round(100 * times)) if times >= SLOW else None
    if times < STILL_SLOW:
        return None
    percent = round(100 * times)
    if known.sustained:
        much = abs(percent - known.percent) >= CHANGED * known.percent
        return known.model_copy(update={"percent": percent}) if much else known
    if seconds_since(known.since, now) < PERSISTS_SECONDS:
        return known
    load = next(report.load for report in reports if any(rank.rank == slowest for rank in report.ranks))
    return known.model_copy(update={"sustained": True, "percent": percent, "load_percent": round(100 * load)})


def _times(work: Mapping[int, float], of: int) -> float:
    """As long as its peers take."""
    return work[of] / statistics.median(seconds for rank, seconds in work.items() if rank != of)


def told(slow: SlowRank | None) -> str:
    """What it does to the job, once it has lasted: a sentence that goes on from its name."""
    if slow is None or not slow.sustained:
        return ""
    load = slow.load_percent / 100
    busy = f"; its node has {load:.1f} runnable processes for each CPU" if load >= BUSY else ""
    return f"takes {slow.percent / 100:.1f} times as long for its own work as the others, who wait for it{busy}"
