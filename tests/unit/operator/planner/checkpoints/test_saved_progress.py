"""Tests which saves of a script reset the restart counter."""

import enum
from dataclasses import dataclass

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import CheckpointUse, ResumeEvidence, ScriptCheckpoint
from tests.support.failing_job import SCRIPT, FailingJob

MAX_RESTARTS = 2
STEPS = 30


class Steps(enum.Enum):
    NONE = enum.auto()
    COUNTED = enum.auto()
    REPORTED = enum.auto()


@dataclass
class Script:
    """Numbers its checkpoints as the agent does: each number is above the last, whatever the step."""

    steps: Steps
    is_mirrored: bool
    was_read: bool | None = None
    _newest: ScriptCheckpoint | None = None
    _number: int = 0

    def __post_init__(self) -> None:
        spec = SCRIPT | {"watchdog": {"restarts": {"max": MAX_RESTARTS}}}
        self.job = FailingJob(spec, rank={"relative_step": self.steps is Steps.COUNTED})

    def run_attempt(self, saves: list[int], *, saves_after_crash: bool = False) -> None:
        """Save after each of these steps of the attempt, or before the first one for 0, and then crash."""
        job = self.job
        origin = self._number if self.steps is Steps.COUNTED else 0
        last_step = 0 if self.steps is Steps.NONE else STEPS
        for step in saves:
            number = self._save(origin, min(step, last_step))
            job.use = self._describe_use()
            job.train(min(step, last_step), number)
        job.use = self._describe_use()
        attempt = job.status.attempt
        job.end_attempt("OSError: no such file", last_step)
        if saves_after_crash:
            job.saved.append(CheckpointId(self._save(origin, last_step), attempt))
        job.restart()

    def _save(self, origin: int, step: int) -> int:
        self._newest = ScriptCheckpoint(path="", step=origin + step if step else None, is_mirrored=self.is_mirrored)
        self._number = max(self._number + 1, self._newest.step or 0)
        return self._number

    def _describe_use(self) -> CheckpointUse:
        newest = self._newest
        restored = self.job.status.restored
        return CheckpointUse(
            detected=True,
            newest=newest,
            step_is_known=newest is None or newest.step is not None,
            excess_steps=self._number - newest.step if newest and newest.step else 0,
            resume=ResumeEvidence(checkpoint=restored, was_read=self.was_read, has_continued=True)
            if restored
            else None,
        )


@settings(max_examples=60, deadline=None)
@given(
    st.sampled_from(Steps),
    st.sampled_from([(True, None), (True, False), (True, True), (False, None), (False, False)]),
    st.lists(st.sampled_from([0, 10, STEPS]), max_size=4).map(sorted),
    st.booleans(),
)
def test_script_that_starts_over_reaches_its_limit_whatever_it_writes(
    steps: Steps, mirrored_and_read: tuple[bool, bool | None], saves: list[int], saves_after_crash: bool
) -> None:
    script = Script(steps, *mirrored_and_read)
    for _ in range(MAX_RESTARTS + 1):
        script.run_attempt(saves, saves_after_crash=saves_after_crash)
    assert (script.job.status.reason, script.job.status.restarts.total) == (Reason.RESTART_LIMIT_EXCEEDED, MAX_RESTARTS)


def test_later_start_is_progress_although_the_checkpoints_have_no_steps() -> None:
    script = Script(Steps.NONE, is_mirrored=True)
    for first_step in range(10, 60, 10):
        script.job.rank = {"first_step": first_step}
        script.run_attempt([0, 0], saves_after_crash=True)
    assert script.job.status.failures_without_progress == 1


def test_counted_steps_are_progress_if_the_script_has_loaded_its_save() -> None:
    script = Script(Steps.COUNTED, is_mirrored=False, was_read=True)
    for _ in range(2 * MAX_RESTARTS):
        script.run_attempt([10])
    assert (script.job.has_failed, script.job.status.failures_without_progress) == (False, 1)


@pytest.mark.parametrize("is_mirrored", [False, True])
def test_mirrored_files_are_no_sign_of_training(is_mirrored: bool) -> None:
    script = Script(Steps.NONE, is_mirrored)
    script.run_attempt([0], saves_after_crash=True)
    assert bool(script.job.status.has_trained) is not is_mirrored
