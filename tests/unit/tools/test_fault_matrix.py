"""Test how the fault matrix resumes and how it renders its table."""

from typing import Any

from benchmarks.fault_matrix.__main__ import INJECTIONS, add, list_pending
from benchmarks.fault_matrix.report import Injection, Record, table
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


def test_table_shows_recovery_action() -> None:
    record: Record = {}
    for item in (KILLED, KILLED | {"failure": "delete-pod", "replaced": 1}):
        add(record, Injection(**item), PROVENANCE)
    head, line, *rows = table(record).splitlines()
    column = head.split(" | ").index("action")
    assert [row.split(" | ")[column] for row in rows] == ["ranks restarted in their pods", "pod replaced"]
    assert len({text.count(" |") for text in (head, line, *rows)}) == 1


def cells(**changes: Any) -> dict[str, str]:
    """Return the table cells for one injection, by column name."""
    record: Record = {}
    add(record, Injection(**(KILLED | changes)), PROVENANCE)
    head, _, row = (line.strip("| ").split(" | ") for line in table(record).splitlines())
    return dict(zip(head, row, strict=True))


def test_next_step_target_applies_to_killed_ranks() -> None:
    assert cells(next_step=2.9)["target"] == "met"
    assert cells(next_step=3.1)["target"] == "missed: next step within 3 s from memory"
    assert cells(next_step=3.1, tier=Tier.STORE)["target"] == "met"
    assert cells(next_step=5.1, tier=Tier.STORE)["target"] == "missed: next step within 5 s from store"
    assert cells(next_step=9.0, failure="delete-pod", replaced=1)["target"] == "met"


def test_restart_during_outage_misses_target() -> None:
    outage = {"failure": "api-server", "reason": "", "target": None, "blamed": None, "tier": ""}
    assert (row := cells(**outage))["action"] == "nothing restarted" and row["target"] == "met"
    assert (row := cells(**outage, wrong=1))["action"] == "restarted" and row["target"] == "missed: no wrong action"
