"""Chooses between a warm and a cold restart, and recognizes the failures that a warm one may have caused.

See docs/design/scripts.md.

A custom command restarts warm in all pods or in none, because its launchers and shells depend on each other. If it can start
alone, a new pod or a spare joins a warm restart by running it in advance. A fork can never be proven to equal a new process, so
no warm attempt alone fails a job: it is repeated cold, and that counts only toward `restarts.maxTotal`.

The built-in trainer forks every attempt from the same state, including the first, so its pods decide by themselves.
"""

from dataclasses import replace

from ciuic_api.launchers import LaunchMode, can_start_alone
from ciuic_api.reasons import Reason
from ciuic_api.signatures import NODE_OUT_OF_MEMORY, OUT_OF_MEMORY, Scope
from ciuic_api.spec.job import Prefork, StartupHook
from ciuic_api.status.job import INACTIVE_STATES, JobStatus
from ciuic_api.status.resume import START_CAUSE_MAX, Start, StartKind
from ciuic_api.status.waits import StopCause
from ciuic_api.wire.messages import ForkPoint
from ciuic_operator.diagnosis.faults import Fault
from ciuic_operator.model.status import (
    follows_failure,
    join_sentences,
    list_failures_since_start,
    update_last_failure,
    update_status,
)
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.saved_progress import find_stuck_failures

MAX_FAILED_WARM_RESTARTS = 2
"""Restarts are cold while the failure history has this many failed warm ones."""
SCRIPT_REASONS = frozenset({Reason.RANK_FAILED, Reason.RANK_KILLED, Reason.HANG, Reason.LOG_RULE_TRIGGERED})


def choose_start(world: World, status: JobStatus) -> JobStatus:
    """Record how the ranks of a restarted job are started."""
    failure = status.last_failure
    is_recovery = failure is not None and follows_failure(status, failure)
    if not is_recovery and not status.lineage:
        return update_status(status, start=None)
    cause = _find_setting(world, status)
    if not cause and is_recovery:
        cause = _find_doubt(world, status)
    cause = cause or _find_obstacle(world)
    kind = StartKind.COLD if cause else StartKind.WARM
    cause = cause or _find_delay(world)
    start = Start(attempt=status.attempt, kind=kind, cause=cause and cause[:START_CAUSE_MAX])
    if is_recovery:
        status = update_last_failure(status, start=start)
    return update_status(status, start=start)


def _find_setting(world: World, status: JobStatus) -> str | None:
    """Return the setting or property of the job that rules out a warm restart, or None."""
    spec = world.job.spec
    if spec.prefork is Prefork.NEVER:
        return "prefork is Never."
    if spec.command is not None and spec.startup_hook is StartupHook.DISABLED:
        return "startupHook is Disabled."
    if spec.command is not None and has_run_out_of_memory(status):
        return "The job has run out of memory, so its workers run without parents."
    if not spec.vendor.forkable:
        return f"Ranks are not forked on the accelerator {spec.accelerator}."
    return None


def _find_doubt(world: World, status: JobStatus) -> str | None:
    """Return why the latest failures of a custom command call for a cold restart, or None."""
    history = list_failures_since_start(status)
    if world.job.spec.command is None or not history:
        return None
    last = history[-1]
    if last.reason == Reason.RESTART_REQUESTED:
        return "A requested restart runs the whole command again."
    if last.reason == Reason.LOAD_FAILED:
        return "The checkpoint could not be loaded."
    if last.reason == Reason.WARM_RESTART_FAILED:
        return "The warm restart before it has failed."
    if sum(entry.reason == Reason.WARM_RESTART_FAILED for entry in history) >= MAX_FAILED_WARM_RESTARTS:
        return f"{MAX_FAILED_WARM_RESTARTS} recent warm restarts have failed."
    if has_used_all_restarts(world, status):
        return "This is the last restart that the job may have, so a warm one could not be repeated."
    if last in find_stuck_failures(status):
        return "The job has failed twice without progress."
    return None


def has_used_all_restarts(world: World, status: JobStatus) -> bool:
    """Return whether the job has reached `restarts.maxTotal`. That limit is on cost, so it counts failed warm restarts too."""
    limit = world.job.watchdog_config.restarts.max_total
    repeated = sum(entry.reason == Reason.WARM_RESTART_FAILED for entry in status.failure_history)
    return limit is not None and status.restarts.software + status.restarts.hardware + repeated >= limit


def _find_obstacle(world: World) -> str | None:
    for slot, report in sorted(world.reports.items()):
        if report.fork_point is None:
            return "The job's ranks are not forked."
        if report.fork_point.obstacle is not None:
            return f"Pod {slot}: {report.fork_point.obstacle}" if world.job.nodes > 1 else report.fork_point.obstacle
    return None


def _find_delay(world: World) -> str | None:
    for slot, report in sorted(world.reports.items()):
        if report.importing:
            return f"It waits for the imports of pod {slot}. A ready spare would have done them in advance."
    return None


def should_keep_warm(world: World) -> bool:
    """Return whether a drain keeps the command's parents, and spares and new pods run the command in advance.

    Only the fork point keeps such a command from running the user's code, so a pod must have shown that it has one.
    """
    command, status = world.job.spec.command, world.job.status
    if command is None or status.state in INACTIVE_STATES or _find_setting(world, status) is not None:
        return False
    if status.stop is not None and status.stop.cause not in (StopCause.DRAIN, StopCause.REPLACEMENT):
        return False
    if status.launch_mode not in (LaunchMode.PER_NODE, LaunchMode.PER_RANK):
        return False
    if not can_start_alone(command, per_node=status.launch_mode is LaunchMode.PER_NODE):
        return False
    return any(report.fork_point == ForkPoint() for report in world.reports.values())


def has_run_out_of_memory(status: JobStatus) -> bool:
    """Return whether the job lacks memory. A parent keeps its own copy of each page that its worker has changed."""
    failures = list_failures_since_start(status)
    return any(entry.signature in (OUT_OF_MEMORY.name, NODE_OUT_OF_MEMORY.name) for entry in failures)


def is_warm(status: JobStatus) -> bool:
    """Return whether the ranks of the current attempt are forked from the parents of an earlier one."""
    return status.start is not None and (status.start.attempt, status.start.kind) == (status.attempt, StartKind.WARM)


def may_be_caused_by_warm_restart(world: World, fault: Fault) -> bool:
    """Return whether a custom script has failed after a warm restart, before it has completed a step."""
    job = world.job
    if job.spec.command is None or not job.watchdog or not is_warm(job.status):
        return False
    is_device_error = fault.scope in (Scope.CONTAINER, Scope.NODE)  # It gets a new container, which starts cold.
    return fault.reason in SCRIPT_REASONS and not is_device_error and not world.has_script_stepped


def blame_warm_restart(fault: Fault) -> Fault:
    """Return a fault as the failure of a warm restart, which counts against neither the job nor a node."""
    cause = join_sentences(fault.cause, "This followed a warm restart, which is repeated cold.")
    return replace(fault, reason=Reason.WARM_RESTART_FAILED, cause=cause, remedy=None, node=None)
