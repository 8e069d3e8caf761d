"""Compares a training with the one that saved its checkpoint, and tells who has caused a difference.

Each stage records its *origin*: the job, the checksum of the job's program, and the world size. The origins of two
stages decide what a difference in their model, data or settings means:

| Origins | Cause of a difference | A resume for the script |
| --- | --- | --- |
| The same job and program | The script, as with the next fold | is left out |
| The same job with another program | An edit, which the checkpoint would override | stops the job |
| Another job or world size | A fork, or data that each rank holds a part of | takes place |

A fact that either stage lacks is no difference. Other `optimizer_settings` stop the job in both of the first two
cases, because a file or a ConfigMap can change them without an edit of the job.
"""

from __future__ import annotations

import enum
import os
from dataclasses import replace
from pathlib import Path

from ciuic.ipc.checkpoint_directory import Briefing, TrainingFacts, TrainingStage
from ciuic.protocol.variables import DIRECTORY_ENV

OTHER_SETTINGS = "other settings, such as the learning rate, the number of records or the trainable parameters"


class Author(enum.Enum):
    """Who is responsible if a stage differs from the one that it continues."""

    SCRIPT = enum.auto()
    EDIT = enum.auto()


def describe_origin(briefing: Briefing) -> str:
    """Return the `TrainingStage.origin` of the stages of this process."""
    variables = (os.environ.get(name, "") for name in ("WORLD_SIZE", DIRECTORY_ENV))
    return "/".join((briefing.job_uid, str(briefing.program_checksum), *variables))


def find_author(briefing: Briefing, saved: TrainingStage, stage: TrainingStage) -> Author | None:
    """Return who would have caused a difference between two stages, or None if no difference counts."""
    if briefing.accepts_changes or saved.facts is None or stage.facts is None:
        return None
    old_job, old_program, old_size = _split_origin(saved)
    job, program, size = _split_origin(stage)
    if size != old_size:
        return None
    if briefing.project:  # A local run has a new UID on each machine, and another program only after --resume.
        return Author.SCRIPT if program == old_program else None
    if job != old_job:
        return None
    return Author.SCRIPT if program == old_program else Author.EDIT


def _split_origin(stage: TrainingStage) -> tuple[str, str, str]:
    job, _, rest = stage.origin.partition("/")
    program, _, rest = rest.partition("/")
    return job, program, rest.partition("/")[0] or "1"


def describe_difference(saved: TrainingStage, stage: TrainingStage, author: Author) -> str:
    """Return what is new in a stage, such as "other data", or an empty string if nothing is known to be."""
    old, new = saved.facts, stage.facts
    if old is None or new is None:
        return ""
    if _is_other_model(old, new, author):
        return f"the model {new.model_name:.150} instead of {old.model_name:.150}"
    if _differ(old.model_shapes, new.model_shapes):
        return "a model of another shape"
    if _differ(old.data_digest, new.data_digest):
        return "other data"
    if author is Author.EDIT and saved.checksum != stage.checksum:
        return OTHER_SETTINGS
    return ""


def _is_other_model(old: TrainingFacts, new: TrainingFacts, author: Author) -> bool:
    """Return whether a model is known to be another one. A script may copy the same one to a new path at each start."""
    if not _differ(old.model_name, new.model_name):
        return False
    if old.model_samples and new.model_samples:
        return old.model_samples != new.model_samples
    return author is Author.EDIT


def _differ(old: str, new: str) -> bool:
    return bool(old and new) and old != new


def name_model(briefing: Briefing, facts: TrainingFacts, saved: TrainingStage | None) -> TrainingFacts:
    """Return facts with one spelling of the model's name. A model from the run's own save counts as that of `saved`."""
    if saved is not None and _is_own_save(briefing, saved, facts.model_name):
        first = saved.facts or TrainingFacts()
        return replace(facts, model_name=first.model_name, model_samples=first.model_samples)
    return replace(facts, model_name=_normalize_model_name(briefing, facts.model_name))


def _normalize_model_name(briefing: Briefing, name: str) -> str:
    """Return one spelling for a model's path, which stays the same if the project is moved."""
    if briefing.project and Path(name).is_relative_to(briefing.project):
        return os.path.relpath(name, briefing.project)
    return name and os.path.normpath(name)


def _is_own_save(briefing: Briefing, saved: TrainingStage, name: str) -> bool:
    """Return whether a model's name is a checkpoint of this run, or the output directory of a stage."""
    path = Path(os.path.realpath(name))
    saves = filter(None, (saved.checkpoint, *briefing.earlier_saves))
    return bool(name) and (str(path) == saved.directory or any(map(path.is_relative_to, saves)))
