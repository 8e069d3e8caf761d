"""Schedules the node benchmark and finds slow pods in its results.

Each pod is paired with the previous and the next slot. A slow pair does not show which pod is at fault, so a pod is
slow only if both of its pairs are. Agents keep their results, and a replacement pod repeats only its own two pairs.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_high

from ciuic_api.status.preflight import MAX_ENTRIES, BenchmarkSummary, NodeSpeed
from ciuic_api.wire.preflight import BenchmarkRequest, BenchmarkResult, Preflight, PreflightProblem, Severity
from ciuic_operator.model.world import World

from .facts import describe_pods

SLOW_RATIO = 0.5
"""A result below this fraction of the typical result is slow."""
_REMEDY = "repair the node, or exclude it with `kubectl deepseek avoid-node`"


@dataclass(frozen=True, kw_only=True)
class BenchmarkProgress:
    """Either the benchmarks that must run next, by slot, or the evaluation of all results."""

    requests: Mapping[int, BenchmarkRequest] = field(default_factory=dict)
    summary: BenchmarkSummary | None = None
    slow: Mapping[int, PreflightProblem] = field(default_factory=dict)
    failures: tuple[PreflightProblem, ...] = ()


@dataclass(frozen=True)
class _Pair:
    slots: tuple[int, ...]
    key: str
    results: Mapping[int, BenchmarkResult]

    @property
    def error(self) -> str:
        return next((result.error for result in self.results.values() if result.error), "")

    @property
    def megabits_per_second(self) -> float:
        return min(result.megabits_per_second for result in self.results.values())


def evaluate_benchmark(world: World, results: Sequence[Preflight], interface: str) -> BenchmarkProgress:
    """Return the next benchmark of each idle pod, or the slow pods once all pairs have finished."""
    pairs = _list_pairs(world, results, interface)
    if requests := _schedule_pairs(world, results, pairs):
        return BenchmarkProgress(requests=requests)
    pods = world.current_pods
    failures = tuple(_describe_failure(world, pair) for pair in pairs if pair.error)[:2]
    succeeded = [pair for pair in pairs if not pair.error]
    if not succeeded:
        return BenchmarkProgress(failures=failures)
    gigaflops: dict[int, float] = {}
    bandwidths: dict[int, int] = {}
    for pair in succeeded:
        for slot, result in pair.results.items():
            gigaflops[slot] = max(gigaflops.get(slot, 0.0), result.gigaflops)
            if len(pods) > 1:
                bandwidths[slot] = max(bandwidths.get(slot, 0), round(pair.megabits_per_second))
    slow = _find_slow_devices(world, gigaflops) | _find_slow_links(world, pairs)
    slowest = sorted(gigaflops, key=lambda slot: (slot not in slow, bandwidths.get(slot, 0)))[:MAX_ENTRIES]
    typical = round(median_high(pair.megabits_per_second for pair in succeeded))
    summary = BenchmarkSummary(
        all_reduce_megabits_per_second=typical if bandwidths else None,
        port_megabits_per_second=_sum_port_rates(results, world.job.spec.ranks_per_node) or None,
        gigaflops=round(median_high(gigaflops.values())),
        nodes=tuple(
            NodeSpeed(
                slot=slot,
                node=pods[slot].node,
                all_reduce_megabits_per_second=bandwidths.get(slot),
                gigaflops=round(gigaflops[slot]),
            )
            for slot in slowest
        ),
    )
    return BenchmarkProgress(summary=summary, slow=slow, failures=failures)


def _describe_failure(world: World, pair: _Pair) -> PreflightProblem:
    pods = describe_pods([world.current_pods[slot] for slot in pair.slots])
    return PreflightProblem(
        code="BenchmarkFailed",
        message=f"the benchmark failed in {pods}: {pair.error}",
        remedy="check that the image's Python can import torch, and that the pods can reach each other",
        severity=Severity.WARNING,
    )


def _sum_port_rates(results: Sequence[Preflight], ranks: int) -> int:
    """Return the median rate of the pods. A pod with one GPU often sees all ports of its node, but uses only one."""
    totals = [sum(sorted(result.port_megabits_per_second, reverse=True)[:ranks]) for result in results]
    return round(median_high(totals))


def _list_pairs(world: World, results: Sequence[Preflight], interface: str) -> list[_Pair]:
    count = len(results)
    groups: list[tuple[int, ...]] = [(slot, (slot + 1) % count) for slot in range(count)]
    if count <= 2:
        groups = [tuple(range(count))]
    pairs = []
    for slots in groups:
        key = hashlib.sha256(repr((interface, [world.reports[slot].boot for slot in slots])).encode()).hexdigest()[:12]
        found = {slot: result for slot in slots for result in results[slot].benchmarks if result.key == key}
        pairs.append(_Pair(slots, key, found))
    return pairs


def _schedule_pairs(world: World, results: Sequence[Preflight], pairs: list[_Pair]) -> dict[int, BenchmarkRequest]:
    """Start each unfinished pair whose pods have finished their earlier pairs. That takes at most three rounds."""
    requests: dict[int, BenchmarkRequest] = {}
    busy: set[int] = set()
    for pair in pairs[::2] + pairs[1::2]:
        if pair.error or len(pair.results) == len(pair.slots):
            continue
        if busy.isdisjoint(pair.slots):
            leader = pair.slots[0]
            host = (world.reports[leader].rendezvous or "").rpartition(":")[0]
            rendezvous = f"{host}:{results[leader].benchmark_port}"
            for node_rank, slot in enumerate(pair.slots):
                requests[slot] = BenchmarkRequest(
                    key=pair.key, rendezvous=rendezvous, node_rank=node_rank, nodes=len(pair.slots)
                )
        busy.update(pair.slots)
    return requests


def _find_slow_devices(world: World, gigaflops: Mapping[int, float]) -> dict[int, PreflightProblem]:
    training = world.job.spec.training
    if training is not None and training.rank_weights is not None:
        return {}  # The job expects devices of different speeds.
    typical = median_high(gigaflops.values())
    slow = {}
    for slot, speed in gigaflops.items():
        if speed < SLOW_RATIO * typical:
            problem = f"computes at {speed:.0f} GFLOPS, but others reach {typical:.0f}"
            slow[slot] = _build_finding(world, slot, "SlowCompute", problem)
    return slow


def _find_slow_links(world: World, pairs: Sequence[_Pair]) -> dict[int, PreflightProblem]:
    """Return the pods that are slow with both partners. A failed benchmark has a bandwidth of 0."""
    count, pods = len(pairs), world.current_pods
    if count < 3:
        return {}
    # Pods on the same node do not use the network, and would make all other pairs look slow.
    remote = [pair for pair in pairs if len({pods[slot].node for slot in pair.slots}) > 1] or pairs
    # One slow pod accounts for the two slowest pairs.
    speeds = sorted(pair.megabits_per_second for pair in remote)
    typical = median_high(speeds[2:] or speeds)
    best = [max(pairs[slot - 1].megabits_per_second, pairs[slot].megabits_per_second) for slot in range(count)]
    suspects = {slot for slot in range(count) if best[slot] < SLOW_RATIO * typical}
    slow = {}
    for slot in sorted(suspects):
        if {(slot - 1) % count, (slot + 1) % count} <= suspects:
            continue  # A healthy pod between two slow ones also has two slow pairs.
        problem = (
            f"reaches at most {best[slot]:.0f} Mbit/s in all-reduce with two partners, but other pairs reach"
            f" {typical:.0f}"
        )
        slow[slot] = _build_finding(world, slot, "SlowNetwork", problem)
    return slow


def _build_finding(world: World, slot: int, code: str, problem: str) -> PreflightProblem:
    message = f"pod {describe_pods([world.current_pods[slot]])} {problem}"
    return PreflightProblem(code=code, message=message, remedy=_REMEDY, severity=Severity.WARNING)
