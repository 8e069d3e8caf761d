"""Tracks where this process is in its training: the running stage, and the last completed step.

A framework counts the steps of each stage from zero. The job's step adds the stage's offset, which is the number of
steps of the earlier stages. A plain loop has no stage, so its steps are the job's.
"""

from __future__ import annotations

import os
import threading
from dataclasses import replace

from ciuic.ipc import ray_cluster
from ciuic.ipc.attempt_directory import Fact, get_attempt_dir
from ciuic.ipc.checkpoint_directory import MAX_STAGES, TrainingStage

from ..patching import guarded
from . import stage_files
from .record import MAX_ENTRIES, STAGE_TIMEOUT_SECONDS, Record


class Stages:
    """The stages and steps of this process."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self.reset()

    def reset(self) -> None:
        self.job_step = 0
        self.has_stepped = False
        """Whether a step was completed since the last stage began, or since the start if there was none."""
        self.training_thread: int | None = None
        self._leads = False

    @property
    def current(self) -> TrainingStage | None:
        """The running stage, or None if there is none."""
        observations = self._record.observations
        return observations.stages[-1] if observations.stage_is_running else None

    @property
    def is_running(self) -> bool:
        """Whether a stage is running, which means that a trainer owns the loop."""
        return self.current is not None

    @property
    def reports_saves(self) -> bool:
        """Whether a stage is running whose adapter reports the framework's checkpoints."""
        return self.is_running and self._record.observations.reports_saves

    @property
    def directory(self) -> str | None:
        return self.current.directory if self.current else None

    @property
    def identity(self) -> str:
        return self.current.identity if self.current else ""

    @property
    def restored_step(self) -> int:
        """The highest job step that a stage of the restored checkpoint has reached."""
        return max((stage.step for stage in self._record.briefing.stages), default=0)

    @property
    def is_follower(self) -> bool:
        """Whether this process is one of several roles in a Ray cluster. Its stages and steps are not the job's."""
        return ray_cluster.MEMBER_ENV in os.environ and not self._leads

    def lead(self) -> None:
        """Declare that this process speaks for the whole job, although Ray has started it."""
        self._leads = True

    def to_job_step(self, step: int) -> int:
        """Convert a step of the running stage to the job's step."""
        return int(step) + (self.current.offset if self.current else 0)

    def note_step(self, job_step: int) -> None:
        """Remember the last completed step, real or counted. This runs at every step, so it does no I/O."""
        self.has_stepped = self.has_stepped or job_step > self.job_step
        self.job_step = job_step
        self.training_thread = threading.get_ident()

    def begin(self, stage: TrainingStage, marks: tuple[str, ...], *, reports_saves: bool, is_resumable: bool) -> None:
        """Report a stage as running, and wait until the agent has listed its directory."""
        self._record.update(
            stages=(*self._record.observations.stages, stage)[-MAX_STAGES:],
            stage_is_running=True,
            is_resumable=is_resumable,
            reports_saves=reports_saves,
            save=None,
            marks=self._add_marks(*marks),
        )
        self._record.wait_for_agent(STAGE_TIMEOUT_SECONDS)
        self.has_stepped = False

    def replace_current(self, stage: TrainingStage) -> None:
        """Report more about the running stage."""
        with self._record.lock:
            self._record.update(stages=(*self._record.observations.stages[:-1], stage))

    def report_first_step(self, job_step: int) -> None:
        """Report the step at which the running stage or a plain loop has begun, unless that is known."""
        first_steps = self._record.observations.first_steps
        if self.identity not in first_steps and len(first_steps) < MAX_ENTRIES:
            self._record.update(first_steps={**first_steps, self.identity: job_step})

    @guarded
    def rule_out_resume(self) -> None:
        """Report that no save of the running stage will have the state that a resume needs."""
        self._record.update(is_resumable=False)

    def mark_replaced(self, path: str) -> None:
        """Mark the other restored stages whose checkpoint a save to a resolved path overwrites."""
        for restored in self._record.briefing.stages:
            if self.is_running and restored.checkpoint == path and restored.identity != self.identity:
                stage_files.get_replaced_marker(restored).touch()

    @guarded
    def add_mark(self, mark: str) -> None:
        """Report an observation of an adapter, which later attempts find among the marks of their briefing."""
        if self._record.is_enabled and mark not in self._record.observations.marks:
            self._record.update(marks=self._add_marks(mark))

    def mark_abandoned(self, stage: TrainingStage) -> None:
        """Report that another training has taken the place of a restored stage."""
        self._record.update(marks=self._add_marks(f"abandoned/{stage.identity}"))

    def add_finished(self, stage: TrainingStage) -> None:
        """Tell the later stages of this attempt at which step a stage has finished."""
        stage_files.add_finished_stage(replace(stage, step=max(stage.offset, self.job_step)))

    def end(self, stage: TrainingStage) -> None:
        """Report that the running stage has finished."""
        self._record.update(stage_is_running=False, marks=self._add_marks(f"finished/{stage.identity}"))
        Fact.REPORTING_STAGE.clear(get_attempt_dir())

    def release(self, framework: str) -> bool:
        """Let the agent mirror the directory of a framework whose adapter has failed.

        Returns False if another framework trains.
        """
        if self.current is None:
            return True
        if self.current.framework != framework:
            return False
        self._record.update(is_resumable=False, reports_saves=False, open_saves=(), is_saving_state=False)
        Fact.REPORTING_STAGE.clear(get_attempt_dir())
        return True

    def _add_marks(self, *marks: str) -> tuple[str, ...]:
        """Return the reported marks with these added."""
        return tuple(dict.fromkeys((*self._record.observations.marks, *marks)))[-2 * MAX_STAGES :]
