"""Aggregates the agents' reports into the job status."""

from collections.abc import Iterable, Mapping, Set
from dataclasses import replace

from ciuic.protocol.named_values import is_valid_name
from ciuic.protocol.records import merge_adapter_uses
from ciuic_api.reasons import Reason
from ciuic_api.status.job import (
    MAX_STATUS_METRICS,
    TERMINAL,
    AdapterStatus,
    JobStatus,
    NamedMetric,
    ObservedCheckpoint,
    State,
    StoreUsage,
)
from ciuic_api.status.problems import Problem
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.wire.lineage import CheckpointId, filter_by_lineage, is_on_lineage
from ciuic_api.wire.messages import Metrics, Report, Tier
from ciuic_operator.diagnosis.faults import INFERRED_REASONS
from ciuic_operator.diagnosis.stragglers import detect_straggler
from ciuic_operator.model.messages import join_sentences
from ciuic_operator.model.phase_timeouts import (
    hash_timing_fields,
    shrink_step_duration,
    update_longest_pause,
    update_phase_durations,
)
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.plan_builders import Notice, set_warning
from ciuic_operator.model.status import (
    find_warning,
    replace_warning,
    set_observed_generation,
    timestamp,
    update_last_failure,
    update_status,
)
from ciuic_operator.model.world import RECONNECT_SECONDS, World, find_ray_leader, get_counting_origin
from ciuic_operator.planner.checkpoints.requests import update_saves
from ciuic_operator.planner.checkpoints.resume import assess_resume
from ciuic_operator.planner.checkpoints.selection import (
    find_automatic_saves,
    find_usable_snapshots,
    get_rejected_automatic_saves,
    merge_attempts,
)
from ciuic_operator.planner.checkpoints.snapshots import STALE_SECONDS, UploadHealth, find_terminating_agents
from ciuic_operator.planner.placement.flagged_nodes import refresh_exclusions
from ciuic_operator.planner.placement.node_exclusion import update_straggler_exclusions
from ciuic_operator.planner.recovery.hang import select_diagnostics_uri
from ciuic_operator.planner.recovery.manual_restart import accept_restart_request
from ciuic_operator.planner.reporting.restart_preview import preview_restart

MAX_METRIC_VALUE = 1e15


def aggregate_reports(world: World) -> JobStatus:
    """Return the job status updated with the steps, metrics, checkpoints and readiness that the agents report."""
    world = world.with_status(_update_resume(world))  # The step numbers depend on it.
    status, reports = refresh_exclusions(world), world.reports
    connected = sum(agent.connected for agent in world.slot_agents.values())
    ready = f"{connected}/{world.job.nodes}"
    status = set_observed_generation(update_status(status, ready=ready), world.job.generation)
    if not status.ranks_started and status.state is not State.FAILED:
        status = accept_restart_request(world.job, status)
    current_reports = world.attempt_reports
    if world.completed_step is not None:
        floor = 0 if _reveals_first_step(world) else status.highest_step
        status = update_status(status, highest_step=max(floor, world.completed_step))
    leader = find_ray_leader(current_reports) or reports.get(0)
    if leader is not None and leader in current_reports and leader.metrics is not None:
        script_steps = max((rank.total_steps for rank in leader.ranks), default=0)
        status = _update_metrics(status, leader, world.total_steps or script_steps or None)
    terminating = {slot: agent.report for slot, agent in find_terminating_agents(world).items()}
    status = _update_checkpoints(world, status, {**world.handoff_reports, **terminating, **reports})
    status = update_saves(world.with_status(status))
    status = update_status(status, on_restart=preview_restart(world.job, status, reports.get(0)))
    status = _update_phase_durations(world, status, current_reports)
    status = _update_diagnostics_uris(status, reports)
    status = _update_adapters(status, current_reports)
    status = update_status(
        status,
        slow_rank=detect_straggler(status.slow_rank, current_reports, world.now) if status.ranks_started else None,
    )
    status = update_straggler_exclusions(world, status)
    all_connected = connected == world.job.nodes
    if not all_connected and world.server_uptime_seconds < RECONNECT_SECONDS:
        return status  # Agents are still reconnecting after an operator restart.
    if not reports:
        return status  # Upload health is unknown.
    return _update_upload_warning(world, status, _assess_uploads(world, status, reports.values()))


