"""Aggregates the agents' reports into the job status."""

from collections.abc import Iterable, Mapping, Set
from dataclasses import replace
from datetime import datetime

from ciuic_api.conditions import ConditionKind, UploadHealth
from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, Condition, Failure, JobStatus, ObservedCheckpoint, State
from ciuic_api.wire.lineage import CheckpointId, filter_by_lineage, is_on_lineage
from ciuic_api.wire.messages import Report, Tier
from ciuic_operator.core.model import RECONNECT_SECONDS, Plan, World
from ciuic_operator.core.phase_timeouts import learned, pace_key
from ciuic_operator.core.status import (
    changed,
    held,
    set_condition,
    set_observed_generation,
    timestamp,
    with_condition,
)
from ciuic_operator.diagnosis.faults import JUDGED
from ciuic_operator.diagnosis.stragglers import judged
from ciuic_operator.planner.checkpoints.flush import STALE_SECONDS, ending
from ciuic_operator.planner.checkpoints.selection import known_attempts, sound_copies
from ciuic_operator.planner.messages import join_sentences
from ciuic_operator.planner.placement.node_exclusion import with_avoided
from ciuic_operator.planner.recovery.hang import place_of

MOST = 1e15


def observed(world: World) -> JobStatus:
    """Return the job status updated with the steps, metrics, checkpoints and readiness that the agents report."""
    status, reports = with_avoided(world), world.reports
    connected = sum(agent.connected for agent in world.heard.values())
    ready = f"{connected}/{world.job.spec.nodes}"
    status = set_observed_generation(changed(status, ready=ready), world.job.generation)
    if not status.ranks_started:
        status = changed(
            status, handled_restart_request=world.job.restart_asked
        )  # The coming start satisfies the request.
    now_running = world.running
    if world.completed is not None:
        status = changed(status, highest_step=max(status.highest_step, world.completed))
    first = reports.get(0)
    if first is not None and first in now_running and first.metrics is not None:
        status = _with_metrics(status, first, world.job.spec.training.steps if world.job.spec.training else None)
    held = {slot: agent.report for slot, agent in ending(world).items()}
    status = _with_checkpoints(world, status, {**held, **reports})
    status = _with_paces(world, status, now_running)
    status = _with_evidence(status, reports)
    status = changed(
        status, slow_rank=judged(status.slow_rank, now_running, world.now) if status.ranks_started else None
    )
    everybody = connected == world.job.spec.nodes
    if not everybody and world.hub_started_seconds_ago < RECONNECT_SECONDS:
        return status  # Agents are still reconnecting after an operator restart.
    if reports:  # Without reports, upload health is unknown.
        status = _with_uploads(status, *_uploads(world, status, reports.values()), world.now)
    reason = "AgentsConnected" if everybody else "AgentsMissing"
    return with_condition(status, ConditionKind.PODS_READY, everybody, reason, "All agents are connected.", world.now)


def _uploads(world: World, status: JobStatus, reports: Iterable[Report]) -> tuple[UploadHealth, str]:
    """Classify checkpoint uploads as healthy, slow or failing, with a message for the CheckpointStale condition."""
    uploads = [report.upload for report in reports]
    failing = {slot: one.upload for slot, one in world.reports.items() if one.upload.failing_seconds > STALE_SECONDS}
    if failing:
        slot = max(failing, key=lambda slot: failing[slot].failing_seconds)
        scope = ""
        if 2 * len(failing) <= len(uploads):
            scope = f" in {len(failing)} of {len(uploads)} pods ({world.current[slot].place})"
        message = f"Uploads to S3 have been failing{scope} for {int(failing[slot].failing_seconds)} s: {failing[slot].message}"
        return UploadHealth.FAILING, join_sentences(message)
    checkpoint, committed = world.job.spec.checkpoint, status.last_committed
    behind = (status.step or 0) - (committed.step if committed is not None else 0)
    # One late upload does not clear the warning. S3 must have the newest checkpoint or be less than a minute behind.
    metrics = world.reports[0].metrics if 0 in world.reports else None
    pace = (metrics.steps_per_second if metrics is not None else None) or 0.0
    slow = behind >= STALE_SECONDS * pace and any(one.reason == UploadHealth.SLOW for one in status.conditions)
    if checkpoint is None or behind < (1 if slow else 2) * checkpoint.every_steps:
        return UploadHealth.HEALTHY, ""
    waiting = max([upload.waiting_seconds for upload in uploads], default=0.0)
    if waiting > STALE_SECONDS or slow:
        message = f"The newest checkpoint in S3 is {behind} steps old, and no upload has finished for {int(waiting)} s."
        return UploadHealth.SLOW, message
    return UploadHealth.HEALTHY, ""


def _with_uploads(status: JobStatus, reason: UploadHealth, message: str, now: datetime) -> JobStatus:
    """Update the CheckpointStale condition. If slow uploads start to fail, it gets the new reason and message."""
    stale = held(status, ConditionKind.CHECKPOINT_STALE)
    if stale is not None and stale.reason == UploadHealth.SLOW and reason == UploadHealth.FAILING:
        return set_condition(status, ConditionKind.CHECKPOINT_STALE, True, reason, message, now)
    return with_condition(status, ConditionKind.CHECKPOINT_STALE, reason != UploadHealth.HEALTHY, reason, message, now)


