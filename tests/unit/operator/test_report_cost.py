"""The CPU time and memory of a pass grow no faster than the reports, whatever the agents put into them.

Each field of a report is inflated to its declared limits, in every situation in which the planner reads reports. For a
longer search, set REPORT_COST_PODS=100.
"""

import os
import time
import tracemalloc
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from ciuic_api.wire import messages
from ciuic_api.wire.messages import Diagnostics, RankState, Report
from ciuic_api.wire.pacing import extract_triggers
from ciuic_operator import planner
from ciuic_operator.model.status import timestamp
from ciuic_operator.model.world import World
from ciuic_operator.outputs.records.incidents import build_evidence
from ciuic_operator.watchdog.stragglers import detect_straggler
from tests.support import builders
from tests.support.attacks.reports import IDENTITY_FIELDS, REPORT_TYPE, Filler, fill_field, inflate_report, walk_type
from tests.unit.operator.planner_cases.fixtures import stalled_rank

PODS = int(os.environ.get("REPORT_COST_PODS", 6))
CPU_SECONDS_PER_PASS = 0.5
CPU_SECONDS_PER_MIB = 1.0
"""These are about ten times the usual cost. Work that is quadratic in the reports exceeds them several times."""
MEMORY_PER_REPORT_BYTE = 30
INFLATED_FIELDS = sorted(
    {path.partition(".")[0] for path, kind in walk_type(REPORT_TYPE) if getattr(kind, "max_length", None)}
    - set(IDENTITY_FIELDS)
)
FAULT_FIELDS = ["failure", "gpu_faults", "log", "peers", "preflight", "ranks", "ray"]
"""The planner relates these fields to each other."""


def report_stall(slot: int) -> Report:
    diagnostics = Diagnostics(attempt=1, request_id=1)
    return builders.training_report(slot, ranks=(stalled_rank(slot),), diagnostics=diagnostics)


STALLED = builders.status(diagnostics_request_id=1, diagnostics_request_time=timestamp(builders.NOW))
SITUATIONS: dict[str, tuple[builders.JobStatus, Callable[[int], Report]]] = {
    "training": (builders.status(), builders.training_report),
    "stalled": (STALLED, report_stall),
    "failed": (builders.status(), lambda slot: builders.exited_report(slot, 1)),
    "restarting": (builders.restarting(), lambda slot: builders.quiesced_report(slot, 2)),
}


def build_world(situation: str, pods: int, reports: list[Report]) -> World:
    status = SITUATIONS[situation][0].model_copy(update={"next_incarnation": pods})
    job = builders.job(status, nodes=pods, ranksPerNode=64, network={"interface": "Auto"})
    return builders.world(job, tuple(map(builders.pod, range(pods))), dict(enumerate(reports)))


def fill_fields(names: Iterable[str], distinct_values: int | None, pods: int = PODS) -> list[dict[str, Any]]:
    filler = Filler(distinct_values=distinct_values)
    return [{name: fill_field(name, filler) for name in names} for _ in range(pods)]


def inflate_reports(situation: str, values: list[dict[str, Any]]) -> list[bytes]:
    return [inflate_report(SITUATIONS[situation][1](slot), fields) for slot, fields in enumerate(values)]


def run_pass(situation: str, encoded: list[bytes]) -> None:
    reports = [messages.decode_report(data) for data in encoded]
    for report in reports:
        extract_triggers(report)
    planner.plan(build_world(situation, len(reports), reports))
    build_evidence([report.diagnostics for report in reports if report.diagnostics], 0, 64)


@pytest.mark.parametrize("names", [*([name] for name in INFLATED_FIELDS), FAULT_FIELDS], ids="+".join)
@pytest.mark.parametrize("distinct_values", [None, 2])
def test_cpu_time_is_proportional_to_the_reports(names: list[str], distinct_values: int | None) -> None:
    values = fill_fields(names, distinct_values)
    for situation in ("stalled",) if "diagnostics" in names else SITUATIONS:
        encoded = inflate_reports(situation, values)
        started_at = time.thread_time()
        run_pass(situation, encoded)
        limit_seconds = CPU_SECONDS_PER_PASS + CPU_SECONDS_PER_MIB * sum(map(len, encoded)) / 2**20
        assert time.thread_time() - started_at < limit_seconds, situation


@pytest.mark.parametrize(
    ("situation", "name"), [("stalled", "diagnostics"), ("training", "ranks"), ("restarting", "preflight")]
)
def test_memory_is_proportional_to_the_reports(situation: str, name: str) -> None:
    encoded = inflate_reports(situation, fill_fields([name], None, pods=2))
    run_pass(situation, encoded)  # The first pass fills caches.
    tracemalloc.start()
    try:
        run_pass(situation, encoded)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < MEMORY_PER_REPORT_BYTE * sum(map(len, encoded))


def test_straggler_detection_handles_many_ranks() -> None:
    ranks = tuple(RankState(rank=n, compute_seconds=1.0) for n in range(8192))
    started_at = time.thread_time()
    assert detect_straggler(None, [builders.training_report(0, ranks=ranks)], builders.NOW) is None
    assert time.thread_time() - started_at < 2.0