def _reveals_first_step(world: World) -> bool:
    """Return whether a restarted script shows where it has really started, which may be before the expected step."""
    status = world.job.status
    if world.job.capabilities.has_managed_loop or status.goodput is None or not world.has_script_stepped:
        return False
    has_failed = status.resume is not None and status.resume.outcome is ResumeOutcome.FAILED
    return has_failed or 0 < status.goodput.attempt < status.attempt


def _update_adapters(status: JobStatus, reports: Iterable[Report]) -> JobStatus:
    uses = merge_adapter_uses({use for report in reports for use in report.adapters})
    if not uses:
        return status
    return update_status(status, adapters=tuple(AdapterStatus(**vars(use)) for use in uses))


def _update_resume(world: World) -> JobStatus:
    status = update_status(world.job.status, resume=assess_resume(world))
    leader = world.reports.get(0)
    use = leader.checkpoint_use if leader is not None and leader.attempt == status.attempt else None
    if use is None or not status.ranks_started:
        return status
    if not use.step_is_known:
        return update_status(status, counts_saves=True, step=None, approximate_step=None)
    newest = status.last_checkpoint
    is_silent = not world.has_script_stepped and all(rank.first_step is None for rank in world.ranks)
    if is_silent and newest is not None and newest.attempt == status.attempt:  # Only its checkpoints show progress.
        status = update_status(status, step=newest.step, approximate_step=True)
    return update_status(status, counts_saves=None)


def _assess_uploads(world: World, status: JobStatus, reports: Iterable[Report]) -> Notice | None:
    """Describe checkpoint uploads that are slow or failing."""
    stale = find_warning(status, Reason.CHECKPOINT_STALE)
    was_slow = stale is not None and UploadHealth.SLOW in stale.findings
    uploads = [report.upload for report in reports]
    failing = {
        slot: entry.upload for slot, entry in world.reports.items() if entry.upload.failing_seconds > STALE_SECONDS
    }
    if failing:
        slot = max(failing, key=lambda slot: failing[slot].failing_seconds)
        is_local = 2 * len(failing) <= len(uploads)
        scope = f" in {len(failing)} of {len(uploads)} pods" if is_local else ""
        upload = failing[slot]
        cause = f"Checkpoint uploads have been failing{scope} for {int(upload.failing_seconds)} s: {upload.message}"
        return Notice(join_sentences(cause), slot if is_local else None, findings=(UploadHealth.FAILING,))
    if world.job.capabilities.has_checkpoint_directory:  # Only the script knows its checkpoint interval.
        if any(upload.pending > 1 and (was_slow or upload.waiting_seconds > STALE_SECONDS) for upload in uploads):
            cause = "The script saves checkpoints faster than they are uploaded to the store."
            return Notice(cause, findings=(UploadHealth.SLOW,))
        return None
    checkpoint, committed = world.job.spec.checkpoint, status.last_committed
    steps_behind = (status.step or 0) - (committed.step if committed is not None else 0)
    # One late upload does not clear the warning. The store must have the newest checkpoint or be less than a minute behind.
    metrics = world.reports[0].metrics if 0 in world.reports else None
    steps_per_second = (metrics.steps_per_second if metrics is not None else None) or 0.0
    slow = was_slow and steps_behind >= STALE_SECONDS * steps_per_second
    if checkpoint is None or steps_behind < (1 if slow else 2) * checkpoint.every_steps:
        return None
    waiting = max([upload.waiting_seconds for upload in uploads], default=0.0)
    if waiting > STALE_SECONDS or slow:
        message = f"The newest stored checkpoint is {steps_behind} steps old, and no upload has finished for {int(waiting)} s."
        return Notice(message, findings=(UploadHealth.SLOW,))
    return None


