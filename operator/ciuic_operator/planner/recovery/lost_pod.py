"""Replaces pods whose heartbeats reach neither the operator nor their peers.

The replacement does not wait for the old pod to terminate. If the old pod keeps running behind a network partition, its new
checkpoints are not on the lineage, and the agent server rejects it.
"""

from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_operator.core.messages import join_sentences
from ciuic_operator.core.model import DeletePod, Plan, World
from ciuic_operator.core.plan_builders import make_plan, starting_state
from ciuic_operator.diagnosis.heartbeats import SUSPECT_AFTER_SECONDS, find_lost_pods
from ciuic_operator.planner.placement.node_exclusion import decide_exclusion

from .failure_policy import make_lost_pod_fault, restart_or_fail


def handle_lost_pods(world: World) -> Plan | None:
    """End the current attempt if a pod is lost, then delete that pod so that it is recreated."""
    status, failure = world.job.status, world.job.status.last_failure
    unresponsive = find_lost_pods(world)
    if not unresponsive and failure is not None and failure.reason == Reason.POD_LOST and not status.ranks_started:
        # This pod already caused the restart and has sent no heartbeat since, so a shorter timeout applies.
        unresponsive = tuple(
            entry for entry in find_lost_pods(world, SUSPECT_AFTER_SECONDS) if entry.pod.slot == failure.slot
        )
    if not unresponsive:
        return None
    if status.ranks_started:
        return restart_or_fail(world, status, make_lost_pod_fault(unresponsive))
    actions = tuple(
        DeletePod(name=entry.pod.name, uid=entry.pod.uid, message="its heartbeats stopped") for entry in unresponsive
    )
    status, _, note = decide_exclusion(world, status, make_lost_pod_fault(unresponsive))
    names = ", ".join(entry.pod.name for entry in unresponsive[:4])
    message = join_sentences(
        f"Replacing {format_count(len(unresponsive), 'pod')} that stopped sending heartbeats: {names}.", note
    )
    return make_plan(world, status, starting_state(status), Reason.POD_LOST, message, actions=actions, urgent=True)
