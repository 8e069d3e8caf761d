"""Tracks a job's goodput, its lost steps and the duration of each recovery stage."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime

from ciuic.protocol.phases import Phase
from ciuic_api.reasons import Reason
from ciuic_api.status.goodput import STAGES, Goodput, Stages
from ciuic_api.status.job import TERMINAL, Failure, JobStatus, State
from ciuic_api.status.resume import CONTINUED
from ciuic_api.wire.messages import LOADING_PHASES, AgentState, Report, Tier
from ciuic_operator.model import goodput
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import (
    follows_failure,
    get_restored_step,
    parse_time,
    update_last_failure,
    update_status,
)
from ciuic_operator.model.world import World, find_completed_step, get_counting_origin, to_job_step
from ciuic_operator.planner.checkpoints.selection import select_tier
from ciuic_operator.watchdog.faults import INFERRED_REASONS
from ciuic_operator.watchdog.hang_detection import LAUNCHED_STATES


def update_accounting(world: World, plan: Plan) -> Plan:
    """Add goodput and recovery times to a plan.

    A finished stage is persisted immediately to keep its duration accurate. So are the last steps of a terminating pod,
    because its report disappears with it.
    """
    before = world.job.status
    after = plan.status
    if before.state in TERMINAL:
        return plan
    after = _mark_false_positive(world, after)
    lost = _count_lost_steps(world, before, after)
    after = _update_recovery(world, after, lost)
    after = update_status(after, lost_steps=before.lost_steps + (lost or 0))
    after = _update_goodput(world, before, after)
    after = _count_approximate_loss(world, after)
    stage_finished = _get_newest_stages(after) != _get_newest_stages(plan.status) or _is_first_step(before, after)
    has_last_steps = after.highest_step > plan.status.highest_step
    return replace(plan, status=after, urgent=plan.urgent or stage_finished or has_last_steps)


# Recovery stages


def _count_lost_steps(world: World, before: JobStatus, after: JobStatus) -> int | None:
    """Return how many steps must be repeated if this plan starts ranks that resume exactly, otherwise None."""
    if before.ranks_started or not after.ranks_started or not world.job.capabilities.has_managed_loop:
        return None
    if before.goodput is None:
        return 0
    return goodput.count_lost_steps(before.goodput, get_restored_step(after))


def _mark_false_positive(world: World, after: JobStatus) -> JobStatus:
    """Mark the last restart as a false positive if the supposedly hung ranks completed another step.

    PodLost and GpuFault are exempt, because a delayed report may show a step that completed before the fault.
    """
    entry = after.last_failure
    if entry is None or entry.false_positive or entry.reason not in INFERRED_REASONS:
        return after
    if after.attempt != entry.attempt + 1:
        return after
    if entry.reason == Reason.LOG_RULE_TRIGGERED and entry.slot is not None:
        return after  # Ranks can keep making progress after logging a real error.
    reports = [report for report in world.reports.values() if report.attempt == entry.attempt]
    if len(reports) < world.job.nodes:
        return after
    completed_step = (find_completed_step(reports) or 0) + _find_origin(after, reports)
    if completed_step <= entry.step:
        return after
    counts = after.restarts.model_copy(update={"false_positive": after.restarts.false_positive + 1})
    return update_last_failure(update_status(after, restarts=counts), false_positive=True)


def _find_origin(status: JobStatus, reports: list[Report]) -> int:
    """Return the step at which the counted steps in the reports of an ended attempt began, or 0 if they are not
    counted."""
    link = next((link for link in status.lineage if link.attempt == reports[0].attempt), None)
    if link is None or not any(rank.relative_step for rank in reports[0].ranks):
        return 0
    return get_counting_origin(update_status(status, restored=link.restored))


def _update_recovery(world: World, after: JobStatus, lost: int | None) -> JobStatus:
    """Update the newest failure history entry with the recovery stages that have finished so far."""
    entry = after.last_failure
    if entry is None or entry.recovered or entry.stages is None or entry.failed_at is None:
        return after
    recorded = entry.stages
    failed_at = entry.failed_at
    if not follows_failure(after, entry):
        return after  # The job was not restarted, or it was suspended in between.
    # A script without a restored checkpoint may load its own, so its starting point is unknown.
    starts_from_checkpoint = after.restored is not None and after.ranks_started and not world.job.status.ranks_started
    if lost is not None or starts_from_checkpoint:
        after = update_last_failure(
            after, restored=after.restored, tier=_find_slowest_tier(world, after), lost_steps=lost
        )
    finished_count = _count_finished_stages(world, after)
    elapsed_milliseconds = goodput.milliseconds_since(failed_at, world.now)
    ended = list(STAGES[: finished_count + (after.state is State.FAILED)])  # A time limit ends the current stage.
    if "backoff" in ended and world.job.status.next_start_time is None:
        ended.remove("backoff")
    stages = _fill_stage_durations(recorded, ended, elapsed_milliseconds)
    seconds = elapsed_milliseconds // 1000 if finished_count == len(STAGES) else None
    return update_last_failure(after, stages=stages, recovered_seconds=seconds)


def _find_slowest_tier(world: World, after: JobStatus) -> Tier:
    if after.restored is None:
        return Tier.NONE
    nodes = world.job.nodes
    tiers = {select_tier(after.restored, slot, world.reports, nodes) for slot in range(nodes)}
    for tier in (Tier.STORE, Tier.PEER):
        if tier in tiers:
            return tier
    if after.resume is not None and after.resume.is_automatic:
        return Tier.AUTOMATIC
    return world.job.local_tier


def _count_finished_stages(world: World, after: JobStatus) -> int:
    """Return how many of the sequential recovery stages have finished."""
    reports = world.reports.values()
    is_training = after.state is State.RUNNING and not world.awaits_script_step
    if (is_training or after.state is State.COMPLETE) and after.ranks_started:
        return len(STAGES)
    if any(report.attempt != after.attempt or report.state is AgentState.KILLING for report in reports):
        return STAGES.index("kill")
    if not after.ranks_started:
        is_held_back = after.next_start_time is not None and world.now < parse_time(after.next_start_time)
        return STAGES.index("backoff" if is_held_back else "pods")
    if len(reports) < world.job.nodes or any(report.state not in LAUNCHED_STATES for report in reports):
        return STAGES.index("restore")
    if any(rank.phase in (*LOADING_PHASES, Phase.SCRIPT) for report in reports for rank in report.ranks):
        return STAGES.index("start")
    return STAGES.index("first_step")


def _fill_stage_durations(recorded: Stages, ended: Sequence[str], elapsed_milliseconds: int) -> Stages:
    """Set the durations of newly finished recovery stages in milliseconds. The first gets all the unassigned time."""
    times = {name: getattr(recorded, name) for name in STAGES}
    for name in ended:
        if times[name] is None:
            times[name] = max(0, elapsed_milliseconds - sum(time for time in times.values() if time is not None))
    return recorded.model_copy(update=times)


def _get_newest_stages(status: JobStatus) -> Stages | None:
    return status.failure_history[-1].stages if status.failure_history else None


# Goodput


def _is_first_step(before: JobStatus, after: JobStatus) -> bool:
    """Return whether this status update records the attempt's first step, after which time counts as productive."""
    if before.goodput is None or after.goodput is None:
        return False
    return before.goodput.attempt != after.goodput.attempt == after.attempt