def _update_upload_warning(world: World, status: JobStatus, notice: Notice | None) -> JobStatus:
    """Update CheckpointStale, which the rules read. Its text has counters, so it changes only if slow uploads start to fail."""
    stale = find_warning(status, Reason.CHECKPOINT_STALE)
    if (
        stale is not None
        and notice is not None
        and (UploadHealth.FAILING in stale.findings or stale.findings == notice.findings)
    ):
        return status
    return set_warning(world, status, Reason.CHECKPOINT_STALE, notice)


def _update_metrics(status: JobStatus, leader: Report, total: int | None) -> JobStatus:
    metrics = leader.metrics
    assert metrics is not None
    status = _update_measurements(status, metrics)
    if metrics.is_step_from_log:
        return status
    is_counted = any(rank.relative_step for rank in leader.ranks)
    step = metrics.step + get_counting_origin(status) if is_counted else metrics.step
    status = update_status(status, step=step, total_steps=total, skipped_steps=metrics.skipped_steps)
    status = update_status(status, approximate_step=is_counted or None)
    if (use := leader.checkpoint_use) is not None and use.stage > 1:
        status = update_status(status, stage=use.stage, stage_step=max(0, step - use.stage_offset))
    if total is not None and metrics.steps_per_second:
        status = update_status(status, eta_seconds=_to_bounded_int((total - step) / metrics.steps_per_second))
    return status


def _update_measurements(status: JobStatus, metrics: Metrics) -> JobStatus:
    """Keep the latest value of each metric, also if the current attempt has not reported it yet."""
    if metrics.loss is not None:
        status = update_status(status, loss=_format_loss(float(metrics.loss)))
    if metrics.eval_loss is not None:
        status = update_status(status, eval_loss=_format_loss(float(metrics.eval_loss)))
    if metrics.tokens_per_second is not None:
        status = update_status(status, tokens_per_second=_to_bounded_int(metrics.tokens_per_second))
    if metrics.values:
        named = {each.name: each.value for each in status.metrics}
        named |= {each.name: f"{float(each.value):.6g}" for each in metrics.values if is_valid_name(each.name)}
        shown = list(named.items())[:MAX_STATUS_METRICS]
        status = update_status(status, metrics=tuple(NamedMetric(name=name, value=value) for name, value in shown))
    return status


def clear_stale_metrics(plan: Plan) -> Plan:
    """Clear throughput and ETA while the job is not training, and the straggler once it is finished or suspended."""
    status = plan.status
    if status.state is State.RUNNING and plan.reason is not Reason.NO_PROGRESS:
        return plan
    slow = None if status.state in (*TERMINAL, State.SUSPENDED) else status.slow_rank
    return replace(plan, status=update_status(status, tokens_per_second=None, eta_seconds=None, slow_rank=slow))


def _format_loss(loss: float) -> str:
    return f"{loss:.4f}" if abs(loss) < 1e6 else f"{loss:.4g}"


def _to_bounded_int(number: float) -> int | None:
    """Convert a metric to an integer, or to None if it is out of range and would make the API server reject the status."""
    return int(number) if abs(number) < MAX_METRIC_VALUE else None


def _update_checkpoints(world: World, status: JobStatus, reports: dict[int, Report]) -> JobStatus:
    if status.attempt == 0:
        return status
    run = reports[0].run if 0 in reports else None
    tip = status.attempt if status.ranks_started else status.parent
    if tip is None:
        return status
    attempts = merge_attempts(status, run)
    committed = list(run.manifests) if run is not None else []
    # Slot 1 commits a checkpoint if it uploads the replicas of slot 0.
    uploads = (reports[slot].upload for slot in (0, 1) if slot in reports)
    committed += [upload.committed for upload in uploads if upload.committed is not None]
    best = next(iter(filter_by_lineage(set(committed) - get_rejected_automatic_saves(status), tip, attempts)), None)
    previous = status.last_committed
    is_abandoned = previous is not None and not is_on_lineage(
        CheckpointId(previous.step, previous.attempt), tip, attempts
    )
    if best is not None and (previous is None or best.step > previous.step or is_abandoned):
        status = update_status(status, last_committed=_make_checkpoint_record(best, Tier.STORE, world))
    if 0 in reports and (stored := reports[0].upload.stored) is not None:
        status = update_status(status, stored=StoreUsage(count=stored.count, size_bytes=stored.size_bytes))
    nodes = world.job.nodes
    lacks_pod = len(world.current_pods) < nodes or any(pod.node is None for pod in world.unreported_pods.values())
    if len(reports) == nodes or (lacks_pod and not world.reconnecting):
        snapshot = next(iter(filter_by_lineage(find_usable_snapshots(status, reports, nodes), tip, attempts)), None)
        tier = Tier.AUTOMATIC if snapshot in find_automatic_saves(reports) else world.job.local_tier
        status = update_status(status, last_checkpoint=_select_newest_checkpoint(world, status, snapshot, tier))
    return status


