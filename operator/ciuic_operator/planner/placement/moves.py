"""Decides which running pods must move to another node, and how many spares to start for them in advance.

A move is requested by excluding the pod's node. No other state is stored. See decision 0045.
"""

from ciuic_api.spec.watchdog import Detector
from ciuic_api.status.job import ExclusionReason, State
from ciuic_operator.core.model import Pod, World
from ciuic_operator.core.termination_taints import NOTICE_SECONDS
from ciuic_operator.planner.checkpoints.snapshots import count_slow_drains, list_pods_to_move
from ciuic_operator.pods.builder import GRACE_SECONDS, assume_upload_seconds

from .node_exclusion import list_recent_exclusions

NOTICE_MARGIN_SECONDS = 30.0
"""This part of a termination notice is not used, because the taint is set and observed after the notice begins."""


def may_create_extra_pods(world: World) -> bool:
    """Return whether the job may temporarily have more pods than spec.nodes and watchdog.spares add up to."""
    return world.job.quota_scheduler is None and not world.pod_rejection and not world.job.pod_error


def get_termination_taint(world: World, pod: Pod) -> str:
    """Return the taint that announces the termination of a pod's node, or an empty string."""
    node = world.nodes.get(pod.node or "")
    return node.termination_taint if node is not None else ""


def list_planned_moves(world: World) -> list[Pod]:
    """Return the running pods that should leave their nodes. A move restarts the ranks, so it needs the watchdog."""
    if not world.job.watchdog:
        return []
    pods = list_pods_to_move(world)
    if not world.job.has_store:  # The script might start again from step 0, so it moves only if it has to.
        pods = [pod for pod in pods if get_termination_taint(world, pod)]
    if world.job.restarts_on(Detector.NODE_TERMINATION):
        return pods
    terminating = {entry.node for entry in world.job.status.excluded_nodes if entry.terminating}
    return [pod for pod in pods if pod.node not in terminating and not get_termination_taint(world, pod)]


def must_leave_first(world: World, pods: list[Pod]) -> bool:
    """Return whether a user has requested a move for which a quota allows no replacements in advance."""
    job = world.job
    return (
        job.quota_scheduler is not None
        and len(world.spares) < len(pods)
        and any(pod.node in job.avoid_nodes for pod in pods)
    )


def has_time_to_prepare(world: World, pod: Pod) -> bool:
    """Return whether a pod can keep training for now and still upload a final checkpoint before its node terminates."""
    taint = get_termination_taint(world, pod)
    if not taint:
        return True
    report = world.reports.get(pod.slot)
    measured_seconds = report.upload.duration_seconds if report is not None else 0.0
    drain_seconds = GRACE_SECONDS + (measured_seconds or assume_upload_seconds(world.job))
    wait_seconds = NOTICE_SECONDS.get(taint, 0) - NOTICE_MARGIN_SECONDS - drain_seconds
    return wait_seconds > 0 and pod.node in list_recent_exclusions(world, wait_seconds, ExclusionReason.TERMINATING)


def count_replacements(world: World) -> int:
    """Return how many spares the job needs for pods that are about to move or are terminating."""
    moves = list_planned_moves(world)
    vacant = world.job.nodes - len(world.current_pods)
    if not moves and vacant <= 0:
        return 0
    existing = min(len(world.spares), len(moves) + vacant)
    if not may_create_extra_pods(world) or world.job.status.state is not State.RUNNING or not world.job.watchdog:
        return existing
    return max(existing, sum(has_time_to_prepare(world, pod) for pod in moves) + count_slow_drains(world))
