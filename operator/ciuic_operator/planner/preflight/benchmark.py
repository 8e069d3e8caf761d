"""Requests the all-reduce benchmark from all pods, and summarizes its results."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_high

from ciuic_api.status.preflight import BenchmarkSummary
from ciuic_api.wire.preflight import BenchmarkRequest, Preflight, PreflightProblem, Severity
from ciuic_operator.model.world import World

from .facts import describe_pods


@dataclass(frozen=True, kw_only=True)
class BenchmarkProgress:
    """Either the benchmarks that must still finish, by slot, or their result."""

    requests: Mapping[int, BenchmarkRequest] = field(default_factory=dict)
    summary: BenchmarkSummary | None = None
    failures: tuple[PreflightProblem, ...] = ()


def evaluate_benchmark(world: World, results: Sequence[Preflight], interface: str) -> BenchmarkProgress:
    """Return the same request for each pod until all of them have a result, or until one has failed."""
    boots = [report.boot for report in world.reports.values()]
    key = hashlib.sha256(repr((interface, boots)).encode()).hexdigest()[:12]
    bandwidths = []
    for slot, result in enumerate(results):
        if result.benchmark is None or result.benchmark.key != key:
            continue
        if result.benchmark.error:
            return BenchmarkProgress(failures=(_describe_failure(world, slot, result.benchmark.error),))
        bandwidths.append(result.benchmark.megabits_per_second)
    if len(bandwidths) < len(results):
        return BenchmarkProgress(requests=_build_requests(world, results, key))
    summary = BenchmarkSummary(
        all_reduce_megabits_per_second=round(min(bandwidths)) or None,
        port_megabits_per_second=_sum_port_rates(results, world.job.spec.ranks_per_node) or None,
    )
    return BenchmarkProgress(summary=summary)


def _build_requests(world: World, results: Sequence[Preflight], key: str) -> dict[int, BenchmarkRequest]:
    host = (world.reports[0].rendezvous or "").rpartition(":")[0]
    rendezvous = f"{host}:{results[0].benchmark_port}"
    return {
        slot: BenchmarkRequest(key=key, rendezvous=rendezvous, node_rank=slot, nodes=len(results))
        for slot in range(len(results))
    }


def _describe_failure(world: World, slot: int, error: str) -> PreflightProblem:
    return PreflightProblem(
        code="BenchmarkFailed",
        message=f"the benchmark failed in {describe_pods([world.current_pods[slot]])}: {error}",
        remedy="check that the image's Python can import torch, and that the pods can reach each other",
        severity=Severity.WARNING,
    )


def _sum_port_rates(results: Sequence[Preflight], ranks: int) -> int:
    """Return the median rate of the pods. A pod with one GPU often sees all ports of its node, but uses only one."""
    totals = [sum(sorted(result.port_megabits_per_second, reverse=True)[:ranks]) for result in results]
    return round(median_high(totals))
