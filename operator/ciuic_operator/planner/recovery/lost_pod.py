"""The rule about a pod that nobody hears any more: the attempt ends, and the pod is made anew. Pure.

The old pod is deleted the ordinary way: it may live on where nobody reaches it, and nothing waits for its end. What it
still does is of a dead branch, and the hub refuses it once its slot has a newer pod.
"""

from ciuic_api.reasons import Reason
from ciuic_operator.core.model import DeletePod, Plan, World
from ciuic_operator.core.plan_builders import say, starting_state
from ciuic_operator.diagnosis.heartbeats import SILENT_SECONDS, lost_pods
from ciuic_operator.planner.placement.node_exclusion import leaves_node

from .failure_policy import lost_at_once, restart


def lost(world: World) -> Plan | None:
    status, failure = world.job.status, world.job.status.last_failure
    found = lost_pods(world)
    if not found and failure is not None and failure.reason == Reason.POD_LOST and not status.ranks_started:
        # It was blamed for ranks that failed beside it, and nobody has heard it since.
        found = tuple(one for one in lost_pods(world, SILENT_SECONDS) if one.pod.slot == failure.slot)
    if not found:
        return None
    if status.ranks_started:
        return restart(world, status, lost_at_once(found))
    actions = tuple(DeletePod(name=one.pod.name, uid=one.pod.uid, why="nobody hears it") for one in found)
    status, _, note = leaves_node(world, status, lost_at_once(found))
    names = ", ".join(one.pod.name for one in found[:4])
    message = f"replacing {names}: nobody hears {'it' if len(found) == 1 else 'them'}{note}"
    return say(
        world, status, starting_state(status), Reason.POD_LOST, message, actions=actions, urgent=True, recheck_after=1.0
    )
