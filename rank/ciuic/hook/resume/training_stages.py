"""Recognizes a script's training stages after a restart, and decides whether one may be resumed for the script.

A stage is one training loop. Its identity is a checksum of its framework, directory and settings, followed by the
number of *twins*: earlier stages of this attempt with the same checksum. The agent stores the identities with each
checkpoint, and hands them back in the `Briefing`. A stage that finds its identity there continues that stage,
unless `training_changes` finds that it has another model or other data.

Two kinds of records complete the picture. `stage_files` has those of this attempt. The agent keeps marks beyond the
attempt, which say that a stage has `finished`, was `repeated` by a twin, or was `abandoned` for another training.

All ranks reach the same decision without communicating, because they have the same briefing.
"""

from __future__ import annotations

import os
import traceback
import zlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from ciuic.ipc import checkpoint_directory as records
from ciuic.ipc.checkpoint_directory import Briefing, TrainingFacts, TrainingStage
from ciuic.protocol.records import AutomaticResume

from ..observations.findings import CauseAndRemedy
from ..observations.paths import is_below
from ..observations.stage_files import get_marker, get_replaced_marker, list_finished_stages
from . import training_changes
from .training_changes import Author

TRIAL_SUFFIX = " (search trial)"
"""Ends the framework name of a trial's stage, so that no other stage is taken for it."""
_SEARCH_PACKAGES = (
    "optuna.",
    "hyperopt.",
    "ray.tune.",
    "wandb.agents.",
    "sklearn.model_selection.",
    "skopt.",
    "ax.",
    "nevergrad.",
    "flaml.",
    "smac.",
    "bayes_opt.",
)

IS_OFF = (
    "The job does not resume for the script, because checkpoint.automaticResume is Disabled.",
    "Make the script load the checkpoint, unless it is meant to start again.",
)
IS_NOT_EXACT = "The job does not resume from such a save, because checkpoint.automaticResume is ExactOnly."
IN_SEARCH = (
    "A hyperparameter search starts its trials and later trainings from the beginning, since they may get other"
    " values.",
    "Keep the study in a storage that survives a restart, or run each trial as a job.",
)
IS_REPLACED = (
    "A training stage starts from the beginning, because another stage has saved over its checkpoint.",
    "Give each stage its own output directory.",
)
HAS_TWIN = (
    "A training stage starts from the beginning, because another one has the same output directory and settings.",
    "Give each stage its own output directory.",
)
RANKS_DIFFER = (
    "The script starts from the beginning, because its ranks use different output directories or settings.",
    "Give all ranks the same output directory.",
)
IS_DELETED = (
    "The script starts from the beginning, because its checkpoint was deleted while it was starting.",
    "If the script deletes its output directory, remove that line.",
)
LACKS_STATE = (
    "The script starts from the beginning, because its checkpoint lacks the optimizer or other training state.",
    "Save the whole training state.",
)


