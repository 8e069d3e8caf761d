"""Aggregates the agents' reports into the job status, before any rule runs.

Reports are kept only in memory. Whatever a later pass or a user needs from them, such as steps, metrics, checkpoints
and phase durations, is copied into the status here. A value that no pod reports at the moment usually stays as it was.
"""

import shlex
from collections.abc import Iterable, Mapping, Set
from dataclasses import replace

from ciuic.protocol.named_values import is_valid_name
from ciuic.protocol.records import AutomaticResume, CheckpointId, merge_adapter_uses
from ciuic.protocol.variables import DIRECTORY_ENV, build_resume_variables
from ciuic_api.reasons import Reason
from ciuic_api.spec.resume_args import build_resume_args
from ciuic_api.status.job import (
    MAX_STATUS_METRICS,
    TERMINAL,
    AdapterStatus,
    Figure,
    JobStatus,
    NamedMetric,
    ObservedCheckpoint,
    State,
    StoreUsage,
)
from ciuic_api.status.problems import Problem
from ciuic_api.status.resume import COMMAND_MAX, RestartPreview, ResumeOutcome
from ciuic_api.training.snapshot_layout import MAX_SAVE_INTERVAL_SECONDS
from ciuic_api.wire.lineage import filter_by_lineage, is_on_lineage
from ciuic_api.wire.messages import Metrics, Report, Tier
from ciuic_operator.model.phase_timeouts import (
    hash_timing_fields,
    shrink_step_duration,
    update_longest_pause,
    update_phase_durations,
)
from ciuic_operator.model.plan import Notice, Plan, set_warning
from ciuic_operator.model.revision import has_early_edit
from ciuic_operator.model.status import (
    find_warning,
    get_lineage_tip,
    join_sentences,
    replace_warning,
    set_observed_generation,
    timestamp,
    update_last_failure,
    update_status,
)
from ciuic_operator.model.world import RECONNECT_SECONDS, Job, World, find_ray_leader, get_counting_origin, get_run
from ciuic_operator.planner.checkpoints.requests import update_saves
from ciuic_operator.planner.checkpoints.resume import assess_resume
from ciuic_operator.planner.checkpoints.saved_progress import record_training
from ciuic_operator.planner.checkpoints.selection import (
    find_automatic_saves,
    find_usable_snapshots,
    get_rejected_automatic_saves,
    merge_attempts,
)
from ciuic_operator.planner.checkpoints.snapshots import STALE_SECONDS, UploadHealth
from ciuic_operator.planner.placement.flagged_nodes import refresh_exclusions
from ciuic_operator.planner.placement.node_exclusion import update_straggler_exclusions
from ciuic_operator.planner.recovery.hang import select_diagnostics_uri
from ciuic_operator.planner.recovery.manual_restart import accept_restart_request
from ciuic_operator.watchdog.faults import INFERRED_REASONS
from ciuic_operator.watchdog.stragglers import detect_straggler

MAX_METRIC_VALUE = 1e15
WORD_MAX = 256


def aggregate_reports(world: World) -> JobStatus:
    """Return the job status updated with the steps, metrics, checkpoints and readiness that the agents report.

    This is the first step of every pass, so that all rules see the same facts. Nothing is persisted yet.
    """
    world = world.with_status(_update_resume(world))  # The step numbers depend on it.
    status = refresh_exclusions(world)
    reports = world.reports
    connected = sum(agent.connected for agent in world.slot_agents.values())
    status = set_observed_generation(update_status(status, ready_pods=connected), world.job.generation)
    status = update_status(status, has_early_edit=has_early_edit(world.job))
    if not status.ranks_started and status.state is not State.FAILED:
        status = accept_restart_request(world.job, status)
    status = _update_steps(world, status)
    status = _update_logged_figures(world, status)
    status = _update_checkpoints(world, status)
    status = _add_script_steps(world, status)
    status = _update_outputs(world, status)
    status = record_training(world, status)
    status = update_saves(world.with_status(status))
    status = update_status(status, on_restart=_preview_restart(world.job, status, reports.get(0)))
    status = _update_phase_durations(world, status)
    status = _update_diagnostics_uris(status, reports)
    status = _update_adapters(status, world.attempt_reports)
    status = _update_straggler(world, status)
    is_reconnecting = connected < world.job.nodes and world.server_uptime_seconds < RECONNECT_SECONDS
    if is_reconnecting or not reports:
        return status  # Upload health is unknown.
    return _update_upload_warning(world, status)


