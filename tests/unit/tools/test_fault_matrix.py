"""Test how the fault matrix resumes and how it renders its table."""

from collections.abc import Callable
from typing import Any

import pytest

from benchmarks.fault_matrix.__main__ import INJECTIONS, PAGE, add, list_pending, load_record
from benchmarks.fault_matrix.report import (
    MIN_TIMED_INJECTIONS,
    Injection,
    Record,
    render_outcomes,
    render_targets,
    render_times,
    report,
)
from ciuic_api.wire.messages import Tier

KILLED: dict[str, Any] = {
    "failure": "kill",
    "reason": "RankKilled",
    "target": 1,
    "blamed": 1,
    "detected": 0.03,
    "running": 2.4,
    "next_step": 2.5,
    "lost_steps": 0,
    "tier": "Memory",
    "replaced": 0,
    "wrong": 0,
}


PROVENANCE = {"commit": "c", "code": "a b", "date": "d", "machine": "m"}


def test_measurements_resume_until_the_code_changes() -> None:
    """Old results are kept until the fault is measured again."""
    record: Record = {}
    for code in ("a b", "a b", "a c"):
        left = [case.name for case in list_pending(record, code, {"kill", "exit"})]
        assert left.count("exit") == INJECTIONS
        assert left.count("kill") == INJECTIONS - (len(record["kill"]["injections"]) if record and code == "a b" else 0)
        add(record, Injection(**KILLED), PROVENANCE | {"code": code})
    assert record["kill"] == PROVENANCE | {"code": "a c", "injections": [KILLED]}


def test_page_shows_the_recorded_injections() -> None:
    assert PAGE.read_text().startswith(report(load_record()))


def test_table_shows_recovery_action() -> None:
    record: Record = {}
    for item in (KILLED, KILLED | {"failure": "delete-pod", "replaced": 1}):
        add(record, Injection(**item), PROVENANCE)
    head, line, *rows = render_outcomes(record).splitlines()
    column = head.split(" | ").index("action")
    assert [row.split(" | ")[column] for row in rows] == ["ranks restarted in their pods", "pod replaced"]
    assert len({text.count(" |") for text in (head, line, *rows)}) == 1


def read_rows(render: Callable[[Record], str], count: int, **changes: Any) -> list[dict[str, str]]:
    """Return the cells of a table for equal injections, by column name."""
    record: Record = {}
    for _ in range(count):
        add(record, Injection(**(KILLED | changes)), PROVENANCE)
    head, _line, *rows = (line.strip("| ").split(" | ") for line in render(record).splitlines())
    return [dict(zip(head, row, strict=True)) for row in rows]


def judge(**changes: Any) -> str:
    return read_rows(render_targets, MIN_TIMED_INJECTIONS, **changes)[0]["targets"]


def test_few_injections_show_no_times() -> None:
    assert read_rows(render_times, MIN_TIMED_INJECTIONS - 1) == []


def test_next_step_target_applies_to_killed_ranks() -> None:
    assert judge(next_step=2.9) == "met"
    assert judge(next_step=3.1) == "missed: next step within 3 s from memory"
    assert judge(next_step=3.1, tier=Tier.STORE) == "met"
    assert judge(next_step=5.1, tier=Tier.STORE) == "missed: next step within 5 s from store"
    assert judge(next_step=9.0, failure="delete-pod", replaced=1) == "met"


@pytest.mark.parametrize(("wrong", "action"), [(0, "nothing restarted"), (1, "restarted")])
def test_restart_during_outage_is_a_wrong_action(wrong: int, action: str) -> None:
    outage = {"failure": "api-server", "reason": "", "target": None, "blamed": None, "tier": ""}
    (row,) = read_rows(render_outcomes, 1, **outage, wrong=wrong)
    assert (row["action"], row["wrong actions"]) == (action, str(wrong))
