"""Decides which checkpoints belong to a job's current training history.

A checkpoint is identified by (step, attempt). The lineage is the chain of attempts that led to the current one.
Checkpoints that an earlier attempt wrote after the step its successor restored are on an abandoned branch.
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Annotated

import msgspec

from ciuic.protocol.records import CheckpointId, Skip

from .limits import limit as limit_length

Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
"""JSON integers have no size limit. Decoding rejects those that the job status cannot store."""


RUN_ID_CHARACTERS = 16
MAX_SKIPS = 8
"""The job status keeps this many skipped ranges for each attempt."""


@dataclass(frozen=True, kw_only=True)
class Attempt:
    """An attempt's link in the lineage. It has this form in messages, in the job status and in the checkpoint store."""

    attempt: Int64
    """The number of the attempt."""
    parent: Int64 | None = None
    """The attempt whose training this one continues."""
    restored: CheckpointId | None = None
    """The checkpoint from which it resumed. Absent if it started at step 0."""
    skipped_samples: Annotated[tuple[Skip, ...], limit_length(MAX_SKIPS)] = field(
        default=(), metadata={"json_schema_extra": {"maxItems": MAX_SKIPS}}
    )
    """The sample ranges that the attempt must skip in addition to those recorded in its restored checkpoint."""
    run_id: Annotated[str, limit_length(RUN_ID_CHARACTERS)] | None = None
    """Identifies the training to experiment trackers. An attempt inherits it with a checkpoint, also from an earlier
    job."""


def derive_run_id(job_uid: str) -> str:
    """Return the ID of the training that a job starts itself."""
    return hashlib.sha256(job_uid.encode()).hexdigest()[:RUN_ID_CHARACTERS]


def select_run_id(job_uid: str, restored: CheckpointId | None, attempts: Iterable[Attempt]) -> str:
    """Return the run ID of the attempt that wrote the restored checkpoint, or else the job's own."""
    inherited = [link.run_id or "" for link in attempts if restored and link.attempt == restored.attempt]
    if inherited and inherited[0].isalnum():
        return inherited[0]
    return derive_run_id(job_uid)


def find_fork_steps(tip: int, attempts: Iterable[Attempt]) -> dict[int, int | None]:
    """Map attempt `tip` and each of its ancestors to its highest step that was not abandoned, or None for no limit.

    The search stops at an attempt that started at step 0 or has no record.
    """
    known = {a.attempt: a for a in attempts}
    limits: dict[int, int | None] = {}
    current: int | None = tip
    limit: int | None = None
    while current is not None and current not in limits:
        limits[current] = limit
        link = known.get(current)
        if link is None or link.restored is None:
            break
        limit = link.restored.step if limit is None else min(limit, link.restored.step)
        current = link.parent
    return limits


def collect_skips_since(restored: CheckpointId | None, attempts: Iterable[Attempt]) -> tuple[Skip, ...]:
    """Return the distinct sample ranges skipped since the checkpoint was written, which must be skipped again."""
    writer = restored.attempt if restored is not None else 0
    return tuple(dict.fromkeys(skip for link in attempts if link.attempt > writer for skip in link.skipped_samples))


def trace_lineage(tip: int, attempts: Sequence[Attempt]) -> list[Attempt]:
    """Return the known ancestors of attempt `tip` and the attempt itself, oldest first."""
    known = {link.attempt: link for link in attempts}
    return [known[number] for number in reversed(list(find_fork_steps(tip, attempts))) if number in known]


def is_on_lineage(checkpoint: CheckpointId, tip: int, attempts: Sequence[Attempt]) -> bool:
    limits = find_fork_steps(tip, attempts)
    if checkpoint.attempt not in limits:
        return False
    limit = limits[checkpoint.attempt]
    return limit is None or checkpoint.step <= limit


def filter_by_lineage(checkpoints: Iterable[CheckpointId], tip: int, attempts: Sequence[Attempt]) -> list[CheckpointId]:
    """Return the checkpoints in the training history of attempt `tip`, newest first, without abandoned branches."""
    limits = find_fork_steps(tip, attempts)
    eligible = []
    for checkpoint in checkpoints:
        limit = limits.get(checkpoint.attempt, -1)
        if limit is None or checkpoint.step <= limit:
            eligible.append(checkpoint)
    return sorted(eligible, reverse=True)