def _update_goodput(world: World, before: JobStatus, after: JobStatus) -> JobStatus:
    """Record the steps, restores and suspensions of this pass, and compute the job's ETTR from the result."""
    record = before.goodput
    completed = world.completed_step or 0
    if record is None:
        if not after.ranks_started:
            return after
        record = goodput.start_accounting(world.now, max(get_restored_step(after), completed))
    failure = _find_new_failure(before, after)
    until = world.now
    if failure is not None and failure.failed_at:
        until = parse_time(failure.failed_at)
    capabilities = world.job.capabilities
    is_start_known = capabilities.has_managed_loop or record.attempt == before.attempt
    if not is_start_known and world.has_attempt_stepped:
        record, after = _record_script_resume(world, record, after)
        completed = max(completed, record.marks[-1].step - record.step_offset + 1)  # Some ranks may not show it yet.
        is_start_known = True
    if is_start_known:
        save_milliseconds = _get_save_milliseconds(world, before.attempt)
        if _has_stall_ended(before, after) and record.attempt == before.attempt:
            record = goodput.record_stall(record, until, save_milliseconds)
        record = goodput.record_step(record, before.attempt, completed + record.step_offset, until, save_milliseconds)
    record, after = _record_last_steps(world, record, after, until)
    if after.ranks_started and not before.ranks_started:
        record = goodput.record_resumption(record, world.now)
        if capabilities.has_managed_loop:
            record = goodput.record_restore(record, get_restored_step(after))
    if after.state is State.SUSPENDED:
        record = goodput.record_suspension(record, world.now)
    # A script may never report a step, and a job may complete before the time between two steps was measured.
    is_too_short = after.state is State.COMPLETE and not record.marks[-1].productive_milliseconds
    if is_too_short or (not capabilities.has_managed_loop and len(record.marks) == 1):
        return update_status(after, goodput=record, ettr=None, ettr_last_hour=None)
    at = record.marks[-1].elapsed_milliseconds
    if not _is_training(record, after):
        at = goodput.elapsed_milliseconds(record, world.now)
    return update_status(
        after,
        goodput=record,
        ettr=goodput.compute_ettr(record, at),
        ettr_last_hour=goodput.compute_ettr_last_hour(record, at),
    )


