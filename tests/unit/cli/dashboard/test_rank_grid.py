"""Tests the health of a rank in a job that has not stalled as a whole."""

import pytest

from ciuic_api.records import PodRow, RankRow, RankTable
from ciuic_cli.dashboard.rank_grid import build_rank_grid
from deepseekjob.cluster.job_summary import summarize_job


@pytest.mark.parametrize(
    ("step_seconds", "ranks", "expected"),
    [
        (1, [(240, 0), (100, 142)], ["healthy", "stalled"]),
        (1, [(101, 142), (100, 142)], ["waiting", "waiting"]),
        (1, [(130, 0), (100, 2)], ["healthy", "healthy"]),
        (60, [(103, 0), (100, 50)], ["healthy", "healthy"]),
        (1, [(100, 0), (0, 142)], ["healthy", "healthy"]),
    ],
    ids=["left behind", "all idle", "old report", "long steps", "reports no steps"],
)
def test_rank_without_progress_is_not_healthy(step_seconds, ranks, expected) -> None:
    marks = [
        {"step": step, "elapsedMilliseconds": milliseconds, "productiveMilliseconds": milliseconds}
        for step, milliseconds in ((0, 0), (100, 100_000 * step_seconds))
    ]
    progress = {"goodput": {"since": "2026-03-02T11:00:00Z", "marks": marks}}
    status = {"state": "Running", "reason": "Training", "progress": progress}
    spec = {"command": ["a"], "ranksPerNode": 2}
    job = summarize_job({"metadata": {"namespace": "a", "name": "b"}, "spec": spec, "status": status})
    rows = tuple(RankRow(rank, "step", step, stalled_seconds=idle) for rank, (step, idle) in enumerate(ranks))
    (pod,) = build_rank_grid(RankTable(0, 1, (PodRow(0, "pod", "node", 0, rows),)), job, [])["pods"]
    assert [cell["health"] for cell in pod["ranks"]] == expected
