"""These pure functions detect stragglers by comparing the compute time per micro-step across ranks.

Only the built-in trainer measures compute time. Stragglers are reported but not restarted.
"""

import statistics
from collections.abc import Mapping, Sequence
from datetime import datetime

from ciuic_api.status.job import SlowRank
from ciuic_api.wire.messages import Report
from ciuic_operator.core.status import seconds_since, timestamp

SLOW = 1.3
"""A rank becomes a straggler when its compute time reaches this multiple of the median of the other ranks."""
STILL_SLOW = 1.2
"""A rank remains a straggler until its compute time falls below this multiple of the median of the other ranks."""
PERSISTS_SECONDS = 60.0
CHANGED = 0.1
"""A straggler's slowdown is updated in the job status only when it changes by at least this fraction."""
BUSY = 1.2
"""A node is considered overloaded at this number of runnable processes per CPU."""


def judged(known: SlowRank | None, reports: Sequence[Report], now: datetime) -> SlowRank | None:
    """Return the current straggler, or None. A known straggler remains one until it is nearly as fast as the other ranks."""
    work = {rank.rank: rank.compute_seconds for report in reports for rank in report.ranks if rank.compute_seconds}
    if len(work) < 2 or (known is not None and known.rank not in work):
        return known  # Keep the previous result while measurements are missing.
    slowest = max(work, key=lambda rank: (work[rank], -rank))
    alike = known is not None and work[slowest] < STILL_SLOW * work[known.rank]
    if known is not None and alike and _times(work, known.rank) >= STILL_SLOW:
        slowest = known.rank  # Avoid alternating between GPUs that are throttled together.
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
    """Return a rank's compute time divided by the median compute time of the other ranks."""
    return work[of] / statistics.median(seconds for rank, seconds in work.items() if rank != of)


def told(slow: SlowRank | None) -> str:
    """Describe a sustained straggler's slowdown as text that follows the rank's name, or return an empty string."""
    if slow is None or not slow.sustained:
        return ""
    load = slow.load_percent / 100
    busy = f"; its node has {load:.1f} runnable processes per CPU" if load >= BUSY else ""
    return f"takes {slow.percent / 100:.1f} times as long to compute as the other ranks and slows down the job{busy}"
