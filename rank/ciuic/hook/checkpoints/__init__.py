"""Receives what the adapters observe about stages, saves and loads, and tells them where to resume.

Lifecycle of a stage
--------------------
1. `begin_stage`, before the framework looks for a checkpoint. It returns the checkpoint to load, if that is safe.
   The framework loads it within `loading`, so that the job can fall back from a checkpoint that raises an error.
2. `report_load` for what was loaded. `heartbeats.begin_training` then reports the step at which training really began,
   and `verification.begin_update` compares the training state with the digest of its save.
3. `begin_save` and `finish_save` around each save, or `saving` if both happen in one call. `consume_batch` then records
   the batch that follows, with which the agent compares the first one after a resume.
4. `end_stage`, when the loop has finished without an error.

A library that does not own the loop reports only loads and saves. Calls may be nested, as when a trainer saves through
an engine. The agent then takes the save to be finished when the outermost call is.

Parts
-----
`checkpoints` has the calls that docs/reference/python-api.md describes, and passes each to the parts that it concerns.
Each part is an attribute, which the rest of the hook uses directly. A part owns its state,
and knows only parts that come before it:

- `record`, `findings`, `stages` and `directories` are from the package `observations`.
- `restored`, `resume`, `loads` and `verification` are from the package `resume`.
- `reports` reports open and finished saves, and `nesting` hides those within another save.
- `loops` has a plain loop's save stored where the script puts it. `saving/buffers.py` finds the files of one
  that goes through a buffer, and reports them as an adapter does.
- `unprotected` reports the other saves that are lost with the pod, and `exports` finds an export's files.

Invariants
----------
- No method raises an error in the script, except `restored.fetch_ranges` and `verification.begin_update`, after which
  it cannot continue correctly. Only `resume` and `skipped_stages` end the process.
- Every wait for the agent has a deadline, after which the script continues.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from ciuic.ipc.attempt_directory import ATTEMPT_DIR, Fact, get_attempt_dir
from ciuic.ipc.checkpoint_directory import Scope, TrainingFacts

from ..observations.directories import Directories
from ..observations.findings import CauseAndRemedy, Findings
from ..observations.paths import PathLike, resolve
from ..observations.record import Record
from ..observations.stages import Stages
from ..patching import after_fork, guarded
from ..pending_files import pending_files
from ..resume import seeds, skipped_stages
from ..resume.decision import Resume
from ..resume.loads import Loads
from ..resume.restored import RestoredCheckpoint
from ..resume.training_stages import TRIAL_SUFFIX, NewStage, is_called_by_search
from ..resume.verification import Verification
from .saving.exports import Exports
from .saving.loops import LoopSaves
from .saving.nesting import Nesting
from .saving.reports import Reports
from .saving.unprotected import UnprotectedSaves


class CheckpointEvents:
    """Receives the stages, saves and loads of this process, and tells an adapter where to resume.

    Any thread may call it. A *stage* is one training loop of a script, such as one call of `Trainer.train`. Each stage
    resumes from its own checkpoint.
    """

    def __init__(self) -> None:
        self.record = Record()
        self.findings = Findings(self.record)
        self.stages = Stages(self.record)
        self.directories = Directories(self.record, self.stages)
        self.restored = RestoredCheckpoint(self.record)
        self.resume = Resume(self.record, self.stages, self.findings)
        self.loads = Loads(self.record, self.stages, self.directories, self.restored, self.resume)
        self.verification = Verification(self.record, self.stages, self.resume, self.loads)
        self.reports = Reports(self.record, self.stages, self.directories, self.findings, self.verification)
        self.nesting = Nesting()
        self.loops = LoopSaves(self.record, self.stages, self.directories, self.verification, self.reports)
        self.unprotected = UnprotectedSaves(self.record, self.directories, self.nesting, self.verification)
        self.exports = Exports(self.record, self.directories, self.unprotected)

    def reset(self) -> None:
        """Forget all state, as a forked child must. The parts are kept, because wrappers refer to their methods."""
        self.record.reset()
        self.findings.reset()
        self.stages.reset()
        self.directories.reset()
        self.resume.reset()
        self.loads.reset()
        self.verification.reset()
        self.reports.reset()
        self.nesting.reset()
        self.loops.reset()
        self.unprotected.reset()

    # --- Stages ---

    @guarded
    def begin_stage(
        self,
        framework: str,
        directory: PathLike | None,
        settings: Sequence[object] = (),
        *,
        facts: TrainingFacts | None = None,
        requested: object = None,
        reports_saves: bool = True,
        has_generated_directory: bool = False,
        base_directory: PathLike | None = None,
        can_change_directory: bool = False,
        is_trial: bool = False,
        has_whole_state: Callable[[Path], bool] = lambda checkpoint: True,
        obstacle: CauseAndRemedy | None = None,
    ) -> str | None:
        """Begin a training loop, and return the checkpoint that it must load.

        Call this before the framework looks for a checkpoint. It waits up to 60 seconds for the agent to list the
        directory, and also for the download of an automatic save.

        Args:
            framework: The name of the adapter. It appears in the log.
            directory: The directory that receives the loop's checkpoints and outputs, or None if it has none.
            settings: Values with a stable `repr` that tell this stage from others in the same script. Leave out the
                total number of steps and the world size, which a user may change between attempts.
            facts: The model and the data. A checkpoint that was saved with other facts is not resumed for the script.
            requested: The checkpoint that the script itself has asked for, if any.
            reports_saves: Pass False if the framework's save function was not found. The directory is then mirrored.
            has_generated_directory: Pass True if the framework gives the directory a new name after each start.
            base_directory: The first part of such a directory, which the script has chosen. It tells this stage from
                others with the same settings.
            can_change_directory: Pass True if the adapter directs the saves to `checkpoints.stage_directory`. A resumed
                stage then keeps its earlier directory if the name is generated or has a timestamp.
            is_trial: Pass True for a trial of a hyperparameter search. Trials always start from the beginning.
            has_whole_state: Returns whether a checkpoint contains the optimizer's state. If not, it is not resumed.
            obstacle: A tuple of two sentences, a cause and a remedy, if the framework cannot load any checkpoint.

        Returns:
            The path that replaces the script's own choice of a checkpoint. It is None at the first start. It is also
            None if resuming is not safe, and the job then gets a warning with the cause.

        Example:
            def fit(original, trainer, resume=None):
                restored = checkpoints.begin_stage("minitrain", trainer.directory, requested=resume)
                result = original(trainer, restored or resume)
                checkpoints.end_stage()
                return result
        """
        if ATTEMPT_DIR not in os.environ or self.stages.is_follower:
            return None
        pending_files.wait_for_automatic_save()
        if reports_saves:
            Fact.REPORTING_STAGE.record(get_attempt_dir())
        resolved = None if directory is None else resolve(directory)
        is_trial = is_trial or is_called_by_search()
        if is_trial:
            framework += TRIAL_SUFFIX

        briefing = self.record.briefing
        base = None if base_directory is None else resolve(base_directory)
        new = NewStage(briefing, framework, resolved, settings, facts, requested, has_generated_directory, base)
        checkpoint = self.resume.choose_checkpoint(
            new, requested, is_trial=is_trial, has_whole_state=has_whole_state, obstacle=obstacle
        )
        is_resumed = bool(checkpoint or (requested and new.previous and new.previous.checkpoint))
        has_other_draws = skipped_stages.check_seed(self.record, self.stages, new.stage, is_resumed=is_resumed)
        self.resume.check_other_training(new, requested)
        if checkpoint is not None and can_change_directory:
            new.return_to_directory()
        if self.resume.obstacle is None:
            new.stage = replace(new.stage, seeds=seeds.list_own_seeds())

        self.reports.begin_stage()
        is_resumable = reports_saves and self.resume.obstacle is None
        self.stages.begin(new.stage, new.marks, reports_saves=reports_saves, is_resumable=is_resumable)
        self.verification.forget_state()
        self.findings.begin_stage()
        self.resume.begin_stage(framework, checkpoint, requested)
        previous = new.previous if self.resume.injected else None
        if previous and (defect := seeds.find_defect(previous, new.stage, has_other_draws=has_other_draws)):
            self.record.update(resume_defect=defect)
        return checkpoint

    @property
    def stage_directory(self) -> str | None:
        """The resolved directory of the running stage, or None if there is no stage or it has no directory."""
        return self.stages.directory

    @guarded
    def report_first_step(self, job_step: int) -> None:
        """Report the real step at which the framework begins to train, and act if a stage has started over."""
        self.stages.job_step = job_step
        stage = self.stages.current
        if stage is not None:
            has_resumed = job_step > stage.offset
            self.verification.note_first_step(has_resumed=has_resumed)
            if not has_resumed:
                self.resume.report_start_over(stage)
        self.stages.report_first_step(job_step)

    @guarded
    def consume_batch(self, batch: object) -> None:
        """Report each batch before the model gets it. Only the first one after a save or a resume is read.

        Args:
            batch: Tensors or text, in any nesting of mappings, lists, tuples and dataclasses.
        """
        self.verification.consume_batch(batch)

    @guarded
    def end_stage(self) -> None:
        """Report that the loop has finished. Call this before the script continues, and not after an error.

        It waits up to 10 seconds for the agent to secure the last save.
        """
        stage = self.stages.current
        if stage is None:
            return
        pending_files.wait_for_own_save()
        self.stages.add_finished(stage)
        self.reports.wait_until_secured()
        self.resume.end_stage()
        self.stages.end(stage)
        self.verification.end_stage()

    # --- Loads ---

    @contextmanager
    def loading(self, *loaders: str) -> Iterator[None]:
        """Run a block that loads the checkpoint from `begin_stage`.

        An error in the block is reported and then raised again, so that the job can fall back from a checkpoint that
        cannot be loaded.

        Args:
            *loaders: The names of the framework's loading functions, if the block does more than load. An error then
                counts only if it has passed through one of them.
        """
        with self.loads.loading(loaders):
            yield

    @guarded
    def report_load(self, path: PathLike) -> None:
        """Report that this rank has loaded a checkpoint. Call this after the load has succeeded.

        The job uses the report to verify that the script has resumed from the restored checkpoint.

        Args:
            path: The file or directory that was loaded. One outside the job's checkpoints is ignored.
        """
        if self.loads.report(path):
            self.verification.note_load()

    # --- Saves ---

    @guarded
    def begin_save(self, path: PathLike, *, names_directory: bool = True, content: object = None) -> None:
        """Report that a save is about to write its first file. Use this with `finish_save` if `saving` does not fit.

        It takes the digest of the training state with which a later resume is verified. It waits up to 10
        seconds if the agent has yet to secure the previous save. Unless the job or the stage has a checkpoint
        directory, one is discovered around `path`.

        Args:
            path: The file or directory of the checkpoint.
            names_directory: Pass False for a function that scripts also use for other files. No directory is then
                discovered.
            content: The object that is saved, if it is known. No digest is taken if it is much smaller than the model.
        """
        path = resolve(path)
        if not self.record.is_enabled:
            if self.stages.has_stepped:
                self.unprotected.log_unshared_save(path, content)
            return
        if not names_directory and not self.nesting.is_within_save:
            self.loops.begin_save(path, content)
        self.unprotected.begin_save(path, names_directory=names_directory, content=content)
        self.reports.begin(path, names_directory=names_directory, content=content)

    @guarded
    def finish_save(
        self,
        path: PathLike,
        scope: Scope,
        *,
        step: int | None = None,
        kept: Sequence[PathLike] = (),
        defect: CauseAndRemedy | None = None,
        later_saves: int | None = None,
    ) -> None:
        """Report that a save has finished, including its callbacks and asynchronous writes.

        The agent takes the files for a checkpoint only after this report. Do not call it for a save that has failed.

        Args:
            path: The path that was passed to `begin_save`.
            scope: How much of the checkpoint is complete.
            step: The number of completed steps at the save, if the framework knows it.
            kept: Older checkpoints that a resume also needs, such as the best one.
            defect: A tuple of two sentences, a cause and a remedy, if a resume from this step is known to be inexact.
                It must be equal on all ranks. The job warns at once, and never reports such a resume as Verified.
            later_saves: How many more saves the directory will hold at its fullest. The job warns if they will not fit
                on the node's disk. By default, it expects one.
        """
        path = resolve(path)
        self.unprotected.finish_save(path)
        self.reports.finish(path, scope, step=step, kept=kept, defect=defect, later_saves=later_saves)

    @contextmanager
    def saving(
        self,
        path: PathLike,
        scope: Scope,
        *,
        step: int | None = None,
        names_directory: bool = True,
        content: object = None,
    ) -> Iterator[None]:
        """Report a block as one synchronous save. This combines `begin_save` and `finish_save`.

        After an error in the block, its files are not taken for a checkpoint. A save within the block, such as a call
        of `torch.save`, counts as a part of this one.

        Args:
            path: The file or directory of the checkpoint.
            scope: How much of the checkpoint is complete at the end of the block.
            step: The number of completed steps, if the framework knows it.
            names_directory: See `begin_save`.
            content: See `begin_save`.

        Example:
            def save(original, trainer, path):
                with checkpoints.saving(path, Scope.RANK, step=trainer.step):
                    checkpoints.report_written(trainer.directory / "latest")
                    return original(trainer, path)
        """
        if self.nesting.is_within_save:
            yield
            return
        self.begin_save(path, names_directory=names_directory, content=content)
        try:
            with self.nesting.hiding_saves():
                yield
        except BaseException:
            self.reports.note_failure(path)
            raise
        self.finish_save(path, scope, step=step)

    @guarded
    def report_written(self, *paths: PathLike) -> None:
        """Declare that the job also writes these paths, such as a pointer file or an exported model.

        Unless the job sets `checkpoint.directory`, only saves and these paths are uploaded and restored. Report a file
        that belongs to a save before that save finishes.

        Args:
            *paths: Files or directories. Those outside the directories that the job stores are ignored.
        """
        self.directories.report_written(*paths)

    @contextmanager
    def writing(self, directory: object) -> Iterator[None]:
        """Report the files that a block changes. Use this for an export whose file names are unknown.

        Args:
            directory: The directory of the export. Files in its subdirectories are left out.
        """
        with self.exports.writing(directory):
            yield

    # --- Findings ---

    @guarded
    def warn(self, cause: str, remedy: str, *, affects_resume: bool = False) -> None:
        """Show a setting that weakens the job's protection as a warning in its status.

        Args:
            cause: A complete sentence of up to 500 characters that names the setting and its effect.
            remedy: A complete sentence of up to 500 characters that says what to change.
            affects_resume: Pass True if the setting makes a resume inexact. Otherwise the warning is about saves.
        """
        self.findings.warn(cause, remedy, affects_resume=affects_resume)


checkpoints = CheckpointEvents()
after_fork(checkpoints.reset)
