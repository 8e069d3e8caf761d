"""Chooses what to replace after a fault: the processes, the container, the pod or the node. See docs/design/recovery.md.

Every restart replaces the processes. The scope of the fault's signature decides what else can help:

Scope             First failure          Next failures without progress
Spec              processes              processes
Container         container              pod, then node
Node              node                   without a free node: processes, or a wait if the GPU is known to be broken
Link              processes              node; without a free node: pod
Process, unknown  processes              node; without a free node: container, then pod

Leaving the node also replaces the container and the pod, so it is preferred once a failure repeats and a node is free.

Lifecycle of a repair
---------------------
1. `escalate` records it in `status.internal.repairs`, together with the container or pod that it applies to.
2. Before the next attempt, that agent exits so that the kubelet restarts its container, or that pod is deleted. A new container
   keeps the snapshots. A pod is deleted only through the stop protocol.
3. The record stays until a failure follows progress, so that the next failure takes the next step and none is taken twice.
"""

from dataclasses import replace
from typing import NamedTuple

from ciuic_api.reasons import Reason
from ciuic_api.signatures import NODE_OUT_OF_MEMORY, SERVICE_UNAVAILABLE, Scope
from ciuic_api.status.job import JobStatus, Repair, RepairAction
from ciuic_api.status.waits import WaitKind
from ciuic_operator.diagnosis.faults import Fault, find_faults, find_gpu_faults
from ciuic_operator.model.plan import Plan, make_wait_plan
from ciuic_operator.model.status import has_ever_worked, seconds_since, timestamp, update_status
from ciuic_operator.model.world import Pod, World
from ciuic_operator.planner.checkpoints.saved_progress import find_stuck_failures
from ciuic_operator.planner.placement.node_exclusion import decide_exclusion
from ciuic_operator.planner.placement.pods import replace_idle_pods

REPAIR_SECONDS = 3600
"""A repair is forgotten after this time. It can then be tried again."""
ACTIONS: dict[Scope | None, tuple[RepairAction, ...]] = {
    Scope.SPEC: (),
    Scope.NODE: (),
    Scope.LINK: (RepairAction.REPLACE_POD,),  # A new container has the same network devices.
    Scope.CONTAINER: (RepairAction.RESTART_CONTAINER, RepairAction.REPLACE_POD),
    Scope.PROCESS: (RepairAction.RESTART_CONTAINER, RepairAction.REPLACE_POD),
    None: (RepairAction.RESTART_CONTAINER, RepairAction.REPLACE_POD),
}
"""The repairs that can help with each scope, in the order in which they are tried."""
REPAIRABLE_REASONS = frozenset(
    {Reason.RANK_FAILED, Reason.RANK_KILLED, Reason.LOG_RULE_TRIGGERED, Reason.HANG, Reason.GPU_FAULT}
)
"""The container and the pod outlive these faults. After the others, one of them is new anyway."""
NOTES = {
    RepairAction.RESTART_CONTAINER: "The container is restarted, which keeps its snapshots.",
    RepairAction.REPLACE_POD: "The pod is replaced.",
}


class Escalation(NamedTuple):
    status: JobStatus
    note: str | None = None
    """A sentence that says what is replaced, or None if it is only the processes."""
    is_untried: bool = False
    """Whether this step may end a series of failures in one place, so that it is too early to call them a crash loop."""


def escalate(world: World, status: JobStatus, fault: Fault, *, is_reproduced: bool = False) -> Escalation:
    """Decide what to replace for a fault, and record it. A fault that has ended an attempt must be in the history.

    An exception `is_reproduced` if the job has trained up to it twice. Only a node that differs from the others can explain that.
    """
    status = _forget_repairs(world, status)
    is_in_code = is_reproduced and (world.job.nodes == 1 or not _may_be_local(world, status, fault))
    if fault.scope is Scope.SPEC or is_in_code:
        return Escalation(status)
    action = None if is_reproduced else _get_next_action(world, status, fault)
    if action is not None and fault.scope is Scope.CONTAINER:
        return _order_repair(world, status, fault, action)
    is_stuck = _repeats_in_place(status, fault)
    if not is_on_every_node(world, fault):
        status, is_excluded, note = decide_exclusion(world, status, fault)
        if is_excluded:
            return Escalation(status, note, is_untried=is_stuck)
    if action is not None and is_stuck and (fault.scope is Scope.LINK or _may_be_local(world, status, fault)):
        return _order_repair(world, status, fault, action)
    return Escalation(status)


def lacks_other_node(world: World, status: JobStatus, fault: Fault) -> bool:
    """Return whether a fault for which `escalate` has replaced nothing would have moved its pod if a node were free."""
    is_excluded = any(entry.node == fault.node and entry.required for entry in status.excluded_nodes)
    return (
        fault.scope is Scope.NODE and fault.node is not None and not is_excluded and not is_on_every_node(world, fault)
    )


def _may_be_local(world: World, status: JobStatus, fault: Fault) -> bool:
    """Return whether an error may be its pod's. If the job has never worked or other pods have it too, it is in the code."""
    is_shared = any(other.slot != fault.slot and other.fingerprint == fault.fingerprint for other in find_faults(world))
    return has_ever_worked(status) and not is_shared


