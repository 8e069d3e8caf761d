"""Restarts the containers and replaces the pods that `failure_policy` has chosen.

1. The order is recorded in `status.internal.repairs`, for a container that has lost its GPUs.
2. Before the next attempt, that agent exits so that the kubelet restarts its container, or its pod is deleted. A
   new container keeps the snapshots. A pod is deleted only through the stop protocol.
3. The record stays until a failure follows progress, so that the next failure takes the next step and none is taken
   twice.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.signatures import Scope
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.spec.validation import outlives_pod
from ciuic_api.status.job import JobStatus, Repair, RepairAction
from ciuic_api.status.waits import WaitKind
from ciuic_operator.model.plan import Plan, make_wait_plan
from ciuic_operator.model.status import has_signs_of_training, seconds_since, timestamp, update_status
from ciuic_operator.model.world import Job, Pod, World
from ciuic_operator.planner.placement.pods import replace_idle_pods
from ciuic_operator.watchdog.faults import Fault, find_faults, find_gpu_faults

REPAIR_SECONDS = 3600
"""A repair is forgotten after this time. It can then be tried again."""
NEXT_ACTIONS = {None: RepairAction.RESTART_CONTAINER, RepairAction.RESTART_CONTAINER: RepairAction.REPLACE_POD}
NOTES = {
    RepairAction.RESTART_CONTAINER: "The container is restarted, which keeps its snapshots.",
    RepairAction.REPLACE_POD: "The pod is replaced.",
}
SCRATCH_VOLUMES = frozenset({"emptyDir", "ephemeral"})
READ_ONLY_VOLUMES = frozenset({"configMap", "secret", "projected", "downwardAPI", "image"})


def may_have_only_copies(job: Job, status: JobStatus) -> bool:
    """Return whether a script may have saved files that would end with its pods, even after the stop protocol."""
    if status.unprotected_save is not None:
        return True
    directory = job.spec.checkpoint.directory if job.spec.checkpoint is not None else None
    # A file that was written shortly before a crash is no checkpoint, but the script may still need it.
    may_have_saved = status.has_trained or has_signs_of_training(status) or (directory and not job.has_store)
    if job.capabilities.has_managed_loop or not may_have_saved:
        return False
    if job.pod_error:
        return True  # The volumes are unknown.
    template = job.spec.effective_template
    volumes = {volume.get("name"): volume for volume in template.get("spec", {}).get("volumes", ())}
    has_stored_checkpoint = job.has_store and status.last_checkpoint is not None
    has_lasting_volume = False
    for mount in find_trainer_container(template).get("volumeMounts", ()):
        volume = volumes.get(mount.get("name"), {})
        if mount.get("readOnly") or mount.get("mountPath") == "/dev/shm" or not READ_ONLY_VOLUMES.isdisjoint(volume):
            continue
        if SCRATCH_VOLUMES.isdisjoint(volume):
            has_lasting_volume = True
        elif not has_stored_checkpoint:
            return True
    # A script that has run for long without a checkpoint may save in a way that the hook does not see.
    if has_stored_checkpoint or (job.has_store and not status.min_uptime_reached):
        return False
    if directory:
        return not outlives_pod(job.spec, directory)
    return not has_lasting_volume


def is_on_every_node(world: World, fault: Fault) -> bool:
    """Return whether all of several nodes have a fault's error, so that they share a cause.

    An XID is always one GPU's own.
    """
    nodes = {pod.node for pod in world.current_pods.values()}
    if fault.signature is None or fault.signature.xids or not _may_have_shared_cause(fault):
        return False
    return len(nodes) > 1 and nodes == {pod.node for pod in _list_affected_pods(world, fault)}


def _may_have_shared_cause(fault: Fault) -> bool:
    return fault.scope in (Scope.CONTAINER, Scope.NODE)


def _list_affected_pods(world: World, fault: Fault) -> list[Pod]:
    """Return the pod of a fault, and the others with the same known error.

    One cause can take the GPUs from many containers.
    """
    slots = {fault.slot}
    if _may_have_shared_cause(fault):
        others = list(find_gpu_faults(world))
        if world.job.status.ranks_started:
            others += find_faults(world)
        slots.update(other.slot for other in others if other.signature is fault.signature)
    return [pod for slot, pod in sorted(world.current_pods.items()) if slot in slots and slot in world.reports]


def _get_next_action(status: JobStatus, slot: int | None) -> RepairAction | None:
    tried = next((repair.action for repair in status.repairs if repair.slot == slot), None)
    return NEXT_ACTIONS.get(tried)


def order_container_repair(world: World, status: JobStatus, fault: Fault) -> tuple[JobStatus, str]:
    """Record the next repair for the pod of a fault, and for the other affected pods whose next step is the same.

    Return the status and a sentence about the repair. The sentence is empty if all repairs have been tried.
    """
    status = _forget_repairs(world, status)
    action = _get_next_action(status, fault.slot)
    if action is None or fault.slot not in world.reports:
        return status, ""
    ordered = {}
    now = timestamp(world.now)
    for pod in _list_affected_pods(world, fault):
        if _get_next_action(status, pod.slot) is action:
            boot = world.reports[pod.slot].boot
            ordered[pod.slot] = Repair(slot=pod.slot, action=action, incarnation=pod.incarnation, boot=boot, at=now)
    kept = [repair for repair in status.repairs if repair.slot not in ordered]
    note = NOTES[action]
    if len(ordered) > 1:
        note += f" So are those of {len(ordered) - 1} other pods with the same error."
    return update_status(status, repairs=(*kept, *ordered.values())), note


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
    status = world.job.status
    reports = world.reports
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
    status = world.job.status
    ordered = {repair.incarnation for repair in status.repairs if repair.action is RepairAction.REPLACE_POD}
    pods = [pod for pod in world.active_pods if pod.incarnation in ordered]
    return replace_idle_pods(world, pods, "restarting the ranks has not helped")
