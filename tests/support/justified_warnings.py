"""The only warnings that the jobs of the differential suite and of the compatibility benchmark may have.

Any other warning fails the run, however briefly it was shown. Before you add an exception, check that the warning
states an observed fact on which the program's author should act. Otherwise, correct the warning.
"""

from collections.abc import Iterable, Mapping
from enum import Enum, auto
from fnmatch import fnmatch
from typing import Any, NamedTuple

from ciuic_api.reasons import WARNINGS, Reason

HOST_DISK = "on its node's disk"
"""Every job has a warning with this text if the host of the tests is short of disk space."""


class When(Enum):
    ALWAYS = auto()
    AFTER_FAULT = auto()
    UNTIL_RECOVERY = auto()
    """The run has a fault, and the finished job no longer has the warning."""


class Justified(NamedTuple):
    programs: str
    """A glob pattern for the names of the programs. Those of the benchmark begin with `compatibility/`."""
    reason: Reason
    text: str
    """A part of the message."""
    when: When = When.ALWAYS


def _justify_defect(programs: str, text: str, at_resume: Reason = Reason.RESUME_INEXACT) -> tuple[Justified, ...]:
    """A defect of a save is reported at once, and again when the job resumes from that save."""
    return (
        Justified(programs, Reason.CHECKPOINT_AT_RISK, text),
        Justified(programs, at_resume, text, When.AFTER_FAULT),
    )


def _justify_start_over(programs: str, text: str) -> list[Justified]:
    reasons = (Reason.CHECKPOINT_AT_RISK, Reason.RESUME_UNVERIFIED)
    return [Justified(programs, reason, text, When.AFTER_FAULT) for reason in reasons]


JUSTIFIED = (
    Justified("*", Reason.RESOURCE_PRESSURE, HOST_DISK),
    # The benchmark stops a rank on purpose.
    Justified("compatibility/*", Reason.NO_PROGRESS, "", When.UNTIL_RECOVERY),
    # The smoke test really trains with one worker, and from new weights after a restart.
    Justified("smoke_test_first", Reason.WORLD_SIZE_MISMATCH, "A stage trains with 1 worker"),
    Justified("smoke_test_first", Reason.RESUME_UNVERIFIED, "without being seen to read", When.UNTIL_RECOVERY),
    # The saves of these programs lack a part of the training state.
    *_justify_defect("trainer_only_model*", "save_only_model", Reason.RESUME_UNVERIFIED),
    Justified("trainer_encoder*", Reason.RESUME_ABANDONED, "", When.AFTER_FAULT),
    # These save at a position in the data to which their framework cannot return.
    *_justify_defect("lightning_within_epoch*", "Lightning cannot restore the position"),
    *_justify_defect("lightning_last_batch*", "Lightning skips the end of an epoch"),
    *_justify_defect("trainer_stream*", "An epoch ended earlier"),
    *_justify_defect("trainer_*_torch21", "only in the first epoch"),
    Justified("lightning_exact_only*", Reason.CHECKPOINT_AT_RISK, "Lightning cannot restore the position"),
    # These cannot be resumed safely, so a restart repeats their training.
    *_justify_start_over("trainer_*folds*", "A training stage starts from the beginning"),
    *_justify_start_over("trainer_search*", "A hyperparameter search starts its trials"),
    # The restart goes on with the next fold, so nothing loads the checkpoint.
    Justified("trainer_between_folds*", Reason.RESUME_UNVERIFIED, "in another stage", When.AFTER_FAULT),
    # Each start splits, shuffles or augments the data in another way.
    Justified("accelerate_shuffle*", Reason.RESUME_INEXACT, "The first batch", When.AFTER_FAULT),
    Justified("trainer_shuffle*", Reason.RESUME_INEXACT, "The first batch", When.AFTER_FAULT),
    Justified("trainer_augment*", Reason.RESUME_INEXACT, "The first batch", When.AFTER_FAULT),
    *_justify_start_over("trainer_split*", "other data"),
    *_justify_start_over("lightning_split*", "other data"),
)


class SeenWarning(NamedTuple):
    reason: str
    message: str
    is_final: bool = False


def list_own_warnings(status: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the warnings that a job has on any host. Use it in every test that expects no other warnings."""
    return [item for item in status.get("warnings", ()) if HOST_DISK not in item["cause"]]


def collect_warnings(events: Iterable[tuple[str, str]], status: Mapping[str, Any]) -> tuple[SeenWarning, ...]:
    """Return all warnings that a finished job has had. Each has an event, whereas polling would miss brief ones."""
    earlier = [SeenWarning(reason, message) for reason, message in events if reason in WARNINGS]
    final = [SeenWarning(item["reason"], item["cause"], is_final=True) for item in status.get("warnings", ())]
    return (*earlier, *final)


def list_unjustified(program: str, warnings: Iterable[SeenWarning], *, has_fault: bool) -> list[str]:
    exceptions = [entry for entry in JUSTIFIED if fnmatch(program, entry.programs)]
    unjustified = []
    for warning in warnings:
        applies = {
            When.ALWAYS: True,
            When.AFTER_FAULT: has_fault,
            When.UNTIL_RECOVERY: has_fault and not warning.is_final,
        }
        texts = [entry.text for entry in exceptions if entry.reason == warning.reason and applies[entry.when]]
        if not any(text in warning.message for text in texts):
            unjustified.append(f"unjustified warning: {warning.reason}: {warning.message}")
    return unjustified
