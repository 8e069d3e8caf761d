"""Checks when a job is asked to save, and what its status then says."""

from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId, Finding, StopSave
from ciuic_api.status.job import JobStatus, State
from ciuic_api.status.saves import SaveOutcome
from ciuic_api.wire.messages import AgentFailure, Directive, Metrics, Report, SaveReport, UploadState
from ciuic_operator import planner
from ciuic_operator.planner.stop import STOP_TIMEOUT_SECONDS
from tests.support.builders import NOW, PODS, exited_report, job, quiesced_report, status, training_report, world

Fields = dict[str, Any]
SCRIPT: Fields = {"command": ["python", "train.py"], "checkpoint": {"directory": "/out", "path": "s3://bucket/runs"}}


def accept(**fields: Any) -> SaveReport:
    return SaveReport(**{"stop": StopSave.POSSIBLE, "accepts_requests": True, **fields})


@dataclass
class Run:
    spec: Fields = field(default_factory=lambda: dict(SCRIPT))
    status: JobStatus = field(default_factory=status)
    request: str = ""

    def reconcile(self, *, seconds: int = 0, second_pod: Fields | None = None, **fields: Any) -> Directive:
        """Report step 17 and `fields` from both pods, and return the directive of the first."""
        fields["metrics"] = Metrics(step=17)
        reports = {0: training_report(0, **fields), 1: training_report(1, **fields | (second_pod or {}))}
        observed = world(replace(job(self.status, **self.spec), save_request=self.request), PODS, reports)
        plan = planner.plan(replace(observed, now=NOW + timedelta(seconds=seconds)))
        self.status = plan.status
        return plan.directives[PODS[0].uid]

    @property
    def result(self) -> tuple[SaveOutcome, int | None]:
        assert self.status.save_request is not None
        return self.status.save_request.outcome, self.status.save_request.step


def test_a_stop_waits_only_for_a_save_that_can_happen() -> None:
    failed = {"failure": AgentFailure(reason="RankExit", message="killed")}
    assert Run().reconcile(saves=accept()).save_seconds > 0
    assert Run().reconcile(saves=accept(), second_pod={"saves": None}).save_seconds > 0, "a driver saves for all pods"
    assert Run().reconcile().save_seconds == 0
    assert Run().reconcile(saves=accept(stop=StopSave.SAVED)).save_seconds == 0
    assert Run(SCRIPT | {"runPolicy": {"suspend": True}}).reconcile(saves=accept(), second_pod=failed).save_seconds == 0
    assert Run(status=status(State.FAILED)).reconcile(saves=accept()).save_seconds == 0


def test_a_long_save_extends_a_suspension() -> None:
    run = Run(SCRIPT | {"runPolicy": {"suspend": True}})
    for seconds in range(0, 3 * STOP_TIMEOUT_SECONDS, 10):
        directive = run.reconcile(seconds=seconds, saves=accept(stop=StopSave.SAVING))
        assert directive.stop and directive.save_seconds > seconds
        assert "stopping after the same step" in run.status.message


@pytest.mark.parametrize(("upload_seconds", "expected"), [(0, False), (10, False), (200, True)])
def test_a_drain_prefers_a_peer_if_the_store_is_too_slow(upload_seconds: int, expected: bool) -> None:
    upload = UploadState(size_bytes=upload_seconds, bytes_per_second=1)
    assert Run().reconcile(saves=accept(), upload=upload).prefers_automatic is expected


def test_a_request_is_saved_once_the_store_has_its_step() -> None:
    run = Run(request="now")
    assert run.reconcile(saves=accept()).save_request == "now"
    assert run.status.unsaved_steps == 17
    run.reconcile(saves=accept(answered_id="now", answered_step=15))
    assert run.result == (SaveOutcome.PENDING, 15)
    directive = run.reconcile(saves=accept(), upload=UploadState(committed=CheckpointId(15, 1)))
    assert (run.result, directive.save_request, run.status.unsaved_steps) == ((SaveOutcome.SAVED, 15), "", 2)


@pytest.mark.parametrize(
    ("saves", "cause"),
    [
        (None, "not that of a supported framework"),
        (SaveReport(limitation=Finding(cause="save_only_model is set.")), "save_only_model"),
        (accept(answered_id="now"), "did not reach all ranks"),
    ],
)
def test_a_request_that_cannot_be_served_says_why(saves: SaveReport | None, cause: str) -> None:
    run = Run(request="now")
    assert run.reconcile(saves=saves).save_request == ""
    request = run.status.save_request
    assert request is not None and request.limitation is not None
    assert request.outcome is SaveOutcome.FAILED and cause in request.limitation.cause


def test_a_request_uploads_the_next_snapshot() -> None:
    run = Run({}, request="now")
    old, new, newer = (CheckpointId(step, 1) for step in (10, 20, 30))
    directive = run.reconcile(local_checkpoints=(old,))
    assert (directive.save, directive.save_request) == (None, "now") and directive.failure_interval_seconds > 0
    assert run.reconcile(local_checkpoints=(new, old)).save == new
    assert run.reconcile(local_checkpoints=(newer, new)).save == new
    assert run.reconcile(local_checkpoints=(newer, new), upload=UploadState(committed=new)).save is None
    assert run.result == (SaveOutcome.SAVED, 20)


def test_the_status_says_when_short_pauses_are_off() -> None:
    run = Run()
    run.reconcile(saves=accept(has_automatic_saves=True, interval_seconds=5, training_seconds=9, has_long_pauses=True))
    saves = run.status.saves
    assert saves is not None and saves.automatic is not None and saves.automatic.long_pauses


def test_the_status_names_the_setting_that_prevents_automatic_saves() -> None:
    run = Run()
    run.reconcile(saves=accept(automatic_obstacle=Finding(cause="--verify-integrity is set.")))
    saves = run.status.saves
    assert saves is not None and saves.automatic is not None and saves.automatic.limitation is not None
    assert saves.automatic.limitation.cause == "--verify-integrity is set."


def test_the_cost_of_a_save_is_remembered_until_the_next_one() -> None:
    run = Run()
    run.reconcile(saves=accept(has_automatic_saves=True, interval_seconds=99, cost_seconds=1.5, training_seconds=100))
    for restarted in (accept(has_automatic_saves=True), accept(has_automatic_saves=True, interval_seconds=75)):
        assert run.reconcile(saves=restarted).save_cost_seconds == 1.5


def test_pod_that_holds_a_requested_replica_may_reconnect_before_the_first_pod() -> None:
    snapshots: Fields = {"local_checkpoints": (CheckpointId(20, 1),), "replica_checkpoints": (CheckpointId(20, 1),)}
    current = status()

    def reconcile(reports: dict[int, Report], **fields: Any) -> dict[str, Directive]:
        nonlocal current
        plan = planner.plan(world(replace(job(current), save_request="now"), PODS, reports, **fields))
        current = plan.status
        return dict(plan.directives)

    reconcile({slot: training_report(slot, step=20, metrics=Metrics(step=20), **snapshots) for slot in (0, 1)})
    reconcile({slot: exited_report(slot, 1, step=21, **snapshots) for slot in (0, 1)})
    reconcile({slot: quiesced_report(slot, 2, **snapshots) for slot in (0, 1)})
    assert (current.attempt, current.ranks_started) == (2, True)

    # A new operator does not know the rendezvous address yet, so the ranks of the second pod cannot start.
    assert reconcile({1: quiesced_report(1, 2, **snapshots)}, server_uptime_seconds=1) == {}