def _record_last_steps(world: World, record: Goodput, after: JobStatus, until: datetime) -> tuple[Goodput, JobStatus]:
    """Record the steps that only a terminating pod has reported, which `World.completed_step` leaves out.

    A healthy agent reports only every few seconds, and its last report may arrive after the attempt has ended.
    """
    is_next_started = after.ranks_started and after.attempt != record.attempt
    if len(world.active_pods) == len(world.pods) or is_next_started:
        return record, after
    reports = [agent.report for agent in world.agents.values() if agent.report.attempt == record.attempt]
    reported_step = find_completed_step(reports)
    if not reported_step:
        return record, after
    step = reported_step + _find_origin(after, reports)
    entry = after.last_failure
    if entry is not None and entry.attempt == record.attempt:
        if entry.reason in INFERRED_REASONS:
            return record, after  # A later step shows that the restart was a false positive.
        until = parse_time(entry.failed_at or entry.at)
        after = update_last_failure(after, step=max(entry.step, step))
    record = goodput.record_step(record, record.attempt, step + record.step_offset, until)
    return record, update_status(after, highest_step=max(after.highest_step, step))


def _has_stall_ended(before: JobStatus, after: JobStatus) -> bool:
    """Return whether this status update ends a stall without ending the attempt in a failure."""
    has_ended = before.diagnostics_request_time is not None and after.diagnostics_request_time is None
    return has_ended and after.attempt == before.attempt and after.state is not State.FAILED


def _get_save_milliseconds(world: World, attempt: int) -> int | None:
    """Return how long rank 0 has paused for saves. The other ranks wait for it, or it waits for them."""
    leader = world.get_leader_report(attempt)
    if leader is None or leader.metrics is None:
        return None
    return leader.metrics.save_milliseconds


def _record_script_resume(world: World, record: Goodput, after: JobStatus) -> tuple[Goodput, JobStatus]:
    """Discard the work that a custom script repeats. Only its first step shows where it has resumed."""
    if world.counts_steps and (origin := get_counting_origin(after)):
        return goodput.record_restore(record, origin).model_copy(update={"step_offset": 0}), after
    # This pass may have ended the attempt, so only the status before it still names the checkpoint.
    has_started_over = world.job.status.restored is None or (after.resume is not None and after.resume.step == 0)
    if world.counts_steps and not (has_started_over and world.job.capabilities.has_checkpoint_directory):
        # The script may have resumed at an unknown step, so only the downtime counts as lost.
        return record.model_copy(update={"step_offset": record.marks[-1].step}), after
    first_steps = [rank.first_step for rank in world.ranks if rank.first_step is not None]
    # Several steps may have passed before the first report. A rank that has none yet says nothing about the start.
    step = min(to_job_step(world.job.status, rank) for rank in world.ranks if rank.step) - 1
    step = max(step, (world.completed_step or 1) - 1)
    if after.restored is not None or world.counts_steps:
        step = min(step, get_counting_origin(after))
    step = max(first_steps, default=step)
    # A training that starts over in the place of another one gets the step numbers after that one's checkpoint.
    step = min([step, *(use.displaced_offset for use in world.checkpoint_uses if use.other_training)])
    lost = goodput.count_lost_steps(record, step) if record.attempt else 0
    history = []
    for entry in after.failure_history:
        if entry.attempt + 1 == world.job.status.attempt:
            entry = entry.model_copy(update={"lost_steps": lost})
        history.append(entry)
    record = goodput.record_restore(record, step).model_copy(update={"step_offset": 0})
    return record, update_status(after, lost_steps=after.lost_steps + lost, failure_history=tuple(history))


def _count_approximate_loss(world: World, after: JobStatus) -> JobStatus:
    """Count the steps that a script without step numbers repeats, once it is known to have loaded the checkpoint."""
    entry = after.last_failure
    origin = get_counting_origin(after)
    if entry is None or entry.resume is None or entry.lost_steps is not None or not (world.counts_steps and origin):
        return after
    if entry.resume.attempt != after.attempt or entry.resume.outcome not in CONTINUED:
        return after
    lost = max(0, entry.step - origin)
    return update_status(update_last_failure(after, lost_steps=lost), lost_steps=after.lost_steps + lost)


def _find_new_failure(before: JobStatus, after: JobStatus) -> Failure | None:
    """Return the failure that this status update adds, if any. Each attempt has at most one failure."""
    newest = after.last_failure
    recorded = before.last_failure
    if newest is None or (recorded is not None and newest.attempt <= recorded.attempt):
        return None
    return newest


def _is_training(record: Goodput, after: JobStatus) -> bool:
    """Return whether the job is training normally, so that the step in progress must not be counted as lost time."""
    is_progressing = after.state in (State.RUNNING, State.COMPLETE) and after.diagnostics_request_time is None
    return is_progressing and record.attempt == after.attempt
