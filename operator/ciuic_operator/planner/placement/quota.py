"""Keeps a job's pods within the quota that a scheduler has admitted, and makes room for them in a ResourceQuota.

A group for N pods has the quota indexes 0 to N-1. Each pod holds one until it has stopped, and no pod is created
without one. Pods are placed in topology order by this index, so a rank pod prefers the index of its slot.
See docs/design/placement.md.

A pod is also created only if its requests and placement are those in the group's spec. They can differ after an edit,
or after an operator upgrade that builds pods differently. The latter stops no job: it is admitted again only when it
needs a new pod.

A ResourceQuota is not read. Once it has refused a pod, the job removes those of its own pods that count without being
of use.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.schedulers import SCHEDULERS, encode_fixed_settings
from ciuic_api.schedulers.adapter import AnyScheduler, Group, Json
from ciuic_api.spec.job import JobSpec
from ciuic_api.status.job import TERMINAL
from ciuic_api.status.waits import WaitKind
from ciuic_operator.model.memoization import cache_per_instance
from ciuic_operator.model.plan import (
    Action,
    CreatePod,
    Plan,
    PromoteSpare,
    delete_pods,
    make_blocked_plan,
    make_wait_plan,
)
from ciuic_operator.model.revision import list_outdated_fields
from ciuic_operator.model.status import join_sentences, update_status
from ciuic_operator.model.world import Job, Pod, World
from ciuic_operator.pods.builder import build_common_pod
from ciuic_operator.watchdog.heartbeats import is_silent

from .pods import get_termination_deadline


def list_quota_holders(world: World) -> list[Pod]:
    """List the pods that may still use resources.

    A pod that is stuck or is terminating on a lost node does not count.
    """
    return [pod for pod in world.pods if not pod.has_terminated and not world.is_gone(pod)]


def is_outdated(world: World, scheduler: AnyScheduler, group: Group) -> bool:
    """Return whether a group no longer matches the job, so that it has to be created again."""
    job = world.job
    if scheduler not in job.schedulers or group.finished:
        return True
    request = job.scheduler_request
    if group.settings != encode_fixed_settings(request, scheduler) or scheduler.is_outdated(request, group):
        return True
    if covers_new_pods(job, scheduler, group):
        return False
    replaces_all_pods = not world.active_pods or bool(list_outdated_fields(job))
    return replaces_all_pods or (scheduler.has_quota and len(world.active_pods) < len(world.working_slots))


def covers_new_pods(job: Job, scheduler: AnyScheduler, group: Group) -> bool:
    """Return whether a group reserves what a new pod of the job would request. This is true if no pod can be built."""
    if job.pod_error:
        return True
    demands = _get_demand_cache(job.spec)
    key = (scheduler, job.quota_scheduler, group.size, job.claims)
    if key not in demands:
        if len(demands) > len(SCHEDULERS):  # The others are for earlier sizes.
            demands.clear()
        try:
            demands[key] = scheduler.describe_demand(build_common_pod(job)["spec"], group.size)
        except (ArithmeticError, AttributeError, KeyError, TypeError, ValueError):
            demands[key] = None  # The creation of a pod or a group reports the invalid template.
    return demands[key] in (None, group.demand)


@cache_per_instance
def _get_demand_cache(_spec: JobSpec) -> dict[object, Json | None]:
    """Return the demands that were computed for a spec. Building a pod in every pass would cost too much."""
    return {}


def is_admitted(world: World, scheduler: AnyScheduler) -> bool:
    """Return whether a scheduler allows the job to create pods."""
    group = world.get_group(scheduler)
    if group is None or not group.admitted or group.eviction or group.deleting:
        return False
    return not is_outdated(world, scheduler, group)


def _has_quota_for_new_pods(world: World, scheduler: AnyScheduler) -> bool:
    group = world.get_group(scheduler)
    return not scheduler.has_quota or (group is not None and covers_new_pods(world.job, scheduler, group))


def find_api_error(world: World) -> str | None:
    """Return why a scheduler that the job asks for cannot be used, or None."""
    for scheduler in world.job.schedulers:
        state = world.schedulers.get(scheduler)
        if state is not None and state.api_error:
            return state.api_error
    return None


def list_unapplied_settings(world: World) -> list[str]:
    """Describe the scheduling settings that do not apply to the job's current pods."""
    messages = []
    if error := find_api_error(world):
        messages.append(error)
    remedy = "It applies from the next admission; suspend and resume the job to queue it again."
    for scheduler in world.job.schedulers:
        if (group := world.get_group(scheduler)) is None:
            continue
        unapplied = scheduler.list_unapplied_settings(world.job.scheduler_request, group)
        if not _has_quota_for_new_pods(world, scheduler) and not list_outdated_fields(world.job):
            unapplied.append(f"New pods need other resources than {scheduler.name} admitted, so no pod is added.")
        messages += [f"{setting} {remedy}" for setting in unapplied]
        if error := world.schedulers[scheduler].write_error:
            messages.append(f"Cannot update the job's {scheduler.name} {scheduler.kind}: {error}")
    return messages


