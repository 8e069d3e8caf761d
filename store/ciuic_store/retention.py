"""The retention policy, as pure functions that select what to delete from the store.

See docs/design/tenants-and-upgrades.md. In all functions, `tip` is the attempt whose lineage is current and `attempts`
are the known links of that lineage.

A committed checkpoint is retained for one of these reasons. Only the first four let the store grow with time.

- It is pinned.
- It belongs to an earlier run, after which a new one has started under the same name.
- It is the first at or after a multiple of `keep.everySteps`.
- The user has not set `keep`, and the script's framework still has its save in the directory.
- It is among the newest `keep.last` readable ones on the lineage, or has the lowest evaluation loss.
- An attempt has restored it, and fewer than `keep.last` checkpoints have been committed on the lineage since.
- It is on an abandoned branch, and is recent or no later attempt has committed a checkpoint.

If the attempt records do not show whether a checkpoint is on the lineage, it is retained. A chunk is retained as long
as a committed checkpoint has it, or an upload may still refer to it.
"""

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt, filter_by_lineage, find_fork_steps
from ciuic_api.wire.messages import RetentionPolicy

MIN_RECENT_CHECKPOINTS = 2
"""At least this many are retained, so that a fallback exists if the newest checkpoint is damaged."""
MIN_ABANDONED_AGE = timedelta(hours=24)
"""A checkpoint on an abandoned branch is retained for this long after its commit, so that a user can pin or fork it."""
MAX_ATTEMPTS_WITH_RECORDS = 100
"""Diagnostics, updates of the mirror, claims and attempt records are retained for more attempts than a job's status
refers to."""


class Traits(NamedTuple):
    """The facts from a manifest that retention needs."""

    size_bytes: int = 0
    """The size without the chunks, which other checkpoints may share."""
    chunks: Mapping[str, int] = {}
    is_automatic: bool = False
    best: CheckpointId | None = None
    is_damaged: bool = False
    kept: Sequence[CheckpointId] = ()
    """See `ShardRecord.kept`."""


@dataclass(frozen=True, kw_only=True)
class Inventory:
    """The checkpoints of a run at one moment."""

    tip: int
    attempts: Sequence[Attempt]
    committed: Mapping[CheckpointId, Traits]
    run_start: int = 0
    """The first attempt of the current run."""
    uploaded: Set[CheckpointId] = frozenset()
    """The checkpoints that have at least one shard in the store."""
    protected: Set[CheckpointId] = frozenset()
    """The checkpoints that are pinned or in use."""
    old: Set[CheckpointId] = frozenset()
    """The committed checkpoints that are old enough to be deleted if they are on an abandoned branch."""
    superseded_before: CheckpointId | None = None
    """If set, the committing pod knows that it will not commit an older checkpoint that is not protected."""


class Cause(enum.StrEnum):
    EXPIRED = "Expired"
    ABANDONED = "Abandoned"
    INCOMPLETE = "Incomplete"
    """The checkpoint has shards but no manifest. An interrupted upload or deletion leaves these behind."""


def select_deletions(run: Inventory, keep: RetentionPolicy) -> dict[CheckpointId, Cause]:
    """Return the checkpoints that nothing retains, in the order in which they must be deleted."""
    tip = run.tip
    attempts = run.attempts
    on_lineage = filter_by_lineage(run.committed, tip, attempts)
    intact = [checkpoint for checkpoint in on_lineage if not run.committed[checkpoint].is_damaged]
    automatic_saves = {checkpoint for checkpoint in intact if run.committed[checkpoint].is_automatic}
    best = find_best(on_lineage, run.committed.__getitem__)
    expired = find_expired(intact, tip, attempts, keep, best, automatic_saves)
    oldest_recent = min(intact[: _count_recent(keep)], default=None)
    if oldest_recent is not None and len(intact) >= _count_recent(keep):
        expired += [item for item in on_lineage if run.committed[item].is_damaged and item < oldest_recent]

    last_writer = max((checkpoint.attempt for checkpoint in intact), default=0)
    abandoned = [item for item in find_abandoned(run.old, tip, attempts) if run.run_start <= item.attempt < last_writer]

    causes = dict.fromkeys(_find_incomplete(run, oldest_recent), Cause.INCOMPLETE)
    causes |= dict.fromkeys(sorted(expired), Cause.EXPIRED) | dict.fromkeys(abandoned, Cause.ABANDONED)
    unneeded = causes.keys() - run.protected - _find_restored(intact, attempts, keep)
    own_saves = [checkpoint for checkpoint in intact if checkpoint not in automatic_saves]
    if own_saves and keep.follows_script:
        unneeded -= set(run.committed[own_saves[0]].kept)
    return {checkpoint: cause for checkpoint, cause in causes.items() if checkpoint in unneeded}


def select_unused_chunks(run: Inventory, origins: Mapping[str, CheckpointId], released: Set[str]) -> list[str]:
    """Return the chunks that can be deleted.

    `origins` has the checkpoint for which each stored chunk was uploaded. `released` are the chunks of the checkpoints
    that have just been deleted. An upload reuses only the chunks of the script's newest own checkpoint, and later ones.
    """
    on_lineage = filter_by_lineage(run.committed, run.tip, run.attempts)
    newest = next((item for item in on_lineage if not run.committed[item].is_automatic), CheckpointId(0, 0))
    # Step 0 is the origin of the files that a job has mirrored before its first checkpoint.
    abandoned = {item for item in find_abandoned(set(origins.values()), run.tip, run.attempts) if item.step}
    used = {chunk for traits in run.committed.values() for chunk in traits.chunks}
    unused = []
    for chunk, origin in origins.items():
        is_outdated = (origin.attempt, origin.step) < (newest.attempt, newest.step) or origin in abandoned
        may_be_used = chunk in used or run.committed.get(origin, Traits()).is_damaged
        if origin.attempt >= run.run_start and not may_be_used and (is_outdated or chunk in released):
            unused.append(chunk)
    return unused


