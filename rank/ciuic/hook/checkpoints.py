"""Receives what the adapters observe about stages, saves and loads, and tells them where to resume.

Lifecycle of a stage
--------------------
1. `begin_stage`, before the framework looks for a checkpoint. It returns the checkpoint to load, if `training_stages`
   finds that safe. The framework loads it within `loading`, so that the job can fall back from a checkpoint that raises
   an error.
2. `report_load` for what was loaded. `heartbeats.begin_training` then reports the step at which training really began,
   and `begin_update` compares the training state with the digest of its save.
3. `begin_save` and `finish_save` around each save, or `saving` if both happen in one call. `consume_batch` then records
   the batch that follows, with which the agent compares the first one after a resume.
4. `end_stage`, when the loop has finished without an error.

A library that does not own the loop reports only loads and saves. Calls may be nested, as when a trainer saves through
an engine. The agent then takes the save to be finished when the outermost call is.

Each call updates the `Observations` in this process's record, which the agent polls. The agent's own part, such as the
restored checkpoint and its digests, arrives in the `Briefing`.

Invariants
----------
- No method raises an error in the script, except `fetch_ranges` and `begin_update`, after which it cannot continue
  correctly.
- Every wait for the agent has a deadline, after which the script continues.
"""

from __future__ import annotations

import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Union

from ciuic.ipc import checkpoint_directory as records
from ciuic.ipc import processes, ray_cluster
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, Fact, get_attempt_dir, read_instruction
from ciuic.ipc.checkpoint_directory import (
    Briefing,
    Digest,
    LoadError,
    Observations,
    Save,
    Scope,
    TrainingStage,
    UnprotectedSave,
)
from ciuic.protocol.records import AutomaticResume, Finding
from ciuic.protocol.variables import DIRECTORY_ENV, RESUME_ENV

from . import batch_digest, errors, exits, training_stages
from .patching import after_fork, find_distributed, get_argument, guarded, log, passing_errors, wrap
from .pending_files import pending_files
from .state_digest import StateTracker
from .training_stages import NO_BRIEFING, TRIAL_SUFFIX, CauseAndRemedy, NewStage

PathLike = Union[str, "os.PathLike[str]"]

STAGE_TIMEOUT_SECONDS = 60.0
"""The agent lists a stage's directory before the stage writes to it."""
SAVE_TIMEOUT_SECONDS = 10.0
"""The agent secures a save before the next one can overwrite or delete it. Usually it has done so long before."""
FETCH_TIMEOUT_SECONDS = 6 * 3600.0
MAX_ENTRIES = 64
MAX_WRITTEN = 256
MAX_UNPROTECTED_SAVES = 16
WEIGHTS_SUFFIXES = (".safetensors", ".bin", ".pt", ".pth")
MAX_ERROR_CHARACTERS = 4096
_LOAD_MARK = "_ciuic_is_load_error"
"""This attribute marks an exception of the script's own load. A reference to it would keep its frames' tensors
alive."""