def wait_for_quota(world: World) -> Plan | None:
    """Delay the replacement of a pod while its predecessor still uses the quota, or while a scheduler cannot be
    used."""
    job = world.job
    if len(world.current_pods) >= job.nodes:
        return None
    if api_error := find_api_error(world):
        return make_blocked_plan(
            world, Reason.SCHEDULER_UNAVAILABLE, join_sentences(f"Cannot create pods: {api_error}")
        )
    is_admission_used = job.quota_scheduler is not None and not _list_free_indexes(world)
    if not is_admission_used and not world.exceeds_quota:
        return None
    holders = list_quota_holders(world)
    stopping = [pod for pod in holders if not pod.active]
    # Ranks come before spares, and a sidecar can keep a pod running after its agent has exited.
    victims = [pod for pod in stopping if not pod.deleting]
    if not stopping:
        victims = [pod for pod in world.spares if pod in holders][-1:]
    if not (stopping or victims or is_admission_used):
        return None  # Other workloads fill the ResourceQuota, or it is too small.
    actions = delete_pods(victims, "a new pod needs its quota")
    name = (stopping or victims or holders)[0].name
    message = f"Waiting for pod {name} to terminate, because the quota has no room for an additional pod."
    return make_wait_plan(
        world,
        WaitKind.TERMINATION,
        Reason.WAITING_FOR_PODS,
        message,
        deadline=get_termination_deadline(stopping),
        actions=actions,
        recheck_after=1.0,
    )


def free_resource_quota(world: World, plan: Plan) -> Plan:
    """Remove the pods that fill a ResourceQuota although they do no work.

    A terminating pod counts until its kubelet confirms its end, or else for twice its grace period and up to five more
    minutes. Removing it does not shorten that grace period on a node that is alive.

    If a pod stops well after its grace period, the quota controller overlooks the change. The pod then counts until the
    kubelet has emptied its volumes and removed it. `count/pods` counts all finished pods.
    """
    if not world.exceeds_quota:
        return plan
    actions = list(plan.actions)
    for pod in world.pods:
        is_abandoned = pod.deleting and (pod.has_terminated or world.is_gone(pod) or is_silent(world, pod))
        is_counted = pod.has_terminated and "count/pods" in world.pod_rejection and plan.status.state not in TERMINAL
        if is_abandoned or is_counted:
            actions += delete_pods([pod], "a new pod needs its quota", grace_seconds=0)
    return replace(plan, actions=tuple(actions))


def limit_to_quota(world: World, plan: Plan) -> Plan:
    """Give each new pod a quota index, and remove the pods that get none from the plan."""
    job = world.job
    creations = [action for action in plan.actions if isinstance(action, CreatePod)]
    if not creations or not job.schedulers:
        return plan
    if not all(is_admitted(world, item) and _has_quota_for_new_pods(world, item) for item in job.schedulers):
        creations = []
    elif job.quota_scheduler is not None:
        creations = _assign_indexes(world, creations)
    actions: list[Action] = [*creations, *(action for action in plan.actions if not isinstance(action, CreatePod))]
    # Reserving serial numbers for the removed pods would write the status in every pass.
    used = [action.incarnation for action in actions if isinstance(action, CreatePod | PromoteSpare)]
    status = update_status(plan.status, next_incarnation=max(used, default=job.status.next_incarnation - 1) + 1)
    return replace(plan, status=status, actions=tuple(actions))


def _list_free_indexes(world: World) -> list[int]:
    size = world.quota_size
    holders = list_quota_holders(world)
    free = sorted({*range(size)} - {pod.quota_index for pod in holders})
    return free[: max(0, size - len(holders))]  # Pods count even if someone has changed their labels.


def _assign_indexes(world: World, creations: list[CreatePod]) -> list[CreatePod]:
    """Give rank pods their own indexes, then other ones. Spares get what is left."""
    free = _list_free_indexes(world)
    assigned = []
    others = []
    for action in creations:
        if action.slot in free:
            free.remove(action.slot)
            assigned.append(replace(action, quota_index=action.slot))
        else:
            others.append(action)
    for action, index in zip(others, free, strict=False):
        assigned.append(replace(action, quota_index=index))
    return assigned