def _find_incomplete(run: Inventory, oldest_recent: CheckpointId | None) -> list[CheckpointId]:
    """Return the checkpoints that have shards and will never get a manifest, oldest first."""
    uncommitted = run.uploaded - run.committed.keys()
    incomplete = find_abandoned(uncommitted, run.tip, run.attempts)
    limit = max(filter(None, (oldest_recent, run.superseded_before)), default=None)
    if limit is not None:
        incomplete += [item for item in filter_by_lineage(uncommitted, run.tip, run.attempts) if item < limit]
    return sorted(incomplete)


def find_expired(
    committed: Iterable[CheckpointId],
    tip: int,
    attempts: Sequence[Attempt],
    keep: RetentionPolicy,
    best: CheckpointId | None = None,
    automatic_saves: Set[CheckpointId] = frozenset(),
) -> list[CheckpointId]:
    """Return the checkpoints on the lineage that `keep` no longer retains, oldest first.

    `automatic_saves` take no place from the script's own saves, so the one that they build on is retained. They expire
    once they are no longer among the newest.
    """
    on_lineage = filter_by_lineage(committed, tip, attempts)
    newest_first = [checkpoint for checkpoint in on_lineage if checkpoint not in automatic_saves]
    superseded = automatic_saves & set(on_lineage[MIN_RECENT_CHECKPOINTS:])
    older = {*newest_first[_count_recent(keep) :], *superseded}
    retained = {best, *_find_milestones(newest_first, keep.every_steps), *_find_restored(on_lineage, attempts, keep)}
    return sorted(checkpoint for checkpoint in older if checkpoint not in retained)


def find_best(
    newest_first: Sequence[CheckpointId], get_traits: Callable[[CheckpointId], Traits]
) -> CheckpointId | None:
    """Return the checkpoint with the lowest evaluation loss among the committed ones of a lineage.

    Each manifest names the best checkpoint up to its step. If that one is missing or damaged, an older manifest
    decides.
    """
    for checkpoint in newest_first:
        best = get_traits(checkpoint).best
        if best is not None and best in newest_first and not get_traits(best).is_damaged:
            return best
    return None


def find_abandoned(checkpoints: Iterable[CheckpointId], tip: int, attempts: Sequence[Attempt]) -> list[CheckpointId]:
    """Return the checkpoints that attempts before `tip` provably wrote on abandoned branches, oldest first."""
    first = _find_first_traceable(tip, attempts)
    candidates = {checkpoint for checkpoint in checkpoints if first <= checkpoint.attempt < tip}
    return sorted(candidates.difference(filter_by_lineage(candidates, tip, attempts)))


def find_stale_uploads(
    unfinished: Set[CheckpointId], committed: Set[CheckpointId], tip: int, attempts: Sequence[Attempt]
) -> set[CheckpointId]:
    """Return the checkpoints of earlier attempts whose unfinished multipart uploads can no longer be of use."""
    recent = filter_by_lineage(committed, tip, attempts)[:MIN_RECENT_CHECKPOINTS]
    superseded = {item for item in unfinished if len(recent) == MIN_RECENT_CHECKPOINTS and item < recent[-1]}
    stale = {*superseded, *(unfinished & committed), *find_abandoned(unfinished, tip, attempts)}
    return {checkpoint for checkpoint in stale if checkpoint.attempt < tip}


def find_unneeded_attempts(stored: Iterable[CheckpointId], tip: int, attempts: Sequence[Attempt]) -> list[int]:
    """Return the old attempts whose records are not needed to trace the lineage back to any stored checkpoint."""
    oldest_writer = min((checkpoint.attempt for checkpoint in stored), default=0)
    if oldest_writer < _find_first_traceable(tip, attempts):
        return []
    needed = {number for number in find_fork_steps(tip, attempts) if number >= oldest_writer}
    earlier = sorted(link.attempt for link in attempts if link.attempt < tip)
    return [number for number in earlier[:-MAX_ATTEMPTS_WITH_RECORDS] if number not in needed]


def _find_first_traceable(tip: int, attempts: Sequence[Attempt]) -> int:
    """Return the lowest attempt of which the records show whether it is an ancestor.

    A missing record hides older ones.
    """
    oldest = min(find_fork_steps(tip, attempts))
    is_root = any(link.attempt == oldest and link.restored is None for link in attempts)
    return 0 if is_root else oldest


def _find_restored(
    on_lineage: Sequence[CheckpointId], attempts: Sequence[Attempt], keep: RetentionPolicy
) -> set[CheckpointId]:
    """Return the restored checkpoints after whose restore fewer than `keep.last` were committed on the lineage."""
    writers = sorted((checkpoint.attempt for checkpoint in on_lineage), reverse=True)
    count = _count_recent(keep)
    last_released = writers[count - 1] if len(writers) >= count else 0
    return {link.restored for link in attempts if link.restored is not None and link.attempt > last_released}


def _count_recent(keep: RetentionPolicy) -> int:
    return max(keep.last, MIN_RECENT_CHECKPOINTS)


def _find_milestones(newest_first: Sequence[CheckpointId], every_steps: int) -> set[CheckpointId]:
    """Return the first checkpoint at or after each multiple of `every_steps`, as the exact step may have been
    skipped."""
    if not every_steps:
        return set()
    firsts = {checkpoint.step // every_steps: checkpoint for checkpoint in newest_first}
    return {checkpoint for multiple, checkpoint in firsts.items() if multiple > 0}
