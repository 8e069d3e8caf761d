"""These pure functions detect stragglers by comparing the compute time of ranks, which excludes their waits for each
other.

Only the built-in trainer reports compute times. All of its ranks do the same work, so each is compared with the median
of the others.
"""

import bisect
from collections.abc import Mapping, Sequence
from datetime import datetime

from ciuic.protocol.phases import Phase
from ciuic_api.status.job import SlowRank
from ciuic_api.wire.messages import Report
from ciuic_operator.model.status import seconds_since, timestamp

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
MAX_RATIO = 10_000.0


def detect_straggler(previous: SlowRank | None, reports: Sequence[Report], now: datetime) -> SlowRank | None:
    """Return the current straggler, or None.

    A known straggler remains one until it is nearly as fast as the other ranks.
    """
    measured = [rank for report in reports for rank in report.ranks if rank.compute_seconds > 0]
    compute_seconds = {rank.rank: rank.compute_seconds for rank in measured}
    if len(compute_seconds) < 2 or (previous is not None and previous.rank not in compute_seconds):
        return previous  # Keep the previous result while measurements are missing.
    ratios = _measure_slowdowns(compute_seconds)
    slowest = max(ratios, key=lambda rank: (ratios[rank], -rank))
    if previous is not None:
        known_ratio = ratios[previous.rank]
        if known_ratio >= RECOVERY_RATIO and ratios[slowest] < RECOVERY_RATIO * known_ratio:
            slowest = previous.rank  # Avoid alternating between GPUs that are throttled together.
    ratio = ratios[slowest]
    percent = round(100 * min(ratio, MAX_RATIO))
    if previous is None or previous.rank != slowest:
        if ratio < DETECTION_RATIO:
            return None
        return SlowRank(rank=slowest, since=timestamp(now), percent=percent)
    if ratio < RECOVERY_RATIO:
        return None
    if previous.sustained:
        if abs(percent - previous.percent) < MIN_RELATIVE_CHANGE * previous.percent:
            return previous
        return previous.model_copy(update={"percent": percent})
    # A rank repeats its last measurement while it takes no steps, which does not show that it is still slow.
    state = next(rank for rank in measured if rank.rank == slowest)
    slow_seconds = seconds_since(previous.since, now) - state.stalled_seconds
    if slow_seconds < SUSTAINED_SECONDS or state.phase not in (Phase.STEP, Phase.DATA):
        return previous
    load = next(report.load for report in reports if any(rank.rank == slowest for rank in report.ranks))
    gpu = describe_slow_gpu(map_ranks_to_gpus(reports), slowest)
    return previous.model_copy(
        update={"percent": percent, "sustained": True, "load_percent": round(100 * load), "gpu": gpu}
    )


def _measure_slowdowns(compute_seconds: Mapping[int, float]) -> dict[int, float]:
    """Return each rank's compute time as a multiple of the median of the other ranks."""
    ordered = sorted(compute_seconds.values())
    return {rank: seconds / _find_median_of_others(ordered, seconds) for rank, seconds in compute_seconds.items()}


def _find_median_of_others(values: Sequence[float], own: float) -> float:
    """Return the median of at least two sorted values without one occurrence of `own`."""
    skipped = bisect.bisect_left(values, own)
    count = len(values) - 1
    low, high = (values[index + (index >= skipped)] for index in ((count - 1) // 2, count // 2))
    return (low + high) / 2


def describe_straggler(straggler: SlowRank | None) -> str:
    """Describe a sustained straggler's slowdown as text that follows the rank's name, or return an empty string."""
    if straggler is None or not straggler.sustained:
        return ""
    notes = []
    if straggler.gpu:
        notes.append(straggler.gpu)
    load = straggler.load_percent / 100
    if load >= HIGH_LOAD_PER_CPU:
        notes.append(f"its node has {load:.1f} runnable processes per CPU")
    summary = f"takes {straggler.percent / 100:.1f} times as long to compute as the other ranks and slows down the job"
    return "; ".join((summary, *notes))
