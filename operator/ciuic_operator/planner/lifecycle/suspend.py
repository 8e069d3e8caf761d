"""Rules about runPolicy.suspend: stop gracefully with a last checkpoint, and go on later. Pure."""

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
"""How long a graceful stop may take, the upload of its last checkpoint included, before the pods go anyway."""
UPLOAD_LIMIT_SECONDS = 3600.0
"""The same while S3 takes the checkpoint, which may be hundreds of GB a pod."""
STOP_SECONDS = int(SUSPEND_LIMIT_SECONDS / 2)
"""Half of these, for the step that the ranks are in and the copy after it; the rest is for uploads."""


def suspended(world: World) -> Plan:
    status = world.job.status
    limit = UPLOAD_LIMIT_SECONDS if _is_uploading(world) else SUSPEND_LIMIT_SECONDS
    too_long = status.state is State.SUSPENDING and seconds_since(status.state_since, world.now) > limit
    if all(_is_gone(pod, world, too_long or status.state is State.SUSPENDED) for pod in world.pods):
        message = "suspended; set runPolicy.suspend to false to go on"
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
    if (
        ((stopped or not status.ranks_started) and unsaved is None and not world.reconnecting)
        or too_long
        or world.elsewhere
    ):
        # Agents that look for another operator are never told; their SIGTERM is the request to stop in good order.
        actions = tuple(DeletePod(name=pod.name, uid=pod.uid, why="the job is suspended") for pod in living)
    return say(world, status, State.SUSPENDING, Reason.SUSPENDING, message, actions=actions, recheck_after=5.0)


def _is_uploading(world: World) -> bool:
    if world.reconnecting:
        return True  # perhaps: agents have not told a new operator yet
    waits = any(report.upload.pending for report in world.reports.values())
    return waits and not ranks_live(world) and not any(_takes_nothing(report) for report in world.reports.values())


def _takes_nothing(report: Report) -> bool:
    """S3, of this pod, for so long that it is not waited for."""
    return report.upload.failing_seconds > SUSPEND_LIMIT_SECONDS and not report.upload.progressing


def _what_happens(world: World, stopped: bool, too_long: bool) -> str:
    live, newest = ranks_live(world) or world.reconnecting, in_memory_alone(world)
    if too_long and not stopped:
        waited = int(seconds_since(world.job.status.state_since, world.now))
        return f"the last checkpoint was not in S3 within {waited} s: the pods go without it"
    if live and world.job.spec.checkpoint is None:
        return "the ranks are asked to stop, then the pods go"
    if live and world.job.status.ranks_started:
        return "the ranks write a last checkpoint, it is uploaded, then the pods go"
    if newest is not None and saveable(world) is None:
        return f"no rank runs: the pods go, and with them checkpoint {newest}, of which a neighbour alone has a part"
    if newest is not None:
        return f"no rank runs: checkpoint {newest}, which is in the pods' memory alone, is uploaded, then the pods go"
    return "no rank runs: the pods go" + (
        "" if stopped or not world.job.status.ranks_started else " once all uploads have ended"
    )


def _is_gone(pod: Pod, world: World, too_long: bool) -> bool:
    """Or as good as: nobody ends a pod whose node is lost, and nothing of it counts any more."""
    if not pod.deleting:
        return False
    node = world.nodes.get(pod.node) if pod.node is not None else None
    lost = pod.node is not None and (node is None or node.unreachable)
    return lost or too_long


def resumed(world: World) -> Plan:
    """A new attempt: what was told to stop is never told to run again."""
    status = world.job.status
    if status.ranks_started and (waits := last_checkpoint(world)):
        return say(world, status, status.state, Reason.SUSPENDING, waits, recheck_after=1.0)
    if status.attempt > 0:
        status = next_attempt(world, status)
    status = changed(status, start_time=timestamp(world.now), image=None, pod_template_hash=None, budget=None)
    message = f"goes on as attempt {status.attempt}" if status.attempt else "starts"
    return say(world, status, State.PENDING, Reason.RESUMED, message, urgent=True, recheck_after=0.0)
