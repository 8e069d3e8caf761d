"""The planner rule for a job whose ranks have started and that has no known fault.

It also decides whether the job is so plainly healthy that its agents may be quiet, and its next pass can wait for a
change. Whatever measures a time or compares the reports of several pods must rule that out here, or in
`pacing.is_steady`.
"""

from dataclasses import replace

from ciuic.protocol.phases import Phase
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.spec.log_rules import LogAction
from ciuic_api.status.job import JobStatus, State
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.status.waits import WaitKind
from ciuic_api.wire.messages import AgentState
from ciuic_api.wire.pacing import is_steady
from ciuic_operator.model.plan import Plan, clear_stall, keep_state, make_plan, make_wait_plan
from ciuic_operator.model.status import get_restored_step, seconds_since, update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.requests import get_pending_request
from ciuic_operator.planner.checkpoints.snapshots import STALE_SECONDS
from ciuic_operator.watchdog.hang_detection import (
    EARLY_CHECK_SECONDS,
    LAUNCHED_STATES,
    may_still_be_stalled,
    seconds_until_stall,
)
from ciuic_operator.watchdog.heartbeats import find_disconnected_pods, seconds_until_timeout

from .completion import get_remaining_seconds

MIN_UPTIME_SECONDS = 600
RECHECK_SECONDS = 5.0
MIN_RECHECK_SECONDS = 0.5
SETTLE_SECONDS = 10.0
"""A job must have trained, and all of its agents must have been connected, for this long."""
SWEEP_SECONDS = 60.0


def report_running(world: World) -> Plan:
    """Report the progress of a job that has no known fault. Missing reports alone never cause a restart.

    This is the last rule for a job whose ranks have started, so it also ends a recovery: the job becomes Running again.
    """
    status = world.job.status
    if world.reconnecting or may_still_be_stalled(world):
        return keep_state(world)
    if status.diagnostics_request_time is not None:
        # The stall has cleared. A later failure must not reuse its diagnostics.
        status = update_status(status, diagnostics_request_id=status.diagnostics_request_id + 1)
    status = clear_stall(world, status)
    if status.state is State.RUNNING and seconds_since(status.state_since, world.now) >= MIN_UPTIME_SECONDS:
        status = update_status(status, min_uptime_reached=True)
    if status.state is State.RUNNING or _has_started_training(world, status):
        return _report_training(world, status)
    return _wait_for_first_step(world, status)


def _report_training(world: World, status: JobStatus) -> Plan:
    """Build the plan of a training job. Its next pass is due when the next timeout could pass."""
    summary = _describe_training_ranks(world)
    if status.nodes is not None:
        summary += f" on {status.nodes} of {world.job.spec.nodes} nodes"
    plan = make_plan(world, status, State.RUNNING, Reason.TRAINING, f"{summary} (attempt {status.attempt}).")
    idle_limit_seconds = find_idle_limit(world, status)
    if idle_limit_seconds:
        sweep_seconds = min(SWEEP_SECONDS, max(1.0, get_remaining_seconds(world)))
        return replace(plan, recheck_after=sweep_seconds, idle_limit_seconds=idle_limit_seconds)
    next_timeout_seconds = min(seconds_until_stall(world), seconds_until_timeout(world))
    return replace(plan, recheck_after=min(RECHECK_SECONDS, max(MIN_RECHECK_SECONDS, next_timeout_seconds)))


def _wait_for_first_step(world: World, status: JobStatus) -> Plan:
    reason = Reason.parse(status.reason)
    message = status.message
    if restore_wait := _describe_restore_wait(world):
        reason = Reason.WAITING_FOR_STORE
        message = restore_wait
    elif reason in (Reason.NO_PROGRESS, Reason.WAITING_FOR_STORE):
        # The wait has ended.
        reason = Reason.RESTORING
        message = f"Starting attempt {status.attempt}."
    kind = WaitKind.INTERVENTION if reason is Reason.WAITING_FOR_STORE else WaitKind.FIRST_STEP
    return make_wait_plan(world, kind, reason, message, status=status)


