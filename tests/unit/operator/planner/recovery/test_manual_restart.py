"""Tests the restart that a user requests, and the preview of a restart."""

from dataclasses import replace
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.restart_request import RestartOptions
from ciuic_api.status.job import JobStatus, Quarantined
from ciuic_api.status.resume import RestartPreview
from ciuic_api.status.waits import StopCause
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import CheckpointUse, Report, ScriptCheckpoint
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from tests.support.builders import (
    PODS,
    checkpoint,
    exited_report,
    job,
    quiesced_report,
    restarting,
    run_state,
    status,
    training_report,
    world,
)

SCRIPT: dict[str, Any] = {"command": ["python", "x.py"], "checkpoint": {"path": "s3://ckpt/a"}}
TRAINING = (training_report(0), training_report(1))


def reconcile(
    before: JobStatus, request: str, *reports: Report, options: RestartOptions | None = None, **fields: Any
) -> Plan:
    requested = replace(
        job(before, **(SCRIPT | fields)), restart_request=request, restart_options=options or RestartOptions()
    )
    return planner.plan(world(requested, PODS, dict(enumerate(reports))))


def start(before: JobStatus, options: RestartOptions, *stored: CheckpointId) -> Plan:
    attempt = before.attempt
    first = quiesced_report(0, attempt, run=run_state(attempt, manifests=stored))
    return reconcile(before, "now", first, quiesced_report(1, attempt), options=options)


@pytest.mark.parametrize("later_request", ["now", ""], ids=["kept", "withdrawn"])
@pytest.mark.parametrize("exit_code", [0, 1, -15])
def test_ranks_are_stopped_first_and_may_exit_in_any_way(exit_code: int, later_request: str) -> None:
    plan = reconcile(status(), "now", *TRAINING)
    assert plan.status.stop is not None and plan.status.stop.cause is StopCause.RESTART
    assert all(directive.stop and directive.attempt == 1 for directive in plan.directives.values())
    plan = reconcile(plan.status, later_request, exited_report(0, exit_code), training_report(1))
    assert plan.status.attempt == 1
    plan = reconcile(plan.status, later_request, exited_report(0, exit_code), exited_report(1, exit_code))
    assert (plan.reason, plan.status.attempt, plan.status.restarts.software) == (Reason.RESTART_REQUESTED, 2, 0)


@pytest.mark.parametrize("option", [RestartOptions(is_forced=True), RestartOptions(step=10)])
def test_option_ends_a_save_in_progress(option: RestartOptions) -> None:
    saving = reconcile(status(), "now", *TRAINING).status
    plan = reconcile(saving, "later", *TRAINING, options=option)
    assert (plan.reason, plan.status.attempt, plan.status.stop) == (Reason.RESTART_REQUESTED, 2, None)


@pytest.mark.parametrize(("step", "restored"), [(20, 20), (25, 20), (5, 10)])
def test_step_selects_an_older_checkpoint_once(step: int, restored: int) -> None:
    plan = start(restarting(), RestartOptions(step=step), checkpoint(30), checkpoint(20), checkpoint(10))
    assert (plan.status.restored, plan.status.rollback) == (checkpoint(restored), None)
    assert ("this is the oldest one" in plan.message) == (restored > step)
    assert plan.status.handled_restart_request == "now"


def test_step_can_name_a_checkpoint_that_the_job_has_given_up() -> None:
    before = restarting().model_copy(
        update={
            "attempt": 5,
            "parent": 4,
            "lineage": (Attempt(attempt=1), Attempt(attempt=4, parent=1, restored=checkpoint(20))),
            "quarantined": (Quarantined(step=30, attempt=1, message="KeyError"),),
        }
    )
    stored = (CheckpointId(30, 4), checkpoint(30), checkpoint(20))
    assert start(before, RestartOptions(step=30), *stored).status.restored == CheckpointId(30, 4)
    assert start(before, RestartOptions(step=30, attempt=1), *stored).status.restored == checkpoint(30)


def test_preview_replaces_only_the_variables_of_the_checkpoint() -> None:
    arguments = ["--resume", "$(CIUIC_RESUME_FROM)", "--step=$(CIUIC_RESUME_STEP)"]
    fields: dict[str, Any] = {
        "command": ["python", "-c", "x" * 5000, "--token=$(TOKEN)"],
        "checkpoint": {"directory": "/out", "resumeArgs": arguments},
    }
    assert reconcile(status(), "", *TRAINING, **fields).status.on_restart is None
    use = CheckpointUse(newest=ScriptCheckpoint(path="/out/my save", step=10))
    reports = [training_report(slot, checkpoint_use=use, local_checkpoints=(checkpoint(10),)) for slot in (0, 1)]
    preview = reconcile(status(), "", *reports, **fields).status.on_restart
    assert preview is not None and preview == RestartPreview(command=preview.command, path="/out/my save")
    assert preview.command.endswith("'--token=$(TOKEN)' --resume '/out/my save' --step=10")
    automatic: dict[str, Any] = {"local_checkpoints": (checkpoint(15),), "automatic_checkpoints": (checkpoint(15),)}
    reports = [training_report(slot, checkpoint_use=use, **automatic) for slot in (0, 1)]
    preview = reconcile(status(), "", *reports, **fields).status.on_restart
    assert preview is not None and preview.path is None
