"""Follows a script through a crash and its restart, and checks what the job claims about its resume and its step."""

import pytest
import yaml
from msgspec import structs

from ciuic.protocol.records import Finding, StateVerdict
from ciuic_api.reasons import RESUME_SETTING, Reason
from ciuic_api.spec.alerts import AlertKind
from ciuic_api.status.job import State
from ciuic_api.status.resume import CONTINUED, RestartPreview, ResumeOutcome, ResumeStatus
from ciuic_api.wire.messages import CheckpointUse, ScriptCheckpoint
from ciuic_operator import planner
from ciuic_operator.outputs.alerts.render import render_alert
from tests.support.builders import (
    PODS,
    agent_warnings,
    checkpoint,
    exited_report,
    get_warning_text,
    job,
    quiesced_report,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner.resuming_script import READ, SAVED, Fields, Script, at_step

UNREAD: Fields = {"was_read": False}
MATCH: Fields = READ | {"state": StateVerdict.MATCH}
MISMATCH: Fields = READ | {"state": StateVerdict.MISMATCH, "state_cause": "Wrong: head.weight."}


VERDICTS: dict[str, tuple[Fields, Fields, ResumeOutcome, str | None]] = {
    "every pod reads": (READ, READ, ResumeOutcome.LOADED, None),
    "real steps": (at_step(80, 0), at_step(80, 1), ResumeOutcome.LOADED, None),
    "state matches": (MATCH, MATCH, ResumeOutcome.VERIFIED, None),
    "only one pod has saved": (MATCH, READ, ResumeOutcome.VERIFIED, None),
    "state unknown in one pod": (MATCH, READ | {"state": StateVerdict.UNKNOWN}, ResumeOutcome.LOADED, None),
    "state differs in one pod": (MATCH, MISMATCH, ResumeOutcome.MISMATCH, "head.weight"),
    "state was replaced": (MATCH, MISMATCH | {"state": StateVerdict.SUSPECT}, ResumeOutcome.UNVERIFIED, "head.weight"),
    "state of a later save": (MISMATCH | at_step(90, 0), MISMATCH | at_step(90, 1), ResumeOutcome.LOADED, None),
    "lower step": (READ | at_step(0, 0), READ | at_step(0, 1), ResumeOutcome.FAILED, "started at step 0"),
    "older checkpoint": (READ | at_step(40, 0), READ | at_step(40, 1), ResumeOutcome.FAILED, "started at step 40"),
    "step 0 of an unknown stage": (
        UNREAD | at_step(0, 0) | {"is_stage_known": False},
        UNREAD | at_step(0, 1) | {"is_stage_known": False},
        ResumeOutcome.UNVERIFIED,
        "resumeArgs",
    ),
    "different steps": (at_step(80, 0), at_step(90, 1), ResumeOutcome.FAILED, "rank 1 at step 90"),
    "no read": (UNREAD, UNREAD, ResumeOutcome.UNVERIFIED, "resumeArgs"),
    "no read in the pod that saves": (UNREAD, {}, ResumeOutcome.UNVERIFIED, "resumeArgs"),
    "one pod reads": (READ, UNREAD, ResumeOutcome.UNVERIFIED, "No process in pod 1"),
    "reads unknown": ({}, {}, ResumeOutcome.UNVERIFIED, None),
    "one rank loads": (READ, READ | {"unloaded_ranks": (1,)}, ResumeOutcome.UNVERIFIED, "Rank 1"),
    "inferred step": (READ | {"first_steps": {0: 0}}, READ, ResumeOutcome.UNVERIFIED, "from 0"),
    "other stage": (READ | {"is_other_stage": True}, READ, ResumeOutcome.UNVERIFIED, "another stage"),
    "skipped stage": (UNREAD | {"is_stage_skipped": True}, UNREAD, ResumeOutcome.UNVERIFIED, None),
    "unconfirmed save that matches": (MATCH | {"is_confirmed": False}, MATCH, ResumeOutcome.VERIFIED, None),
    "unconfirmed save": (READ | {"is_confirmed": False}, READ, ResumeOutcome.UNVERIFIED, None),
}


@pytest.mark.parametrize("name", VERDICTS)
def test_evidence_decides_the_outcome(name: str) -> None:
    first, second, outcome, text = VERDICTS[name]
    script = Script().restart()
    script.report(0, UNREAD, UNREAD)
    assert script.status.resume is not None and script.status.resume.outcome is ResumeOutcome.PENDING
    script.report(1, first, second)
    after = script.status
    assert script.outcome is outcome
    if name == "different steps":
        assert (after.state, after.reason, after.attempt) == (State.RESTARTING, Reason.RESUME_FAILED, 3)
        assert text and text in after.message
    elif text is not None:
        assert after.state is State.RUNNING and text in get_warning_text(after, f"Resume{outcome}")
    else:
        assert after.state is State.RUNNING and not after.warnings
    lost_steps = 95 if name == "lower step" else None
    assert after.failure_history[0].lost_steps == (15 if outcome in CONTINUED else lost_steps)


NO_DIRECTORY: Fields = {"checkpoint": {}}


def newest(path: str) -> Fields:
    return {"newest": ScriptCheckpoint(path=path, step=80)}


@pytest.mark.parametrize("pods", [(UNREAD, {}), (at_step(0, 0), at_step(0, 1))], ids=["unverified", "failed"])
@pytest.mark.parametrize("directory", ["/out", "/deep" * 100], ids=["short", "long"])
def test_loop_that_starts_over_is_shown_the_setting_and_its_file(pods: tuple[Fields, Fields], directory: str) -> None:
    script = Script(spec=NO_DIRECTORY).restart()
    script.report(1, *pods, use=newest(f"{directory}/epoch-8.pt"))
    (warning,) = script.status.warnings
    assert warning.remedy and warning.remedy.endswith("/epoch-8.pt.") and "pattern" not in warning.remedy
    (alert,) = (alert for alert in script.alerts if alert.kind == warning.reason)
    for language in ("en", "zh"):
        _, text = render_alert(alert, language).remedy
        assert RESUME_SETTING in text.partition("A restart")[0] and "epoch-8.pt" in text

    script.report(2, *pods, use=newest(f"{directory}/epoch-1.pt"))
    assert [later.remedy for later in script.status.warnings] == [warning.remedy]


@pytest.mark.parametrize(("spec", "needed"), [({}, "checkpoint.pattern."), (NO_DIRECTORY, "can set the directory.")])
def test_saves_without_a_path_also_need_a_pattern(spec: Fields, needed: str) -> None:
    script = Script(spec=spec).restart()
    script.report(1, UNREAD, UNREAD, use=newest(""))
    (warning,) = script.status.warnings
    assert warning.remedy and RESUME_SETTING in warning.remedy and warning.remedy.endswith(needed)


def test_restart_passes_the_file_of_a_loop_only_with_the_advised_setting() -> None:
    script = Script(spec=NO_DIRECTORY)
    script.report(90, use=newest("/out/last.pt"))
    assert script.status.on_restart == RestartPreview(command="python train.py", path="/out/last.pt")

    (arguments,) = yaml.safe_load(RESUME_SETTING).values()
    script = Script(spec={"checkpoint": {"resumeArgs": arguments}})
    script.report(90, use=newest("/out/last.pt"))
    assert script.status.on_restart.command == "python train.py --resume /out/last.pt"
    script.restart().report(1, UNREAD, UNREAD, use=newest("/out/last.pt"))
    assert "Check that checkpoint.resumeArgs" in get_warning_text(script.status, "ResumeUnverified")


def test_all_views_add_counted_steps_to_the_checkpoint() -> None:
    script = Script().restart()
    script.report(1, READ, READ)
    (recovered,) = (alert for alert in script.alerts if alert.kind is AlertKind.RECOVERED)
    lines = dict(render_alert(recovered, "en").lines)
    assert lines["Resume"] == "Loaded, but not verified."
    assert "from step 80 after reaching step 95" in lines["Impact"] and "approximate" in lines["Impact"]
    script.report(29, READ, READ, exit_code=1)
    after = script.status
    assert (after.step, after.approximate_step, after.failure_history[-1].step) == (109, True, 109)
    assert "after about step 109" in after.message
    assert [alert.step for alert in script.alerts if alert.kind is AlertKind.RESTARTING and not alert.resolved] == [109]


def test_mismatch_raises_an_alert() -> None:
    script = Script().restart()
    script.report(1, MISMATCH, MISMATCH)
    assert Reason.RESUME_MISMATCH in [alert.kind for alert in script.alerts]


def test_outcome_waits_for_the_pod_that_compares_the_state() -> None:
    script = Script().restart()
    script.report(1, READ | {"has_continued": False}, READ)
    assert script.outcome is ResumeOutcome.PENDING


def test_later_stage_shows_its_own_step() -> None:
    script = Script()
    script.report(130, use={"stage": 2, "stage_offset": 100}, first_step=100)
    assert (script.status.step, script.status.stage, script.status.stage_step) == (130, 2, 30)


def test_number_of_a_save_is_not_shown_as_a_step() -> None:
    script = Script().restart()
    script.report(0, READ, READ, use={"step_is_known": False}, relative_step=False)
    assert (script.status.step, script.status.counts_saves) == (None, True)


def test_script_that_starts_again_runs_until_a_rank_is_seen_at_another_step() -> None:
    script = Script().restart()
    script.report(3, at_step(0, 0), UNREAD)
    assert (script.outcome, script.status.state) == (ResumeOutcome.FAILED, State.RUNNING)
    assert (script.status.step, script.status.highest_step) == (3, 3)
    assert Reason.RESUME_FAILED in [alert.kind for alert in script.alerts]
    script.report(4, at_step(0, 0), at_step(80, 1))
    assert (script.status.state, script.status.reason) == (State.RESTARTING, Reason.RESUME_FAILED)


def test_setting_that_defeats_the_resume_makes_it_unverified() -> None:
    script = Script().restart()
    script.report(1, READ, READ, use={"findings": (Finding(cause="--no-load-optim is set", affects_resume=True),)})
    assert script.outcome is ResumeOutcome.UNVERIFIED


@pytest.mark.parametrize(
    ("is_equal", "text"), [(True, "next batch match. The script's variables"), (None, "and learning rate match.")]
)
def test_verified_resume_names_what_was_compared(is_equal: bool | None, text: str) -> None:
    script = Script().restart()
    script.report(1, MATCH, MATCH | {"is_batch_equal": is_equal})
    assert script.outcome is ResumeOutcome.VERIFIED and not script.status.warnings
    assert script.status.resume is not None and text in str(script.status.resume.cause)
    label = f"Verified (weights{', optimizer and next batch' if is_equal else ' and optimizer'} match)"
    recorded = script.status.failure_history[0].resume
    assert recorded is not None and recorded.describe_outcome() == label
    (recovered,) = (alert for alert in script.alerts if alert.kind is AlertKind.RECOVERED)
    assert dict(render_alert(recovered, "en").lines)["Resume"] == f"{label}."


@pytest.mark.parametrize(
    ("difference", "text"),
    [
        ({"is_batch_equal": False}, "random augmentation"),
        ({"defect": Finding("It is lost.", "Save it.")}, "It is lost."),
    ],
)
def test_warning_about_an_inexact_resume_stays_on_the_finished_job(difference: Fields, text: str) -> None:
    script = Script().restart()
    script.report(1, MATCH, MATCH | difference)
    assert (script.outcome, script.status.state) == (ResumeOutcome.LOADED, State.RUNNING)
    script.report(30, exit_code=1)
    script.seconds += 600
    script.reconcile(*(quiesced_report(slot, 3, local_checkpoints=(SAVED,)) for slot in (0, 1)))
    script.report(1, MATCH, MATCH | {"is_batch_equal": "defect" not in difference})
    script.report(40, MATCH, MATCH, exit_code=0)
    script.reconcile()
    assert (script.status.attempt, script.status.state) == (3, State.COMPLETE)
    assert text in get_warning_text(script.status, "ResumeInexact")


def test_start_from_the_beginning_is_reported_with_its_known_cause() -> None:
    script = Script().restart()
    finding = Finding(cause="It is a trial.", remedy="Store the study.", affects_resume=True)
    script.report(1, at_step(0, 0), at_step(0, 1), use={"findings": (finding,)})
    assert get_warning_text(script.status, "ResumeUnverified") == "It is a trial. Store the study."


def test_late_report_of_one_pod_causes_no_warning() -> None:
    script = Script().restart()
    late = UNREAD | {"has_continued": False}
    script.report(1, READ, late)
    assert script.outcome is ResumeOutcome.PENDING
    script.seconds += 10
    script.report(2, READ, late)
    assert script.status.warnings


@pytest.mark.parametrize("exit_code", [0, 1])
def test_attempt_that_ends_first_is_unverified(exit_code: int) -> None:
    script = Script().restart()
    script.report(0, READ, READ, exit_code=exit_code)
    script.seconds += 60  # A repeated crash has a backoff.
    script.report(0, READ, READ, exit_code=exit_code)
    assert script.outcome is ResumeOutcome.UNVERIFIED and not script.status.warnings


def test_lost_disk_is_reported() -> None:
    script = Script().restart(kept=())
    assert (script.status.reason, script.outcome) == (Reason.CHECKPOINT_NOT_KEPT, ResumeOutcome.UNVERIFIED)
    assert "checkpoint.path" in get_warning_text(script.status, "ResumeUnverified")


@pytest.mark.parametrize(("step", "warnings"), [(80, ["ExitedWithoutTraining"]), (81, [])])
def test_finished_run_says_that_nothing_is_left(step: int, warnings: list[str]) -> None:
    script = Script(status=status(restored=SAVED))
    script.report(step, exit_code=0, first_step=80)
    assert script.status.state is State.COMPLETE and [entry.reason for entry in script.status.warnings] == warnings


UNSAVED = agent_warnings("OutputsNotSaved", "These files of the script are not in the store: /out/model.bin.")


def test_finished_job_names_its_unsaved_outputs() -> None:
    script = Script()
    script.reconcile(*(training_report(slot, step=5, warnings=UNSAVED) for slot in (0, 1)))
    assert not script.status.warnings
    reports = [exited_report(slot, 0, uploads_done=True, warnings=UNSAVED) for slot in (0, 1)]
    for _ in range(2):
        script.reconcile(*reports)
    assert script.status.state is State.FAILED and "model.bin" in get_warning_text(script.status, "OutputsNotSaved")


@pytest.mark.parametrize(("empty_pods", "has_checkpoint"), [(2, False), (1, False), (2, True)])
def test_job_that_stores_nothing_says_where_to_write(empty_pods: int, has_checkpoint: bool) -> None:
    script = Script({"path": "s3://bucket/runs"}, spec={"code": {"digest": f"sha256:{'0' * 64}"}})
    uses = [CheckpointUse(detected=has_checkpoint, has_no_outputs=slot < empty_pods) for slot in (0, 1)]
    reports = [structs.replace(exited_report(i, 0), uploads_done=True, checkpoint_use=uses[i]) for i in (0, 1)]
    for _ in range(3):
        script.reconcile(*reports)
    assert script.status.state is State.COMPLETE
    warnings = [(entry.reason, "/workspace" in entry.cause) for entry in script.status.warnings]
    assert warnings == ([("OutputsNotSaved", True)] if empty_pods == 2 and not has_checkpoint else [])


@pytest.mark.parametrize("exit_code", [0, 1])
@pytest.mark.parametrize(
    ("earlier", "empty_pods", "expected"), [(False, 2, False), (False, 1, None), (True, 2, True)], ids=str
)
def test_status_says_whether_any_attempt_has_left_a_file(
    exit_code: int, earlier: bool, empty_pods: int, expected: bool | None
) -> None:
    script = Script({"path": "s3://bucket/runs"})
    script.reconcile(*(training_report(slot, checkpoint_use=CheckpointUse(has_outputs=earlier)) for slot in (0, 1)))
    uses = [CheckpointUse(has_no_outputs=slot < empty_pods) for slot in (0, 1)]
    script.reconcile(*(exited_report(slot, exit_code, uploads_done=True, checkpoint_use=uses[slot]) for slot in (0, 1)))
    assert script.status.has_outputs is expected


def test_checkpoint_with_a_higher_number_keeps_the_step_of_the_script() -> None:
    script = Script()
    script.report(8, exit_code=1, first_step=None)
    reports = [quiesced_report(slot, 2, local_checkpoints=(SAVED,), script_steps={SAVED.step: 8}) for slot in (0, 1)]
    script.reconcile(*reports)
    assert (script.status.restored, script.status.step) == (SAVED, 8)
    for _ in range(2):
        script.report(10, first_step=None)
    saved = script.status.last_checkpoint
    assert saved is not None and (saved.step, saved.trained_step, script.status.unsaved_steps) == (80, 8, 2)


def test_overdue_upload_names_the_outputs_and_keeps_the_pods() -> None:
    script = Script()
    use = CheckpointUse(detected=True)
    reports = [
        structs.replace(exited_report(slot, 0), uploads_done=False, checkpoint_use=use, warnings=UNSAVED)
        for slot in (0, 1)
    ]
    script.reconcile(*reports)
    assert not script.status.warnings
    script.seconds += 1800
    script.reconcile(*reports)
    assert script.status.state is State.RUNNING and "model.bin" in get_warning_text(script.status, "OutputsNotSaved")


@pytest.mark.parametrize(("step", "outcome"), [(20, ResumeOutcome.VERIFIED), (0, ResumeOutcome.UNVERIFIED)])
def test_built_in_trainer_is_verified_only_after_a_restore(step: int, outcome: ResumeOutcome) -> None:
    resume = ResumeStatus(attempt=1, checkpoint=checkpoint(step) if step else None)
    reports = {slot: training_report(slot, step=21) for slot in (0, 1)}
    result = planner.plan(world(job(status(resume=resume)), PODS, reports)).status
    assert result.resume is not None and result.resume.outcome is outcome and not result.warnings
