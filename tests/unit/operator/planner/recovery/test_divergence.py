"""Tests what the planner does when a script diverges, and the setting that it shares with the built-in trainer."""

from dataclasses import replace
from typing import Any

import pytest

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import Divergence
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Watchdog
from ciuic_api.status.job import JobStatus, PendingRollback, State
from ciuic_api.wire.messages import PodWarning, RankState, Report
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import find_warning
from tests.support.builders import PATH, PODS, checkpoint, exited_report, job, run_state, status, training_report, world
from tests.support.failing_job import SCRIPT as DIRECTORY_SCRIPT
from tests.support.failing_job import SLOTS, FailingJob
from tests.unit.operator.planner_cases.divergence import ROLLBACK, diverged, rollback_history

SCRIPT: dict[str, Any] = {"command": ["python", "train.py"], "checkpoint": {"path": PATH, "run": "team/tiny"}}
NAN = Divergence("2 of 2 weight tensors have become NaN", 55, 45, has_nan_weights=True, is_fatal=True)
TOLERATED = replace(NAN, is_fatal=False)
BAD_LOSS = Divergence("The loss stays NaN or infinite", 55, 70)
RUN = run_state(1, manifests=(checkpoint(60), checkpoint(40), checkpoint(20)))


def decide(reports: dict[int, Report], persisted: JobStatus | None = None, kind: Any = SCRIPT, **watchdog: Any) -> Plan:
    subject = job(persisted or status(), **kind)
    spec = subject.spec.model_copy(update={"watchdog": Watchdog.model_validate(watchdog)})
    return planner.plan(world(replace(subject, spec=spec), PODS, reports))


def observe(second: Divergence | None, first: Divergence | None = None, **fields: Any) -> dict[int, Report]:
    return {
        0: training_report(0, step=70, run=RUN, divergence=first, **fields),
        1: training_report(1, step=70, divergence=second, **fields),
    }


def get_warning(plan: Plan) -> str:
    warning = find_warning(plan.status, Reason.DIVERGED)
    return warning.cause if warning is not None else ""


@pytest.mark.parametrize(
    ("evidence", "watchdog", "reason"),
    [
        (NAN, {}, Reason.DIVERGED),
        (NAN, {"onDivergence": "Warn"}, Reason.TRAINING),
        (NAN, {"notifyOnly": ["All"]}, Reason.TRAINING),
        (NAN, {"onDivergence": "RollBack"}, Reason.ROLLED_BACK),
        (TOLERATED, {}, Reason.TRAINING),
        (TOLERATED, {"onDivergence": "Fail"}, Reason.DIVERGED),
        (BAD_LOSS, {}, Reason.TRAINING),
        (BAD_LOSS, {"onDivergence": "Fail"}, Reason.DIVERGED),
        (BAD_LOSS, {"onDivergence": "RollBack"}, Reason.ROLLED_BACK),
    ],
)
def test_action_follows_the_evidence_and_the_setting(evidence: Divergence, watchdog: Any, reason: Reason) -> None:
    plan = decide(observe(evidence), **watchdog)
    assert plan.reason is reason
    assert "The last finite checkpoint is at step 40." in get_warning(plan)
    to_step = 54 if evidence is BAD_LOSS else 45
    assert plan.status.rollback == (None if reason is Reason.TRAINING else PendingRollback(to_step=to_step))
    assert plan.status.rollbacks == (reason is Reason.ROLLED_BACK)
    if reason is not Reason.ROLLED_BACK:
        assert {directive.keep.pins.finite_step for directive in plan.directives.values()} == {
            54 if evidence is BAD_LOSS else 45
        }


def test_script_that_exits_successfully_with_nan_weights_fails() -> None:
    reports = {slot: exited_report(slot, 0, divergence=NAN, uploads_done=True, run=RUN) for slot in (0, 1)}
    plan = decide(reports)
    assert plan.status.state is State.FAILED and "checkpoint is at step 40" in plan.message


def test_script_rolls_back_only_once_and_only_to_a_finite_checkpoint() -> None:
    again = decide(observe(NAN), status(failure_history=rollback_history(60), highest_step=70), onDivergence="RollBack")
    assert again.reason is Reason.DIVERGED and "did not help" in again.message
    early = decide(observe(replace(NAN, finite_step=10)), onDivergence="RollBack")
    assert early.reason is Reason.DIVERGED and "No checkpoint is known to be finite" in early.message