def _update_steps(world: World, status: JobStatus) -> JobStatus:
    """Record the highest step, and the metrics of the pod that reports them."""
    if world.completed_step is not None:
        floor = 0 if _reveals_first_step(world) else status.highest_step
        status = update_status(status, highest_step=max(floor, world.completed_step))
    leader = find_ray_leader(world.attempt_reports) or world.get_leader_report(status.attempt)
    if leader is not None and leader.settings:
        status = update_status(status, settings=leader.settings)
    if leader is None or leader.metrics is None or not status.ranks_started:
        return status
    status = _update_measurements(status, leader.metrics)
    if leader.metrics.is_step_from_log:
        return status

    step = leader.metrics.step
    steps_per_second = leader.metrics.steps_per_second
    is_counted = any(rank.relative_step for rank in leader.ranks)
    if is_counted:
        step += get_counting_origin(status)
    total = world.total_steps or max((rank.total_steps for rank in leader.ranks), default=0) or None
    status = update_status(
        status,
        step=step,
        total_steps=total,
        approximate_step=is_counted or None,
        skipped_steps=leader.metrics.skipped_steps,
    )
    if leader.ranks and (first := leader.ranks[0]).epoch_steps:
        status = update_status(status, records_per_epoch=first.epoch_records or None, steps_per_epoch=first.epoch_steps)
    if (use := leader.checkpoint_use) is not None and use.stage > 1:
        status = update_status(status, stage=use.stage, stage_step=max(0, step - use.stage_offset))
    if total is not None and steps_per_second:
        status = update_status(status, eta_seconds=_to_bounded_int((total - step) / steps_per_second))
    return status


def _update_logged_figures(world: World, status: JobStatus) -> JobStatus:
    """Show the step and the loss of the log where nothing else reports them, and record which of them that is."""
    first = world.get_leader_report(status.attempt)
    if first is None or not status.ranks_started:
        return status
    metrics = (find_ray_leader(world.attempt_reports) or first).metrics
    lines = first.logged_losses
    from_log = set(status.from_log)
    named = [each.step for each in (*lines, metrics) if each is not None and each.is_step_named]
    if metrics is not None and not metrics.is_step_from_log:
        from_log.discard(Figure.STEP)
    elif named and not world.has_attempt_stepped:
        from_log.add(Figure.STEP)
        status = update_status(status, step=named[-1], approximate_step=None)
    if metrics is not None and metrics.loss is not None:
        from_log.discard(Figure.LOSS)
        if metrics.is_step_from_log:
            from_log.add(Figure.LOSS)
    elif lines:
        from_log.add(Figure.LOSS)
        status = update_status(status, loss=_format_loss(float(lines[-1].loss)))
    return update_status(status, from_log=tuple(figure for figure in Figure if figure in from_log))


def _update_straggler(world: World, status: JobStatus) -> JobStatus:
    straggler = None
    if status.ranks_started:
        straggler = detect_straggler(status.slow_rank, world.attempt_reports, world.now)
    return update_straggler_exclusions(world, update_status(status, slow_rank=straggler))


def _reveals_first_step(world: World) -> bool:
    """Return whether a restarted script shows where it has really started, which may be before the expected step."""
    status = world.job.status
    if world.job.capabilities.has_managed_loop or status.goodput is None or not world.has_attempt_stepped:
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
    leader = world.get_leader_report(status.attempt)
    if leader is None or leader.checkpoint_use is None or not status.ranks_started:
        return status
    if leader.checkpoint_use.directory:
        status = update_status(status, discovered_directory=leader.checkpoint_use.directory)
    if not leader.checkpoint_use.step_is_known:
        if world.has_attempt_stepped:  # A file was mirrored before the training began.
            return update_status(status, counts_saves=True)
        return update_status(status, counts_saves=True, step=None, approximate_step=None)
    newest = status.last_checkpoint
    is_silent = not world.has_attempt_stepped and all(rank.first_step is None for rank in world.ranks)
    if is_silent and newest is not None and newest.attempt == status.attempt:  # Only its checkpoints show progress.
        status = update_status(status, step=newest.trained_step, approximate_step=True)
    return update_status(status, counts_saves=None)


