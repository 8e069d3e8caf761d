"""Follows a script that cannot start from the checkpoints that it is given."""

from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

import pytest

from ciuic.protocol.records import StateVerdict
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, State
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import (
    AgentFailure,
    CheckpointUse,
    Directive,
    ForkPoint,
    LoadFailure,
    Report,
    ResumeEvidence,
    ScriptCheckpoint,
    StoreState,
)
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from ciuic_operator.planner.recovery.load_fallback import reconsider_checkpoints
from tests.support.builders import (
    NOW,
    PODS,
    checkpoint,
    exited_report,
    job,
    quiesced_report,
    restarting,
    run_state,
    training_report,
    world,
)

SAVED = (checkpoint(30), checkpoint(20), checkpoint(10))


@dataclass
class Script:
    has_store: bool = True
    saved: tuple[CheckpointId, ...] = SAVED
    settings: dict[str, Any] = field(default_factory=dict)
    status: JobStatus = field(default_factory=restarting)
    alerts: list[str] = field(default_factory=list)
    seconds: int = 0

    def reconcile(self, *reports: Report) -> Plan:
        place = {"path": "s3://ckpt/a"} if self.has_store else {"directory": "/out"}
        fields: dict[str, Any] = {"command": ["python", "x.py"], "checkpoint": place | self.settings}
        before = self.status
        observed = world(job(before, **fields), PODS, dict(enumerate(reports)))
        plan = planner.plan(replace(observed, now=NOW + timedelta(seconds=self.seconds)))
        self.status = plan.status
        self.alerts += [alert.kind for alert in detect_alerts(job(self.status, **fields), before, NOW)]
        return plan

    def start(self, **run: Any) -> Directive:
        attempt = self.status.attempt
        stored = run_state(attempt, manifests=self.saved, **run) if self.has_store else None
        pod: dict[str, Any] = {"fork_point": ForkPoint(), "local_checkpoints": () if self.has_store else self.saved}
        plan = self.reconcile(quiesced_report(0, attempt, run=stored, **pod), quiesced_report(1, attempt, **pod))
        return next(iter(plan.directives.values()))

    def fail_to_load(self, error: str = "KeyError", exit_code: int = 1) -> int:
        """Start an attempt in which only pod 1 sees the error. Return the step of its checkpoint."""
        restore = self.start().restore
        assert restore is not None
        failure = LoadFailure(error=error, fingerprint=error)
        use = CheckpointUse(resume=ResumeEvidence(checkpoint=restore.checkpoint, load_failure=failure))
        attempt, budget = self.status.attempt, self.status.failures_without_progress
        plan = self.reconcile(
            training_report(0, attempt, 0), exited_report(1, exit_code, attempt, 0, checkpoint_use=use)
        )
        assert plan.reason is Reason.LOAD_FAILED and self.status.failures_without_progress <= budget
        return restore.checkpoint.step

    def crash(self, error: str = "KeyError", *, step: int = 0, is_new: bool = False, trains: bool = True) -> int | None:
        """Start an attempt that crashes after `step` steps. Return the step of its checkpoint."""
        directive = self.start()
        assert directive.run
        failure = AgentFailure(reason="RankFailed", message=error, cause=error, fingerprint=error, exit_code=1)
        use = CheckpointUse(newest=ScriptCheckpoint(path="/out/a", is_training_state=trains), is_directory_new=is_new)
        attempt = self.status.attempt
        reports = [exited_report(slot, 1, attempt, step, failure=failure, checkpoint_use=use) for slot in (0, 1)]
        while self.reconcile(*reports).status.backoff is not None:
            self.seconds += 30
        return directive.restore.checkpoint.step if directive.restore else None

    def crash_until_failed(self, error: str = "KeyError", **fields: Any) -> list[int | None]:
        steps: list[int | None] = []
        while self.status.state is not State.FAILED and len(steps) < 20:
            steps.append(self.crash(error, **fields))
        return steps


@pytest.mark.parametrize("has_store", [True, False])
@pytest.mark.parametrize("exit_code", [1, 0], ids=["uncaught", "caught"])
def test_same_error_everywhere_ends_in_one_start_without_a_checkpoint(has_store: bool, exit_code: int) -> None:
    script = Script(has_store)
    assert [script.fail_to_load(exit_code=exit_code) for _ in range(4)] == [30, 30, 20, 10]
    assert Reason.RESUME_ABANDONED not in script.alerts
    for _ in range(2):  # The second start follows a crash before the first new save.
        directive = script.start()
        assert (directive.run, directive.restore, directive.injects_resume) == (True, None, False)
        assert directive.keep.pins.abandoned == SAVED
        script.reconcile(*(exited_report(slot, -9, script.status.attempt, 5) for slot in (0, 1)))
    assert script.alerts.count(Reason.RESUME_ABANDONED) == 1


def test_retry_is_cold_and_an_older_checkpoint_is_still_injected() -> None:
    script = Script()
    script.fail_to_load()
    assert not script.start().is_warm
    script = Script()
    assert [script.fail_to_load() for _ in range(2)] == [30, 30]
    directive = script.start()
    assert directive.injects_resume and directive.restore and directive.restore.checkpoint == checkpoint(20)
    assert directive.keep.pins.abandoned == (checkpoint(30),)