class CheckpointEvents:
    """Receives the stages, saves and loads of this process, and tells an adapter where to resume.

    Any thread may call it. A *stage* is one training loop of a script, such as one call of `Trainer.train`. Each stage
    resumes from its own checkpoint.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.RLock()
        self._observations = Observations()
        self._thread = threading.local()
        """The attribute `is_saving` marks a thread that is within a save, so that a nested one is not reported."""
        self._has_unsecured_save = False
        """Whether the agent may have yet to link or copy the files of the last save."""
        self._failed_saves: list[str] = []
        self._begun: dict[str, Save] = {}
        """The open saves of the training state, by path."""
        self._unprotected: set[str] = set()
        """The open saves of a model outside all protected directories."""
        self._digest: Digest | None = None
        """The restored digest with which `state` compares."""
        self._training_thread: int | None = None
        self._job_step = 0
        self._leads = False
        self._is_loading = False
        """Whether the running stage was given a checkpoint, and has not completed a step since."""
        self._refusal: CauseAndRemedy | None = None
        """The cause and the remedy if the running stage was not given the progress that an earlier attempt had
        saved."""
        self._displaced: TrainingStage | None = None
        """The unfinished stage in whose place the running one is about to train."""
        self.resume_obstacle: CauseAndRemedy | None = None
        """The cause and the remedy if no checkpoint of the running stage will be loaded for it."""
        self._step_at_last_save = 0
        self._batch_follows_save = self._batch_follows_resume = False
        self._inexact_setting: CauseAndRemedy | None = None
        self._is_own_resume = False
        """Whether the script has itself asked for a checkpoint."""
        self._injected: str | None = None
        """The checkpoint that the running stage was given, unless the script has asked for the same one."""
        self._restored_reads = 0
        self._has_stepped = self._has_reported_load_error = False
        vars(self).pop("_briefing", None)
        self._forget_state()

    @cached_property
    def _briefing(self) -> Briefing:
        if ATTEMPT_DIR not in os.environ:
            return NO_BRIEFING
        return read_instruction(get_attempt_dir(), Briefing) or NO_BRIEFING

    @property
    def _is_enabled(self) -> bool:
        """Whether the agent manages checkpoint directories for this job, and so reads the reports and answers."""
        return self._briefing is not NO_BRIEFING

    @cached_property
    def state(self) -> StateTracker:
        """The training state of the running stage. It is created at its first use, when the process knows its rank."""
        self._digest = digest = self._find_restored_digest()
        return StateTracker(digest.text if digest else "", has_stage=self.has_stage)

    def _forget_state(self) -> None:
        vars(self).pop("state", None)

    def _find_restored_digest(self) -> Digest | None:
        rank, _ = _read_rank()
        step = next(iter(self._list_loaded_steps()), self._briefing.step)
        for digest in self._briefing.digests:
            if (digest.rank, digest.stage, digest.step) == (rank, self.stage_identity, step):
                return digest
        return None

    def _list_loaded_steps(self) -> list[int]:
        """Return the checkpoints that this process has loaded.

        A plain loop chooses among the files of its directory.
        """
        loaded = self._observations.loaded
        if self.has_stage or (self._restored_path and any(map(self.is_restored, loaded))):
            return [self._briefing.step]
        return records.find_loaded_steps(loaded, self._briefing.saved_steps)

    @property
    def _stage(self) -> TrainingStage | None:
        observations = self._observations
        return observations.stages[-1] if observations.stage_is_running else None

    @property
    def is_follower(self) -> bool:
        """Whether this process is one of several roles in a Ray cluster, so that its stages and steps are not the
        job's."""
        return ray_cluster.MEMBER_ENV in os.environ and not self._leads

    def lead(self) -> None:
        """Declare that this process speaks for the whole job, although Ray has started it."""
        self._leads = True

    # --- Stages and steps ---

    @guarded
    def begin_stage(
        self,
        framework: str,
        directory: PathLike | None,
        settings: Sequence[object] = (),
        *,
        requested: object = None,
        reports_saves: bool = True,
        has_generated_directory: bool = False,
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
            requested: The checkpoint that the script itself has asked for, if any.
            reports_saves: Pass False if the framework's save function was not found. The directory is then mirrored.
            has_generated_directory: Pass True if the framework gives the directory a new name after each start.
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
        if ATTEMPT_DIR not in os.environ or self.is_follower:
            return None
        pending_files.wait_for_automatic_save()
        if reports_saves:
            Fact.REPORTING_STAGE.record(get_attempt_dir())
        resolved = None if directory is None else _resolve(directory)
        is_trial = is_trial or training_stages.is_called_by_search()
        if is_trial:
            framework += TRIAL_SUFFIX
        new = NewStage(self._briefing, framework, resolved, settings, requested, has_generated_directory)
        previous = new.previous
        self.resume_obstacle = new.find_resume_obstacle((*self._observations.stages, new.stage)) or obstacle
        self._refusal = checkpoint = None
        if previous is not None and (previous.checkpoint is not None or previous.step > previous.offset):
            self._refusal = self.resume_obstacle or new.find_checkpoint_problem(has_whole_state)
            checkpoint = None if self._refusal else previous.checkpoint
        elif is_trial and self._briefing.stages:  # The progress of the earlier trials is lost.
            self._refusal = self.resume_obstacle
        self._displaced = new.find_displaced_stage() if self.resume_obstacle is None else None
        if self._displaced is not None and resolved != self._displaced.directory:
            if isinstance(requested, (str, os.PathLike)) and _is_below(
                _resolve(requested), self._list_displaced_paths()
            ):
                self._displaced = None  # The script continues that training in a new directory.
            else:
                self._report_other_training(new.stage)  # The agent has not seen the other directory yet.
        if checkpoint is not None and can_change_directory:
            new.return_to_directory()

        stages = (*self._observations.stages, new.stage)[-records.MAX_STAGES :]
        marks = self._add_marks(*new.marks)
        is_resumable = reports_saves and self.resume_obstacle is None
        self._update(
            stages=stages,
            stage_is_running=True,
            is_resumable=is_resumable,
            reports_saves=reports_saves,
            save=None,
            marks=marks,
        )
        self._has_unsecured_save = False
        self._wait_for_agent(STAGE_TIMEOUT_SECONDS)

        self._is_loading = checkpoint is not None
        self._has_stepped = False
        self._injected = None
        self._is_own_resume = bool(requested) and not self._briefing.automatic_directory
        self._forget_state()
        self._inexact_setting = None
        if checkpoint is not None:
            log(f"resuming {framework} from {checkpoint}")
            if not self._is_own_resume or _is_other_checkpoint(requested, checkpoint):
                self._injected = checkpoint
        return checkpoint

    @contextmanager
    def loading(self, *loaders: str) -> Iterator[None]:
        """Run a block that loads the checkpoint from `begin_stage`.

        An error in the block is reported and then raised again, so that the job can fall back from a checkpoint that
        cannot be loaded.

        Args:
            *loaders: The names of the framework's loading functions, if the block does more than load. An error then
                counts only if it has passed through one of them.
        """
        reads = self._restored_reads
        try:
            yield
        except BaseException as error:  # The errors of torch.distributed.checkpoint are not of the class `Exception`.
            if not loaders or errors.has_passed_through(error, loaders):
                if self._is_loading and self._injected:
                    self._report_load_error(error, self._injected)
                elif self._is_loading or self._restored_reads > reads:
                    self._mark_load_error(error)
            raise

    @contextmanager
    def reading(self, path: object = None) -> Iterator[None]:
        """Run a load that the script may have started itself.

        An error is reported only if it ends the process, and if this block or one within it names the restored
        checkpoint.
        """
        reads = self._restored_reads
        self._count_read(path)
        try:
            yield
        except BaseException as error:
            if self._restored_reads > reads:
                self._mark_load_error(error)
            raise

    @guarded
    def _count_read(self, path: object) -> None:
        if isinstance(path, (str, os.PathLike)) and self.is_restored(path):
            self._restored_reads += 1

    @guarded
    def _mark_load_error(self, error: BaseException) -> None:
        if not self._has_stepped and self.last_save is None:  # Otherwise the file may be a newer one.
            vars(error)[_LOAD_MARK] = True
            exits.fatal_error_callbacks.add(self._report_fatal_error)

    def _report_fatal_error(self, error: BaseException) -> None:
        is_of_load = any(_LOAD_MARK in vars(cause) for cause in errors.list_chain(error, with_handled=False))
        if is_of_load:
            self._report_load_error(error, None)

    @guarded
    def _report_load_error(self, error: BaseException, injected: str | None) -> None:
        if isinstance(error, (KeyboardInterrupt, SystemExit)) or self._has_reported_load_error:
            return
        chain = errors.list_chain(error)
        is_external = any(errors.is_external(cause) and not self._is_missing_part(cause, injected) for cause in chain)
        message = errors.format_error(error)[:MAX_ERROR_CHARACTERS]
        self._update(load_error=LoadError(message, injected is not None, is_external))
        self._wait_for_report()
        self._has_reported_load_error = True

    def _is_missing_part(self, error: BaseException, injected: str | None) -> bool:
        """Return whether an injected checkpoint lacks a file that was never saved.

        Without us, the script would not need it.
        """
        if injected is None or not isinstance(error, FileNotFoundError):
            return False
        if not isinstance(error.filename, (str, os.PathLike)):
            return False
        path = Path(error.filename).resolve()
        checkpoint = Path(injected).resolve()
        return path.is_relative_to(checkpoint) and checkpoint.is_dir() and str(path) not in self.remote_files

    def _wait_for_report(self) -> None:
        # The agent answers before it updates its report. After the second answer, the report precedes this rank's exit.
        self._wait_for_agent(SAVE_TIMEOUT_SECONDS)
        self._wait_for_agent(SAVE_TIMEOUT_SECONDS)

    @guarded
    def end_stage(self) -> None:
        """Report that the loop has finished. Call this before the script continues, and not after an error.

        It waits up to 10 seconds for the agent to secure the last save.
        """
        stage = self._stage
        if stage is None:
            return
        pending_files.wait_for_own_save()
        training_stages.add_finished_stage(replace(stage, step=max(stage.offset, self._job_step)))
        self._wait_until_save_is_secured()
        self._is_loading = self._batch_follows_save = self._batch_follows_resume = False
        self._update(stage_is_running=False, marks=self._add_marks(f"finished/{stage.identity}"))
        self._forget_state()
        Fact.REPORTING_STAGE.clear(get_attempt_dir())

    def _add_marks(self, *marks: str) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*self._observations.marks, *marks)))[-2 * records.MAX_STAGES :]

    def release_stage(self, framework: str) -> bool:
        """Let the agent mirror the directory of a framework whose adapter has failed.

        Returns False if another one trains.
        """
        if self._stage is None:
            return True
        if self._stage.framework != framework:
            return False
        self._update(is_resumable=False, reports_saves=False, open_saves=(), is_saving_state=False)
        Fact.REPORTING_STAGE.clear(get_attempt_dir())
        return True

    @property
    def has_stage(self) -> bool:
        """Whether a stage is running, which means that a trainer owns the loop."""
        return self._stage is not None

    @property
    def stage_directory(self) -> str | None:
        """The resolved directory of the running stage, or None if there is no stage or it has no directory."""
        return self._stage.directory if self._stage else None

    @property
    def stage_identity(self) -> str:
        return self._stage.identity if self._stage else ""

    @property
    def restored_step(self) -> int:
        return max((stage.step for stage in self._briefing.stages), default=0)

    def to_job_step(self, step: int) -> int:
        """Convert a step of the running stage to the job's step."""
        return int(step) + (self._stage.offset if self._stage else 0)

    def note_step(self, job_step: int) -> None:
        """Remember the last completed step, real or counted. The heartbeats call this, and it does no I/O."""
        self._is_loading = self._is_loading and job_step <= self._job_step
        self._has_stepped = self._has_stepped or job_step > self._job_step
        self._job_step = job_step
        self._training_thread = threading.get_ident()

    @guarded
    def report_first_step(self, job_step: int) -> None:
        """Record the real step at which the framework begins to train. The heartbeats call this."""
        self._job_step = job_step
        has_resumed = job_step > self.to_job_step(0)
        if self.has_stage:
            self._batch_follows_save = False
            self._batch_follows_resume = has_resumed
        if self._stage is not None and self._refusal is not None and not has_resumed:
            self._add_finding(Finding(*self._refusal, affects_resume=True))
            if self.resume_obstacle is None:  # A search or a sweep is meant to begin new trainings.
                self._refuse_to_start_over()
        if self._stage is not None and not has_resumed:
            self._report_other_training(self._stage)
        first_steps = self._observations.first_steps
        if self.stage_identity not in first_steps and len(first_steps) < MAX_ENTRIES:
            self._update(first_steps={**first_steps, self.stage_identity: job_step})

    def _list_displaced_paths(self) -> list[str]:
        assert self._displaced is not None
        return [path for path in (self._displaced.directory, self._displaced.checkpoint) if path]

    def _report_other_training(self, stage: TrainingStage) -> None:
        """End a training that begins in the place of the unfinished one. Where that is not allowed, warn about it."""
        displaced = self._displaced
        if displaced is None:
            return
        self._displaced = None
        cause = training_stages.describe_other_training(displaced, stage)
        self._update(other_training=cause)
        self._refuse_to_start_over()
        remedy = "It starts over. To let it continue, give each start the same output directory and settings."
        self._add_finding(Finding(cause, remedy, affects_resume=True))
        self._update(marks=self._add_marks(f"abandoned/{displaced.identity}"))

    @guarded
    def rule_out_resume(self) -> None:
        """Report that no save of the running stage will have the state that a resume needs."""
        self._update(is_resumable=False)

    def check_restored_step(self, completed: int) -> None:
        """Act on the step from which a plain loop says that it continues."""
        if not completed and not self.has_stage and not self._has_stepped:
            self._refuse_to_start_over()

    def _refuse_to_start_over(self) -> None:
        """End a process that was started to continue from a checkpoint, before it can save over that checkpoint."""
        if not self._briefing.must_resume or not self._briefing.step:
            return
        self._update(has_ignored_checkpoint=True)
        self._wait_for_report()
        with suppress(Exception):
            sys.stdout.flush()
        os._exit(1)  # The script could catch an exception, and save.

    # --- The training state ---

    def begin_update(self, optimizer: object, model: object = None) -> None:
        """Verify the restored state. The adapters of PyTorch and DeepSpeed call this before each update of the weights.

        Only an optimizer's first update reads its tensors. See `StateTracker.begin_update` for the arguments.

        Raises:
            RuntimeError: The checkpoint that `begin_stage` has returned was loaded with the wrong weights.
        """
        if self._is_enabled and (error := self._compare_state(optimizer, model)):
            with passing_errors():
                raise RuntimeError(f"DeepSeekJob has stopped a resume that would train a wrong model. {error}")

    @guarded
    def _compare_state(self, optimizer: object, model: object) -> str:
        """Report how the state compares with its digest.

        Returns the cause if the process must stop, or an empty string.
        """
        if self.state.is_waiting:
            self.state.may_mismatch = self._expects_saved_state()
        comparison = self.state.begin_update(optimizer, model)
        if comparison is None:
            return ""
        # Other ranks may get their state from the first one. An equal state shows a load that the hook has missed.
        is_first_plain_rank = not self.has_stage and _read_rank()[0] == 0
        if is_first_plain_rank and not self.has_loaded and self.state.has_only_other_weights:
            self._refuse_to_start_over()
        is_fatal = comparison.has_wrong_weights and self._is_loading and not self._is_own_resume
        self._update(comparison=replace(comparison, is_fatal=is_fatal))
        if not is_fatal:
            return ""
        self._wait_for_report()
        return comparison.cause

    def _expects_saved_state(self) -> bool:
        """Return whether the restored checkpoint was loaded to resume from it, and with the world size of its save."""
        digest = self._digest
        (_, world_size) = _read_rank()
        if digest is None or digest.world_size != world_size or self._list_loaded_steps() != [digest.step]:
            return False
        has_script_resumed = self.has_loaded and (self._refusal is None or self._is_own_resume)
        return self._is_loading or has_script_resumed

    @guarded
    def read_state(self, content: object = None) -> None:
        """Take the digest for a save that begins. `content` is what the save writes, if that is known."""
        self._batch_follows_save = True
        rank, world_size = _read_rank()
        ranks_per_digest = math.ceil(world_size / records.MAX_DIGESTS)
        if rank % ranks_per_digest == 0:
            self.state.begin_save(content)

    @guarded
    def describe_state(self) -> Digest | None:
        """Return the digest that `read_state` has taken, or None if there is none."""
        text = self.state.describe_save()
        return Digest(*_read_rank(), self.stage_identity, text) if text else None

    @guarded
    def consume_batch(self, batch: object) -> None:
        """Report each batch before the model gets it. Only the first one after a save or a resume is read.

        Args:
            batch: Tensors or text, in any nesting of mappings, lists, tuples and dataclasses.
        """
        follows_resume = self._batch_follows_resume
        is_awaited = follows_resume or self._batch_follows_save
        self._batch_follows_save = self._batch_follows_resume = False
        if is_awaited and (checksum := batch_digest.compute_checksum(batch)) is not None:
            digest = records.BatchDigest(self._job_step, *_read_rank(), checksum, follows_resume)
            first, *later = *self._observations.batches, digest
            self._update(batches=(first, *later[-records.MAX_BATCHES :]))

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
        if not self._is_enabled:
            return
        path = _resolve(path)
        if self._is_unprotected(path) and (names_directory or self.state.is_model(content)):
            self._unprotected.add(path)
        is_other_role = self.is_follower and Fact.REPORTING_STAGE.read(get_attempt_dir())
        is_other_file = not names_directory and self._is_reporting_stage
        if is_other_role or is_other_file:
            self.report_written(path)
            return
        self._mark_replaced_stages(path)
        is_background = self._training_thread not in (None, threading.get_ident()) and not names_directory
        if names_directory and not _is_below(path, self._list_checkpoint_directories()):
            self._name_directory(_choose_directory(Path(path)))
        if not self._is_watched(path):
            return
        if not self._observations.open_saves and self._has_previous_save_ended() and not is_background:
            self._wait_until_save_is_secured()
        pending_files.wait_for_own_save()  # This save may have to carry it, as the best one.
        self.read_state(content)
        is_state = names_directory or self.state.is_training_state(content)
        with self._lock:
            open_saves = (*self._observations.open_saves, path)[-MAX_ENTRIES:]
            if is_state or self._is_in_saved_step():
                step = self._job_step or None
                self._begun[path] = Save(path, Scope.FILES, None, (), step, names_directory, (path,), is_background)
            self._update(
                open_saves=open_saves,
                is_saving_state=is_state or self._observations.is_saving_state,
                background_step=self._find_background_step(),
                written=self._add_written([path]),
            )
            self._step_at_last_save = self._job_step

    def _find_background_step(self) -> int | None:
        saves = self._begun.values()
        if not all(save.is_background for save in saves):
            return None
        return min((save.observed_step or 0 for save in saves), default=None)

    def _is_in_saved_step(self) -> bool:
        """Return whether a plain loop has saved its state since its last step, so that further files belong to that
        save."""
        save = self._observations.save
        return save is not None and save.scope is Scope.FILES and save.observed_step == self._job_step

    def _mark_replaced_stages(self, path: str) -> None:
        for restored in self._briefing.stages:
            if self.has_stage and restored.checkpoint == path and restored.identity != self.stage_identity:
                training_stages.get_replaced_marker(restored).touch()

    def _wait_until_save_is_secured(self) -> None:
        if self._has_unsecured_save:
            self._wait_for_agent(SAVE_TIMEOUT_SECONDS)
            self._has_unsecured_save = False

    @property
    def has_unwatched_saves(self) -> bool:
        """Whether a plain loop on one machine saves without any directory that the agent watches."""
        is_on_machine = "/" in self._briefing.persistent_paths
        return is_on_machine and not self.has_stage and not self._list_watched_directories()

    def is_earlier_save(self, path: PathLike) -> bool:
        """Return whether an earlier attempt of this run has saved a checkpoint at a path."""
        return _resolve(path) in self._briefing.earlier_saves

    @property
    def last_save(self) -> Save | None:
        return self._observations.save

    def has_saved_step(self, job_step: int) -> bool:
        """Return whether the framework has saved this step, or has begun an asynchronous save of it."""
        observations = self._observations
        save = observations.save
        is_writing = len(observations.open_saves) > len(self._failed_saves)
        if is_writing and self._step_at_last_save == job_step:
            return True
        return save is not None and save.scope is not Scope.FILES and save.step == job_step

    @guarded
    def report_written(self, *paths: PathLike) -> None:
        """Declare that the job also writes these paths, such as a pointer file or an exported model.

        Unless the job sets `checkpoint.directory`, only saves and these paths are uploaded and restored. Report a file
        that belongs to a save before that save finishes.

        Args:
            *paths: Files or directories. Those outside the directories that the job stores are ignored.
        """
        # A path may itself be a link, so only its directory is resolved.
        absolute = (str(path.absolute().parent.resolve() / path.name) for path in map(Path, paths))
        with self._lock:
            written = self._add_written(list(filter(self._is_watched, absolute)))
            if self._is_enabled and written != self._observations.written:
                self._update(written=written)

    def _add_written(self, paths: Sequence[str]) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*self._observations.written, *paths)))[-MAX_WRITTEN:]

    @contextmanager
    def writing(self, directory: object) -> Iterator[None]:
        """Report the files that a block changes. Use this for an export whose file names are unknown.

        Args:
            directory: The directory of the export. Files in its subdirectories are left out.
        """
        before = self._list_times(directory) or {}
        yield
        after = self._list_times(directory) or {}
        changed = [path for path, modified_ns in after.items() if before.get(path) != modified_ns]
        self.report_written(*changed)
        if weights := [path for path in changed if path.endswith(WEIGHTS_SUFFIXES)]:
            self._report_if_unprotected(min(weights))

    def report_exports(self, owner: object, method: str, position: int, argument: str) -> None:
        """Wrap a method with `writing`. The argument with this name, or position after `self`, is the directory."""

        def export(original: Callable[..., Any], instance: object, /, *args: Any, **kwargs: Any) -> Any:
            with self.writing(get_argument(args, kwargs, position, argument)):
                return original(instance, *args, **kwargs)

        wrap(owner, method, export)

    @guarded
    def _list_times(self, directory: object) -> dict[str, int]:
        """Return the time of the last change in nanoseconds for each file of a directory."""
        if not self._is_enabled or not isinstance(directory, (str, os.PathLike)):
            return {}
        with suppress(OSError):
            if self._is_watched(_resolve(directory)) or self._is_unprotected(_resolve(directory)):
                entries = os.scandir(str(Path(directory)))
                return {entry.path: entry.stat().st_mtime_ns for entry in entries if entry.is_file()}
        return {}

    def _name_directory(self, directory: PathLike) -> None:
        """Make `directory` a checkpoint directory, unless the job or the running stage already has one."""
        directory = _resolve(directory)
        known = self._observations.directories
        if os.environ.get(DIRECTORY_ENV) or self.stage_directory:
            return
        if not _is_below(directory, self._list_checkpoint_directories()) and len(known) < MAX_ENTRIES:
            self._update(directories=(*known, directory))
            self._wait_for_agent(STAGE_TIMEOUT_SECONDS)

    @property
    def _is_reporting_stage(self) -> bool:
        return self._stage is not None and self._observations.reports_saves

    def _has_previous_save_ended(self) -> bool:
        save = self._observations.save
        return save is not None and (save.scope is not Scope.FILES or self._job_step != self._step_at_last_save)

    def _list_checkpoint_directories(self) -> list[str]:
        stage_directories = records.list_stage_directories(self._observations.stages)
        directories = (os.environ.get(DIRECTORY_ENV), *stage_directories, *self._observations.directories)
        return [_resolve(directory) for directory in directories if directory]

    def _list_watched_directories(self) -> list[str]:
        workspace = self._briefing.workspace
        return self._list_checkpoint_directories() + ([_resolve(workspace)] if workspace else [])

    def _list_protected_directories(self) -> list[str]:
        return [*self._list_watched_directories(), *map(_resolve, self._briefing.persistent_paths)]

    def _is_watched(self, path: str) -> bool:
        """Return whether a resolved path is in a checkpoint directory or in the mirrored working directory."""
        return _is_below(path, self._list_watched_directories())

    def _is_unprotected(self, path: str) -> bool:
        """Return whether a resolved path is lost with the pod.

        The parts of another save, such as an automatic one, do not count.
        """
        is_nested = getattr(self._thread, "is_saving", False)
        return not is_nested and not _is_below(path, self._list_protected_directories())

    @guarded
    def _report_if_unprotected(self, path: str) -> None:
        """Report a finished save that is lost with the pod. The agent warns unless the script then moves it."""
        path = _resolve(path)
        if not self._is_unprotected(path):
            return
        with suppress(OSError), self._lock:  # Another pod may have written it.
            stat = Path(path).stat()
            save = UnprotectedSave(path, stat.st_ino, stat.st_mtime_ns, tuple(self._list_protected_directories()))
            others = [other for other in self._observations.unprotected_saves if other.path != path]
            self._update(unprotected_saves=(*others, save)[-MAX_UNPROTECTED_SAVES:])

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
        path = _resolve(path)
        if path in self._unprotected:
            self._unprotected.discard(path)
            self._report_if_unprotected(path)
        needs_exact = self._briefing.automatic_resume is AutomaticResume.EXACT_ONLY and self._is_reporting_stage
        if needs_exact and (defect := defect or self._inexact_setting):
            self.warn(f"{defect[0]} {training_stages.IS_NOT_EXACT}", defect[1])
            scope = Scope.FILES  # The last exact save stays the job's checkpoint.
        elif defect:
            self.warn(*defect)
        if self.is_follower:  # Other roles may have yet to save.
            scope = Scope.FILES
            step = None
        with self._lock:
            if path not in self._observations.open_saves:
                return
            begun = self._begun.get(path)
            open_saves = self._close_save(path)
            self._begun = {other: save for other, save in self._begun.items() if other in open_saves}
            still_open = {
                "open_saves": open_saves,
                "is_saving_state": bool(self._begun),
                "background_step": self._find_background_step(),
            }
            # If the framework reports its checkpoints, anything else is another file.
            if begun is None or (scope is Scope.FILES and self._is_reporting_stage):
                self._update(**still_open)
                return
            job_step = None if step is None else self.to_job_step(step)
            save = replace(begun, scope=scope, step=job_step, kept=tuple(map(_resolve, kept)), later_saves=later_saves)
            if scope is Scope.FILES and self.last_save is not None and self._is_in_saved_step():
                save = _combine_saves(self.last_save, save)
            save = replace(save, finished_at=time.monotonic(), defect=Finding(*defect) if defect else None)
            # If another save is open, the state has been read again for that one.
            digest = None if open_saves else self.describe_state()
            self._update(**still_open, save=save, digest=digest)
            self._has_unsecured_save = True
        if open_saves and scope is not Scope.FILES:
            # A later asynchronous save is already running, and it will replace the pointer files of this one.
            self._wait_for_agent(SAVE_TIMEOUT_SECONDS)

    def _close_save(self, path: str) -> tuple[str, ...]:
        """Return the saves that stay open after the one to `path`. It also ends those that have failed before."""
        open_saves = list(self._observations.open_saves)
        for ended in (path, *self._failed_saves):
            with suppress(ValueError):
                open_saves.remove(ended)
        self._failed_saves.clear()
        return tuple(open_saves)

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
        if getattr(self._thread, "is_saving", False):
            yield
            return
        self.begin_save(path, names_directory=names_directory, content=content)
        try:
            with self.hiding_saves():
                yield
        except BaseException:
            self._note_failed_save(path)
            raise
        self.finish_save(path, scope, step=step)

    @guarded
    def _note_failed_save(self, path: PathLike) -> None:
        """Keep a failed save open only until the next one finishes. A script may catch the error and continue."""
        path = _resolve(path)
        with self._lock:
            if path in self._observations.open_saves:
                self._failed_saves.append(path)

    @contextmanager
    def hiding_saves(self) -> Iterator[None]:
        """Ignore `saving` in this thread during a block, because its files are part of a save that the caller
        reports."""
        was_saving = getattr(self._thread, "is_saving", False)
        self._thread.is_saving = True
        try:
            yield
        finally:
            self._thread.is_saving = was_saving

    # --- Loads and findings ---

    @guarded
    def report_load(self, path: PathLike) -> None:
        """Report that this rank has loaded a checkpoint. Call this after the load has succeeded.

        The job uses the report to verify that the script has resumed from the restored checkpoint.

        Args:
            path: The file or directory that was loaded. One outside the job's checkpoints is ignored.
        """
        loaded = self._observations.loaded
        if not (self._restored_path or self._briefing.step) or len(loaded) >= MAX_ENTRIES:
            return
        path = _resolve(path)
        if path not in loaded and (self._is_watched(path) or self.is_restored(path)):
            self._update(loaded=(*loaded, path))
            if not self.has_stage and not self._has_stepped:
                self._batch_follows_resume = self._list_loaded_steps() == [self._briefing.step]

    @property
    def has_loaded(self) -> bool:
        """Whether this process has loaded anything from the checkpoint directories after a restore."""
        return bool(self._observations.loaded)

    def is_restored(self, path: PathLike) -> bool:
        """Return whether a path is the restored checkpoint or a part of it."""
        restored = self._restored_path
        briefing = self._briefing
        if not restored:  # No save was declared.
            return briefing.saved_steps.get(_resolve(path)) == briefing.step
        return Path(path).resolve().is_relative_to(Path(restored).resolve())

    @property
    def _restored_path(self) -> str:
        return self._briefing.automatic_directory or os.environ.get(RESUME_ENV, "")

    @property
    def remote_files(self) -> set[str]:
        """The resolved paths of the restored files that are downloaded only on request."""
        return set(self._briefing.remote_files)

    def is_in_automatic_save(self, path: str) -> bool:
        """Return whether a path belongs to the automatic save that this attempt has restored."""
        directory = self._briefing.automatic_directory
        return directory is not None and Path(_resolve(path)).is_relative_to(directory)

    @passing_errors()
    def fetch_ranges(self, ranges: Mapping[str, Sequence[tuple[int, int]]]) -> dict[str, str]:
        """Fetch byte ranges, given as offset and length by absolute path, of files that are only in the store.

        Returns the path of a local file with these ranges at the same offsets, for each file that was not downloaded.
        Raises ConnectionError if the agent cannot fetch them.
        """
        remote = self.remote_files
        wanted = {path: list(spans) for path, spans in ranges.items() if _resolve(path) in remote}
        if not wanted:
            return {}
        resolved = {_resolve(path): spans for path, spans in wanted.items()}
        reply = processes.ask(get_attempt_dir(), FETCH_TIMEOUT_SECONDS, ranges=resolved)
        if reply is None:
            raise ConnectionError(f"the agent did not download {', '.join(wanted)}; see the log of the pod")
        if reply.error:
            raise ConnectionError(f"{reply.error}; the agent cannot download {', '.join(wanted)}")
        return {path: reply.files[_resolve(path)] for path in wanted}

    @guarded
    def warn(self, cause: str, remedy: str, *, affects_resume: bool = False) -> None:
        """Show a setting that weakens the job's protection as a warning in its status.

        Args:
            cause: A complete sentence of up to 500 characters that names the setting and its effect.
            remedy: A complete sentence of up to 500 characters that says what to change.
            affects_resume: Pass True if the setting makes a resume inexact. Otherwise the warning is about saves.
        """
        if affects_resume:
            self._inexact_setting = cause, remedy
        self._add_finding(Finding(cause, remedy, affects_resume))

    def _add_finding(self, finding: Finding) -> None:
        findings = self._observations.findings
        if self._is_enabled and finding not in findings and len(findings) < MAX_ENTRIES:
            self._update(findings=(*findings, finding))

    def require(self, framework: str, owner: object, name: str) -> bool:
        """Return whether a module or class has a function.

        Otherwise warn, since this is a fork or an unknown version.
        """
        if callable(getattr(owner, name, None)):
            return True
        self.warn(
            f"This version of {framework} has no function {getattr(owner, '__name__', owner)}.{name}, so its saves or"
            " steps are not observed.",
            "Set checkpoint.directory, and checkpoint.completionMarker to the file that is written last, or use another"
            " version.",
        )
        return False

    # --- The record ---

    def _update(self, **changes: Any) -> None:
        """Change the observations, and write them to this process's record for the agent."""
        with self._lock:
            if self._observations.local_rank is None:
                changes["local_rank"] = training_stages.read_local_rank()
            self._observations = replace(self._observations, updated_at=time.monotonic(), **changes)
            if self._is_enabled:
                processes.publish(get_attempt_dir(), checkpoints=self._observations)

    def _wait_for_agent(self, timeout_seconds: float) -> None:
        """Wait until the agent has acted on the current observations."""
        if self._is_enabled:
            processes.ask(get_attempt_dir(), timeout_seconds)


