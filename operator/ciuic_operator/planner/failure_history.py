"""Queries and retention for the failure history, which the crash-loop, rollback and node-exclusion limits all read."""

from collections.abc import Sequence

from ciuic_api.reasons import Reason
from ciuic_api.status.job import RECENT_FAILURES, Failure, JobStatus
from ciuic_api.wire.messages import Tier

ROLLBACKS_ALLOWED = 2
OLD_CAUSE_CHARACTERS = 300


def append_failure(history: Sequence[Failure], failure: Failure) -> tuple[Failure, ...]:
    """Add a failure. Older causes are shortened, because the whole status is written every few seconds."""
    older = [entry.model_copy(update={"cause": entry.cause[:OLD_CAUSE_CHARACTERS]}) for entry in history]
    return prune_history((*older, failure))


def prune_history(history: Sequence[Failure]) -> tuple[Failure, ...]:
    """Keep the newest entries of each class, so that frequent preemptions cannot push out what a limit counts."""
    indexes = range(len(history))
    keep = set(indexes[-RECENT_FAILURES:])
    keep.update([i for i in indexes if history[i].counts_toward_limit][-RECENT_FAILURES:])
    keep.update([i for i in indexes if history[i].reason == Reason.ROLLED_BACK][-ROLLBACKS_ALLOWED:])
    keep.update(_find_last_setback(history))
    return tuple(history[i] for i in sorted(keep))


def list_crash_loop_candidates(status: JobStatus) -> list[Failure]:
    """Return the failures that count toward crash-loop detection, oldest first.

    Counting starts over when the job is resumed, because the user may have fixed the cause. It also starts over when a
    disruption forces the job back to an older step, because it has to repeat steps before it can show progress.
    """
    start = max(_find_last_setback(status.failure_history), default=0)
    return [
        entry
        for entry in status.failure_history[start:]
        if entry.counts_toward_limit and entry.at >= (status.start_time or "")
    ]


def _find_last_setback(history: Sequence[Failure]) -> tuple[int, ...]:
    """Find the last disruption that restored an older step than the recovery before it, as the loss of a node can.

    Returns the indexes of both entries, or an empty tuple.
    """
    setback: tuple[int, ...] = ()
    previous_index = previous_step = 0
    for index, entry in enumerate(history):
        if entry.restored is None and entry.tier != Tier.NONE:
            continue  # The ranks were not started again after this failure.
        step = entry.restored.step if entry.restored is not None else 0
        if not entry.counts_toward_limit and step < previous_step:
            setback = (previous_index, index)
        previous_index, previous_step = index, step
    return setback