def _update_upload_warning(world: World, status: JobStatus) -> JobStatus:
    """Update CheckpointStale, which the rules read.

    Its text has counters, so it changes only if slow uploads start to fail.
    """
    stale = find_warning(status, Reason.CHECKPOINT_STALE)
    findings = stale.findings if stale is not None else ()
    notice = _check_failing_uploads(world) or _check_slow_uploads(world, status, was_slow=UploadHealth.SLOW in findings)
    if notice is not None and (UploadHealth.FAILING in findings or findings == notice.findings):
        return status
    return set_warning(world, status, Reason.CHECKPOINT_STALE, notice)


def _check_failing_uploads(world: World) -> Notice | None:
    """Describe the longest upload failure. Its pod is named only if at least half of the pods can upload."""
    reports = world.reports
    failing = {slot: report.upload for slot, report in reports.items() if report.upload.failing_seconds > STALE_SECONDS}
    if not failing:
        return None
    slot = max(failing, key=lambda slot: failing[slot].failing_seconds)
    detail = f"for {int(failing[slot].failing_seconds)} s: {failing[slot].message}"
    if 2 * len(failing) > len(reports):
        return Notice(
            join_sentences(f"Checkpoint uploads have been failing {detail}"), findings=(UploadHealth.FAILING,)
        )
    cause = f"Checkpoint uploads have been failing in {len(failing)} of {len(reports)} pods {detail}"
    return Notice(join_sentences(cause), slot, findings=(UploadHealth.FAILING,))


def _check_slow_uploads(world: World, status: JobStatus, *, was_slow: bool) -> Notice | None:
    """Describe uploads that succeed, but do not keep up with the checkpoints."""
    uploads = [report.upload for report in world.reports.values()]
    if world.job.capabilities.has_checkpoint_directory:  # Only the script knows its checkpoint interval.
        if any(upload.pending > 1 and (was_slow or upload.waiting_seconds > STALE_SECONDS) for upload in uploads):
            cause = "The script saves checkpoints faster than they are uploaded to the store."
            return Notice(cause, findings=(UploadHealth.SLOW,))
        return None
    training = world.job.spec.training
    steps_behind = status.step or 0
    if status.last_committed is not None:
        steps_behind -= status.last_committed.step
    # One late upload does not clear the warning. The store must have the newest checkpoint or be less than a minute
    # behind.
    leader = world.reports.get(0)
    steps_per_second = 0.0
    if leader is not None and leader.metrics is not None:
        steps_per_second = leader.metrics.steps_per_second or 0.0
    is_still_slow = was_slow and steps_behind >= STALE_SECONDS * steps_per_second
    tolerated_intervals = 1 if is_still_slow else 2
    interval_steps = training.checkpoint_every_steps if training else None
    if interval_steps is None and (steps_per_second or was_slow):
        interval_steps = 1 + int(MAX_SAVE_INTERVAL_SECONDS * steps_per_second)
    if interval_steps is None or steps_behind < tolerated_intervals * interval_steps:
        return None
    waiting = max(upload.waiting_seconds for upload in uploads)
    if waiting > STALE_SECONDS or is_still_slow:
        message = (
            f"The newest stored checkpoint is {steps_behind} steps old, and no upload has finished for {int(waiting)}"
            " s."
        )
        return Notice(message, findings=(UploadHealth.SLOW,))
    return None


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
    status = update_status(status, tokens_per_second=None, eta_seconds=None)
    if status.state in (*TERMINAL, State.SUSPENDED):
        status = update_status(status, slow_rank=None)
    return replace(plan, status=status)


def _format_loss(loss: float) -> str:
    """Use four decimals, or four significant digits for a loss that is very small or very large."""
    return f"{loss:.4f}" if loss == 0 or 0.01 <= abs(loss) < 1e6 else f"{loss:.4g}"


