"""Decides whether a training may resume from the restored checkpoint, and acts if it starts over instead.

`training_stages` finds the restored stage that a new one continues. `Resume.choose_checkpoint` then has four outcomes:

- The stage gets that stage's checkpoint.
- The stage is *refused* its progress, with a cause and a remedy.
- The stage is another training. If it begins in the place of an unfinished one, that one is *displaced*.
- The checkpoint would override an edit of the job, or of an optimizer's settings. The
  process ends, and the user chooses.

A script may still load a checkpoint by itself. So a refusal, or a displacement within one directory, is reported only
when the first step shows that the stage has started over. If the job must resume, the process then ends, unless the job
itself has given it a new seed.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from ciuic.ipc.checkpoint_directory import OptimizerSettings, TrainingStage
from ciuic.protocol.records import Finding

from ..observations.findings import CauseAndRemedy, Findings
from ..observations.paths import is_below, resolve
from ..observations.record import Record
from ..observations.stages import Stages
from ..patching import find_distributed, guarded, log
from . import seeds
from .optimizer_settings import NewOptimizers, describe_overridden, summarize
from .training_changes import OTHER_SETTINGS, Author
from .training_stages import NewStage, describe_other_training

MAX_LEARNING_RATES = 8
SEED_EACH_TRAINING = "To let it continue after a restart, set a seed for each training before it draws its data."


class Resume:
    """What was decided about the resume of the running stage."""

    def __init__(self, record: Record, stages: Stages, findings: Findings) -> None:
        self._record = record
        self._stages = stages
        self._findings = findings
        self.reset()

    def reset(self) -> None:
        self.obstacle: CauseAndRemedy | None = None
        """The cause and the remedy if no checkpoint of the running stage will be loaded for it."""
        self.refusal: CauseAndRemedy | None = None
        """The cause and the remedy if the running stage was not given the progress that an earlier attempt saved."""
        self.is_requested = False
        """Whether the script has itself asked for a checkpoint."""
        self.injected: str | None = None
        """The checkpoint that the running stage was given, unless the script has asked for the same one."""
        self._has_checkpoint = False
        self._displaced: TrainingStage | None = None
        """The unfinished stage in whose place the running one is about to train."""
        self._difference = ""
        """How the running stage differs from the one whose checkpoint it would have been given."""
        self.new_optimizers = NewOptimizers()
        self._awaits_optimizers = False
        """Whether the running stage has yet to record its optimizers."""
        self._saved_optimizers: tuple[OptimizerSettings, ...] = ()
        """The settings that the running stage must have, because it continues their stage for the script."""
        self._checks_rate = False
        """Whether it must have the learning rates of such a stage, which has recorded nothing else."""
        self._is_rate_tuned = False
        self._origin = ""
        """The origin of the running stage. It is recorded only once the edit is known not to be overridden."""

    @property
    def is_loading(self) -> bool:
        """Whether the running stage was given a checkpoint, and has not completed a step since."""
        return self._has_checkpoint and not self._stages.has_stepped

    def choose_checkpoint(
        self,
        new: NewStage,
        requested: object,
        *,
        is_trial: bool,
        has_whole_state: Callable[[Path], bool],
        obstacle: CauseAndRemedy | None,
    ) -> str | None:
        """Return the checkpoint that a new stage may load, and remember the cause if its progress is refused.

        The options are those of `checkpoints.begin_stage`.
        """
        self._difference = ""
        self._checks_rate = False
        self._saved_optimizers = ()
        self._awaits_optimizers = True
        self._origin = new.stage.origin
        checkpoint = self._find_checkpoint(new, is_trial, has_whole_state, obstacle)
        if checkpoint is not None and not requested and not self._is_same_training(new):
            new.separate()
            return None
        if not requested and self.obstacle is None and (retrained := new.find_retrained_stage()):
            author, difference = new.compare(retrained)
            if author is Author.EDIT and difference:
                self._refuse_edit(difference)
        new.mark_recurred()
        return checkpoint

    def _is_same_training(self, new: NewStage) -> bool:
        """Return whether a stage may be the one that saved its checkpoint. End it if an edit has made it another."""
        previous = new.previous
        assert previous is not None
        author, self._difference = new.compare(previous)
        if author is Author.EDIT and self._difference:
            self._refuse_edit(self._difference)
        if author is not None and not self._difference and (previous.optimizers or previous.learning_rates):
            # The optimizers may not exist yet. Until they are compared, a save must keep the old record.
            self._checks_rate = not previous.optimizers
            self._saved_optimizers = saved = previous.optimizers if _is_first_rank() else ()
            rates = previous.learning_rates if self._checks_rate else ()
            new.stage = replace(new.stage, origin=previous.origin, learning_rates=rates, optimizers=saved)
        return not self._difference

    def note_tuned_rate(self) -> None:
        """Accept any learning rate in this process, because a tuner has chosen it, and may choose another each time."""
        self._is_rate_tuned = True

    @guarded
    def check_optimizers(self) -> None:
        """Record the settings of the stage's optimizers, and end the process if the checkpoint has overridden any.

        Call this after the load and before the first batch. Only rank 0 acts, because each rank may have other groups.
        The others cannot complete a step without it.
        """
        stage = self._stages.current
        is_awaited = self._awaits_optimizers
        self._awaits_optimizers = False
        if stage is None or stage.facts is None or not is_awaited or not _is_first_rank():
            return
        created = self.new_optimizers.list_newest()
        if change := describe_overridden(self._saved_optimizers, created, is_rate_tuned=self._is_rate_tuned):
            self._refuse_edit(change)
        self._stages.replace_current(replace(stage, optimizers=tuple(summarize(each.groups) for each in created)))

    @guarded
    def check_learning_rate(self, optimizer: object) -> None:
        """Record an optimizer's default rate, and compare it if the checkpoint has no record of the other settings.

        Call this before each update. A checkpoint replaces the rates of the optimizer's groups, but not its defaults.
        """
        stage = self._stages.current
        if stage is None or not self._awaits_optimizers:  # An engine may take a step to create the optimizer's state.
            self.new_optimizers.discard(optimizer)
        if stage is None or stage.facts is None:
            return
        rate = getattr(optimizer, "defaults", {}).get("lr")
        rates = stage.learning_rates
        if isinstance(rate, float) and rate not in rates and len(rates) < MAX_LEARNING_RATES:
            is_checked = self._checks_rate and self.is_loading and not self._is_rate_tuned
            if is_checked and not _has_rate(optimizer, rate):
                self._refuse_edit(f"the learning rate {rate:g} instead of {' and '.join(f'{old:g}' for old in rates)}")
            rates = (*rates, rate)
        if (rates, self._origin) != (stage.learning_rates, stage.origin):
            self._stages.replace_current(replace(stage, learning_rates=rates, origin=self._origin))

    def _refuse_edit(self, change: str) -> NoReturn:
        log(f"ending the script, because it trains with {change}, which its checkpoint would override")
        self._record.update(overridden_edit=change)
        self._end_process()

    def _find_checkpoint(
        self, new: NewStage, is_trial: bool, has_whole_state: Callable[[Path], bool], obstacle: CauseAndRemedy | None
    ) -> str | None:
        previous = new.previous
        self.obstacle = new.find_resume_obstacle((*self._record.observations.stages, new.stage)) or obstacle
        self.refusal = None
        if previous is not None and (previous.checkpoint is not None or previous.step > previous.offset):
            self.refusal = self.obstacle or new.find_checkpoint_problem(has_whole_state)
            return None if self.refusal else previous.checkpoint
        if is_trial and self._record.briefing.stages:  # The progress of the earlier trials is lost.
            self.refusal = self.obstacle
        return None

    def check_other_training(self, new: NewStage, requested: object) -> None:
        """Remember the unfinished stage that a new one displaces, and report it now if their directories differ."""
        self._displaced = displaced = new.find_displaced_stage() if self.obstacle is None else None
        if displaced is None:
            return
        if new.stage.directory == displaced.directory:
            if not self._difference and new.has_place_of(displaced):
                self._difference = OTHER_SETTINGS
            return
        paths = [path for path in (displaced.directory, displaced.checkpoint) if path]
        if isinstance(requested, (str, os.PathLike)) and is_below(resolve(requested), paths):
            self._displaced = None  # The script continues that training in a new directory.
        else:
            self._report_other_training(new.stage)  # The agent has not seen the other directory yet.

    def begin_stage(self, framework: str, checkpoint: str | None, requested: object) -> None:
        """Remember which checkpoint the stage is given, and whether that is the script's own choice."""
        self._has_checkpoint = checkpoint is not None
        self.injected = None
        self.is_requested = bool(requested) and not self._record.briefing.automatic_directory
        if checkpoint is not None:
            log(f"resuming {framework} from {checkpoint}")
            if not self.is_requested or _is_other_checkpoint(requested, checkpoint):
                self.injected = checkpoint

    def end_stage(self) -> None:
        self._has_checkpoint = False

    def report_start_over(self, stage: TrainingStage) -> None:
        """Report the progress that a stage loses by training from its beginning, if there is any."""
        if self.refusal is not None:
            self._findings.add(Finding(*self.refusal, affects_resume=True))
            if self.obstacle is None:  # A search or a sweep is meant to begin new trainings.
                self.refuse_to_start_over()
        self._report_other_training(stage)

    def check_restored_step(self, completed: int) -> None:
        """End a plain loop that must resume, if it says that it continues from step 0."""
        if not completed and not self._stages.is_running and not self._stages.has_stepped:
            self.refuse_to_start_over()

    def refuse_to_start_over(self) -> None:
        """End a process that was started to continue from a checkpoint, before it can save over that checkpoint."""
        briefing = self._record.briefing
        if not briefing.must_resume or not briefing.step:
            return
        self._record.update(has_ignored_checkpoint=True)
        self._end_process()

    def _end_process(self) -> NoReturn:
        self._record.wait_for_report()
        with suppress(Exception):
            sys.stdout.flush()
        os._exit(1)  # The script could catch an exception, and save.

    def _report_other_training(self, stage: TrainingStage) -> None:
        """End a training that begins in the place of the unfinished one. Where that is not allowed, warn about it."""
        displaced = self._displaced
        if displaced is None:
            return
        self._displaced = None
        cause = describe_other_training(displaced, stage, self._difference)
        if seeds.is_spent(self._record.briefing, displaced):
            # No start can draw that training's data again, so the user has nothing to undo.
            cause += " It starts over, because the script has skipped a finished training and draws other numbers."
            self._findings.add(Finding(cause, SEED_EACH_TRAINING, affects_resume=True))
            self._stages.mark_abandoned(displaced)
            return
        self._record.update(other_training=cause, has_other_facts=bool(self._difference))
        self.refuse_to_start_over()
        remedy = "It starts over. To let it continue, give each start the same output directory and settings."
        if self._difference:
            remedy = "It starts over. To let it continue, give each start the same model, data and settings."
        self._findings.add(Finding(cause, remedy, affects_resume=True))
        self._stages.mark_abandoned(displaced)


def _is_first_rank() -> bool:
    distributed = find_distributed()
    return not distributed or distributed.get_rank() == 0


def _has_rate(optimizer: object, rate: float) -> bool:
    """Return whether the loaded groups of an optimizer began with a rate. It may have had no update before its save."""
    return any(group.get("initial_lr", group.get("lr")) == rate for group in getattr(optimizer, "param_groups", ()))


def _is_other_checkpoint(requested: object, checkpoint: str) -> bool:
    """Return whether a script has named another path.

    Values such as True and "last" stand for the newest checkpoint.
    """
    if not isinstance(requested, (str, os.PathLike)):
        return False
    return os.access(requested, os.F_OK) and resolve(requested) != checkpoint
