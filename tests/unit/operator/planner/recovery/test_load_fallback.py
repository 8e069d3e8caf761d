"""Tests when a checkpoint is passed over, and what follows."""

from typing import Any

import pytest

from ciuic.protocol.records import RestoreFailure, StateVerdict
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import CheckpointUse, ResumeEvidence, StoreState
from tests.support.builders import checkpoint
from tests.support.failing_job import BARE_SCRIPT, SCRIPT, SLOTS, FailingJob

WITHOUT_STORE = BARE_SCRIPT | {"checkpoint": {"directory": "/out"}}


def crash_after_three_saves(spec: dict[str, Any] = SCRIPT) -> FailingJob:
    return FailingJob(spec).train(35, 10, 20, 30).crash(step=35)


@pytest.mark.parametrize("is_injected", [True, False])
def test_second_exception_inside_the_load_pins_the_checkpoint_and_restores_the_previous(is_injected: bool) -> None:
    job = crash_after_three_saves().fail_to_load("KeyError: 'a'", is_injected=is_injected)
    assert not job.status.quarantined
    job.fail_to_load("EOFError: b", is_injected=is_injected)
    assert job.restored_steps == [30, 30, 20]
    assert job.directives[-1].keep.pins.abandoned == (checkpoint(30),)
    assert job.seconds < 60


@pytest.mark.parametrize(
    "spec", [SCRIPT, WITHOUT_STORE, SCRIPT | {"watchdog": False}], ids=["store", "disk", "no label"]
)
@pytest.mark.parametrize("code", [1, 0], ids=["uncaught", "caught"])
def test_script_starts_by_itself_if_the_previous_checkpoint_fails_too(spec: dict[str, Any], code: int) -> None:
    job = crash_after_three_saves(spec)
    for _ in range(3):
        assert Reason.RESUME_ABANDONED not in job.alerts
        job.fail_to_load(code=code)
    job.crash(step=5)
    assert job.restored_steps == [30, 30, 20, 0, 0]
    assert job.directives[-1].keep.pins.abandoned == (checkpoint(30), checkpoint(20))
    assert job.alerts.count(Reason.RESUME_ABANDONED) == 1


def test_later_checkpoints_are_resumed_with_a_new_count() -> None:
    job = crash_after_three_saves().fail_to_load().fail_to_load().fail_to_load().train(9, 8).crash(step=9)
    assert (job.restored_steps[-1], job.directives[-1].automatic_resume) == (8, "Enabled")
    assert job.status.failures_without_progress == 1


def test_failed_injection_of_the_only_checkpoint_does_not_fail_the_job() -> None:
    job = FailingJob().train(35, 30).crash(step=35).fail_to_load().fail_to_load()
    assert job.restored_steps == [30, 30, 0]
    assert Reason.RESUME_ABANDONED in job.alerts


def test_own_loads_never_lead_to_a_start_from_step_0() -> None:
    job = FailingJob().train(35, 20, 30).crash(step=35)
    for _ in range(4):
        job.fail_to_load(is_injected=False)
    assert (job.restored_steps, job.status.reason) == ([30, 30, 20, 20], Reason.CHECKPOINTS_LOST)


def test_job_that_keeps_writing_an_unloadable_checkpoint_ends() -> None:
    job = FailingJob().train(25, 20)
    for _ in range(20):
        if job.has_failed:
            break
        if job.restored_steps[-1:] == [30]:
            job.fail_to_load()
        else:
            job.train(35, 30).crash(step=35)
    assert job.status.reason == Reason.RESTART_LIMIT_EXCEEDED


def test_own_checkpoint_follows_an_automatic_save_that_cannot_be_loaded() -> None:
    job = FailingJob().train(10, 10).train(35, 20, 30, is_automatic=True).crash(step=35).fail_to_load().fail_to_load()
    assert job.restored_steps == [30, 30, 10]


@pytest.mark.parametrize("is_automatic", [False, True])
def test_bad_checksum_passes_over_one_checkpoint_at_once(is_automatic: bool) -> None:
    job = FailingJob().train(35, 20, 30, is_automatic=is_automatic).crash(step=35)
    job.crash(restore_failed=RestoreFailure(checkpoint=checkpoint(30), message="bad checksum"))
    assert job.restored_steps == [30, 20]
    assert job.directives[-1].keep.pins.abandoned == (checkpoint(30),)


@pytest.mark.parametrize("is_automatic", [False, True])
def test_crashes_outside_the_load_keep_the_checkpoint_and_suggest_an_older_one(is_automatic: bool) -> None:
    job = FailingJob().train(35, 20, 30, is_automatic=is_automatic).crash(step=35)
    assert "--from-step" not in " ".join(job.messages)
    job.crash_until_failed("botocore.exceptions.NoCredentialsError: Unable to locate credentials")
    assert job.restored_steps == [30] * 6
    assert "`kubectl deepseek restart tiny -n team --from-step STEP`" in job.status.message


def test_store_outage_never_causes_a_start_without_a_checkpoint() -> None:
    job = crash_after_three_saves().fail_to_load()
    job.store = StoreState.UNREACHABLE
    with pytest.raises(AssertionError, match="until checkpoint storage is available"):
        job.fail_to_load()


def test_retry_returns_to_the_newest_checkpoint() -> None:
    job = crash_after_three_saves().fail_to_load().fail_to_load().fail_to_load()
    job.crash_until_failed()
    job.pods = {}
    job.restart_request = "retry"
    job.prepare()
    assert job.restart().restored_steps[-1] == 30


def test_setting_turns_off_only_the_injection() -> None:
    job = crash_after_three_saves(SCRIPT | {"checkpoint": SCRIPT["checkpoint"] | {"automaticResume": "Disabled"}})
    assert (job.restored_steps, job.directives[0].automatic_resume) == ([30], "Disabled")


@pytest.mark.parametrize("state", [None, *StateVerdict])
def test_restored_checkpoint_is_kept_until_its_resume_is_verified(state: StateVerdict | None) -> None:
    job = crash_after_three_saves()
    restored = checkpoint(30)
    assert job.directives[0].keep.pins.pending == restored
    evidence = ResumeEvidence(checkpoint=restored, is_confirmed=True, has_continued=True, was_read=True, state=state)
    plan = job.reconcile(*(job.report(slot, 31, checkpoint_use=CheckpointUse(resume=evidence)) for slot in SLOTS))
    pins = next(iter(plan.directives.values())).keep.pins
    assert (pins.verified, pins.unverified) == ((restored, None) if state is StateVerdict.MATCH else (None, restored))


@pytest.mark.parametrize(
    ("error", "evidence", "steps"),
    [
        ("EOFError: Ran out of input", {"may_be_torn": True}, [30, 30, 20]),
        ("EOFError: Ran out of input", {}, [30, 30, 30]),
        ("EOFError: Ran out of input", {"may_be_torn": True, "has_continued": True}, [30, 30, 30]),
        ("ConnectionError: the hub is down", {"may_be_torn": True}, [30, 30, 30]),
    ],
)
def test_unseen_load_counts_as_failed_only_for_a_save_that_may_be_torn(
    error: str, evidence: dict[str, Any], steps: list[int]
) -> None:
    job = crash_after_three_saves()
    for _ in range(2):
        job.crash(error, checkpoint_use=CheckpointUse(resume=ResumeEvidence(checkpoint=checkpoint(30), **evidence)))
    assert job.restored_steps == steps