def _combine_saves(first: Save, second: Save) -> Save:
    """Return the save that two calls in one step make. The first declared path names it."""
    save = second if second.is_declared and not first.is_declared else first
    return replace(save, paths=tuple(dict.fromkeys((*first.paths, *second.paths)))[:MAX_ENTRIES])


def _choose_directory(save: Path) -> Path:
    """Return the directory in which the later saves are expected too. The job owns only what it writes there."""
    directory = save
    # The number in a directory's name may be a step, as in step-100/model.
    for parent in list(save.parents)[:2]:
        may_change = directory == save or any(map(str.isdecimal, directory.name))
        is_usable = parent != parent.parent and (not parent.exists() or os.access(parent, os.W_OK))
        if not may_change or not is_usable or os.path.ismount(directory):
            break
        directory = parent
    return directory


def _is_other_checkpoint(requested: object, checkpoint: str | None) -> bool:
    """Return whether a script has named another path.

    Values such as True and "last" stand for the newest checkpoint.
    """
    if not isinstance(requested, (str, os.PathLike)):
        return False
    return os.access(requested, os.F_OK) and _resolve(requested) != checkpoint


def _is_below(path: str, directories: Sequence[str]) -> bool:
    return any(map(Path(path).is_relative_to, directories))


def _resolve(path: PathLike) -> str:
    return str(Path(path).resolve())


def _read_rank() -> tuple[int, int]:
    """Return the rank of this process and the world size."""
    if distributed := find_distributed():
        return distributed.get_rank(), distributed.get_world_size()
    return int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))


checkpoints = CheckpointEvents()
after_fork(checkpoints.reset)
