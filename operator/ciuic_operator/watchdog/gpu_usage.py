"""These pure functions use GPU metrics to explain stalls and stragglers.

A GPU that waits in an NCCL collective is fully utilized. High utilization therefore does not prove progress, and the
idle GPU is the one that stands out in a hang.
"""

import statistics
from collections.abc import Iterable, Mapping, Sequence

from ciuic.protocol.phases import Phase
from ciuic_api.gpu_readings import READINGS
from ciuic_api.wire.messages import GpuUsage, Report, Throttle

from .hang_attribution import Suspect

MIN_STEADY_SECONDS = 15.0
"""A GPU counts as idle or busy during a stall only if it has been so for this long, and for half of the stall."""
THROTTLE_CAUSES = {
    Throttle.THERMAL: "high temperature",
    Throttle.POWER_BRAKE: "the power supply",
    Throttle.HARDWARE: "a hardware slowdown",
    Throttle.CLOCK_SETTING: "a clock setting",
    Throttle.POWER_CAP: "its power limit",
}


def map_ranks_to_gpus(reports: Iterable[Report]) -> dict[int, GpuUsage]:
    """Return the GPU of each rank, assuming that local rank i uses GPU i.

    Pods with another number of GPUs are omitted.
    """
    return {
        rank.rank: gpu
        for report in reports
        if len(report.gpus) == len(report.ranks)
        for rank, gpu in zip(report.ranks, report.gpus, strict=True)
    }


def _get_steady_seconds(stall_seconds: float) -> float:
    return max(MIN_STEADY_SECONDS, stall_seconds / 2)


def find_busy_ranks(reports: Iterable[Report], stall_seconds: float) -> set[int]:
    """Return the ranks whose GPUs are known to be busy during a stall."""
    gpus = map_ranks_to_gpus(reports)
    return {rank for rank, gpu in gpus.items() if gpu.busy_seconds >= _get_steady_seconds(stall_seconds)}


def find_idle_suspect(reports: Sequence[Report], stall_seconds: float) -> Suspect | None:
    """Return a suspect if all ranks are in a step, a minority of GPUs in one pod are idle, and all others are busy."""
    ranks = [rank for report in reports for rank in report.ranks]
    if any(rank.phase is not Phase.STEP or rank.exit_code is not None for rank in ranks):
        return None
    gpus = map_ranks_to_gpus(reports)
    idle = {rank for rank, gpu in gpus.items() if gpu.idle_seconds >= _get_steady_seconds(stall_seconds)}
    busy = find_busy_ranks(reports, stall_seconds)
    idle_pods = sum(any(rank.rank in idle for rank in report.ranks) for report in reports)
    if idle_pods != 1 or len(idle) >= len(busy) or len(idle | busy) < len(ranks):
        return None
    explanation = f"its GPU is idle while {len(busy)} other GPUs are busy, as they are when they wait in a collective"
    return Suspect(rank=min(idle), explanation=explanation)


def describe_idle_gpus(reports: Iterable[Report]) -> str:
    """Return a sentence that counts the idle GPUs, or an empty string if no utilization is known."""
    gpus = [gpu for report in reports for gpu in report.gpus if gpu.busy_percent is not None]
    if not gpus:
        return ""
    return f"Idle GPUs: {sum(gpu.idle_seconds > 0 for gpu in gpus)} of {len(gpus)}."


def describe_slow_gpu(gpus: Mapping[int, GpuUsage], rank: int) -> str | None:
    """Compare a straggler's GPU with those of the other ranks. Returns None if it has no metrics."""
    gpu = gpus.get(rank)
    if gpu is None or not (readings := _format_medians([gpu])):
        return None
    description = f"its GPU is at {readings}"
    if others := _format_medians([other for number, other in gpus.items() if number != rank]):
        description += f" (other GPUs: {others})"
    if gpu.throttle is not None:
        description += f" and is throttled by {THROTTLE_CAUSES[gpu.throttle]}"
    return description


def _format_medians(gpus: Sequence[GpuUsage]) -> str:
    parts = []
    for reading in READINGS:
        if reading.speed_unit and (values := reading.list_values(gpus)):
            median = statistics.median(values)
            parts.append(f"{median:.0f}{reading.speed_unit}")
    return ", ".join(parts)
