"""The point an attempt starts from. Pure; used by the planner when every slot is ready.

The newest step on the lineage for which the shards of every slot exist in its memory, in that of the next slot, or in S3, all
of one identity. After the model's numbers went wrong, the newest that is not suspect, or else the oldest there is.
Never silently step 0: when something was committed and nothing can be had, the job fails.
"""

import enum
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, ObservedCheckpoint, SkippedSamples
from ciuic_api.wire.lineage import Attempt, CheckpointId, Skip, filter_by_lineage, find_fork_steps, is_on_lineage
from ciuic_api.wire.messages import Report, RunState, StoreState, Tier


class Verdict(enum.StrEnum):
    START = enum.auto()
    WAIT = enum.auto()
    FAIL = enum.auto()


@dataclass(frozen=True, kw_only=True)
class Choice:
    """Exactly one of three: start (from `checkpoint`, or at 0 when it is None), wait, or give up."""

    verdict: Verdict
    reason: Reason
    message: str
    checkpoint: CheckpointId | None = None


def known_attempts(status: JobStatus, run: RunState | None) -> tuple[Attempt, ...]:
    """Links of the lineage from status and S3; status wins, as it is written first."""
    links = {link.attempt: link for link in (run.attempts if run else ())}
    for link in status.lineage:
        restored = CheckpointId(link.restored.step, link.restored.attempt) if link.restored else None
        skips = tuple(Skip(first=one.first, end=one.end, rate_factor=one.rate_factor) for one in link.skips)
        links[link.attempt] = Attempt(attempt=link.attempt, parent=link.parent, restored=restored, skips=skips)
    return tuple(links[number] for number in sorted(links))


def as_skipped(skip: Skip) -> SkippedSamples:
    """For the status, out of which `known_attempts` reads it back."""
    return SkippedSamples(first=skip.first, end=skip.end, rate_factor=skip.rate_factor)


def tier(checkpoint: CheckpointId, slot: int, reports: Mapping[int, Report], nodes: int) -> Tier:
    """Where a slot has its shards from: the nearest place that has them.

    A neighbour that this operator has not heard yet may have them. Told to look in S3 alone, where the checkpoint may never
    have been, the slot would give it up.
    """
    if slot in reports and checkpoint in reports[slot].local_checkpoints:
        return Tier.MEMORY
    keeper = reports.get((slot + 1) % nodes)
    return Tier.PEER if keeper is None or checkpoint in keeper.replica_checkpoints else Tier.S3


def quarantined(status: JobStatus) -> set[CheckpointId]:
    """What could not be restored, wherever it lies."""
    return {CheckpointId(bad.step, bad.attempt) for bad in status.quarantined}


def sound_copies(status: JobStatus, reports: Mapping[int, Report], nodes: int) -> set[CheckpointId]:
    """What could be restored from the pods' memory alone."""
    return in_memories(reports, nodes) - quarantined(status)


def in_memories(reports: Mapping[int, Report], nodes: int) -> set[CheckpointId]:
    """Checkpoints of which every slot has its shards in its own memory, or in that of the next slot."""
    everywhere = _within_reach(reports, nodes, 0)
    for slot in range(1, nodes):
        if not everywhere:
            break
        own = reports.get(slot)
        if own is None or not everywhere.issubset(own.local_checkpoints):  # nearly always it has them all
            everywhere &= _within_reach(reports, nodes, slot)
    return everywhere


def _within_reach(reports: Mapping[int, Report], nodes: int, slot: int) -> set[CheckpointId]:
    own, keeper = reports.get(slot), reports.get((slot + 1) % nodes)
    here = {*own.local_checkpoints} if own is not None else set()
    return here | {*keeper.replica_checkpoints} if keeper is not None else here


