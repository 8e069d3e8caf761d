"""Planner rules for jobs that use Kueue or a PodGroup scheduler. See decisions 0046 and 0047.

A job has pods only while all of its groups are admitted. Losing an admission works like a suspension: the job saves a final
checkpoint, deletes its pods and later resumes without counting a restart.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.spec.scheduling import KUEUE_PREFIX, Scheduler
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.status.waits import StopCause, WaitKind
from ciuic_operator.core.groups import PREEMPTED, ChangeGroup, Group, GroupOperation, Readiness
from ciuic_operator.core.model import DeletePod, Plan, World
from ciuic_operator.core.plan_builders import (
    keep_state,
    make_blocked_plan,
    make_wait_plan,
)
from ciuic_operator.core.status import seconds_since, update_status
from ciuic_operator.planner.messages import join_sentences
from ciuic_operator.planner.placement.pods import pod_age_seconds
from ciuic_operator.planner.placement.quota import find_api_error, is_admitted, is_outdated, list_quota_holders
from ciuic_operator.pods.builder import termination_grace_seconds
from ciuic_operator.pods.groups import count_workload_pods

from .suspend import release_pods
from .update import must_defer_change
from .validation import find_spec_error

RECHECK_SECONDS = 5.0
SCHEDULER_TIMEOUT_SECONDS = 60.0
"""A gang scheduler that has said nothing about a job's pods for this long is reported as not running."""
POD_ADMISSION_GATE = f"{KUEUE_PREFIX}admission"
ADMISSION_WAITS = {Reason.QUEUED: WaitKind.QUEUE, Reason.WAITING_FOR_PODS: WaitKind.ADMISSION}
STOPPED_STATES = (State.SUSPENDING, State.SUSPENDED)


def needs_admission(world: World) -> bool:
    """Return whether a job must be without pods until its schedulers admit it."""
    job = world.job
    if not job.schedulers and not world.schedulers:
        return False
    if world.pods and job.status.state not in STOPPED_STATES:
        return _find_stop_cause(world) is not None
    has_old_group = any(state.group for key, state in world.schedulers.items() if key not in job.schedulers)
    return has_old_group or not all(is_admitted(world, scheduler) for scheduler in job.schedulers)


def _find_stop_cause(world: World) -> tuple[Reason, str] | None:
    """Return why a job has to give up its pods. Neither an unreadable API nor an invalid edit stops a job."""
    job = world.job
    for scheduler, state in world.schedulers.items():
        group, kind = state.group, _describe_kind(scheduler)
        if group is None or group.deleting:
            was_deleted = scheduler in job.status.schedulers and not state.api_error
            if scheduler in job.schedulers and (was_deleted or _can_requeue(world)):
                return Reason.REQUEUING, f"The job has no {kind}."
        elif group.eviction_reason == PREEMPTED:
            return Reason.PREEMPTED, join_sentences(f"Kueue preempted the job: {group.eviction_message}")
        elif group.eviction_reason or not group.admitted:
            return Reason.REQUEUING, join_sentences(f"Kueue evicted the job: {group.eviction_message or group.message}")
        elif group.finished or (is_outdated(world, scheduler, group) and _can_requeue(world)):
            return Reason.REQUEUING, f"The job's resources or placement have changed, so its {kind} is replaced."
    return None


def _can_requeue(world: World) -> bool:
    return not find_api_error(world) and not must_defer_change(world)


def wait_for_admission(world: World) -> Plan:
    """Delete the job's pods after a final checkpoint, then report what its admission is waiting for."""
    status = world.job.status
    stop_reason, summary = _find_stop_cause(world) or (Reason.REQUEUING, "")
    if (plan := release_pods(world, StopCause.PREEMPTION, summary, stop_reason)) is not None:
        return plan
    reason, message = _explain_wait(world)
    is_new = status.attempt == 0 and status.state is State.PENDING and not world.pods
    state = State.PENDING if is_new and reason is not Reason.QUEUED else State.SUSPENDED
    # The watch reports every change of a queued Workload.
    recheck_seconds = 60.0 if reason is Reason.QUEUED else RECHECK_SECONDS
    kind = ADMISSION_WAITS.get(reason, WaitKind.INTERVENTION)
    is_error = kind is WaitKind.INTERVENTION
    plan = make_wait_plan(world, kind, reason, message, state=state, warning=is_error, recheck_after=recheck_seconds)
    return replace(plan, status=update_status(plan.status, start_time=None))  # Deadlines start at the admission.