class NewStage:
    """A stage that is about to begin, and its relation to the stages of the restored checkpoint."""

    def __init__(
        self,
        briefing: Briefing,
        framework: str,
        directory: str | None,
        settings: Sequence[object],
        facts: TrainingFacts | None,
        requested: object,
        has_generated_directory: bool,
        base_directory: str | None = None,
    ) -> None:
        """Identify the stage. The arguments are those of `checkpoints.begin_stage`, with resolved directories."""
        self._briefing = briefing
        self._finished = list_finished_stages()
        self._location = None if has_generated_directory else records.mask_timestamps(directory or "")

        def compute_checksum(place: str | None) -> str:
            if place and briefing.project and Path(place).is_relative_to(briefing.project):
                place = os.path.relpath(place, briefing.project)  # The project may move.
            return str(zlib.crc32(repr((framework, place and records.mask_timestamps(place), settings)).encode()))

        stem = compute_checksum(None if has_generated_directory else directory or "")
        self._base = ""
        # A run that was stored without the base keeps its identities.
        if has_generated_directory and base_directory and all(saved.checksum != stem for saved in briefing.stages):
            stem = compute_checksum(f"{base_directory}/*")
            self._base = records.mask_timestamps(base_directory)
        twins = [earlier for earlier in self._finished if earlier.checksum == stem]
        self.marks = tuple(f"repeated/{twin.identity}" for twin in twins[:1])
        # A restarted script may skip the folds that it has finished, so their order does not identify them.
        self._has_twin = bool(twins) or any(earlier.identity == f"{stem}-1" for earlier in briefing.stages)

        identity = f"{stem}-{len(twins)}"
        self._own = self.stage = TrainingStage(
            identity,
            framework,
            directory,
            offset=max((earlier.step for earlier in (*briefing.stages, *self._finished)), default=0),
            origin=training_changes.describe_origin(briefing),
            facts=facts,
            computed_identity=identity,
        )
        self.previous = previous = self._find_previous_stage(str(requested))
        """The stage of the restored checkpoint that this one continues, or None if it is a new one."""
        self._namesake: TrainingStage | None = None
        """The restored stage that has this one's settings, but other facts."""
        self.stage = self._name_model(previous)
        if previous is not None:
            self._has_twin = self._has_twin or f"repeated/{previous.identity}" in briefing.marks
            self.stage = replace(self.stage, identity=previous.identity, offset=previous.offset)

    def compare(self, saved: TrainingStage) -> tuple[Author | None, str]:
        """Return who would have caused a difference from a restored stage, and the difference if there is one."""
        stage = self._name_model(saved)
        author = training_changes.find_author(self._briefing, saved, stage)
        return author, training_changes.describe_difference(saved, stage, author) if author else ""

    def _name_model(self, saved: TrainingStage | None) -> TrainingStage:
        """Return this stage with the name of its model. One that was loaded from a save keeps the name of `saved`."""
        facts = self._own.facts
        if facts is None:
            return self._own
        return replace(self._own, facts=training_changes.name_model(self._briefing, facts, saved))

    def separate(self) -> None:
        """Make this a new stage, which leaves the previous one its identity and its checkpoint."""
        stage = self._name_model(None)
        suffix = zlib.crc32(repr((stage.facts, stage.offset)).encode())
        self.stage = replace(stage, identity=f"{stage.identity}-{suffix}")
        self._namesake = self.previous
        self.previous = None

    def mark_recurred(self) -> None:
        """Tell the later stages of this attempt that the previous stage has recurred."""
        if self.previous is not None:
            get_marker("recurred", self.previous).touch()

    def find_retrained_stage(self) -> TrainingStage | None:
        """Return the finished stage whose place this new one takes, if a later stage has yet to be resumed.

        That stage's checkpoint would replace whatever this one trains.
        """
        restored = self._briefing.stages
        in_place = [stage for stage in restored if stage.directory and stage.directory == self.stage.directory]
        if self.previous is not None or len(in_place) != 1 or in_place[0] is restored[-1]:
            return None
        stage, last = in_place[0], restored[-1]
        if last.checkpoint is None or any(get_marker("recurred", other).exists() for other in (stage, last)):
            return None
        return stage if f"finished/{stage.identity}" in self._briefing.marks else None

    def find_displaced_stage(self) -> TrainingStage | None:
        """Return the unfinished, restored stage in whose place this new one would train.

        While an earlier stage has yet to recur, this one may stand for it, as a smoke test in a temporary directory or
        a trial with new random values does.
        """
        marks = self._briefing.marks
        if self._namesake is not None:
            return None if f"finished/{self._namesake.identity}" in marks else self._namesake
        if self.previous is not None or not self._briefing.stages:
            return None
        *earlier, last = self._briefing.stages
        earlier = [stage for stage in earlier if f"abandoned/{stage.identity}" not in marks]
        if last.checkpoint is None or f"finished/{last.identity}" in marks or get_marker("recurred", last).exists():
            return None
        return last if all(get_marker("recurred", stage).exists() for stage in earlier) else None

    def return_to_directory(self) -> None:
        """Continue in the previous stage's directory, if only a timestamp or a generated name is new."""
        earlier = self.previous.directory if self.previous else None
        if earlier and earlier != self.stage.directory and self._location in (None, records.mask_timestamps(earlier)):
            named = None if self._location is None else self.stage.directory
            self.stage = replace(self.stage, directory=earlier, named_directory=named)

    def _find_previous_stage(self, requested: str) -> TrainingStage | None:
        restored = self._briefing.stages
        taken = {earlier.identity for earlier in self._finished}
        matches = [
            earlier
            for earlier in reversed(restored)
            if self.stage.identity in (earlier.identity, earlier.computed_identity) and earlier.identity not in taken
        ]
        if matches:  # There are several if the script has trained with other facts before.
            return next((earlier for earlier in matches if not self.compare(earlier)[1]), matches[0])
        # The user may have changed a setting. A script that skips a finished stage looks the same, except for the mark.
        if (
            not restored
            or restored[-1].identity in taken
            or f"finished/{restored[-1].identity}" in self._briefing.marks
        ):
            return None
        last = restored[-1]
        # Without an edit or the user's word, the script has drawn new values, as a search does.
        is_wanted = last.origin != self.stage.origin or self._briefing.accepts_changes
        return last if last.checkpoint == requested or (is_wanted and self.has_place_of(last)) else None

    def has_place_of(self, saved: TrainingStage) -> bool:
        """Return whether only its settings tell this stage from a restored one.

        In a directory that stages share, such as those of a sweep, another setting means another stage.
        """
        others = [other for other in self._briefing.stages if other is not saved and other.directory]
        is_shared = any(other.directory == saved.directory for other in others)
        location = records.mask_timestamps(saved.directory or "")
        is_same_place = self._location in (None, location) and (not self._base or is_below(location, [self._base]))
        return is_same_place and not is_shared and saved.framework in (self.stage.framework, "")

    def find_resume_obstacle(self, begun: Sequence[TrainingStage]) -> CauseAndRemedy | None:
        """Return why no checkpoint of this stage is ever loaded for the script.

        `begun` are the stages of this process.
        """
        if self._briefing.automatic_resume is AutomaticResume.DISABLED:
            return IS_OFF
        if any(stage.framework.endswith(TRIAL_SUFFIX) for stage in (*self._finished, *begun)):
            return IN_SEARCH
        return HAS_TWIN if self._has_twin else None

    def find_checkpoint_problem(self, has_whole_state: Callable[[Path], bool]) -> CauseAndRemedy | None:
        """Return why the checkpoint of the previous stage must not be loaded, or None if it may be."""
        previous = self.previous
        assert previous is not None
        if any(other is not previous and other.offset == previous.offset for other in self._briefing.stages):
            return RANKS_DIFFER  # The other stage ran at the same time, without a checkpoint.
        if previous.checkpoint is None or get_replaced_marker(previous).exists():
            return IS_REPLACED
        if not has_whole_state(Path(previous.checkpoint)):
            return LACKS_STATE if Path(previous.checkpoint).exists() else IS_DELETED
        if previous.defect is not None and self._briefing.automatic_resume is AutomaticResume.EXACT_ONLY:
            return f"{previous.defect.cause} {IS_NOT_EXACT}", previous.defect.remedy
        return None


def describe_other_training(displaced: TrainingStage, stage: TrainingStage, difference: str) -> str:
    """Return the sentence that says how a new stage differs from the unfinished one.

    `difference` is empty unless their facts differ.
    """
    if difference:
        return f"The script now trains with {difference}, unlike the unfinished training in {displaced.directory}."
    if stage.directory == displaced.directory:
        return f"The script now trains with other settings than the unfinished training in {displaced.directory}."
    return f"The script now trains in {stage.directory}, but the unfinished training is in {displaced.directory}."


def is_called_by_search() -> bool:
    """Return whether a library for hyperparameter searches has called the current function."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(None))
    return any(module.startswith(_SEARCH_PACKAGES) for module in modules)