def _to_bounded_int(number: float) -> int | None:
    """Convert a metric to an integer, or to None if it is out of range and would make the API server reject the
    status."""
    return int(number) if abs(number) < MAX_METRIC_VALUE else None


def _update_checkpoints(world: World, status: JobStatus) -> JobStatus:
    """Record the newest checkpoint in the store, and the newest one anywhere. Only those on the lineage count."""
    tip = get_lineage_tip(status)
    if status.attempt == 0 or tip is None:
        return status
    reports = {**world.handoff_reports, **world.terminating_reports, **world.reports}
    attempts = merge_attempts(status, get_run(reports))

    committed = filter_by_lineage(_find_commits(reports) - get_rejected_automatic_saves(status), tip, attempts)
    previous = status.last_committed
    if previous is not None and not is_on_lineage(CheckpointId(previous.step, previous.attempt), tip, attempts):
        previous = None  # A rollback has abandoned it.
    if committed and (previous is None or committed[0].step > previous.step):
        status = update_status(status, last_committed=_make_checkpoint_record(committed[0], Tier.STORE, world))
    if 0 in reports and (stored := reports[0].upload.stored) is not None:
        status = update_status(status, stored=StoreUsage(count=stored.count, size_bytes=stored.size_bytes))

    nodes = world.job.nodes
    lacks_pod = len(world.current_pods) < nodes or any(pod.node is None for pod in world.unreported_pods.values())
    if len(reports) == nodes or (lacks_pod and not world.reconnecting):
        snapshot = next(iter(filter_by_lineage(find_usable_snapshots(status, reports, nodes), tip, attempts)), None)
        tier = Tier.AUTOMATIC if snapshot in find_automatic_saves(reports) else world.job.local_tier
        status = update_status(status, last_checkpoint=_select_newest_checkpoint(world, status, snapshot, tier))
    return status


def _find_commits(reports: Mapping[int, Report]) -> set[CheckpointId]:
    """Return the checkpoints in the store: those of its last scan, and those that were committed since."""
    commits: set[CheckpointId] = set()
    if (run := get_run(reports)) is not None:
        commits.update(run.manifests)
    for slot in (0, 1):  # Slot 1 commits a checkpoint if it uploads the replicas of slot 0.
        if slot in reports and (committed := reports[slot].upload.committed) is not None:
            commits.add(committed)
    return commits


def _select_newest_checkpoint(
    world: World, status: JobStatus, snapshot: CheckpointId | None, tier: Tier
) -> ObservedCheckpoint | None:
    """Return the newer of the latest complete snapshot and the latest checkpoint committed to the store."""
    committed = status.last_committed
    previous = status.last_checkpoint
    if snapshot is None and not world.job.has_store:
        return previous  # Only a new pod can tell whether the checkpoint has outlived the old one.
    if snapshot is None or (committed is not None and committed.step >= snapshot.step):
        return committed
    record = _make_checkpoint_record(snapshot, tier, world)
    if previous is not None and previous.model_copy(update={"at": record.at, "script_step": None}) == record:
        return previous  # It keeps the time at which it was first seen.
    return record


def _add_script_steps(world: World, status: JobStatus) -> JobStatus:
    """Record the step that the script had reached in each checkpoint whose number is higher."""
    steps = {known.step: known.script_step for known in filter(None, [world.job.status.last_checkpoint])}
    for report in _list_last_reports(world):
        steps |= report.script_steps

    def add_step(record: ObservedCheckpoint | None) -> ObservedCheckpoint | None:
        if record is None or (step := steps.get(record.step)) is None:
            return record
        return record.model_copy(update={"script_step": step})

    return update_status(
        status, last_checkpoint=add_step(status.last_checkpoint), last_committed=add_step(status.last_committed)
    )


def _update_outputs(world: World, status: JobStatus) -> JobStatus:
    """Record whether a command has left any file. Those of an earlier attempt stay in the store."""
    uses = [report.checkpoint_use for report in _list_last_reports(world) if report.checkpoint_use is not None]
    if status.has_outputs or any(use.has_outputs for use in uses):
        return update_status(status, has_outputs=True)
    if len(uses) == world.job.nodes and all(use.has_no_outputs for use in uses) and status.last_checkpoint is None:
        return update_status(status, has_outputs=False)
    if any(not use.has_no_outputs for use in uses):
        return update_status(status, has_outputs=None)
    return status


