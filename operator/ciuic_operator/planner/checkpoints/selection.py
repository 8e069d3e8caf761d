"""Selects the checkpoint that a new attempt restores.

This is the newest checkpoint on the lineage whose shards are all available from local memory, a peer replica or the store. A
rollback uses the newest one at or before its target step, or the oldest one if there is none. If checkpoints were committed
but none can be restored, the job fails instead of silently starting from step 0.

A script's automatic save is selected like any other checkpoint. It comes with a base, which is the newest of the script's own
checkpoints before it. An unusable automatic save never fails the job.
"""

import enum
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, ObservedCheckpoint
from ciuic_api.wire.lineage import Attempt, CheckpointId, filter_by_lineage, find_fork_steps, is_on_lineage
from ciuic_api.wire.messages import Holder, Report, RunState, StoreState, Tier
from ciuic_operator.model.messages import join_sentences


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
    """Merge the attempt records from the status and from the store. The status takes precedence because it is written first."""
    links = {link.attempt: link for link in (*(run.attempts if run else ()), *status.lineage)}
    return tuple(links[number] for number in sorted(links))


def select_tier(checkpoint: CheckpointId, slot: int, reports: Mapping[int, Report], nodes: int) -> Tier:
    """Return the fastest source of a slot's checkpoint shards: local memory, a peer replica or the store.

    A peer that has not reconnected yet is assumed to have a replica. Otherwise the agent would search only the store, and would
    report a snapshot that was never uploaded as unrestorable.
    """
    if slot in reports and checkpoint in reports[slot].local_checkpoints:
        return Tier.MEMORY
    peer = reports.get((slot + 1) % nodes)
    return Tier.PEER if peer is None or checkpoint in peer.replica_checkpoints else Tier.STORE


def list_holders(checkpoint: CheckpointId, reports: Mapping[int, Report], nodes: int) -> tuple[Holder, ...]:
    """Return the place of each slot's part of an automatic save. Every pod may need files from every part."""
    holders = []
    for slot in range(nodes):
        tier = select_tier(checkpoint, slot, reports, nodes)
        if tier is Tier.STORE and slot not in reports:
            tier = Tier.MEMORY  # The pod has yet to reconnect.
        report = {Tier.MEMORY: reports.get(slot), Tier.PEER: reports.get((slot + 1) % nodes)}.get(tier)
        holders.append(Holder(tier=tier, listener=report.listener if report is not None else None))
    return tuple(holders)


def find_automatic_saves(reports: Mapping[int, Report]) -> set[CheckpointId]:
    """Return the automatic saves in the pods and in the store, whether they are complete or not."""
    run = reports[0].run if 0 in reports else None
    in_pods = {checkpoint for report in reports.values() for checkpoint in report.automatic_checkpoints}
    return in_pods.union(run.automatic_manifests if run is not None else ())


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
    report, peer = reports.get(slot), reports.get((slot + 1) % nodes)
    local = {*report.local_checkpoints} if report is not None else set()
    return local | {*peer.replica_checkpoints} if peer is not None else local


def select_checkpoint(
    status: JobStatus, reports: dict[int, Report], nodes: int, has_store: bool, local_tier: Tier = Tier.MEMORY
) -> CheckpointSelection:
    """Select the checkpoint to restore, or decide that the job must wait for the store or fail.

    `reports` must contain one report per slot, sent after the ranks of the previous attempt exited.
    """
    run = reports[0].run
    store = run.store if run is not None else None
    attempts = merge_attempts(status, run)
    unusable = get_quarantined(status)
    manifests = set(run.manifests) - unusable if run is not None and has_store and store is StoreState.OK else set()
    snapshots = find_usable_snapshots(status, reports, nodes)
    usable = manifests | snapshots
    candidates = filter_by_lineage(usable, status.parent, attempts) if status.parent is not None else []
    max_step = status.rollback.to_step if status.rollback is not None else None
    eligible = [checkpoint for checkpoint in candidates if max_step is None or checkpoint.step <= max_step]
    newest = next(iter(eligible), None)
    committed = status.last_committed
    automatic_saves = find_automatic_saves(reports)

    def start_from(
        checkpoint: CheckpointId, source: str, refused: tuple[str, ...], note: str = ""
    ) -> CheckpointSelection:
        if checkpoint not in automatic_saves:
            return _start_from(local_tier, checkpoint, source, refused, note)
        base = next((item for item in candidates if item < checkpoint and item not in automatic_saves), None)
        return replace(_start_from(Tier.AUTOMATIC, checkpoint, source, refused, note), is_automatic=True, base=base)

    if has_store and store is not StoreState.OK:
        required_step = committed.step if committed is not None and _is_on_lineage(committed, status, attempts) else 0
        if max_step is not None:
            required_step = min(required_step, max_step)
        if newest is not None and newest.step >= required_step:
            return start_from(newest, _describe_source(newest, reports, nodes, local_tier), refused=())
        cause = run.message if run is not None and run.message else "pod 0 has not connected to it yet"
        reason = Reason.STORE_REFUSED if store is StoreState.REFUSED else Reason.WAITING_FOR_STORE
        message = join_sentences(f"Training cannot resume until checkpoint storage is available: {cause}")
        return CheckpointSelection(verdict=StartDecision.WAIT, reason=reason, message=message)
    newest = newest or next(reversed(candidates), None)
    refused = run.refused if run is not None else ()
    if newest is not None:
        skipped = max_step is None and committed is not None and committed.step > newest.step
        note = "A newer checkpoint was committed but cannot be used." if skipped else ""
        if max_step is not None and newest.step > max_step:
            note = f"No checkpoint of step {max_step} or earlier remains, so this is the oldest one."
        return start_from(newest, _describe_source(newest, reports, nodes, local_tier), refused, note)
    if (abandoned := _find_abandoned_checkpoint(manifests, status, attempts)) is not None:
        return start_from(
            abandoned, "the store", refused, "The job had rolled back past this checkpoint, but no older one remains."
        )
    # An attempt record in the store tells a new job that checkpoints existed. A restarting job relies on its status instead,
    # because it may have been interrupted between writing the record and committing the checkpoint.
    has_earlier_attempts = run is not None and bool(run.attempts) and status.parent is None
    if (
        committed is not None
        or has_earlier_attempts
        or (run is not None and (run.refused or (unusable - automatic_saves) & {*run.manifests}))
    ):
        summary = _describe_lost_checkpoints(status, run)
        details = _describe_restore_errors(status, run)
        message = f"{summary}, but no checkpoint can be restored. Details: {details}."
        return CheckpointSelection(verdict=StartDecision.FAIL, reason=Reason.CHECKPOINTS_LOST, message=message)
    if (lost := status.last_checkpoint) is not None and not has_store:
        message = (
            f"Checkpoint {lost.step} is no longer in the checkpoint directory of every pod, and there is no"
            " checkpoint.path to restore it from. The script starts as its first attempt did."
        )
        return CheckpointSelection(verdict=StartDecision.START, reason=Reason.CHECKPOINT_NOT_KEPT, message=message)
    if not has_store and local_tier is not Tier.DIRECTORY:
        verb = "Restarting" if status.parent is not None else "Starting"
        message = f"{verb} the custom script. The operator does not manage its checkpoints."
        return CheckpointSelection(verdict=StartDecision.START, reason=Reason.STARTED, message=message)
    if status.parent is not None:
        message = "No checkpoint is available yet. Restarting from step 0."
        return CheckpointSelection(verdict=StartDecision.START, reason=Reason.NO_CHECKPOINT_YET, message=message)
    return CheckpointSelection(
        verdict=StartDecision.START, reason=Reason.STARTED, message="Starting a new run from step 0."
    )


