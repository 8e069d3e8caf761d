"""Selects the checkpoint that a new attempt restores.

This is the newest checkpoint on the lineage whose shards are all available from local memory, a peer replica or the
store. A rollback uses the newest one at or before its target step, or the oldest one if there is none. If checkpoints
were committed but none can be restored, the job fails instead of silently starting from step 0.

A script's automatic save is selected like any other checkpoint. It comes with a base, which is the newest of the
script's own checkpoints before it. An unusable automatic save never fails the job.
"""

import enum
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.lineage import Attempt, filter_by_lineage, find_fork_steps, is_on_lineage
from ciuic_api.wire.messages import Report, RunState, StoreState, Tier
from ciuic_operator.model.status import join_sentences
from ciuic_operator.model.world import get_run


class StartDecision(enum.StrEnum):
    START = enum.auto()
    WAIT = enum.auto()
    FAIL = enum.auto()


@dataclass(frozen=True, kw_only=True)
class CheckpointSelection:
    """The result of checkpoint selection: start, wait or fail. A start without `checkpoint` begins at step 0."""

    verdict: StartDecision
    reason: Reason
    message: str
    checkpoint: CheckpointId | None = None
    is_automatic: bool = False
    base: CheckpointId | None = None


def merge_attempts(status: JobStatus, run: RunState | None) -> tuple[Attempt, ...]:
    """Merge the attempt records from the status and from the store.

    The status takes precedence because it is written first.
    """
    stored = run.attempts if run is not None else ()
    links = {link.attempt: link for link in (*stored, *status.lineage)}
    return tuple(links[number] for number in sorted(links))


def select_tier(checkpoint: CheckpointId, slot: int, reports: Mapping[int, Report], nodes: int) -> Tier:
    """Return the fastest source of a slot's checkpoint shards: local memory, a peer replica or the store.

    A peer that has not reconnected yet is assumed to have a replica. Otherwise the agent would search only the store,
    and would report a snapshot that was never uploaded as unrestorable.
    """
    if slot in reports and checkpoint in reports[slot].local_checkpoints:
        return Tier.MEMORY
    peer = reports.get((slot + 1) % nodes)
    if peer is None or checkpoint in peer.replica_checkpoints:
        return Tier.PEER
    return Tier.STORE


def find_automatic_saves(reports: Mapping[int, Report]) -> set[CheckpointId]:
    """Return the automatic saves in the pods and in the store, whether they are complete or not."""
    saves = {checkpoint for report in reports.values() for checkpoint in report.automatic_checkpoints}
    run = get_run(reports)
    if run is not None:
        saves.update(run.automatic_manifests)
    return saves


def get_rejected_automatic_saves(status: JobStatus) -> set[CheckpointId]:
    return {CheckpointId(entry.step, entry.attempt) for entry in status.quarantined if entry.is_automatic}


def get_quarantined(status: JobStatus) -> set[CheckpointId]:
    """Return the checkpoints that are quarantined because restoring them failed."""
    return {CheckpointId(entry.step, entry.attempt) for entry in status.quarantined}


def find_usable_snapshots(status: JobStatus, reports: Mapping[int, Report], nodes: int) -> set[CheckpointId]:
    """Return the snapshots that are complete in the pods' memory and are not quarantined."""
    return find_complete_snapshots(reports, nodes) - get_quarantined(status)


def find_complete_snapshots(reports: Mapping[int, Report], nodes: int) -> set[CheckpointId]:
    """Return the snapshots for which every slot's shards exist in local memory or as a peer replica."""
    # After a change of size, an agent reports its old snapshots until it has adopted the new attempt.
    reports = {slot: report for slot, report in reports.items() if report.nodes in (0, nodes)}
    snapshots = _find_slot_snapshots(reports, nodes, 0)
    for slot in range(1, nodes):
        if not snapshots:
            break
        report = reports.get(slot)
        # Usually all shards are local, so this is skipped.
        if report is None or not snapshots.issubset(report.local_checkpoints):
            snapshots &= _find_slot_snapshots(reports, nodes, slot)
    return snapshots


def _find_slot_snapshots(reports: Mapping[int, Report], nodes: int, slot: int) -> set[CheckpointId]:
    report = reports.get(slot)
    peer = reports.get((slot + 1) % nodes)
    snapshots: set[CheckpointId] = set()
    if report is not None:
        snapshots.update(report.local_checkpoints)
    if peer is not None:
        snapshots.update(peer.replica_checkpoints)
    return snapshots


