"""A job whose checkpoint would override an edit fails, until the user chooses or edits it again."""

from dataclasses import replace

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.restart_request import RestartOptions
from ciuic_api.status.job import State
from ciuic_api.wire.messages import CheckpointUse
from ciuic_operator import planner
from ciuic_operator.model.revision import compute_revision
from tests.support.builders import PODS, committed, exited_report, job, status, training_report, world

SCRIPT = {"training": None, "command": ["python", "x.py"], "checkpoint": {"path": "s3://ckpt/a"}}
EDIT = {"args": ["--rate", "2"]}
PROGRESS = {"has_trained": True, "last_committed": committed(10)}


def retry(options=None, *, reason=Reason.RUN_HAS_OTHER_SETTINGS, accepts_changes=False, **edit):
    """Return the next status of a failed job whose pods are gone."""
    revision = compute_revision(job(**SCRIPT).spec, 1)
    failed = status(State.FAILED, 3, reason=reason, revision=revision, accepts_changes=accepts_changes, **PROGRESS)
    current = job(failed, **SCRIPT, **edit)
    current = replace(current, revision=compute_revision(current.spec, 2 if edit else 1))
    if options is not None:
        current = replace(current, restart_request="now", restart_options=options)
    return planner.plan(world(current)).status


@pytest.mark.parametrize("exit_code", [0, 1])  # A shell script may hide the failure.
def test_ended_script_is_neither_restarted_nor_complete(exit_code):
    ended = exited_report(0, exit_code, checkpoint_use=CheckpointUse(overridden_edit="other data"))
    plan = planner.plan(world(job(status(**PROGRESS), **SCRIPT), PODS, {0: ended, 1: training_report(1)}))
    assert (plan.status.state, plan.reason) == (State.FAILED, Reason.RUN_HAS_OTHER_SETTINGS)
    assert all(text in plan.message for text in ("other data", "--new-run", "--same-run"))


def test_remedy_on_one_machine_names_its_own_options():
    ended = exited_report(0, 1, checkpoint_use=CheckpointUse(overridden_edit="the learning rate 0.001 instead of 0.1"))
    plan = planner.plan(replace(world(job(status(**PROGRESS), **SCRIPT), PODS, {0: ended}), is_attended=True))
    assert "--resume" in plan.message and "--name NEW_NAME" in plan.message and "kubectl" not in plan.message


def test_refused_job_waits_for_a_choice_or_another_edit():
    assert retry().state is State.FAILED
    edited = retry(**EDIT)
    assert (edited.state, edited.last_committed, edited.accepts_changes) == (State.PENDING, committed(10), False)


def test_new_run_begins_above_the_old_attempts():
    new = retry(RestartOptions(is_new_run=True))
    assert (new.state, new.run_start, new.last_committed) == (State.PENDING, 4, None)


def test_new_run_is_ignored_after_any_other_failure():
    assert retry(RestartOptions(is_new_run=True), reason=Reason.CRASH_LOOP).last_committed == committed(10)


def test_same_run_lasts_until_the_program_is_edited():
    assert retry(RestartOptions(is_same_run=True), **EDIT).accepts_changes
    assert retry(RestartOptions(), accepts_changes=True).accepts_changes
    assert not retry(RestartOptions(), accepts_changes=True, **EDIT).accepts_changes
