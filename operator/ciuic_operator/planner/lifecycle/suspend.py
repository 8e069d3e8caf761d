"""Planner rules that suspend a job after a final checkpoint and resume it later."""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.wire.messages import Report
from ciuic_operator.core.model import Action, DeletePod, Plan, Pod, World
from ciuic_operator.core.plan_builders import clear_stall, make_plan, next_attempt
from ciuic_operator.core.status import seconds_since, timestamp, update_status
from ciuic_operator.planner.checkpoints.flush import find_final_snapshot, find_unsaved_snapshot, has_running_ranks
from ciuic_operator.planner.recovery.drain import describe_drain_wait
from ciuic_operator.planner.recovery.rollback import find_rollback_request, record_rollback

SUSPEND_TIMEOUT_SECONDS = 300.0
"""Pods are deleted if a suspension, including the upload of the final checkpoint, takes longer than this."""
UPLOAD_TIMEOUT_SECONDS = 3600.0
"""This longer suspension timeout applies while the upload makes progress. A checkpoint can be hundreds of GB per pod."""
STOP_SECONDS = int(SUSPEND_TIMEOUT_SECONDS / 2)
"""Ranks get half of the suspension timeout to finish their step and take a snapshot. The rest is left for uploads."""


def suspend_job(world: World) -> Plan:
    """Suspend a job: stop its ranks, wait for the final checkpoint to be uploaded, then delete its pods."""
    if (plan := release_pods(world, Reason.SUSPENDING)) is not None:
        return plan
    message = "The job is suspended. Set runPolicy.suspend to false to resume it."
    return make_plan(world, world.job.status, State.SUSPENDED, Reason.SUSPENDED, message, recheck_after=3600.0)


def release_pods(world: World, reason: Reason, cause: str = "") -> Plan | None:
    """Take the next step toward deleting all pods after a final checkpoint. Return None once the pods are gone.

    `cause` is a sentence that begins each status message.
    """
    status = world.job.status
    timeout_seconds = UPLOAD_TIMEOUT_SECONDS if _is_uploading(world) else SUSPEND_TIMEOUT_SECONDS
    timed_out = status.state is State.SUSPENDING and seconds_since(status.state_since, world.now) > timeout_seconds
    if all(is_pod_gone(pod, world, timed_out or status.state is State.SUSPENDED) for pod in world.pods):
        return None
    rollback = find_rollback_request(world)
    if rollback is not None and status.rollback is None:
        status = record_rollback(status, rollback)
    reports = world.reports
    stopped = len(reports) == len(world.current_pods) and all(report.uploads_done for report in reports.values())
    message = f"{cause} {_describe_suspension(world, stopped, timed_out)}".lstrip()
    if status.state is not State.SUSPENDING:
        status = clear_stall(world, status)
        return make_plan(world, status, State.SUSPENDING, reason, message, urgent=True, recheck_after=0.0)
    remaining = [pod for pod in world.pods if not pod.deleting]
    unsaved = find_final_snapshot(world)
    actions: tuple[Action, ...] = ()
    is_saved = (stopped or not status.ranks_started) and unsaved is None and not world.reconnecting
    if is_saved or timed_out or world.other_operator_pods:
        # Agents bound to another operator receive no directives. SIGTERM makes them stop gracefully instead.
        actions = tuple(DeletePod(name=pod.name, uid=pod.uid, message="the job is suspended") for pod in remaining)
    return make_plan(world, status, State.SUSPENDING, reason, message, actions=actions, recheck_after=5.0)


def _is_uploading(world: World) -> bool:
    if world.reconnecting:
        return True  # Assume so until the agents have reconnected.
    has_pending = any(report.upload.pending for report in world.reports.values())
    return (
        has_pending
        and not has_running_ranks(world)
        and not any(_is_upload_stuck(report) for report in world.reports.values())
    )


def _is_upload_stuck(report: Report) -> bool:
    """Return whether a pod's uploads have failed without progress for longer than the suspension timeout."""
    return report.upload.failing_seconds > SUSPEND_TIMEOUT_SECONDS and not report.upload.progressing


def _describe_suspension(world: World, stopped: bool, timed_out: bool) -> str:
    may_be_running, newest = has_running_ranks(world) or world.reconnecting, find_unsaved_snapshot(world)
    if timed_out and not stopped:
        waited = int(seconds_since(world.job.status.state_since, world.now))
        return f"The final checkpoint was not uploaded to the store within {waited} s. Deleting the pods without it."
    if may_be_running and world.job.spec.checkpoint is None:
        return "Stopping the ranks before deleting the pods."
    if may_be_running and world.job.status.ranks_started:
        return "Writing and uploading a final checkpoint before deleting the pods."
    if newest is not None and find_final_snapshot(world) is None:
        return (
            f"Deleting the pods. In-memory checkpoint {newest} will be lost because some of its shards are unavailable."
        )
    if newest is not None:
        return f"Checkpoint {newest} exists only in memory. Uploading it to the store before deleting the pods."
    if stopped or not world.job.status.ranks_started:
        return "No ranks are running. Deleting the pods."
    return "No ranks are running. Waiting for uploads to finish before deleting the pods."


def is_pod_gone(pod: Pod, world: World, timed_out: bool) -> bool:
    """Return whether a terminating pod can be treated as deleted because its node is lost or the wait has timed out."""
    if not pod.deleting:
        return False
    node = world.nodes.get(pod.node) if pod.node is not None else None
    lost = pod.node is not None and (node is None or node.unreachable)
    return lost or timed_out


def resume_job(world: World, reason: Reason = Reason.RESUMED, cause: str = "") -> Plan:
    """Resume a job with a new attempt, because a stopped attempt is never started again. `cause` begins the message."""
    status = world.job.status
    if status.ranks_started and (drain_message := describe_drain_wait(world)):
        return make_plan(world, status, status.state, Reason.SUSPENDING, drain_message, recheck_after=1.0)
    if status.attempt > 0:
        status = next_attempt(world, status)
    status = update_status(status, start_time=timestamp(world.now), image=None, agent_image=None, budget=None)
    message = f"Resuming the job as attempt {status.attempt}." if status.attempt else "Starting the job."
    return make_plan(
        world, status, State.PENDING, reason, f"{cause} {message}".lstrip(), urgent=True, recheck_after=0.0
    )