def choose(status: JobStatus, reports: dict[int, Report], nodes: int, has_store: bool) -> Choice:
    """`reports` holds one report for each slot 0..nodes-1, all quiesced at the attempt that is to start."""
    run = reports[0].run
    store = run.store if run is not None else None
    attempts = known_attempts(status, run)
    bad = quarantined(status)
    manifests = set(run.manifests) - bad if run is not None and has_store and store is StoreState.OK else set()
    everywhere = sound_copies(status, reports, nodes)
    usable = manifests | everywhere
    mine = filter_by_lineage(usable, status.parent, attempts) if status.parent is not None else []
    limit = status.rollback.to_step if status.rollback is not None else None
    sound = [checkpoint for checkpoint in mine if limit is None or checkpoint.step <= limit]
    newest = next(iter(sound), None)
    committed = status.last_committed

    if has_store and store is not StoreState.OK:
        needed = committed.step if committed is not None and _counts(committed, status, attempts) else 0
        if newest is not None and newest.step >= (needed if limit is None else min(needed, limit)):
            return _start(newest, _where(newest, reports, nodes), refused=())
        why = run.message if run is not None and run.message else "slot 0 has not reached it yet"
        reason = Reason.STORE_REFUSED if store is StoreState.REFUSED else Reason.WAITING_FOR_STORE
        return Choice(verdict=Verdict.WAIT, reason=reason, message=f"the checkpoint store is needed to go on: {why}")
    newest = newest or next(reversed(mine), None)
    refused = run.refused if run is not None else ()
    if newest is not None:
        skipped = limit is None and committed is not None and committed.step > newest.step
        remark = "a newer checkpoint had been committed and can not be used" if skipped else ""
        return _start(newest, _where(newest, reports, nodes), refused, remark)
    if (left := _given_up(manifests, status, attempts)) is not None:
        return _start(left, "S3", refused, "the job had gone back behind it, and nothing older is left")
    # Attempts are recorded in S3 with their first commit. That of a job which goes on may have been cut off in between;
    # its status says what was committed.
    older = run is not None and bool(run.attempts) and status.parent is None
    if committed is not None or older or (run is not None and (run.refused or bad & {*run.manifests})):
        what = _what_was(status, run)
        details = _why_none(status, run)
        message = (
            f"{what}, but none can be restored ({details}); bring them back and apply the job again,"
            " or choose another checkpoint.run to start at step 0"
        )
        return Choice(verdict=Verdict.FAIL, reason=Reason.CHECKPOINTS_LOST, message=message)
    if not has_store:
        again = " again" if status.parent is not None else ""
        message = f"the command is started{again}; what it goes on from is its own affair"
        return Choice(verdict=Verdict.START, reason=Reason.SCRIPT_STARTED, message=message)
    if status.parent is not None:
        message = "no checkpoint had got to S3 yet, and memory has none: the job starts at step 0 again"
        return Choice(verdict=Verdict.START, reason=Reason.NO_CHECKPOINT_YET, message=message)
    return Choice(verdict=Verdict.START, reason=Reason.FIRST_START, message="the run is new: ranks start at step 0")


def _counts(committed: ObservedCheckpoint, status: JobStatus, attempts: Sequence[Attempt]) -> bool:
    """The job may have gone back behind it."""
    checkpoint = CheckpointId(committed.step, committed.attempt)
    return status.parent is not None and is_on_lineage(checkpoint, status.parent, attempts)


def _given_up(
    manifests: Collection[CheckpointId], status: JobStatus, attempts: Sequence[Attempt]
) -> CheckpointId | None:
    """Where nothing is left of what the job went back to: the oldest after it, which is the least suspect."""
    line = find_fork_steps(status.parent, attempts) if status.parent is not None else {}
    return min((checkpoint for checkpoint in manifests if checkpoint.attempt in line), default=None)


def _what_was(status: JobStatus, run: RunState | None) -> str:
    if status.last_committed is not None:
        return f"checkpoint {status.last_committed.step}.a{status.last_committed.attempt} was committed"
    if run is not None and run.attempts and not run.refused:
        return f"attempt {run.attempts[-1].attempt} of this run wrote checkpoints"
    return "the run has checkpoints"


def _why_none(status: JobStatus, run: RunState | None) -> str:
    refused = list(run.refused) if run is not None else []
    broken = [f"{q.step}.a{q.attempt} can not be read" for q in reversed(status.quarantined)]
    if broken:
        broken.append(f"the last of them: {status.quarantined[-1].message}")
    return "; ".join([*broken, *refused]) or "the store has no usable one"


def _where(checkpoint: CheckpointId, reports: Mapping[int, Report], nodes: int) -> str:
    """In words; S3 has all shards, and each slot takes those that it has not nearer."""
    tiers = {slot: tier(checkpoint, slot, reports, nodes) for slot in range(nodes)}
    if Tier.S3 in tiers.values():
        return "S3"
    beside = [str(slot) for slot, one in tiers.items() if one == Tier.PEER]
    if not beside:
        return Tier.MEMORY
    slots = f"slot {beside[0]}" if len(beside) == 1 else f"slots {', '.join(beside[:8])}"
    return f"memory, that of {slots} from the neighbour's"


def _start(checkpoint: CheckpointId, where: str, refused: tuple[str, ...], remark: str = "") -> Choice:
    message = f"ranks start from step {checkpoint.step} (checkpoint {checkpoint}, from {where})"
    if refused:
        message += f"; passed over: {'; '.join(refused)}"
    elif remark:
        message += f"; {remark}"
    return Choice(verdict=Verdict.START, reason=Reason.RESTORING, message=message, checkpoint=checkpoint)
