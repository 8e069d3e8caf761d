"""These pure functions detect stragglers by comparing the compute time of ranks, which excludes their waits for each
other.

All ranks of the built-in trainer do the same work. The ranks of a custom script may not, so a rank is compared only
with equivalent ranks: those with the same layers and operations, and with at least as much input. A rank that has none,
such as a stage of a pipeline without replicas, is compared with its own earlier steps. In both cases the difference
must also show as time that the job has lost.
"""

import bisect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from ciuic.protocol.phases import Phase
from ciuic_api.status.job import SlowRank
from ciuic_api.wire.messages import Report, StepTiming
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
MIN_PEER_SIZE = 0.95
"""An equivalent rank has at least this fraction of a rank's input."""
MIN_DELAY_SECONDS, MIN_DELAY_SHARE = 0.01, 0.05
"""A rank of a custom script must delay each step by at least this time, and by this fraction of the step."""
MAX_CANDIDATES = 8
"""Only this many of the slowest ranks of each workload are compared, because a comparison reads all of its ranks."""
MAX_RATIO = 10_000.0


@dataclass(frozen=True)
class _Slowdown:
    ratio: float = 1.0
    waits_for_data: bool = False
    is_self_compared: bool = False


@dataclass(frozen=True)
class _Times:
    """The seconds per step of one rank, or of the reference that it is compared with."""

    compute: float
    data: float
    step: float

    @property
    def waiting(self) -> float:
        return self.step - self.compute


def detect_straggler(previous: SlowRank | None, reports: Sequence[Report], now: datetime) -> SlowRank | None:
    """Return the current straggler, or None.

    A known straggler remains one until it is nearly as fast as the other ranks.
    """
    measured = [rank for report in reports for rank in report.ranks if rank.compute_seconds > 0]
    compute_seconds = {rank.rank: rank.compute_seconds for rank in measured}
    if len(compute_seconds) < 2 or (previous is not None and previous.rank not in compute_seconds):
        return previous  # Keep the previous result while measurements are missing.
    timings = {rank.rank: rank.timing for rank in measured if rank.timing is not None}
    known_rank = previous.rank if previous is not None else None
    slowdowns = _measure_slowdowns(compute_seconds, timings, known_rank)
    slowest = max(slowdowns, key=lambda rank: (slowdowns[rank].ratio, -rank))
    if previous is not None:
        known_ratio = slowdowns[previous.rank].ratio
        if known_ratio >= RECOVERY_RATIO and slowdowns[slowest].ratio < RECOVERY_RATIO * known_ratio:
            slowest = previous.rank  # Avoid alternating between GPUs that are throttled together.
    slowdown = slowdowns[slowest]
    percent = round(100 * min(slowdown.ratio, MAX_RATIO))
    if previous is None or previous.rank != slowest:
        if slowdown.ratio < DETECTION_RATIO:
            return None
        return SlowRank(rank=slowest, since=timestamp(now), percent=percent)
    if slowdown.ratio < RECOVERY_RATIO:
        return None
    update = {
        "percent": percent,
        "waits_for_data": slowdown.waits_for_data or None,
        "self_compared": slowdown.is_self_compared or None,
    }
    if previous.sustained:
        if abs(percent - previous.percent) < MIN_RELATIVE_CHANGE * previous.percent:
            return previous
        return previous.model_copy(update=update)
    # A rank repeats its last measurement while it takes no steps, which does not show that it is still slow.
    state = next(rank for rank in measured if rank.rank == slowest)
    slow_seconds = seconds_since(previous.since, now) - state.stalled_seconds
    if slow_seconds < SUSTAINED_SECONDS or state.phase not in (Phase.STEP, Phase.DATA):
        return previous
    load = next(report.load for report in reports if any(rank.rank == slowest for rank in report.ranks))
    gpu = describe_slow_gpu(map_ranks_to_gpus(reports), slowest)
    return previous.model_copy(update={**update, "sustained": True, "load_percent": round(100 * load), "gpu": gpu})


