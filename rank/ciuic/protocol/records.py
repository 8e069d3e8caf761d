"""The parts of the protocol that also exist inside a user's process, where only the standard library is available.

msgspec encodes and validates these dataclasses like the structs that contain them. The field names of `CheckpointId`
and `Skip` are part of the checkpoint format.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable

from ciuic.protocol.lazy_dataclasses import dataclass, replace

STOPPED_EXIT_CODE = 75
"""A rank exits with this code after it receives SIGTERM and writes a final checkpoint."""
MAX_MESSAGE_CHARACTERS = 4000
MAX_SENTENCE_CHARACTERS = 500
MAX_ADAPTERS = 16
MAX_ADAPTER_NAME_CHARACTERS = 64


@dataclass(frozen=True, order=True)
class CheckpointId:
    """Identifies a checkpoint. IDs sort by step first, so within one lineage the greater ID is the newer checkpoint."""

    step: int
    """The training step at which the checkpoint was written."""
    attempt: int
    """The attempt that wrote the checkpoint."""

    def __post_init__(self) -> None:
        _require_int64(self.step, self.attempt)

    def __str__(self) -> str:
        return f"{self.step}.a{self.attempt}"

    @classmethod
    def parse(cls, text: str) -> CheckpointId | None:
        """Parse a checkpoint name such as `120.a3`. Return None if `text` has another form or a number is too large."""
        step, _, attempt = text.partition(".a")
        if not step.isdecimal() or not attempt.isdecimal():
            return None
        try:
            return cls(int(step), int(attempt))
        except ValueError:
            return None


class AutomaticResume(str, enum.Enum):
    ENABLED = "Enabled"
    EXACT_ONLY = "ExactOnly"
    DISABLED = "Disabled"


class StateVerdict(enum.IntEnum):
    """The result of comparing the training state after a restart with that at the save.

    The highest one of all ranks counts.
    """

    MATCH = 1
    UNKNOWN = 2
    SUSPECT = 3
    """The state is not the saved one, but the script may have replaced it on purpose."""
    MISMATCH = 4


@dataclass(frozen=True)
class Skip:
    """A range of samples on which training diverged. An attempt that restores an older checkpoint skips them."""

    start: int
    """The index of the first skipped sample."""
    end: int
    """The exclusive end of the range of skipped sample indices."""
    lr_factor: float = 1.0
    """The learning rate is multiplied by this factor from the restored step onward."""

    def __post_init__(self) -> None:
        _require_int64(self.start, self.end)


@dataclass(frozen=True)
class RestoreFailure:
    checkpoint: CheckpointId
    message: str
    is_local_copy: bool = False
    """True if only this pod's copy was corrupt. That copy has been discarded, and other copies may still be
    restored."""

    def __post_init__(self) -> None:
        _truncate(self, "message", MAX_MESSAGE_CHARACTERS)


@dataclass(frozen=True)
class Rollback:
    """The trainer's request to roll back, because training diverged and would do so again from the latest
    checkpoint."""

    message: str
    to_step: int | None = None
    """The last known good step. None means that no rollback can help and the job must fail."""
    skip: Skip | None = None

    def __post_init__(self) -> None:
        _require_int64(self.to_step or 0)
        _truncate(self, "message", MAX_MESSAGE_CHARACTERS)


@dataclass(frozen=True)
class Divergence:
    """The NaN and infinite values that a script's processes have seen. Steps are numbered like those of the ranks."""

    cause: str = ""
    """A sentence without the final period. It is empty while training is healthy."""
    step: int | None = None
    finite_step: int | None = None
    """The last step after which the weights were seen to be finite."""
    has_nan_weights: bool = False
    """Whether weights have become NaN, or are trained although they were NaN from the beginning."""
    is_fatal: bool = False
    """Whether the same model still trains with them after ten minutes, or the command's only model has ended with
    them."""
    would_be_fatal: bool = False
    """Whether the command's only model has them now, so that it would be fatal if the command ended."""

    def __post_init__(self) -> None:
        _require_int64(self.step or 0, self.finite_step or 0)
        _truncate(self, "cause", MAX_SENTENCE_CHARACTERS)


def merge_divergences(records: Iterable[Divergence | None]) -> Divergence | None:
    """Return the most serious finding. A NaN reaches all ranks within a step, so any rank's finite step counts."""
    known = [record for record in records if record is not None]
    if not known:
        return None
    worst = max(
        known, key=lambda record: (record.is_fatal, record.would_be_fatal, record.has_nan_weights, bool(record.cause))
    )
    finite_step = max((record.finite_step for record in known if record.finite_step is not None), default=None)
    step = min((record.step for record in known if record.step is not None), default=None)
    if finite_step is not None and step is not None:
        finite_step = max(0, min(finite_step, step - 1))
    return replace(worst, step=step, finite_step=finite_step)


@dataclass(frozen=True)
class Finding:
    """A setting of a script, or a missing function of its framework, that weakens the job's protection."""

    cause: str
    remedy: str = ""
    affects_resume: bool = False
    """Whether a resume is inexact because of it. Otherwise it is about saves."""

    def __post_init__(self) -> None:
        _truncate(self, "cause", MAX_SENTENCE_CHARACTERS)
        _truncate(self, "remedy", MAX_SENTENCE_CHARACTERS)


class AdapterState(str, enum.Enum):
    """The state of an adapter. If processes report different states, the first in this order applies."""

    FAILED = "Failed"
    UNSUPPORTED = "Unsupported"
    ACTIVE = "Active"
    DISABLED = "Disabled"
    UNKNOWN = "Unknown"


@dataclass(frozen=True)
class AdapterUse:
    """An adapter whose framework a process has imported, or that `hook.disabledAdapters` names."""

    name: str
    state: AdapterState
    message: str = ""

    def __post_init__(self) -> None:
        _truncate(self, "name", MAX_ADAPTER_NAME_CHARACTERS)
        _truncate(self, "message", MAX_SENTENCE_CHARACTERS)


def merge_adapter_uses(uses: Iterable[AdapterUse]) -> tuple[AdapterUse, ...]:
    """Return one entry for each adapter, those that need attention first."""
    merged: dict[str, AdapterUse] = {}
    for use in sorted(uses, key=lambda use: (list(AdapterState).index(use.state), use.name, use.message)):
        merged.setdefault(use.name, use)
    return tuple(merged.values())[:MAX_ADAPTERS]


def _truncate(record: object, field: str, max_characters: int) -> None:
    """Limit a text of a record, which cannot declare a limit without msgspec.

    The cut is between words, because the text is not redacted yet and a part of a secret would not be recognized.
    """
    text = getattr(record, field)
    if len(text) > max_characters:
        object.__setattr__(record, field, text[:max_characters].rpartition(" ")[0])


def _require_int64(*values: int) -> None:
    """Raise ValueError for an integer that the job status cannot store."""
    for value in values:
        if not -(2**63) <= value < 2**63:
            raise ValueError("expected a 64-bit integer")


class StopSave(str, enum.Enum):
    """The state of the save that precedes a stop."""

    POSSIBLE = "possible"
    """The ranks would save at their next step boundary."""
    SAVING = "saving"
    SAVED = "saved"
    IMPOSSIBLE = "impossible"


class ShellEffect(enum.IntEnum):
    """What the shell scripts above a process do with its failure, as far as their text shows."""

    PASSES_ON = 0
    ONLY_PIPE_HIDES = 1
    """They end with the process, but a pipe such as `| tee` replaces its exit code."""
    MAY_HIDE = 2
    """They handle the failure, or run further lines without `set -e`."""
