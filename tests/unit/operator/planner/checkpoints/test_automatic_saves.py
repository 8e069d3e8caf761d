"""Tests the selection and the handoff of a script's automatic saves, and the way back to its own."""

from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

import pytest

from ciuic.protocol.records import RestoreFailure, StopSave
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, PendingRollback
from ciuic_api.wire.messages import Listener, Report, SaveReport
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from ciuic_operator.planner.checkpoints.requests import estimate_failure_interval_seconds
from ciuic_operator.planner.checkpoints.snapshots import is_handoff_complete
from tests.support.builders import (
    PODS,
    checkpoint,
    exited_report,
    job,
    pod,
    quiesced_report,
    restarting,
    run_state,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner.worlds import script_world

SCRIPT: dict[str, Any] = {"checkpoint": {"path": "s3://ckpt/a"}}
OWN = checkpoint(10)
AUTOMATIC = checkpoint(15)
HAS_AUTOMATIC: dict[str, Any] = {"local_checkpoints": (AUTOMATIC,), "automatic_checkpoints": (AUTOMATIC,)}
HAS_REPLICA: dict[str, Any] = HAS_AUTOMATIC | {"replica_checkpoints": (AUTOMATIC,)}


@dataclass
class Script:
    status: JobStatus = field(default_factory=restarting)
    seconds: int = 0

    def reconcile(self, *reports: Report) -> Plan:
        observed = world(job(self.status, command=["python", "x.py"], **SCRIPT), PODS, dict(enumerate(reports)))
        plan = planner.plan(replace(observed, now=observed.now + timedelta(seconds=self.seconds)))
        self.status = plan.status
        return plan

    def start(self, first: dict[str, Any] = HAS_AUTOMATIC, second: dict[str, Any] = HAS_AUTOMATIC, **run: Any) -> Plan:
        attempt = self.status.attempt
        stored = run_state(attempt, **{"manifests": (OWN,), **run})
        return self.reconcile(quiesced_report(0, attempt, run=stored, **first), quiesced_report(1, attempt, **second))

    def crash(self, step: int, code: int = 1) -> Plan:
        attempt = self.status.attempt
        reports = [exited_report(slot, code, attempt, step, **HAS_AUTOMATIC) for slot in (0, 1)]
        self.seconds += 30
        return self.reconcile(*reports)


def test_new_pod_restores_from_its_peer_on_the_newest_complete_own_save() -> None:
    peer = Listener(address="10.0.0.1:1", certificate="")
    holder = HAS_REPLICA | {"listener": peer, "local_checkpoints": (AUTOMATIC, checkpoint(14))}
    plan = Script().start({}, holder, manifests=(checkpoint(12), OWN), automatic_manifests=(checkpoint(12),))
    for directive in plan.directives.values():
        restore = directive.restore
        assert restore is not None and directive.token
        assert (restore.checkpoint, restore.is_automatic, restore.base) == (AUTOMATIC, True, OWN)
        assert directive.listeners[1] == peer


def test_rollback_builds_on_no_own_save_that_is_newer_than_its_target() -> None:
    script = Script(restarting(rollback=PendingRollback(to_step=AUTOMATIC.step)))
    restore = script.start(manifests=(checkpoint(20), OWN)).directives[PODS[0].uid].restore
    assert restore is not None and (restore.checkpoint, restore.base) == (AUTOMATIC, OWN)


def test_damaged_automatic_save_in_the_store_does_not_fail_a_job_without_own_saves() -> None:
    script = Script()
    stored = {"manifests": (AUTOMATIC,), "automatic_manifests": (AUTOMATIC,)}
    script.start({}, {}, **stored)
    failure = RestoreFailure(checkpoint=AUTOMATIC, message="it fails its checksum")
    plan = script.reconcile(quiesced_report(0, 2, restore_failed=failure), training_report(1, 2, 0))
    assert plan.reason is Reason.RESTORE_FAILED
    plan = script.start({}, {}, **stored)
    assert plan.reason is Reason.NO_CHECKPOINT_YET and "unless it finds a save by itself" in plan.message


@pytest.mark.parametrize(
    ("leaving", "is_complete"),
    [
        (HAS_AUTOMATIC, True),
        (HAS_AUTOMATIC | {"is_collecting": True}, False),
        (HAS_AUTOMATIC | {"local_checkpoints": (checkpoint(16), AUTOMATIC)}, False),
    ],
    ids=["replicated", "a final save may follow", "the final save needs the store"],
)
def test_drain_ends_once_a_peer_has_the_final_automatic_save(leaving: dict[str, Any], is_complete: bool) -> None:
    reports = {pod(0): exited_report(0, 0, **HAS_REPLICA), pod(1, deleting=True): exited_report(1, 0, **leaving)}
    assert is_handoff_complete(script_world(status(), reports, **SCRIPT)) is is_complete


def test_failures_shorten_the_expected_time_to_the_next_one() -> None:
    def estimate_hours(days: int) -> float:
        observed = world(job(script.status, command=["python", "x.py"], **SCRIPT), PODS, {})
        return estimate_failure_interval_seconds(replace(observed, now=observed.now + timedelta(days=days))) / 3600

    script = Script(status())
    assert estimate_hours(2) == pytest.approx(25_000, rel=0.42)
    for count in (1, 2):
        script.crash(15 + count)
        assert script.start().directives[PODS[0].uid].failure_interval_seconds > 0
        assert estimate_hours(2) == pytest.approx(48 / count, rel=0.42)
    assert estimate_hours(20) == pytest.approx(240, rel=0.42)


@pytest.mark.parametrize(("leaving", "expected"), [((), False), ((1,), True), ((1, 3), True), ((1, 2), False)])
def test_drain_saves_to_peers_only_if_they_stay(leaving: tuple[int, ...], expected: bool) -> None:
    reports = {pod(slot, deleting=slot in leaving): training_report(slot) for slot in range(4)}
    plan = planner.plan(script_world(status(), reports, nodes=4, **SCRIPT))
    assert plan.directives[pod(0).uid].prefers_automatic is expected


@pytest.mark.parametrize(("is_collecting", "expected"), [(True, None), (False, AUTOMATIC)])
def test_drain_uploads_no_older_save_while_the_last_one_is_collected(is_collecting: bool, expected: object) -> None:
    fields = HAS_AUTOMATIC | {"saves": SaveReport(stop=StopSave.SAVED), "uploads_done": False}
    leaving = exited_report(1, -15, is_collecting=is_collecting, **fields)
    reports = {pod(0): exited_report(0, -15, **fields), pod(1, deleting=True): leaving}
    assert planner.plan(script_world(status(), reports, **SCRIPT)).directives[pod(0).uid].save == expected
