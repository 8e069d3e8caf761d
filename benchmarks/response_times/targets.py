"""Compares the response times with their targets and with another checkout, for the benchmark's output."""

from collections.abc import Sequence

from benchmarks.fault_matrix.report import render_table
from benchmarks.response_times.starts import HOOKED_START, JOB_START, RANK_START
from benchmarks.response_times.timing import Row

MAX_START_RATIO = 1.5
"""The target for a job's start, relative to that of a plain Job."""
BASE_COMMIT = "81b9e954"
MAX_CPU_SHARES = {
    ("`--help`", ""): 0.25,
    ("`list`", "10 jobs"): 0.5,
    ("`list`", "100 jobs"): 0.5,
    ("`status`", ""): 0.5,
    ("`checkpoints list`", "500 checkpoints"): 0.2,
    (HOOKED_START, ""): 0.25,
    (RANK_START, ""): 0.25,
}
"""The targets by interface and input, as shares of the CPU time at `BASE_COMMIT`."""


def judge_starts(rows: Sequence[Row]) -> str:
    lines = []
    for row in rows:
        if row.name == JOB_START and row.theirs is not None:
            ratio = row.ours.seconds / row.theirs.seconds
            lines.append((row.input, f"{ratio:.1f}", _judge(ratio, MAX_START_RATIO)))
    return render_table(("job", "start, relative to a plain Job", "target"), lines)


def compare_checkouts(rows: Sequence[Row], other_rows: Sequence[Row]) -> str:
    """Return a table of the CPU times as shares of those of the other checkout."""
    lines = []
    for row, other in zip(rows, other_rows, strict=True):
        seconds, other_seconds = _get_own_cpu_seconds(row), _get_own_cpu_seconds(other)
        if seconds is not None and other_seconds:
            share = seconds / other_seconds
            target = MAX_CPU_SHARES.get((row.name, row.input))
            verdict = "" if target is None else _judge(share, target)
            lines.append((row.name, row.input, f"{1000 * other_seconds:,.0f}", f"{share:.2f}", verdict))
    header = ("interface", "input", "CPU ms of the other checkout", "share", f"target, if that is {BASE_COMMIT}")
    return render_table(header, lines)


def _get_own_cpu_seconds(row: Row) -> float | None:
    """For the hook, only the time that it adds to Python's start counts."""
    seconds = row.ours.cpu_seconds
    if row.name not in (HOOKED_START, RANK_START):
        return seconds
    assert seconds is not None and row.theirs is not None and row.theirs.cpu_seconds is not None
    return seconds - row.theirs.cpu_seconds


def _judge(value: float, limit: float) -> str:
    return f"{limit:g}: {'met' if value <= limit else 'missed'}"