def _is_on_lineage(committed: ObservedCheckpoint, status: JobStatus, attempts: Sequence[Attempt]) -> bool:
    """Return whether a committed checkpoint is still on the lineage, which a rollback may have changed."""
    checkpoint = CheckpointId(committed.step, committed.attempt)
    return status.parent is not None and is_on_lineage(checkpoint, status.parent, attempts)


def _find_abandoned_checkpoint(
    manifests: Collection[CheckpointId], status: JobStatus, attempts: Sequence[Attempt]
) -> CheckpointId | None:
    """Return the oldest checkpoint that a rollback abandoned, as a last resort. It is the least likely to have diverged."""
    ancestors = find_fork_steps(status.parent, attempts) if status.parent is not None else {}
    return min((checkpoint for checkpoint in manifests if checkpoint.attempt in ancestors), default=None)


def _describe_lost_checkpoints(status: JobStatus, run: RunState | None) -> str:
    if status.last_committed is not None:
        return f"Checkpoint {status.last_committed.step} was committed"
    if run is not None and run.attempts and not run.refused:
        return f"Attempt {run.attempts[-1].attempt} of this run wrote checkpoints"
    return "The run has checkpoints"


def _describe_restore_errors(status: JobStatus, run: RunState | None) -> str:
    refused = list(run.refused) if run is not None else []
    errors = [
        f"checkpoint {entry.step} of attempt {entry.attempt} cannot be read" for entry in reversed(status.quarantined)
    ]
    if errors:
        errors.append(f"last error: {status.quarantined[-1].message}")
    return "; ".join([*errors, *refused]) or "the store has no usable checkpoint"


def _describe_source(checkpoint: CheckpointId, reports: Mapping[int, Report], nodes: int, local_tier: Tier) -> str:
    """Describe where a checkpoint is restored from. The source is the store if any slot has to download its shards."""
    tiers = {slot: select_tier(checkpoint, slot, reports, nodes) for slot in range(nodes)}
    if Tier.STORE in tiers.values():
        return "the store"
    is_automatic = checkpoint in find_automatic_saves(reports)
    place = "the pods" if is_automatic else {Tier.DIRECTORY: "the checkpoint directory"}.get(local_tier, "memory")
    peer_slots = [str(slot) for slot, source in tiers.items() if source == Tier.PEER]
    if not peer_slots:
        return place
    pods = f"pod {peer_slots[0]}" if len(peer_slots) == 1 else f"pods {', '.join(peer_slots[:8])}"
    return f"{place}, using peer replicas for {pods}"


def _start_from(
    local_tier: Tier, checkpoint: CheckpointId, source: str, refused: tuple[str, ...], note: str = ""
) -> CheckpointSelection:
    if refused:
        note = f"Skipped unusable checkpoints: {'; '.join(refused)}"
    summary = f"Resuming from step {checkpoint.step} (from {source})."
    if local_tier is Tier.DIRECTORY:  # The script has yet to show that it resumes, and at which step.
        summary = f"Restoring checkpoint {checkpoint.step} from {source}."
    elif local_tier is Tier.AUTOMATIC:
        summary = f"Restoring the automatic save {checkpoint.step} from {source}."
    message = join_sentences(summary, note)
    return CheckpointSelection(
        verdict=StartDecision.START, reason=Reason.RESTORING, message=message, checkpoint=checkpoint
    )