def _list_last_reports(world: World) -> list[Report]:
    """Return the last report of the newest pod of each slot, even if that pod has ended."""
    pods = (pod for slot, pod in world.newest_pods.items() if slot in range(world.job.nodes))
    return [world.agents[pod.uid].report for pod in pods if pod.uid in world.agents]


def _update_phase_durations(world: World, status: JobStatus) -> JobStatus:
    reports = world.attempt_reports
    key = hash_timing_fields(world.job.spec)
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
    failure = status.last_failure
    number = status.diagnostics_request_id
    stalled = find_warning(status, Reason.NO_PROGRESS)
    if failure is not None:
        numbers = {0}  # An agent collects these by itself when a rank fails.
        if failure.reason in (*INFERRED_REASONS, Reason.GPU_FAULT):
            numbers.add(number)
        if uri := _find_diagnostics_uri(reports, failure, failure.attempt, numbers):
            status = update_last_failure(status, diagnostics_uri=uri)
    if stalled is not None and (uri := _find_diagnostics_uri(reports, stalled, status.attempt, {number})):
        updated = stalled.model_copy(update={"diagnostics_uri": uri})
        status = replace_warning(status, Reason.NO_PROGRESS, updated)
    return status


def _find_diagnostics_uri(
    reports: Mapping[int, Report], subject: Problem, attempt: int, numbers: Set[int]
) -> str | None:
    """Find a diagnostics URI for a failure or stall.

    Only the suspect slot's URI can replace one that is already recorded.
    """
    bundles = {}
    for slot, report in reports.items():
        bundle = report.diagnostics
        if bundle is None or bundle.attempt != attempt or bundle.request_id not in numbers:
            continue
        if subject.diagnostics_uri is None or slot == subject.slot:
            bundles[slot] = bundle
    return select_diagnostics_uri(bundles, subject.slot)


def _make_checkpoint_record(checkpoint: CheckpointId, tier: Tier, world: World) -> ObservedCheckpoint:
    return ObservedCheckpoint(step=checkpoint.step, attempt=checkpoint.attempt, tier=tier, at=timestamp(world.now))


# The preview of a restart


def _preview_restart(job: Job, status: JobStatus, leader: Report | None) -> RestartPreview | None:
    """Describe what a restart of a custom script would run and load, so that a mistake shows before the first
    failure."""
    settings = job.spec.checkpoint
    if settings is None or job.spec.command is None or status.last_checkpoint is None or status.state is State.COMPLETE:
        return None
    if leader is None or leader.checkpoint_use is None or leader.attempt != status.attempt or not status.ranks_started:
        return status.on_restart
    newest = leader.checkpoint_use.newest
    words = job.spec.full_command
    variables = build_resume_variables("", None)
    path = None
    adapter = None
    if newest is not None:
        variables = build_resume_variables(newest.path, newest.step)
        path = newest.path[:COMMAND_MAX] or None
        if newest.has_resume_args:
            words = (*words, *build_resume_args(job.spec))
        is_doubted = any(finding.affects_resume for finding in leader.checkpoint_use.findings)
        if settings.automatic_resume is not AutomaticResume.DISABLED and not is_doubted:
            adapter = newest.framework or None
    if CheckpointId(status.last_checkpoint.step, status.last_checkpoint.attempt) in leader.automatic_checkpoints:
        path = None
    variables[DIRECTORY_ENV] = settings.directory or ""
    shown = []
    for word in words:
        for name, value in variables.items():  # Other variables may hold secrets.
            word = word.replace(f"$({name})", value)
        shown.append(_shorten(word, WORD_MAX))
    return RestartPreview(command=_shorten(shlex.join(shown), COMMAND_MAX), path=path, adapter=adapter)


def _shorten(text: str, limit: int) -> str:
    """Leave out the middle, because the end of a command has the resume arguments."""
    if len(text) <= limit:
        return text
    half = (limit - 1) // 2
    return f"{text[:half]}…{text[-half:]}"
