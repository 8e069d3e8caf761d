"""The models that say how an attempt was started, and whether it has continued from the restored checkpoint."""

import enum
from typing import Annotated

from ciuic.protocol.records import CheckpointId
from ciuic_api.schema import Schema, Truncated

from .problems import REMEDY_MAX

CAUSE_MAX = 768
HISTORY_CAUSE_MAX = 300
START_CAUSE_MAX = 200
COMMAND_MAX = 1024
MAX_QUARANTINED = 8


class StartKind(enum.StrEnum):
    WARM = "Warm"
    COLD = "Cold"


class Start(Schema):
    """How the ranks of an attempt were started after a restart."""

    attempt: int
    """The attempt that was started."""
    kind: StartKind
    """Warm if the ranks were forked from parents that had done their imports, and Cold if they started from the
    beginning."""
    cause: Annotated[str | None, Truncated(START_CAUSE_MAX)] = None
    """The reason for a cold start, or for the delay of a warm one."""


class ResumeOutcome(enum.StrEnum):
    PENDING = "Pending"
    VERIFIED = "Verified"
    LOADED = "Loaded"
    MISMATCH = "Mismatch"
    UNVERIFIED = "Unverified"
    FAILED = "Failed"


UNCOMPARED = "The script's variables were not compared."
CONTINUED = (ResumeOutcome.VERIFIED, ResumeOutcome.LOADED)
"""The outcomes with which training is known to have continued from the checkpoint's step."""


class ResumeResult(Schema):
    """Whether an attempt has continued from the checkpoint that was restored for it."""

    attempt: int
    """The attempt that resumed."""
    outcome: ResumeOutcome = ResumeOutcome.PENDING
    """Pending until training continues. Then Verified if the weights and the optimizer match the save, Mismatch if they
    are provably wrong, and Loaded if the checkpoint was loaded but they cannot be compared or its data differs. Failed
    if the script started at another step, and Unverified otherwise. Other state of a script is not compared."""
    cause: Annotated[str | None, Truncated(CAUSE_MAX)] = None
    """The observation that the outcome is based on. The failure history omits it for Verified and Loaded."""
    step: int | None = None
    """The step from which training continued. Absent if it was not observed."""
    is_data_compared: bool | None = None
    """For Verified, whether the first batch was also compared with the one that followed the save."""

    def describe_outcome(self) -> str:
        """Return the outcome for a view that omits the cause."""
        if self.outcome is not ResumeOutcome.VERIFIED:
            return self.outcome
        compared = "weights, optimizer and next batch" if self.is_data_compared else "weights and optimizer"
        return f"{self.outcome} ({compared} match)"


class ResumeStatus(ResumeResult):
    """Whether the latest attempt that resumed or restarted has continued from its checkpoint."""

    checkpoint: CheckpointId | None = None
    """The checkpoint that was restored. Absent if there was none."""
    is_automatic: bool | None = None
    """Whether that checkpoint is an automatic save, which is outside the script's directory."""
    base: CheckpointId | None = None
    """The script's own checkpoint that was restored to its directory together with an automatic save."""
    remedy: Annotated[str | None, Truncated(REMEDY_MAX)] = None
    """The action that makes the next resume work. If it is set, the job also has a warning."""
    continued_time: str | None = None
    """When a script first completed a step or a save in this attempt, in RFC 3339 format."""


class RestartPreview(Schema):
    """The command and the checkpoint that a restart of a custom script would use now. Absent until it has a
    checkpoint."""

    command: Annotated[str, Truncated(COMMAND_MAX)]
    """The command with `checkpoint.resumeArgs`. Long words are shortened, and only the checkpoint's variables are
    replaced."""
    path: Annotated[str | None, Truncated(COMMAND_MAX)] = None
    """The value of CIUIC_RESUME_FROM, which is the script's newest own checkpoint. Absent if an automatic save is
    loaded."""
    adapter: Annotated[str | None, Truncated(COMMAND_MAX)] = None
    """The framework whose adapter passes the checkpoint to it. Absent if the script must load the checkpoint itself."""
