"""Planner rules that suspend a job after a final checkpoint and resume it later."""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.wire.messages import Report
from ciuic_operator.core.model import Action, DeletePod, Plan, Pod, World
from ciuic_operator.core.plan_builders import next_attempt, say, settled
from ciuic_operator.core.status import changed, seconds_since, timestamp
from ciuic_operator.planner.checkpoints.flush import in_memory_alone, ranks_live, saveable
from ciuic_operator.planner.recovery.drain import last_checkpoint
from ciuic_operator.planner.recovery.rollback import goes_back, rollback_asked

SUSPEND_LIMIT_SECONDS = 300.0
"""Pods are deleted if a suspension, including the upload of the final checkpoint, takes longer than this."""
UPLOAD_LIMIT_SECONDS = 3600.0
"""This longer suspension timeout applies while the upload makes progress. A checkpoint can be hundreds of GB per pod."""
STOP_SECONDS = int(SUSPEND_LIMIT_SECONDS / 2)
"""Ranks get half of the suspension timeout to finish their step and take a snapshot. The rest is left for uploads."""


def suspended(world: World) -> Plan:
    """Suspend a job: stop its ranks, wait for the final checkpoint to be uploaded, then delete its pods."""
    status = world.job.status
    limit = UPLOAD_LIMIT_SECONDS if _is_uploading(world) else SUSPEND_LIMIT_SECONDS
    too_long = status.state is State.SUSPENDING and seconds_since(status.state_since, world.now) > limit
    if all(_is_gone(pod, world, too_long or status.state is State.SUSPENDED) for pod in world.pods):
        message = "The job is suspended. Set runPolicy.suspend to false to resume it."
        return say(world, status, State.SUSPENDED, Reason.SUSPENDED, message, recheck_after=3600.0)
    asked = rollback_asked(world)
    if asked is not None and status.rollback is None:
        status = goes_back(status, asked)
    reports = world.reports
    stopped = len(reports) == len(world.current) and all(report.uploads_done for report in reports.values())
    message = _what_happens(world, stopped, too_long)
    if status.state is not State.SUSPENDING:
        status = settled(world, status)
        return say(world, status, State.SUSPENDING, Reason.SUSPENDING, message, urgent=True, recheck_after=0.0)
    living = [pod for pod in world.pods if not pod.deleting]
    unsaved = saveable(world)
    actions: tuple[Action, ...] = ()
    is_saved = (stopped or not status.ranks_started) and unsaved is None and not world.reconnecting
    if is_saved or too_long or world.elsewhere:
        # Agents bound to another operator receive no directives. SIGTERM makes them stop gracefully instead.
        actions = tuple(DeletePod(name=pod.name, uid=pod.uid, why="the job is suspended") for pod in living)
    return say(world, status, State.SUSPENDING, Reason.SUSPENDING, message, actions=actions, recheck_after=5.0)


def _is_uploading(world: World) -> bool:
    if world.reconnecting:
        return True  # Assume so until the agents have reconnected.
    waits = any(report.upload.pending for report in world.reports.values())
    return waits and not ranks_live(world) and not any(_takes_nothing(report) for report in world.reports.values())


def _takes_nothing(report: Report) -> bool:
    """Return whether a pod's uploads have failed without progress for longer than the suspension timeout."""
    return report.upload.failing_seconds > SUSPEND_LIMIT_SECONDS and not report.upload.progressing


def _what_happens(world: World, stopped: bool, too_long: bool) -> str:
    live, newest = ranks_live(world) or world.reconnecting, in_memory_alone(world)
    if too_long and not stopped:
        waited = int(seconds_since(world.job.status.state_since, world.now))
        return f"The final checkpoint was not uploaded to S3 within {waited} s. Deleting the pods without it."
    if live and world.job.spec.checkpoint is None:
        return "Stopping the ranks before deleting the pods."
    if live and world.job.status.ranks_started:
        return "Writing and uploading a final checkpoint before deleting the pods."
    if newest is not None and saveable(world) is None:
        return f"Deleting the pods. In-memory checkpoint {newest} will be lost because some shards exist only as peer replicas."
    if newest is not None:
        return f"Checkpoint {newest} exists only in memory. Uploading it to S3 before deleting the pods."
    if stopped or not world.job.status.ranks_started:
        return "No ranks are running. Deleting the pods."
    return "No ranks are running. Waiting for uploads to finish before deleting the pods."


def _is_gone(pod: Pod, world: World, too_long: bool) -> bool:
    """Return whether a terminating pod can be treated as deleted because its node is lost or the wait has timed out."""
    if not pod.deleting:
        return False
    node = world.nodes.get(pod.node) if pod.node is not None else None
    lost = pod.node is not None and (node is None or node.unreachable)
    return lost or too_long


def resumed(world: World) -> Plan:
    """Resume a suspended job with a new attempt. An attempt that was stopped is never started again."""
    status = world.job.status
    if status.ranks_started and (waits := last_checkpoint(world)):
        return say(world, status, status.state, Reason.SUSPENDING, waits, recheck_after=1.0)
    if status.attempt > 0:
        status = next_attempt(world, status)
    status = changed(status, start_time=timestamp(world.now), image=None, pod_template_hash=None, budget=None)
    message = f"Resuming the job as attempt {status.attempt}." if status.attempt else "Starting the job."
    return say(world, status, State.PENDING, Reason.RESUMED, message, urgent=True, recheck_after=0.0)
