"""The models for the saves that a script makes on request and automatically."""

import enum
from typing import Annotated

from ciuic.protocol.records import CheckpointId
from ciuic_api.names import MAX_REQUEST_CHARACTERS
from ciuic_api.schema import Schema, Truncated

TEXT_MAX = 512


class SaveLimitation(Schema):
    """The reason why a kind of save is not made, or not at every step."""

    cause: Annotated[str, Truncated(TEXT_MAX)]
    """The setting or the condition that prevents the saves."""
    remedy: Annotated[str | None, Truncated(TEXT_MAX)] = None
    """The change that would allow them."""


class AutomaticSaveStatus(Schema):
    """The automatic saves between the script's own. Absent if they are turned off or no step has completed yet."""

    interval_seconds: int | None = None
    """The training time between two saves. Absent if none are made."""
    cost_milliseconds: int | None = None
    """The time for which each one pauses the training. Absent until the third one, because the first two are slower."""
    overhead_percent: str | None = None
    """The measured share of this attempt's training time that they have taken, such as `1.7`."""
    long_pauses: bool | None = None
    """True if training waits for an ordinary `torch.save`, and not only for a copy of the tensors. Short pauses need
    PyTorch 2.6 or later, and objects that do not call `torch.save` themselves."""
    limitation: SaveLimitation | None = None


class SaveStatus(Schema):
    """The saves that a `command` makes in addition to its own. Absent until its training loop has begun."""

    on_request: bool
    """Whether the script saves its last step before a drain, a suspension or an update, and on a user's request."""
    limitation: SaveLimitation | None = None
    automatic: AutomaticSaveStatus | None = None


class SaveOutcome(enum.StrEnum):
    PENDING = "Pending"
    SAVED = "Saved"
    FAILED = "Failed"


class SaveRequest(Schema):
    """The latest request from `kubectl deepseek checkpoints save`."""

    id: Annotated[str, Truncated(MAX_REQUEST_CHARACTERS)]
    """The value of the annotation ciuic.io/save-requested-at."""
    since: str
    """When the operator received the request, in RFC 3339 format."""
    attempt: int
    """The attempt that was asked to save."""
    outcome: SaveOutcome = SaveOutcome.PENDING
    """Saved means that the checkpoint is in the store, or in the checkpoint directory if the job has no store."""
    step: int | None = None
    """The step that is saved. Absent until the ranks have agreed on one."""
    snapshot: CheckpointId | None = None
    """The in-memory snapshot that is uploaded for the request, if the job takes snapshots."""
    limitation: SaveLimitation | None = None