@pytest.mark.parametrize("has_store", [True, False])
def test_different_errors_never_cause_a_start_without_a_checkpoint(has_store: bool) -> None:
    script = Script(has_store)
    assert [script.fail_to_load(error) for error in "AABBB"] == [30, 30, 20, 20, 10]
    assert not script.start().run
    assert (script.status.state, script.status.reason) == (State.FAILED, Reason.CHECKPOINTS_LOST)


def test_store_outage_never_causes_a_start_without_a_checkpoint() -> None:
    script = Script()
    for _ in range(2):
        script.fail_to_load()
    script.saved = ()
    assert not script.start(store=StoreState.UNREACHABLE).run


def test_newer_checkpoint_gets_its_own_retry() -> None:
    script = Script()
    for _ in range(2):
        script.fail_to_load()
    script.start()
    newer = CheckpointId(40, script.status.attempt)
    script.reconcile(*(exited_report(slot, -9, newer.attempt, 45) for slot in (0, 1)))
    script.saved = (newer, *SAVED)
    assert [script.fail_to_load() for _ in range(2)] == [40, 40]


def test_retry_of_a_job_that_also_failed_without_a_checkpoint_returns_to_the_newest() -> None:
    script = Script()
    for _ in range(4):
        script.fail_to_load()
    script.start()
    script.reconcile(*(exited_report(slot, -9, script.status.attempt, 5) for slot in (0, 1)))
    script.status = reconsider_checkpoints(script.status)
    directive = script.start()
    assert directive.injects_resume and directive.restore and directive.restore.checkpoint == checkpoint(30)


def test_setting_turns_off_only_the_injection() -> None:
    directive = Script(settings={"automaticResume": False}).start()
    assert directive.restore is not None and not directive.injects_resume


@pytest.mark.parametrize("state", [None, *StateVerdict])
def test_restored_checkpoint_is_kept_until_its_resume_is_verified(state: StateVerdict | None) -> None:
    script = Script()
    assert script.start().keep.pins.pending == SAVED[0]
    evidence = ResumeEvidence(checkpoint=SAVED[0], is_confirmed=True, has_continued=True, was_read=True, state=state)
    plan = script.reconcile(
        *(training_report(slot, 2, checkpoint_use=CheckpointUse(resume=evidence)) for slot in (0, 1))
    )
    pins = next(iter(plan.directives.values())).keep.pins
    assert (pins.verified, pins.unverified) == ((SAVED[0], None) if state is StateVerdict.MATCH else (None, SAVED[0]))


def test_second_crash_before_a_step_pins_the_checkpoint_and_restores_an_older_one() -> None:
    script = Script()
    assert [script.crash(), script.crash()] == [30, 30] and script.status.reason == Reason.LOAD_FAILED
    directive = script.start()
    assert directive.restore and directive.restore.checkpoint == checkpoint(20)
    assert directive.keep.pins.abandoned == (checkpoint(30),) and not script.status.repairs


@pytest.mark.parametrize(
    ("has_store", "errors", "fields"),
    [
        (True, ["KeyError", "TypeError"], {}),
        (True, ["KeyError"] * 2, {"step": 31}),
        (True, ["KeyError"] * 2, {"trains": False}),
        (True, ["ConnectionResetError: reset by peer"] * 2, {}),
        (True, ["RuntimeError: CUDA out of memory"] * 2, {}),
        (False, ["KeyError"] * 2, {}),
    ],
    ids=["different errors", "after a step", "results", "network", "memory", "no store"],
)
def test_other_crashes_keep_the_checkpoint(has_store: bool, errors: list[str], fields: dict[str, Any]) -> None:
    script = Script(has_store)
    for error in errors:
        script.crash(error, **fields)
    assert script.status.reason != Reason.LOAD_FAILED and not script.status.quarantined


def test_error_of_the_attempt_that_wrote_the_checkpoint_is_not_blamed_on_it() -> None:
    script = Script(saved=())
    script.crash(step=35)
    script.saved = (CheckpointId(30, script.status.attempt - 1), CheckpointId(20, script.status.attempt - 1))
    assert set(script.crash_until_failed()) == {30}


def test_error_with_every_checkpoint_returns_to_the_newest_and_fails_the_job() -> None:
    script = Script()
    steps = script.crash_until_failed()
    assert steps[:4] == [30, 30, 20, 10] and set(steps[4:]) == {30}
    assert (script.status.reason, script.status.quarantined) == (Reason.RESTART_LIMIT_EXCEEDED, ())


def test_script_that_crashes_only_on_restored_files_starts_as_in_a_plain_job() -> None:
    script = Script()
    assert [script.crash(is_new=True) for _ in range(4)] == [30, 30, 20, 10]
    directive = script.start()
    assert (directive.run, directive.restore, directive.keep.pins.abandoned) == (True, None, SAVED)
    assert Reason.RESUME_ABANDONED in script.alerts


def test_same_crash_without_a_checkpoint_returns_to_the_newest() -> None:
    script = Script()
    steps = script.crash_until_failed(is_new=True)
    assert steps[:5] == [30, 30, 20, 10, None] and set(steps[5:]) == {30} and script.status.state is State.FAILED


def test_checkpoint_that_is_written_again_gets_no_second_fallback() -> None:
    script = Script()
    script.crash(), script.crash()
    script.crash("Killed", step=35)
    script.saved = (CheckpointId(30, script.status.attempt - 1), *SAVED)
    assert set(script.crash_until_failed()) == {30}