def _describe_training_ranks(world: World) -> str:
    if world.has_driver_succeeded:
        return "The Ray driver has succeeded. Stopping Ray"
    if world.uses_ray:
        return f"Ray is running in {format_count(world.job.nodes, 'pod')}"
    ranks = world.rank_count
    unreachable = len(find_disconnected_pods(world))
    exited = []
    if not world.job.capabilities.has_managed_loop:
        exited = world.succeeded_ranks
    if len(exited) == ranks:
        return "All ranks exited successfully. Waiting for the command to finish"
    if exited:
        return f"Rank {exited[0]} has exited with code 0. Waiting for {ranks - len(exited)} of {ranks} ranks to finish"
    if world.awaits_script_step or not (unreachable or _shows_training(world)):
        return "The command is running. Waiting for its first step"
    if not unreachable:
        return "Rank 0 is training" if ranks == 1 else f"All {ranks} ranks are training"
    return f"{ranks - unreachable * world.ranks_per_pod} of {ranks} ranks are known to be training"


def _shows_training(world: World) -> bool:
    """Return whether the attempt has shown a step, a save or a logged metric. Only the message depends on this."""
    status = world.job.status
    if world.job.capabilities.has_managed_loop or world.has_attempt_stepped:
        return True
    if any(each is not None and each.attempt == status.attempt for each in (status.goodput, status.last_checkpoint)):
        return True
    return any(report.metrics is not None or report.logged_losses for report in world.attempt_reports)


def _describe_restore_wait(world: World) -> str | None:
    """Describe the first pod whose checkpoint restore has been blocked for over a minute, or return None."""
    for slot, report in sorted(world.reports.items()):
        restore_wait = report.restore_wait
        if restore_wait is not None and restore_wait.seconds > STALE_SECONDS:
            return f"Training has not started yet: {restore_wait.message} ({world.current_pods[slot].location})."
    return None


def _has_started_training(world: World, status: JobStatus) -> bool:
    """Return whether all pods have launched their ranks and, if they must report steps, a new step has completed."""
    reports = {slot: agent.report for slot, agent in world.working_agents.items()}
    if len(reports) < len(world.working_slots):
        return False
    if any(report.attempt != status.attempt or report.state not in LAUNCHED_STATES for report in reports.values()):
        return False
    if not world.job.capabilities.has_managed_loop:
        return True
    start = get_restored_step(status)
    all_exited = all(report.state is AgentState.EXITED for report in reports.values())
    return all_exited or any(rank.step > start for report in reports.values() for rank in report.ranks)


# Quiet agents


def find_idle_limit(world: World, status: JobStatus) -> float:
    """Return half of the job's shortest timeout in seconds if its agents may be quiet, and otherwise 0."""
    if not _is_settled(world, status) or len(world.attempt_reports) < world.job.nodes or _has_log_evidence(world):
        return 0.0
    if len(world.spares) != world.job.watchdog_config.spares:
        return 0.0
    if any(node.signals or node.unreachable or not node.ready for node in world.nodes.values()):
        return 0.0
    for pod in world.pods:
        agent = world.agents.get(pod.uid)
        is_connected = pod.active and agent is not None and agent.fresh and agent.stable_seconds >= SETTLE_SECONDS
        if not is_connected and not pod.has_terminated:
            return 0.0
    phases = {Phase.STEP, *(duration.phase for duration in status.phase_durations)}
    configured = filter(None, map(world.job.watchdog_config.timeouts.get_seconds, Phase))
    limit_seconds = min(EARLY_CHECK_SECONDS, *configured, *map(world.phase_timeout_seconds, phases)) / 2
    if not all(is_steady(report, limit_seconds) for report in world.attempt_reports):
        return 0.0
    return limit_seconds


def _is_settled(world: World, status: JobStatus) -> bool:
    if status.state is not State.RUNNING or seconds_since(status.state_since, world.now) < SETTLE_SECONDS:
        return False
    if status.wait or status.stop or status.slow_rank or status.nodes is not None or get_pending_request(status):
        return False
    is_resuming = status.resume is not None and status.resume.outcome is ResumeOutcome.PENDING
    # A slowed job may be quiet too. Otherwise a large namespace would never get back below its limits.
    return not (is_resuming or world.awaits_script_step)


def _has_log_evidence(world: World) -> bool:
    """Return whether a log rule that does more than record metrics has matched, or waits for a line."""
    recording = {rule.name for rule in world.job.watchdog_config.log_rules if rule.action is LogAction.RECORD}
    return any(entry.name not in recording for report in world.log_reports.values() for entry in report.log)
