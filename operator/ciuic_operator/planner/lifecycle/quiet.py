"""Decides whether a job is so plainly healthy that its agents may be quiet, and its next pass can wait for a change.

Whatever measures a time or compares the reports of several pods must rule that out here, or in `pacing.is_calm`.
"""

from ciuic.protocol.phases import Phase
from ciuic_api.spec.log_rules import LogAction
from ciuic_api.status.job import JobStatus, State
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.wire.pacing import is_calm
from ciuic_operator.diagnosis.hang_detection import EARLY_CHECK_SECONDS
from ciuic_operator.model.status import seconds_since
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.requests import get_pending_request

SETTLE_SECONDS = 10.0
"""A job must have trained, and all of its agents must have been connected, for this long."""
SWEEP_SECONDS = 60.0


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
        is_steady = pod.active and agent is not None and agent.fresh and agent.stable_seconds >= SETTLE_SECONDS
        if not is_steady and not pod.has_terminated:
            return 0.0
    phases = {Phase.STEP, *(duration.phase for duration in status.phase_durations)}
    configured = filter(None, map(world.job.watchdog_config.timeouts.get_seconds, Phase))
    limit_seconds = min(EARLY_CHECK_SECONDS, *configured, *map(world.phase_timeout_seconds, phases)) / 2
    if not all(is_calm(report, limit_seconds) for report in world.attempt_reports):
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
