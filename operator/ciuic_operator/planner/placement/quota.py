"""Keeps a job's pods within the quota that a scheduler has admitted.

A group for N pods has the quota indexes 0 to N-1. Each pod holds one until it has stopped, and no pod is created without
one. Pods are placed in topology order by this index, so a rank pod prefers the index of its slot. See decision 0046.
"""

from dataclasses import replace

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.schedulers.adapter import AnyScheduler, Group
from ciuic_api.status.waits import WaitKind
from ciuic_operator.core.messages import join_sentences
from ciuic_operator.core.model import Action, CreatePod, DeletePod, Plan, Pod, PromoteSpare, World
from ciuic_operator.core.plan_builders import make_blocked_plan, make_wait_plan
from ciuic_operator.core.revision import hash_group_settings
from ciuic_operator.core.status import update_status

from .pods import get_termination_deadline


def list_quota_holders(world: World) -> list[Pod]:
    """List the pods that may still use resources. A pod that is stuck or is terminating on a lost node does not count."""
    return [pod for pod in world.pods if pod.phase not in ("Succeeded", "Failed") and not world.is_gone(pod)]


def is_outdated(world: World, scheduler: AnyScheduler, group: Group) -> bool:
    """Return whether a group no longer matches the job, so that it has to be created again."""
    job = world.job
    if scheduler not in job.schedulers or group.finished or group.spec_hash != hash_group_settings(job, scheduler):
        return True
    return scheduler.is_outdated(job.scheduler_request, group)


def is_admitted(world: World, scheduler: AnyScheduler) -> bool:
    """Return whether a scheduler allows the job to create pods."""
    group = world.get_group(scheduler)
    if group is None or not group.admitted or group.eviction or group.deleting:
        return False
    return not is_outdated(world, scheduler, group)


def find_api_error(world: World) -> str | None:
    """Return why a scheduler that the job asks for cannot be used, or None."""
    states = (world.schedulers.get(scheduler) for scheduler in world.job.schedulers)
    return next((state.api_error for state in states if state is not None and state.api_error), None)


def list_unapplied_settings(world: World) -> list[str]:
    """Describe the scheduling settings that do not apply to the job's current pods."""
    messages = [error] if (error := find_api_error(world)) else []
    remedy = "It applies from the next admission; suspend and resume the job to queue it again."
    for scheduler in world.job.schedulers:
        if (group := world.get_group(scheduler)) is None:
            continue
        unapplied = scheduler.list_unapplied_settings(world.job.scheduler_request, group)
        messages += [f"{setting} {remedy}" for setting in unapplied]
        if error := world.schedulers[scheduler].write_error:
            messages.append(f"Cannot update the job's {scheduler.name} {scheduler.kind}: {error}")
    return messages


def wait_for_quota(world: World) -> Plan | None:
    """Delay the replacement of a pod while its predecessor still uses the quota, or while a scheduler cannot be used."""
    job = world.job
    if not job.schedulers or len(world.current_pods) >= job.nodes:
        return None
    if api_error := find_api_error(world):
        return make_blocked_plan(
            world, Reason.SCHEDULER_UNAVAILABLE, join_sentences(f"Cannot create pods: {api_error}")
        )
    if job.quota_scheduler is None or _list_free_indexes(world):
        return None
    holders = list_quota_holders(world)
    stopping = [pod for pod in holders if not pod.active]
    # Ranks come before spares, and a sidecar can keep a pod running after its agent has exited.
    victims = [pod for pod in stopping if not pod.deleting] if stopping else list(world.spares[-1:])
    actions = tuple(DeletePod(name=pod.name, uid=pod.uid, message="a new pod needs its quota") for pod in victims)
    name = (stopping or victims or holders)[0].name
    message = f"Waiting for pod {name} to terminate, because the admitted quota has no room for an additional pod."
    return make_wait_plan(
        world,
        WaitKind.TERMINATION,
        Reason.WAITING_FOR_PODS,
        message,
        deadline=get_termination_deadline(stopping),
        actions=actions,
        recheck_after=1.0,
    )


def limit_to_quota(world: World, plan: Plan) -> Plan:
    """Give each new pod a quota index, and remove the pods that get none from the plan."""
    job = world.job
    creations = [action for action in plan.actions if isinstance(action, CreatePod)]
    if not creations or not job.schedulers:
        return plan
    if not all(is_admitted(world, scheduler) for scheduler in job.schedulers):
        creations = []
    elif job.quota_scheduler is not None:
        creations = _assign_indexes(creations, _list_free_indexes(world))
    actions: list[Action] = [*creations, *(action for action in plan.actions if not isinstance(action, CreatePod))]
    # Reserving serial numbers for the removed pods would write the status in every pass.
    used = [action.incarnation for action in actions if isinstance(action, CreatePod | PromoteSpare)]
    status = update_status(plan.status, next_incarnation=max(used, default=job.status.next_incarnation - 1) + 1)
    return replace(plan, status=status, actions=tuple(actions))


def _list_free_indexes(world: World) -> list[int]:
    scheduler, holders = world.job.quota_scheduler, list_quota_holders(world)
    group = world.get_group(scheduler) if scheduler is not None else None
    size = group.size if group is not None else 0
    free = sorted({*range(size)} - {pod.quota_index for pod in holders})
    return free[: max(0, size - len(holders))]  # Pods count even if someone has changed their labels.


def _assign_indexes(creations: list[CreatePod], free: list[int]) -> list[CreatePod]:
    own = {action.slot for action in creations if action.slot != SPARE} & {*free}
    others = [action for action in creations if action.slot not in own]
    unclaimed = [index for index in free if index not in own]
    return [
        *(replace(action, quota_index=action.slot) for action in creations if action.slot in own),
        *(replace(action, quota_index=index) for action, index in zip(others, unclaimed, strict=False)),
    ]