def _with_metrics(status: JobStatus, first: Report, total: int | None) -> JobStatus:
    metrics = first.metrics
    assert metrics is not None
    status = changed(status, step=metrics.step, total_steps=total, skipped_steps=metrics.skipped_steps)
    if metrics.loss is not None:
        status = changed(status, loss=_short(float(metrics.loss)))
    if metrics.eval_loss is not None:
        status = changed(status, eval_loss=_short(float(metrics.eval_loss)))
    if metrics.tokens_per_second is not None:
        status = changed(status, tokens_per_second=_whole(metrics.tokens_per_second))
    if total is not None and metrics.steps_per_second:
        status = changed(status, eta_seconds=_whole((total - metrics.step) / metrics.steps_per_second))
    return status


def speed_of_now(decided: Plan) -> Plan:
    """Clear throughput and ETA while the job is not training, and the straggler once it is finished or suspended."""
    status = decided.status
    if status.state is State.RUNNING and decided.reason is not Reason.STALLED:
        return decided
    slow = None if status.state in (*TERMINAL, State.SUSPENDED) else status.slow_rank
    return replace(decided, status=changed(status, tokens_per_second=None, eta_seconds=None, slow_rank=slow))


def _short(loss: float) -> str:
    return f"{loss:.4f}" if abs(loss) < 1e6 else f"{loss:.4g}"


def _whole(number: float) -> int | None:
    """Convert a metric to an integer, or to None if it is out of range and would make the API server reject the status."""
    return int(number) if abs(number) < MOST else None


def _with_checkpoints(world: World, status: JobStatus, reports: dict[int, Report]) -> JobStatus:
    if status.attempt == 0:
        return status
    run = reports[0].run if 0 in reports else None
    tip = status.attempt if status.ranks_started else status.parent
    if tip is None:
        return status
    attempts = known_attempts(status, run)
    committed = list(run.manifests) if run is not None else []
    if 0 in reports and reports[0].upload.committed is not None:
        committed.append(reports[0].upload.committed)
    best = next(iter(filter_by_lineage(committed, tip, attempts)), None)
    known = status.last_committed
    given_up = known is not None and not is_on_lineage(CheckpointId(known.step, known.attempt), tip, attempts)
    if best is not None and (known is None or best.step > known.step or given_up):
        status = changed(status, last_committed=_seen(best, Tier.S3, world))
    nodes = world.job.spec.nodes
    if len(reports) == nodes or (len(world.current) < nodes and not world.reconnecting):
        held = next(iter(filter_by_lineage(sound_copies(status, reports, nodes), tip, attempts)), None)
        status = changed(status, last_checkpoint=_newest(world, status, held))
    return status


def _newest(world: World, status: JobStatus, held: CheckpointId | None) -> ObservedCheckpoint | None:
    """Return the newer of the latest complete snapshot and the latest checkpoint committed to S3."""
    committed, known = status.last_committed, status.last_checkpoint
    if held is None or (committed is not None and committed.step >= held.step):
        return committed
    seen = _seen(held, Tier.MEMORY, world)
    return known if known is not None and known.model_copy(update={"at": seen.at}) == seen else seen


def _with_paces(world: World, status: JobStatus, reports: list[Report]) -> JobStatus:
    key = pace_key(world.job.spec)
    known = status.phase_durations if status.phase_durations_hash == key else ()
    return changed(status, phase_durations=learned(known, reports), phase_durations_hash=key)


def _with_evidence(status: JobStatus, reports: Mapping[int, Report]) -> JobStatus:
    """Attach diagnostics URIs to the last failure and the Stalled condition, ignoring those from earlier stalls."""
    failure, stalled, number = status.last_failure, held(status, ConditionKind.STALLED), status.diagnostics_request_id
    if failure is not None:
        numbers = {0, number} if failure.reason in (*JUDGED, Reason.GPU_FAULT) else {0}
        if place := _place_in(reports, failure, failure.attempt, numbers):
            status = changed(status, last_failure=failure.model_copy(update={"diagnostics_uri": place}))
    if stalled is not None and (place := _place_in(reports, stalled, status.attempt, {number})):
        found = stalled.model_copy(update={"diagnostics_uri": place})
        status = changed(status, conditions=tuple(found if one is stalled else one for one in status.conditions))
    return status


def _place_in(reports: Mapping[int, Report], of: Failure | Condition, attempt: int, numbers: Set[int]) -> str | None:
    """Find a diagnostics URI for a failure or stall. Only the suspect slot's URI can replace one that is already recorded."""
    kept = {
        slot: report.diagnostics
        for slot, report in reports.items()
        if report.diagnostics is not None
        and report.diagnostics.attempt == attempt
        and report.diagnostics.request_id in numbers
        and (of.diagnostics_uri is None or slot == of.slot)
    }
    return place_of(kept, of.slot)


def _seen(checkpoint: CheckpointId, tier: Tier, world: World) -> ObservedCheckpoint:
    return ObservedCheckpoint(step=checkpoint.step, attempt=checkpoint.attempt, tier=tier, at=timestamp(world.now))