def evict_unreadable_job(world: World) -> Plan | None:
    """Carry out Kueue's eviction of a job that cannot be parsed, or an invalid edit would let it keep its quota forever.

    The status is left unchanged. SIGTERM makes the agents save a final checkpoint.
    """
    workload = world.get_group(Scheduler.KUEUE)
    if workload is None or not workload.reserved or not workload.eviction_reason:
        return None
    holders = list_quota_holders(world)
    if not holders:
        return keep_state(world, actions=(ChangeGroup(scheduler=Scheduler.KUEUE, operation=GroupOperation.RELEASE),))
    remaining = (pod for pod in holders if not pod.deleting)
    actions = tuple(DeletePod(name=pod.name, uid=pod.uid, message="Kueue evicted the job") for pod in remaining)
    return keep_state(world, actions=actions, recheck_after=RECHECK_SECONDS)


def _explain_wait(world: World) -> tuple[Reason, str]:
    job = world.job
    if (spec_error := find_spec_error(world)) is not None:
        return spec_error
    if api_error := find_api_error(world):
        return Reason.SCHEDULER_UNAVAILABLE, join_sentences(api_error)
    for scheduler, state in world.schedulers.items():
        if state.write_error and not is_admitted(world, scheduler):
            message = f"Cannot write the job's {_describe_kind(scheduler)}: {state.write_error}"
            return Reason.SCHEDULER_UNAVAILABLE, join_sentences(message)
    workload = world.get_group(Scheduler.KUEUE)
    if job.queue is None or workload is None or workload.admitted or is_outdated(world, Scheduler.KUEUE, workload):
        return Reason.WAITING_FOR_PODS, "Updating the job's Workload or PodGroup before creating its pods."
    cause = workload.message or f"Kueue has not considered Workload {workload.name} yet"
    return Reason.QUEUED, join_sentences(f"Waiting in queue {job.queue.name}: {cause}")


def report_unscheduled_gang(world: World) -> Plan | None:
    """Explain why none of the job's pods is scheduled, if the pods themselves do not show the cause."""
    job, pods = world.job, world.current_pods.values()
    if not job.schedulers or any(pod.node is not None for pod in pods):
        return None
    if job.queue is not None and any(POD_ADMISSION_GATE in pod.gates for pod in pods):
        message = (
            "Kueue admitted the job, but is also queuing each of its pods. Ask an administrator to add"
            " DeepSeekJob.v1alpha1.ciuic.io to Kueue's integrations.externalFrameworks (see docs/scheduling.md), then"
            " suspend and resume the job."
        )
        return make_blocked_plan(world, Reason.SCHEDULER_UNAVAILABLE, message)
    scheduler = job.schedulers[-1]
    group = world.get_group(scheduler)
    if scheduler is Scheduler.KUEUE or group is None:
        return None
    if group.message:
        message = f"The {scheduler} scheduler cannot place all {job.nodes} pods together: {group.message}"
        return make_blocked_plan(world, Reason.UNSCHEDULABLE, join_sentences(message))
    if all(not pod.unschedulable and pod_age_seconds(world, pod) >= SCHEDULER_TIMEOUT_SECONDS for pod in pods):
        message = (
            f"The {scheduler} scheduler has not considered PodGroup {group.name} for a minute. Check that the scheduler is"
            " running and, for Volcano, that the queue exists."
        )
        return make_blocked_plan(world, Reason.SCHEDULER_UNAVAILABLE, message)
    return None


def reconcile_groups(world: World, plan: Plan) -> Plan:
    """Add the actions that bring the job's groups in line with a plan, and record which groups may exist."""
    if not world.schedulers:
        return plan
    changes = [change for scheduler in world.schedulers if (change := _plan_change(world, plan.status, scheduler))]
    created = {change.scheduler for change in changes if change.operation is GroupOperation.CREATE}
    recorded = world.job.status.schedulers
    schedulers = tuple(
        scheduler
        for scheduler, state in sorted(world.schedulers.items())
        if state.group is not None
        or scheduler in created
        or (scheduler in recorded and (state.api_error or scheduler in world.job.schedulers))
    )
    needs_retry = changes or plan.reason is Reason.SCHEDULER_UNAVAILABLE
    return replace(
        plan,
        status=update_status(plan.status, schedulers=schedulers),
        urgent=plan.urgent or schedulers != recorded,
        actions=(*plan.actions, *changes),
        recheck_after=min(plan.recheck_after, RECHECK_SECONDS) if needs_retry else plan.recheck_after,
    )