def _select_newest_checkpoint(
    world: World, status: JobStatus, snapshot: CheckpointId | None, tier: Tier
) -> ObservedCheckpoint | None:
    """Return the newer of the latest complete snapshot and the latest checkpoint committed to the store."""
    committed, previous = status.last_committed, status.last_checkpoint
    if snapshot is None and not world.job.has_store:
        return previous  # Only a new pod can tell whether the checkpoint has outlived the old one.
    if snapshot is None or (committed is not None and committed.step >= snapshot.step):
        return committed
    record = _make_checkpoint_record(snapshot, tier, world)
    return previous if previous is not None and previous.model_copy(update={"at": record.at}) == record else record


def _update_phase_durations(world: World, status: JobStatus, reports: list[Report]) -> JobStatus:
    spec = world.job.spec
    key = hash_timing_fields(spec)
    if status.phase_durations_hash != key:
        status = update_status(status, phase_durations=(), longest_pause_seconds=None, phase_durations_hash=key)
    pause_seconds = update_longest_pause(
        status.longest_pause_seconds, reports, has_phases=world.job.capabilities.has_managed_loop
    )
    durations = update_phase_durations(status.phase_durations, reports)
    if len(reports) == world.job.nodes:
        durations = shrink_step_duration(durations, reports, pause_seconds)
    return update_status(status, phase_durations=durations, longest_pause_seconds=pause_seconds)


def _update_diagnostics_uris(status: JobStatus, reports: Mapping[int, Report]) -> JobStatus:
    """Attach diagnostics URIs to the last failure and the NoProgress warning, ignoring those from earlier stalls."""
    failure, stalled, number = (
        status.last_failure,
        find_warning(status, Reason.NO_PROGRESS),
        status.diagnostics_request_id,
    )
    if failure is not None:
        numbers = {0, number} if failure.reason in (*INFERRED_REASONS, Reason.GPU_FAULT) else {0}
        if uri := _find_diagnostics_uri(reports, failure, failure.attempt, numbers):
            status = update_last_failure(status, diagnostics_uri=uri)
    if stalled is not None and (uri := _find_diagnostics_uri(reports, stalled, status.attempt, {number})):
        updated = stalled.model_copy(update={"diagnostics_uri": uri})
        status = replace_warning(status, Reason.NO_PROGRESS, updated)
    return status


def _find_diagnostics_uri(
    reports: Mapping[int, Report], subject: Problem, attempt: int, numbers: Set[int]
) -> str | None:
    """Find a diagnostics URI for a failure or stall. Only the suspect slot's URI can replace one that is already recorded."""
    bundles = {
        slot: report.diagnostics
        for slot, report in reports.items()
        if report.diagnostics is not None
        and report.diagnostics.attempt == attempt
        and report.diagnostics.request_id in numbers
        and (subject.diagnostics_uri is None or slot == subject.slot)
    }
    return select_diagnostics_uri(bundles, subject.slot)


def _make_checkpoint_record(checkpoint: CheckpointId, tier: Tier, world: World) -> ObservedCheckpoint:
    return ObservedCheckpoint(step=checkpoint.step, attempt=checkpoint.attempt, tier=tier, at=timestamp(world.now))
