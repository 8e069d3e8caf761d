"""Chooses between a warm and a cold restart.

This applies to the built-in trainer, and to a custom command with `hook.prefork: Enabled`. Any other job runs its
command from the beginning in every attempt, which needs no explanation. See docs/design/scripts.md.

A custom command restarts warm in all pods or in none, because its launchers and shells depend on each other. If it can
start alone, a new pod or a spare joins a warm restart by running it in advance.

The built-in trainer forks every attempt from the same state, including the first, so its pods decide by themselves.
"""

from ciuic_api.launchers import LaunchMode, can_start_alone
from ciuic_api.reasons import Reason
from ciuic_api.signatures import NODE_OUT_OF_MEMORY, OUT_OF_MEMORY
from ciuic_api.spec.job import HookMode
from ciuic_api.status.job import INACTIVE_STATES, JobStatus
from ciuic_api.status.resume import START_CAUSE_MAX, Start, StartKind
from ciuic_api.status.waits import StopCause
from ciuic_api.wire.messages import ForkPoint
from ciuic_operator.model.status import (
    follows_failure,
    list_failures_since_start,
    update_last_failure,
    update_status,
)
from ciuic_operator.model.world import World

from .failure_policy import must_start_cold


def choose_start(world: World, status: JobStatus) -> JobStatus:
    """Record how the ranks of a restarted job are started."""
    failure = status.last_failure
    is_recovery = failure is not None and follows_failure(status, failure)
    is_first_start = not is_recovery and not status.lineage
    if is_first_start or not world.job.spec.wants_warm_restarts:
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
    if spec.command is not None and spec.hook.mode is HookMode.DISABLED:
        return "hook.mode is Disabled."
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
    if history[-1].reason == Reason.RESTART_REQUESTED:
        return "A requested restart runs the whole command again."
    if history[-1].reason == Reason.RESUME_FAILED:
        return "The last attempt has not resumed."
    if must_start_cold(status):
        return "The job has failed again without a newer checkpoint."
    return None


def _find_obstacle(world: World) -> str | None:
    for slot, report in sorted(world.reports.items()):
        if report.fork_point is None:
            return "The job's ranks are not forked."
        if report.fork_point.obstacle is not None:
            return f"Pod {slot}: {report.fork_point.obstacle}" if world.job.nodes > 1 else report.fork_point.obstacle
    return None


def _find_delay(world: World) -> str | None:
    for slot, report in sorted(world.reports.items()):
        if report.importing and world.is_attended:
            return "The libraries first had to be imported."
        if report.importing:
            return f"Pod {slot} first had to import its libraries. A ready spare would have done that in advance."
    return None


def should_keep_warm(world: World) -> bool:
    """Return whether a drain keeps the command's parents, and spares and new pods run the command in advance.

    Only the fork point keeps such a command from running the user's code, so a pod must have shown that it has one.
    """
    command = world.job.spec.command
    status = world.job.status
    if command is None or not world.job.spec.wants_warm_restarts:
        return False
    if status.state in INACTIVE_STATES or _find_setting(world, status) is not None:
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