def _plan_change(world: World, status: JobStatus, scheduler: Scheduler) -> ChangeGroup | None:
    job, group = world.job, world.get_group(scheduler)
    if world.schedulers[scheduler].api_error or (group is not None and group.deleting):
        return None
    is_idle = _is_idle(world, status)
    operation = None
    if status.state in TERMINAL:
        if is_idle and group is not None and not group.finished and job.status.state in TERMINAL:
            operation = GroupOperation.FINISH if scheduler is Scheduler.KUEUE else GroupOperation.DELETE
    elif is_idle and not _needs_group(world, scheduler):
        operation = GroupOperation.DELETE if group is not None else None
    elif group is None:
        operation = GroupOperation.CREATE if is_idle else None
    elif is_idle and is_outdated(world, scheduler, group):
        operation = GroupOperation.DELETE
    elif scheduler is Scheduler.KUEUE:
        return _plan_workload_change(world, status, group, is_idle)
    elif group.size != job.nodes:
        operation = GroupOperation.RESIZE
    return ChangeGroup(scheduler=scheduler, operation=operation) if operation is not None else None


def _is_idle(world: World, status: JobStatus) -> bool:
    """Return whether all pods have stopped, so that quota can be given up. A pod may outlast its processes."""
    if not list_quota_holders(world):
        return True
    suspended_seconds = seconds_since(status.state_since, world.now) if status.state is State.SUSPENDED else 0.0
    return suspended_seconds > (0 if world.job.pod_error else termination_grace_seconds(world.job))


def _needs_group(world: World, scheduler: Scheduler) -> bool:
    """Return whether a job without pods should have a group. A PodGroup reserves resources, so it waits for Kueue."""
    job = world.job
    if (
        scheduler not in job.schedulers
        or job.spec.run_policy.suspend
        or find_spec_error(world)
        or find_api_error(world)
    ):
        return False
    return scheduler is Scheduler.KUEUE or job.queue is None or is_admitted(world, Scheduler.KUEUE)


def _plan_workload_change(world: World, status: JobStatus, workload: Group, is_idle: bool) -> ChangeGroup | None:
    job, readiness = world.job, _determine_readiness(world, status, workload.readiness)
    if job.queue is None:
        return None
    # Kueue lets a Workload with quota change its priority class, but not get its first one or lose it.
    can_set_priority = not workload.reserved or (workload.priority_class and job.queue.priority_class)
    if workload.reserved and workload.eviction_reason and is_idle:
        operation = GroupOperation.RELEASE
    elif is_idle and not workload.reserved and _has_other_request(world, workload):
        operation = GroupOperation.DELETE
    elif workload.admitted and readiness is not workload.readiness:
        operation = GroupOperation.SET_READINESS
    elif workload.priority_class != job.queue.priority_class and can_set_priority:
        operation = GroupOperation.SET_PRIORITY
    else:
        return None
    return ChangeGroup(scheduler=Scheduler.KUEUE, operation=operation, readiness=readiness)


def _has_other_request(world: World, workload: Group) -> bool:
    """Return whether the job has changed in a way that is worth its place in the queue, but not its admission."""
    return (workload.size, workload.avoid_nodes) != (count_workload_pods(world.job), world.job.avoid_nodes)


def _determine_readiness(world: World, status: JobStatus, before: Readiness) -> Readiness:
    if world.reconnecting or status.state in STOPPED_STATES:
        return before
    if sum(pod.phase == "Running" for pod in world.current_pods.values()) < world.job.nodes:
        return before if before is Readiness.WAIT_FOR_START else Readiness.WAIT_FOR_RECOVERY
    if before.is_ready:
        return before
    return Readiness.STARTED if before is Readiness.WAIT_FOR_START else Readiness.RECOVERED


def _describe_kind(scheduler: Scheduler) -> str:
    return "Kueue Workload" if scheduler is Scheduler.KUEUE else f"{scheduler} PodGroup"
