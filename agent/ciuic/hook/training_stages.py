"""Recognizes the training loops that must not be resumed for the script, and the errors of those that were."""

from __future__ import annotations

import traceback
from collections.abc import Collection

TRIAL_SUFFIX = " (search trial)"
"""Ends the framework name of a trial's stage, so that no other stage is taken for it."""
_SEARCH_PACKAGES = (
    *("optuna.", "hyperopt.", "ray.tune.", "wandb.agents.", "sklearn.model_selection."),
    *("skopt.", "ax.", "nevergrad.", "flaml.", "smac.", "bayes_opt."),
)
MAX_CAUSES, SUMMARY_CHARACTERS, DETAIL_CHARACTERS = 4, 300, 600

IS_OFF = (
    "The job does not resume for the script, because of checkpoint.automaticResume or the warning ResumeAbandoned.",
    "Make the script load the checkpoint, unless it is meant to start again.",
)
IN_SEARCH = (
    "A hyperparameter search starts its trials and later trainings from the beginning, since they may get other values.",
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
LACKS_STATE = (
    "The script starts from the beginning, because its checkpoint lacks the optimizer or other training state.",
    "Save the whole training state.",
)


def is_called_by_search() -> bool:
    """Return whether a library for hyperparameter searches has called the current function."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(None))
    return any(module.startswith(_SEARCH_PACKAGES) for module in modules)


def describe_load_error(error: BaseException, loaders: Collection[str]) -> str:
    """Return the text of an error and its causes, or "" if `loaders` names functions and it has passed through none."""
    functions = {frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__)}
    if isinstance(error, (KeyboardInterrupt, SystemExit)) or (loaders and functions.isdisjoint(loaders)):
        return ""
    lines = [" ".join(f"{type(error).__name__}: {error}".split())[:SUMMARY_CHARACTERS]]
    cause: BaseException | None = error
    while cause is not None and len(lines) <= MAX_CAUSES:
        # Ray and PyTorch put the traceback of another process into the message, so the real error is at its end.
        lines.append(f"{type(cause).__name__}: {str(cause)[-DETAIL_CHARACTERS:]}")
        cause = cause.__cause__ or cause.__context__
    return "\n".join(lines)
