"""Which checkpoints count. Used by the planner and by slot 0's agent, so that both judge alike.

A checkpoint is identified by (step, attempt) in every tier. The lineage is the chain of attempts that led to the
current one; what an ancestor wrote beyond the step at which its successor forked belongs to a dead branch.
"""

from collections.abc import Iterable, Sequence
from typing import Annotated, Self

import msgspec

Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
"""JSON integers have no size limit. Decoding rejects those that the job status cannot store."""


class CheckpointId(msgspec.Struct, frozen=True, order=True):
    """Order is by step first: of two checkpoints on one lineage the greater is the newer."""

    step: Int64
    attempt: Int64

    def __str__(self) -> str:
        return f"{self.step}.a{self.attempt}"

    @classmethod
    def parse(cls, text: str) -> Self | None:
        """Parse a checkpoint name such as `120.a3`. Return None if `text` has another form."""
        step, _, attempt = text.partition(".a")
        if not step.isdecimal() or not attempt.isdecimal():
            return None
        return cls(int(step), int(attempt))


class Skip(msgspec.Struct, frozen=True, kw_only=True):
    """Samples on which the model went wrong: whoever starts from an older checkpoint leaves them out."""

    first: Int64 = msgspec.field(name="start")
    end: Int64
    """Places in the order of the samples: [first, end)."""
    rate_factor: float = msgspec.field(default=1.0, name="lr_factor")
    """On the learning rate, from the restored step on."""


class Attempt(msgspec.Struct, frozen=True, kw_only=True):
    """One link of the lineage. `restored` is None for an attempt that started at step 0."""

    attempt: Int64
    parent: Int64 | None = None
    restored: CheckpointId | None = None
    skips: tuple[Skip, ...] = msgspec.field(default=(), name="skipped_samples")
    """What the attempt was told to leave out, and the checkpoint that it restored does not know."""


def find_fork_steps(tip: int, attempts: Iterable[Attempt]) -> dict[int, int | None]:
    """For each attempt on the lineage of `tip`, the highest step of its that counts; None means all of them.

    An attempt that started at step 0 ends the chain: nothing that came before it counts. An unknown parent ends it too.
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
    """What was left out since the checkpoint was made, each once: an attempt that starts from it is told again."""
    writer = restored.attempt if restored is not None else 0
    return tuple(dict.fromkeys(skip for link in attempts if link.attempt > writer for skip in link.skips))


def trace_lineage(tip: int, attempts: Sequence[Attempt]) -> list[Attempt]:
    """The known links that lead to `tip`, oldest first, itself included."""
    known = {link.attempt: link for link in attempts}
    return [known[number] for number in reversed(list(find_fork_steps(tip, attempts))) if number in known]


def is_on_lineage(checkpoint: CheckpointId, tip: int, attempts: Sequence[Attempt]) -> bool:
    limits = find_fork_steps(tip, attempts)
    if checkpoint.attempt not in limits:
        return False
    limit = limits[checkpoint.attempt]
    return limit is None or checkpoint.step <= limit


def filter_by_lineage(checkpoints: Iterable[CheckpointId], tip: int, attempts: Sequence[Attempt]) -> list[CheckpointId]:
    """Those that count, newest first."""
    limits = find_fork_steps(tip, attempts)
    eligible = []
    for checkpoint in checkpoints:
        limit = limits.get(checkpoint.attempt, -1)
        if limit is None or checkpoint.step <= limit:
            eligible.append(checkpoint)
    return sorted(eligible, reverse=True)