def select_checkpoint(
    status: JobStatus, reports: dict[int, Report], nodes: int, has_store: bool, local_tier: Tier = Tier.MEMORY
) -> CheckpointSelection:
    """Select the checkpoint to restore, or decide that the job must wait for the store or fail.

    This is called once per attempt, just before its ranks start. `reports` must contain one report per slot, sent after
    the ranks of the previous attempt exited.
    """
    run = reports[0].run
    attempts = merge_attempts(status, run)
    is_store_readable = run is not None and run.store is StoreState.OK
    manifests: set[CheckpointId] = set()
    if run is not None and has_store and is_store_readable:
        manifests = set(run.manifests) - get_quarantined(status)
    candidates: list[CheckpointId] = []  # The newest comes first.
    if status.parent is not None:
        candidates = filter_by_lineage(
            manifests | find_usable_snapshots(status, reports, nodes), status.parent, attempts
        )
    max_step = math.inf if status.rollback is None else status.rollback.to_step
    eligible = [checkpoint for checkpoint in candidates if checkpoint.step <= max_step]

    def start_from(checkpoint: CheckpointId, note: str = "", source: str = "") -> CheckpointSelection:
        source = source or _describe_source(checkpoint, reports, nodes, local_tier)
        automatic_saves = find_automatic_saves(reports)
        if checkpoint not in automatic_saves:
            return _start_from(local_tier, checkpoint, source, note)
        base = next((item for item in candidates if item < checkpoint and item not in automatic_saves), None)
        return replace(_start_from(Tier.AUTOMATIC, checkpoint, source, note), is_automatic=True, base=base)

    if has_store and not is_store_readable:
        # Without the store, a snapshot is good enough only if the store is not known to have a newer checkpoint.
        if eligible and eligible[0].step >= min(get_committed_step(status, status.parent, attempts), max_step):
            return start_from(eligible[0])
        return _wait_for_store(run)

    note = ""
    if run is not None and run.refused:
        note = f"Skipped unusable checkpoints: {'; '.join(run.refused)}"
    if eligible:
        committed = status.last_committed
        if status.rollback is None and committed is not None and committed.step > eligible[0].step:
            note = note or "A newer checkpoint was committed but cannot be used."
        return start_from(eligible[0], note)
    if candidates:
        note = note or f"No checkpoint of step {max_step} or earlier remains, so this is the oldest one."
        return start_from(candidates[-1], note)
    abandoned = _find_abandoned_checkpoint(manifests, status, attempts)
    if abandoned is not None:
        note = note or "The job had rolled back past this checkpoint, but no older one remains."
        return start_from(abandoned, note, source="the store")
    return _decide_without_checkpoint(status, reports, has_store, local_tier)


def get_store_reason(run: RunState | None) -> Reason:
    """Return the reason of a job that cannot use its store."""
    if run is not None and run.store is StoreState.REFUSED:
        return Reason.STORE_REFUSED
    return Reason.WAITING_FOR_STORE


def _wait_for_store(run: RunState | None) -> CheckpointSelection:
    cause = "pod 0 has not connected to it yet"
    if run is not None and run.message:
        cause = run.message
    message = join_sentences(f"Training cannot resume until checkpoint storage is available: {cause}")
    return CheckpointSelection(verdict=StartDecision.WAIT, reason=get_store_reason(run), message=message)


def _decide_without_checkpoint(
    status: JobStatus, reports: Mapping[int, Report], has_store: bool, local_tier: Tier
) -> CheckpointSelection:
    """Start from the beginning, unless that would silently discard checkpoints that the run is known to have had."""
    run = reports[0].run
    if _has_had_checkpoints(status, reports):
        summary = _describe_lost_checkpoints(status, run)
        details = _describe_restore_errors(status, run)
        message = f"{summary}, but no checkpoint can be restored. Details: {details}."
        return CheckpointSelection(verdict=StartDecision.FAIL, reason=Reason.CHECKPOINTS_LOST, message=message)
    reason = Reason.STARTED
    if status.last_checkpoint is not None and not has_store:
        reason = Reason.CHECKPOINT_NOT_KEPT
        message = (
            f"Files of checkpoint {status.last_checkpoint.step} are missing from the checkpoint directory, and there is"
            " no store to restore them from. The script starts as its first attempt did."
        )
    elif not has_store and local_tier is not Tier.DIRECTORY:
        verb = "Restarting" if status.parent is not None else "Starting"
        message = f"{verb} the custom script. The operator does not manage its checkpoints."
    elif status.parent is not None:
        reason = Reason.NO_CHECKPOINT_YET
        message = "No checkpoint is available yet. Restarting from step 0."
        if local_tier is Tier.DIRECTORY:  # The script may save in a directory that the job does not watch.
            message = "No checkpoint is known. The script restarts from step 0, unless it finds a save by itself."
    else:
        message = "Starting a new run from step 0."
    return CheckpointSelection(verdict=StartDecision.START, reason=reason, message=message)


