"""Tests of the warnings and alerts for scripts that do not save or load checkpoints."""

from typing import Any

import pytest
from msgspec.structs import replace

from ciuic.protocol.records import Finding
from ciuic_api.spec.alerts import AlertRoute
from ciuic_api.status.job import State
from ciuic_api.wire.messages import CheckpointUse, RankState, SaveReport
from ciuic_operator import planner
from ciuic_operator.model.status import find_warning
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from tests.support.builders import (
    NOW,
    PODS,
    JobStatus,
    checkpoint,
    job,
    quiesced_report,
    restarting,
    status,
    training_report,
    world,
)


def observe(
    before: JobStatus,
    step: int = 0,
    directory: str | None = None,
    saves: SaveReport | None = None,
    has_store: bool = True,
    **use: Any,
) -> tuple[JobStatus, list[str]]:
    """Return the next status and the kinds of the alerts that a receiver gets by default."""
    fields: dict[str, Any] = {
        "training": None,
        "command": ["python", "train.py"],
        "checkpoint": {"directory": directory} | ({"path": "s3://ckpt/a"} if has_store else {}),
    }
    reports = {
        slot: replace(
            training_report(slot),
            ranks=(RankState(rank=slot, step=step),),
            local_checkpoints=(),
            run=None,
            saves=saves,
            checkpoint_use=CheckpointUse(**use),
        )
        for slot in (0, 1)
    }
    after = planner.plan(world(job(before, **fields), PODS, reports)).status
    alerts = detect_alerts(job(after, **fields), before, NOW)
    return after, [alert.kind for alert in alerts if AlertRoute(receiver="oncall").accepts(alert.kind)]


@pytest.mark.parametrize("evidence", [{"running_seconds": 1800}, {"detected": True, "problem": "Disabled."}])
def test_unused_path_alerts_once(evidence: dict[str, Any]) -> None:
    confirmed, alerts = observe(status(), **evidence)
    assert [entry.reason for entry in confirmed.warnings] == ["CheckpointUnused"]
    assert alerts == ["CheckpointUnused"] and observe(confirmed, **evidence)[1] == []
    assert not find_warning(observe(confirmed, detected=True)[0], "CheckpointUnused")


@pytest.mark.parametrize(("directory", "reasons"), [(None, []), ("/output", ["CheckpointUnused"])])
def test_short_job_without_a_save_warns_only_about_a_named_directory(directory: str | None, reasons: list[str]) -> None:
    after, _ = observe(status(State.COMPLETE), 50, directory)
    assert [warning.reason for warning in after.warnings] == reasons


@pytest.mark.parametrize("directory", [None, "/output"])
@pytest.mark.parametrize("step", [0, 50])
def test_script_that_has_not_saved_yet_has_no_warning(step: int, directory: str | None) -> None:
    assert not observe(status(), step, directory, running_seconds=1799)[0].warnings


def test_findings_alert_once_with_their_remedy() -> None:
    findings = (Finding(cause="save_only_model omits the optimizer", remedy="remove it"),)
    after, alerts = observe(status(), detected=True, findings=findings)
    assert alerts == ["CheckpointAtRisk"] and observe(after, detected=True, findings=findings)[1] == []
    assert after.warnings[0].describe() == "save_only_model omits the optimizer. Remove it."


def test_automatic_saves_alert_only_if_they_stop_after_working() -> None:
    working = SaveReport(accepts_requests=True, has_automatic_saves=True, interval_seconds=5, training_seconds=60)
    full = replace(working, automatic_obstacle=Finding(cause="There is no room.", remedy="Raise the limit."))
    assert observe(status(), 5, "/output", full)[1] == []

    saving, _ = observe(status(), 5, "/output", working)
    stopped, alerts = observe(saving, 6, "/output", full)
    assert alerts == ["SnapshotsFailing"]
    assert find_warning(observe(stopped, 7, "/output", full)[0], "SnapshotsFailing")
    assert not find_warning(observe(stopped, 7, "/output", working)[0], "SnapshotsFailing")


def test_local_restore_names_the_checkpoint_directory() -> None:
    script = job(restarting(), training=None, command=["python", "train.py"], checkpoint={"path": "s3://ckpt/a"})
    reports = {slot: quiesced_report(slot, 2, local_checkpoints=(checkpoint(10),)) for slot in (0, 1)}
    after = planner.plan(world(script, PODS, reports)).status
    assert "from the checkpoint directory" in after.message
    assert after.last_checkpoint is not None and after.last_checkpoint.tier == "Directory"


def test_unprotected_save_without_a_store_alerts_once_and_stays_whatever_else_is_saved() -> None:
    assert not observe(status(), 5, "/output", detected=True, unprotected_save="/root/final.pt")[0].warnings
    fields = {"has_store": False, "detected": True}
    warned, alerts = observe(status(), 5, "/output", unprotected_save="/root/final.pt", **fields)
    assert alerts == ["CheckpointAtRisk"]
    assert "/root/final.pt" in warned.warnings[0].cause and "different steps" in warned.warnings[0].cause
    later, alerts = observe(warned, 9, "/output", **fields)
    assert (later.warnings, alerts) == (warned.warnings, [])
    finished, _ = observe(later.model_copy(update={"state": State.COMPLETE}), 9, "/output", **fields)
    assert finished.warnings == warned.warnings
