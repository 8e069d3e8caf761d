"""These pure functions detect stragglers by comparing the compute time per micro-step across ranks.

Only the built-in trainer measures compute time.
"""

import statistics
from collections.abc import Mapping, Sequence
from datetime import datetime

from ciuic_api.status.job import SlowRank
from ciuic_api.wire.messages import Report
from ciuic_operator.core.status import seconds_since, timestamp

from .gpu_usage import describe_slow_gpu, map_ranks_to_gpus

DETECTION_RATIO = 1.3
"""A rank becomes a straggler when its compute time reaches this multiple of the median of the other ranks."""
RECOVERY_RATIO = 1.2
"""A rank remains a straggler until its compute time falls below this multiple of the median of the other ranks."""
SUSTAINED_SECONDS = 60.0
MIN_RELATIVE_CHANGE = 0.1
"""A straggler's slowdown is updated in the job status only when it changes by at least this fraction."""
HIGH_LOAD_PER_CPU = 1.2
"""A node is considered overloaded at this number of runnable processes per CPU."""


def detect_straggler(previous: SlowRank | None, reports: Sequence[Report], now: datetime) -> SlowRank | None:
    """Return the current straggler, or None. A known straggler remains one until it is nearly as fast as the other ranks."""
    compute_seconds = {
        rank.rank: rank.compute_seconds for report in reports for rank in report.ranks if rank.compute_seconds
    }
    if len(compute_seconds) < 2 or (previous is not None and previous.rank not in compute_seconds):
        return previous  # Keep the previous result while measurements are missing.
    slowest = max(compute_seconds, key=lambda rank: (compute_seconds[rank], -rank))
    similar = previous is not None and compute_seconds[slowest] < RECOVERY_RATIO * compute_seconds[previous.rank]
    if previous is not None and similar and _compute_slowdown(compute_seconds, previous.rank) >= RECOVERY_RATIO:
        slowest = previous.rank  # Avoid alternating between GPUs that are throttled together.
    slowdown = _compute_slowdown(compute_seconds, slowest)
    if previous is None or previous.rank != slowest:
        return (
            SlowRank(rank=slowest, since=timestamp(now), percent=round(100 * slowdown))
            if slowdown >= DETECTION_RATIO
            else None
        )
    if slowdown < RECOVERY_RATIO:
        return None
    percent = round(100 * slowdown)
    if previous.sustained:
        significant = abs(percent - previous.percent) >= MIN_RELATIVE_CHANGE * previous.percent
        return previous.model_copy(update={"percent": percent}) if significant else previous
    if seconds_since(previous.since, now) < SUSTAINED_SECONDS:
        return previous
    load = next(report.load for report in reports if any(rank.rank == slowest for rank in report.ranks))
    gpu = describe_slow_gpu(map_ranks_to_gpus(reports), slowest)
    return previous.model_copy(
        update={"sustained": True, "percent": percent, "load_percent": round(100 * load), "gpu": gpu}
    )


def _compute_slowdown(compute_seconds: Mapping[int, float], target_rank: int) -> float:
    """Return a rank's compute time divided by the median compute time of the other ranks."""
    return compute_seconds[target_rank] / statistics.median(
        seconds for rank, seconds in compute_seconds.items() if rank != target_rank
    )


def describe_straggler(straggler: SlowRank | None) -> str:
    """Describe a sustained straggler's slowdown as text that follows the rank's name, or return an empty string."""
    if straggler is None or not straggler.sustained:
        return ""
    load = straggler.load_percent / 100
    load_note = f"; its node has {load:.1f} runnable processes per CPU" if load >= HIGH_LOAD_PER_CPU else ""
    gpu_note = f"; {straggler.gpu}" if straggler.gpu else ""
    return (
        f"takes {straggler.percent / 100:.1f} times as long to compute as the other ranks and slows down the job"
        f"{gpu_note}{load_note}"
    )