def _has_had_checkpoints(status: JobStatus, reports: Mapping[int, Report]) -> bool:
    run = reports[0].run
    if status.last_committed is not None:
        return True
    if run is None:
        return False
    # An attempt record in the store tells a new job that checkpoints existed. A restarting job relies on its status
    # instead, because it may have been interrupted between writing the record and committing the checkpoint.
    has_earlier_attempts = bool(run.attempts) and status.parent is None
    unusable = get_quarantined(status) - find_automatic_saves(reports)
    return has_earlier_attempts or bool(run.refused) or not unusable.isdisjoint(run.manifests)


def get_committed_step(status: JobStatus, tip: int | None, attempts: Sequence[Attempt]) -> int:
    """Return the step of the last committed checkpoint, or 0 if there is none on the lineage of attempt `tip`."""
    committed = status.last_committed
    if committed is None or tip is None:
        return 0
    if not is_on_lineage(CheckpointId(committed.step, committed.attempt), tip, attempts):
        return 0
    return committed.step


def _find_abandoned_checkpoint(
    manifests: Collection[CheckpointId], status: JobStatus, attempts: Sequence[Attempt]
) -> CheckpointId | None:
    """Return the oldest checkpoint that a rollback abandoned, as a last resort.

    It is the least likely to have diverged.
    """
    if status.parent is None:
        return None
    ancestors = find_fork_steps(status.parent, attempts)
    return min((checkpoint for checkpoint in manifests if checkpoint.attempt in ancestors), default=None)


def _describe_lost_checkpoints(status: JobStatus, run: RunState | None) -> str:
    if status.last_committed is not None:
        return f"Checkpoint {status.last_committed.step} was committed"
    if run is not None and run.attempts and not run.refused:
        return f"Attempt {run.attempts[-1].attempt} of this run wrote checkpoints"
    return "The run has checkpoints"


def _describe_restore_errors(status: JobStatus, run: RunState | None) -> str:
    errors = [
        f"checkpoint {entry.step} of attempt {entry.attempt} cannot be read" for entry in reversed(status.quarantined)
    ]
    if errors:
        errors.append(f"last error: {status.quarantined[-1].message}")
    if run is not None:
        errors += run.refused
    return "; ".join(errors) or "the store has no usable checkpoint"


def _describe_source(checkpoint: CheckpointId, reports: Mapping[int, Report], nodes: int, local_tier: Tier) -> str:
    """Describe where a checkpoint is restored from. The source is the store if any slot has to download its shards."""
    tiers = {slot: select_tier(checkpoint, slot, reports, nodes) for slot in range(nodes)}
    if Tier.STORE in tiers.values():
        return "the store"
    if checkpoint in find_automatic_saves(reports):
        place = "the pods"
    elif local_tier is Tier.DIRECTORY:
        place = "the checkpoint directory"
    else:
        place = "memory"
    peer_slots = [str(slot) for slot, source in tiers.items() if source == Tier.PEER]
    if not peer_slots:
        return place
    noun = "pod" if len(peer_slots) == 1 else "pods"
    return f"{place}, using peer replicas for {noun} {', '.join(peer_slots[:8])}"


def _start_from(local_tier: Tier, checkpoint: CheckpointId, source: str, note: str) -> CheckpointSelection:
    summary = f"Resuming from step {checkpoint.step} (from {source})."
    if local_tier is Tier.DIRECTORY:  # The script has yet to show that it resumes, and at which step.
        summary = f"Restoring checkpoint {checkpoint.step} from {source}."
    elif local_tier is Tier.AUTOMATIC:
        summary = f"Restoring the automatic save {checkpoint.step} from {source}."
    message = join_sentences(summary, note)
    return CheckpointSelection(
        verdict=StartDecision.START, reason=Reason.RESTORING, message=message, checkpoint=checkpoint
    )