def _measure_slowdowns(
    compute_seconds: Mapping[int, float], timings: Mapping[int, StepTiming], known_rank: int | None
) -> dict[int, _Slowdown]:
    """Return the slowdown of the slowest ranks of each workload, and of the known straggler."""
    workloads: dict[int | None, list[int]] = {}
    for rank in compute_seconds:
        workload = timings[rank].workload if rank in timings else None
        workloads.setdefault(workload, []).append(rank)
    changes = {
        rank: compute_seconds[rank] / timing.usual_compute_seconds
        for rank, timing in timings.items()
        if timing.usual_compute_seconds > 0
    }
    sorted_changes, sorted_seconds = sorted(changes.values()), sorted(compute_seconds.values())
    slowdowns = {}
    for ranks in workloads.values():
        slowest = sorted(ranks, key=lambda rank: (-compute_seconds[rank], rank))[:MAX_CANDIDATES]
        for rank in ranks:
            if rank not in slowest and rank != known_rank:
                continue
            slowdowns[rank] = _Slowdown()
            if not timings:
                median = _find_median_of_others(sorted_seconds, compute_seconds[rank])
                if median:
                    slowdowns[rank] = _Slowdown(compute_seconds[rank] / median)
            elif rank in timings:
                change = _find_median_of_others(sorted_changes, changes.get(rank))
                slowdowns[rank] = _measure_script_slowdown(rank, ranks, compute_seconds, timings, change)
    return slowdowns


def _find_median_of_others(values: Sequence[float], own: float | None) -> float | None:
    """Return the median of sorted values without one occurrence of `own`, or None if no value remains."""
    skipped = len(values) if own is None else bisect.bisect_left(values, own)
    count = len(values) - (own is not None)
    if count == 0:
        return None
    low, high = (values[index + (index >= skipped)] for index in ((count - 1) // 2, count // 2))
    return (low + high) / 2


def _measure_script_slowdown(
    rank: int,
    workload_ranks: Sequence[int],
    compute_seconds: Mapping[int, float],
    timings: Mapping[int, StepTiming],
    median_change: float | None,
) -> _Slowdown:
    """Compare a rank with its equivalent ranks, or with its earlier steps scaled by the other ranks'
    `median_change`."""
    timing = timings[rank]
    own = _Times(compute_seconds[rank], timing.data_seconds, timing.step_seconds)
    peers = [other for other in workload_ranks if other != rank and timings[other].size >= MIN_PEER_SIZE * timing.size]
    if peers:
        peer = sorted(peers, key=compute_seconds.__getitem__)[len(peers) // 2]
        reference = _Times(compute_seconds[peer], timings[peer].data_seconds, timings[peer].step_seconds)
        return _compare_times(own, reference, reference.waiting - own.waiting, is_self_compared=False)
    # If all ranks have become slower, none of them is a straggler.
    scale = 0.0 if median_change is None else max(1.0, median_change)
    usual = _Times(scale * timing.usual_compute_seconds, scale * timing.usual_data_seconds, timing.usual_step_seconds)
    return _compare_times(own, usual, own.step - usual.step, is_self_compared=True)


def _compare_times(own: _Times, reference: _Times, lost_seconds: float, *, is_self_compared: bool) -> _Slowdown:
    """Return a rank's slowdown, if it matters and if at least half of it shows in the `lost_seconds` of the job."""
    delay_seconds = own.compute - reference.compute
    is_relevant = delay_seconds >= max(MIN_DELAY_SECONDS, MIN_DELAY_SHARE * own.step)
    if not (reference.compute > 0 and is_relevant and lost_seconds >= delay_seconds / 2):
        return _Slowdown()
    return _Slowdown(own.compute / reference.compute, own.data - reference.data > delay_seconds / 2, is_self_compared)


def describe_straggler(straggler: SlowRank | None) -> str:
    """Describe a sustained straggler's slowdown as text that follows the rank's name, or return an empty string."""
    if straggler is None or not straggler.sustained:
        return ""
    work, notes = "to compute", []
    if straggler.waits_for_data:
        work = "for its own part of a step"
        notes.append("it loses this time before its forward pass, so it probably waits for data")
    if straggler.gpu:
        notes.append(straggler.gpu)
    load = straggler.load_percent / 100
    if load >= HIGH_LOAD_PER_CPU:
        notes.append(f"its node has {load:.1f} runnable processes per CPU")
    reference = "it did earlier" if straggler.self_compared else "the other ranks"
    summary = f"takes {straggler.percent / 100:.1f} times as long {work} as {reference} and slows down the job"
    return "; ".join((summary, *notes))