def is_on_every_node(world: World, fault: Fault) -> bool:
    """Return whether all of several nodes have a fault's error, so that they share a cause. An XID is always one GPU's own."""
    nodes = {pod.node for pod in world.current_pods.values()}
    if fault.signature is None or fault.signature.xids or not _may_have_shared_cause(fault):
        return False
    return len(nodes) > 1 and nodes == {pod.node for pod in _list_affected_pods(world, fault)}


def _may_have_shared_cause(fault: Fault) -> bool:
    return fault.scope in (Scope.CONTAINER, Scope.NODE) or fault.signature is SERVICE_UNAVAILABLE


def _list_affected_pods(world: World, fault: Fault) -> list[Pod]:
    """Return the pod of a fault, and the others with the same known error. One cause can take the GPUs from many containers."""
    slots = {fault.slot}
    if _may_have_shared_cause(fault):
        others = list(find_gpu_faults(world))
        if world.job.status.ranks_started:
            others += find_faults(world)
        slots.update(other.slot for other in others if other.signature is fault.signature)
    return [pod for slot, pod in sorted(world.current_pods.items()) if slot in slots and slot in world.reports]


def _get_next_action(world: World, status: JobStatus, fault: Fault) -> RepairAction | None:
    """Return the first repair that can help and has not been tried in the fault's slot, or None."""
    if fault.reason not in REPAIRABLE_REASONS or fault.slot not in world.reports:
        return None
    if fault.signature is NODE_OUT_OF_MEMORY:
        return None
    actions = ACTIONS[fault.scope]
    tried = next((repair.action for repair in status.repairs if repair.slot == fault.slot), None)
    if tried in actions:
        actions = actions[actions.index(tried) + 1 :]
    return actions[0] if actions else None


def _repeats_in_place(status: JobStatus, fault: Fault) -> bool:
    """Return whether the last two failures were in the fault's slot and on its node, with no progress between them."""
    stuck = find_stuck_failures(status)
    places = {(entry.slot, entry.node) for entry in stuck}
    is_repairable = all(entry.reason in REPAIRABLE_REASONS for entry in stuck)
    return fault.node is not None and places == {(fault.slot, fault.node)} and is_repairable


def _order_repair(world: World, status: JobStatus, fault: Fault, action: RepairAction) -> Escalation:
    """Record a repair for the pod of a fault, and for the other affected pods whose next step is the same."""
    ordered, now = {}, timestamp(world.now)
    for pod in _list_affected_pods(world, fault):
        if _get_next_action(world, status, replace(fault, slot=pod.slot)) is action:
            boot = world.reports[pod.slot].boot
            ordered[pod.slot] = Repair(slot=pod.slot, action=action, incarnation=pod.incarnation, boot=boot, at=now)
    kept = [repair for repair in status.repairs if repair.slot not in ordered]
    note = NOTES[action]
    if len(ordered) > 1:
        note += f" So are those of {len(ordered) - 1} other pods with the same error."
    return Escalation(update_status(status, repairs=(*kept, *ordered.values())), note, is_untried=True)


def _forget_repairs(world: World, status: JobStatus) -> JobStatus:
    if not status.repairs:
        return status
    recent = (repair for repair in status.repairs if 0 <= seconds_since(repair.at, world.now) < REPAIR_SECONDS)
    return update_status(status, repairs=tuple(recent))


def remove_ended_repairs(world: World, plan: Plan) -> Plan:
    """Remove the repairs that have expired."""
    if not plan.status.repairs:
        return plan
    return replace(plan, status=_forget_repairs(world, plan.status))


# Carrying out repairs


def find_containers_to_restart(world: World) -> dict[int, str]:
    """Return the boot ID of each agent that must exit, by slot."""
    status, reports = world.job.status, world.reports
    if status.ranks_started:
        return {}
    boots = {}
    for repair in status.repairs:
        has_old_agent = repair.slot in reports and reports[repair.slot].boot == repair.boot
        if repair.action is RepairAction.RESTART_CONTAINER and has_old_agent:
            boots[repair.slot] = repair.boot
    return boots


def wait_for_containers(world: World) -> Plan | None:
    """Wait until the containers that are being restarted have new agents."""
    pods = [world.current_pods[slot] for slot in find_containers_to_restart(world)]
    if not pods:
        return None
    message = f"Waiting for the container of pod {pods[0].name} to restart."
    return make_wait_plan(world, WaitKind.AGENTS, Reason.WAITING_FOR_AGENTS, message, pods=pods, recheck_after=1.0)


def replace_pods(world: World) -> Plan | None:
    """Delete the pods that are being replaced, once that loses no checkpoint."""
    ordered = {repair.incarnation for repair in world.job.status.repairs if repair.action is RepairAction.REPLACE_POD}
    if not ordered:
        return None
    pods = [pod for pod in world.current_pods.values() if pod.incarnation in ordered]
    return replace_idle_pods(world, pods, "restarting in it has not helped")