def test_rank_that_has_checked_a_save_vouches_for_it_unless_another_has_seen_nan() -> None:
    assert "at step 40." in decide(observe(replace(NAN, finite_step=5), Divergence(finite_step=40))).message
    assert "at step 40." in decide(observe(NAN, Divergence(finite_step=60))).message


def test_counted_steps_begin_at_the_restored_checkpoint() -> None:
    ranks = (RankState(rank=0, phase=Phase.STEP, step=30, relative_step=True),)
    reports = observe(replace(NAN, step=30, finite_step=25), ranks=ranks)
    plan = decide(reports, status(restored=checkpoint(20)))
    assert "(first seen at step 50). The last finite checkpoint is at step 40." in plan.message


def test_warning_stays_until_training_is_seen_to_be_healthy() -> None:
    warned = decide(observe(TOLERATED)).status
    assert "step 40" in get_warning(decide(observe(None), warned))
    assert "step 40" in get_warning(decide(observe(Divergence("The weights were already NaN", 60)), warned))
    healthy = decide(observe(Divergence(finite_step=65)), warned)
    assert not get_warning(healthy)
    assert {directive.keep.pins.finite_step for directive in healthy.directives.values()} == {None}


def test_built_in_trainer_shares_the_setting() -> None:
    assert decide(diverged(ROLLBACK), kind={}).reason is Reason.ROLLED_BACK
    assert decide(diverged(ROLLBACK), kind={}, onDivergence="Fail").reason is Reason.DIVERGED
    warnings = (PodWarning(reason="Diverging", message="Training has diverged.", step=70),)
    plan = decide(observe(None, warnings=warnings), kind={}, onDivergence="Warn")
    assert get_warning(plan) == "Training has diverged."
    assert {directive.rolls_back for directive in plan.directives.values()} == {False}


UNDECIDED = replace(TOLERATED, would_be_fatal=True)


def train_until_nan(evidence=UNDECIDED, saved=(20, 40, 60), **watchdog):
    subject = FailingJob(DIRECTORY_SCRIPT | {"watchdog": watchdog}).train(70, *saved)
    subject.reconcile(*(subject.report(slot, 70, divergence=evidence) for slot in SLOTS))
    return subject


@pytest.mark.parametrize("end", [lambda subject: subject.crash(step=70), lambda subject: subject.lose_pod("Evicted")])
def test_any_restart_after_nan_weights_uses_the_last_finite_checkpoint(end) -> None:
    subject = end(train_until_nan())
    assert subject.restored_steps == [40] and subject.status.rollback is None and subject.status.rollbacks == 0
    assert subject.train(65, 60).crash(step=65).restored_steps == [40, 60], "later restarts are ordinary ones"


@pytest.mark.parametrize(("finite_step", "saved"), [(10, (20, 40)), (None, (20, 40)), (10, ())])
def test_restart_without_a_finite_checkpoint_fails_but_can_be_retried(finite_step, saved) -> None:
    subject = train_until_nan(replace(UNDECIDED, finite_step=finite_step), saved).crash(step=70)
    assert (subject.status.state, subject.status.reason, subject.directives) == (State.FAILED, Reason.DIVERGED, [])
    subject.restart_request = "again"
    subject.pods.clear()
    subject.prepare()
    assert subject.restart().restored_steps == [min(saved, default=0)]


def test_script_that_has_recovered_restarts_from_its_newest_checkpoint() -> None:
    subject = train_until_nan()
    subject.reconcile(*(subject.report(slot, 75, divergence=TOLERATED) for slot in SLOTS))
    assert subject.crash(step=75).restored_steps == [60]


@pytest.mark.parametrize(("evidence", "watchdog"), [(TOLERATED, {}), (UNDECIDED, {"onDivergence": "Warn"})])
def test_nan_weights_that_would_not_fail_the_job_change_no_restart(evidence, watchdog) -> None:
    assert train_until_nan(evidence, **watchdog).crash(step=70).restored_steps == [60]
