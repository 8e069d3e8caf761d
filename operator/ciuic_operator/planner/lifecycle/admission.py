"""Planner rules for jobs that a scheduler must admit. `ciuic_api.schedulers` describes the lifecycle.

A job has pods only while all of its groups are admitted. Losing an admission works like a suspension: the job saves a
final checkpoint, deletes its pods and later resumes without counting a restart. A job also gives up its groups for a
long wait after a failure or a release, and keeps its count of restarts.

`handle_eviction` runs before the rules of every phase, so no state of a job and no edit can keep its pods from a
scheduler that wants them back. Each of its steps has a deadline. `reconcile_groups` runs after the rules, and returns
the quota once the pods have stopped.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.schedulers.adapter import AnyScheduler, GroupOperation
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.status.waits import StopCause, WaitKind
from ciuic_operator.model.plan import (
    Action,
    ChangeGroup,
    EmitEvent,
    Plan,
    clear_stall,
    delete_pods,
    keep_state,
    make_blocked_plan,
    make_wait_plan,
)
from ciuic_operator.model.status import join_sentences, seconds_since, update_status
from ciuic_operator.model.world import Pod, World
from ciuic_operator.planner.placement.pods import pod_age_seconds
from ciuic_operator.planner.placement.quota import find_api_error, is_admitted, is_outdated, list_quota_holders
from ciuic_operator.planner.stop import UPLOAD_LIMIT_SECONDS, StopResult, assess_checkpoint
from ciuic_operator.pods.sizing import termination_grace_seconds

from .backoff import waits_without_quota
from .earlier_jobs import find_input_wait
from .last_upload import is_completing
from .suspension import must_defer_change, release_pods
from .validation import find_spec_error

RECHECK_SECONDS = 5.0
SCHEDULER_TIMEOUT_SECONDS = 60.0
"""A gang scheduler that has said nothing about a job's pods for this long is reported as not running."""
ADMISSION_WAITS = {Reason.QUEUED: WaitKind.QUEUE, Reason.WAITING_FOR_PODS: WaitKind.ADMISSION}
STOPPED_STATES = (State.SUSPENDING, State.SUSPENDED)


def handle_eviction(world: World) -> Plan | None:
    """Take the next step toward stopping the pods of a job from which a scheduler has withdrawn its admission."""
    eviction = _find_eviction(world)
    if eviction is None or (is_completing(world) and not world.job.deleting):
        return None
    holders = list_quota_holders(world)
    if not holders:
        return None
    plan: Plan | None
    if world.job.deleting or world.job.status.state in TERMINAL:
        plan = _delete_remaining_pods(world, holders, eviction)
    else:
        plan = release_pods(world, StopCause.PREEMPTION, eviction)
    if plan is None:
        return None
    # The tenant chooses the grace period, and a sidecar can use all of it.
    lingering = [pod for pod in holders if (pod.deletion_grace_seconds or 0) > UPLOAD_LIMIT_SECONDS]
    shortened = delete_pods(lingering, "the job is evicted", grace_seconds=UPLOAD_LIMIT_SECONDS)
    return replace(plan, actions=(*plan.actions, *shortened))


def _delete_remaining_pods(world: World, holders: list[Pod], summary: str) -> Plan:
    """Delete the pods that a cleanup policy or a finalizer keeps running. The job's result does not change."""
    may_wait = (
        not world.job.deleting and seconds_since(world.job.status.completion_time, world.now) < UPLOAD_LIMIT_SECONDS
    )
    if may_wait and assess_checkpoint(world, StopCause.FINISH).outcome is StopResult.PENDING:
        return keep_state(world)
    actions: tuple[Action, ...] = delete_pods((pod for pod in holders if not pod.deleting), "the job is evicted")
    if actions:
        actions += (
            EmitEvent(reason=Reason.REQUEUING, message=join_sentences(summary, "Deleting its remaining pods.")),
        )
    return keep_state(world, actions=actions, recheck_after=RECHECK_SECONDS)


def _find_eviction(world: World) -> str | None:
    """Return how a scheduler has withdrawn the job's admission. An unreadable API is no evidence of that."""
    job = world.job
    for scheduler, state in world.schedulers.items():
        group = state.group
        if group is None or group.deleting or group.finished:
            if scheduler in job.schedulers and scheduler.name in job.status.schedulers and not state.api_error:
                return f"The job has no {_describe_kind(scheduler)}."
        elif group.eviction is not None and group.eviction.is_preemption:
            return join_sentences(f"{scheduler.name} preempted the job: {group.eviction.message}")
        elif group.eviction is not None or not group.admitted:
            cause = (group.eviction and group.eviction.message) or group.message or "it is no longer admitted"
            return join_sentences(f"{scheduler.name} evicted the job: {cause}")
    return None


def needs_admission(world: World) -> bool:
    """Return whether a job must be without pods until its schedulers admit it."""
    job = world.job
    if not job.schedulers and not world.schedulers:
        return False
    if waits_without_quota(world):
        return False  # It asks again when its start is due.
    if world.pods and job.status.state not in STOPPED_STATES:
        return _find_stop_cause(world) is not None
    has_old_group = any(state.group for key, state in world.schedulers.items() if key not in job.schedulers)
    return has_old_group or not all(is_admitted(world, scheduler) for scheduler in job.schedulers)


def _find_stop_cause(world: World) -> str | None:
    """Return why a job has to give up its pods. Neither an unreadable API nor an invalid edit stops a job."""
    if (eviction := _find_eviction(world)) is not None:
        return eviction
    for scheduler, state in world.schedulers.items():
        group = state.group
        kind = _describe_kind(scheduler)
        if group is None or group.deleting:
            if scheduler in world.job.schedulers and _can_requeue(world):
                return f"The job has no {kind}."
        elif is_outdated(world, scheduler, group) and _can_requeue(world):
            return f"The job's resources or placement have changed, so its {kind} is replaced."
    return None


def _can_requeue(world: World) -> bool:
    return not find_api_error(world) and not must_defer_change(world)


def wait_for_admission(world: World) -> Plan:
    """Delete the job's pods after a final checkpoint, then report what its admission is waiting for."""
    status = world.job.status
    summary = _find_stop_cause(world) or ""
    if (plan := release_pods(world, StopCause.PREEMPTION, summary)) is not None:
        return plan
    reason, message = _explain_wait(world)
    is_new = status.attempt == 0 and status.state is State.PENDING and not world.pods
    state = State.SUSPENDED
    recheck_seconds = RECHECK_SECONDS
    if reason is Reason.QUEUED:
        recheck_seconds = 60.0  # The watch reports every change of a queued group.
    elif is_new:
        state = State.PENDING
    kind = ADMISSION_WAITS.get(reason, WaitKind.INTERVENTION)
    status = clear_stall(world, status)
    plan = make_wait_plan(world, kind, reason, message, status=status, state=state, recheck_after=recheck_seconds)
    if status.next_start_time is not None or status.release is not None:
        return plan  # The job continues its series of restarts or retries.
    return replace(plan, status=update_status(plan.status, start_time=None))  # Deadlines start at the admission.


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
    for scheduler in job.schedulers:
        group = world.get_group(scheduler)
        if group is not None and not group.admitted and not is_outdated(world, scheduler, group):
            cause = group.message or f"{scheduler.name} has not considered {scheduler.kind} {group.name} yet"
            queue = scheduler.get_queue(job.scheduler_request)
            return Reason.QUEUED, join_sentences(f"Waiting in queue {queue}: {cause}")
    return Reason.WAITING_FOR_PODS, "Updating the job's Workload or PodGroup before creating its pods."


def report_unscheduled_gang(world: World) -> Plan | None:
    """Explain why none of the job's pods is scheduled, if the pods themselves do not show the cause."""
    job = world.job
    pods = world.current_pods.values()
    if not job.schedulers or any(pod.node is not None for pod in pods):
        return None
    gates = {gate for pod in pods for gate in pod.gates}
    for scheduler in job.schedulers:
        if (message := scheduler.explain_gates(gates)) is not None:
            return make_blocked_plan(world, Reason.SCHEDULER_UNAVAILABLE, message)
    scheduler = job.schedulers[-1]
    group = world.get_group(scheduler)
    if not scheduler.places_pods or group is None:
        return None
    if group.message:
        message = f"The {scheduler.name} scheduler cannot place all {job.nodes} pods together: {group.message}"
        return make_blocked_plan(world, Reason.UNSCHEDULABLE, join_sentences(message))
    if all(not pod.unschedulable and pod_age_seconds(world, pod) >= SCHEDULER_TIMEOUT_SECONDS for pod in pods):
        message = (
            f"The {scheduler.name} scheduler has not considered {scheduler.kind} {group.name} for a minute."
            f" {scheduler.silence_advice}"
        )
        return make_blocked_plan(world, Reason.SCHEDULER_UNAVAILABLE, message)
    return None


def reconcile_groups(world: World, plan: Plan) -> Plan:
    """Add the actions that bring the job's groups in line with a plan, and record which groups may exist."""
    if not world.schedulers:
        return plan
    recorded = world.job.status.schedulers
    changes = []
    names = []
    for scheduler, state in world.schedulers.items():
        operation = _choose_operation(world, plan.status, scheduler)
        if operation is not None:
            changes.append(ChangeGroup(scheduler=scheduler, operation=operation))
        may_still_exist = scheduler.name in recorded and (state.api_error or scheduler in world.job.schedulers)
        if state.group is not None or operation is GroupOperation.CREATE or may_still_exist:
            names.append(scheduler.name)
    schedulers = tuple(sorted(names))
    recheck_seconds = plan.recheck_after
    if changes or plan.reason is Reason.SCHEDULER_UNAVAILABLE:
        recheck_seconds = min(recheck_seconds, RECHECK_SECONDS)
    return replace(
        plan,
        status=update_status(plan.status, schedulers=schedulers),
        urgent=plan.urgent or schedulers != recorded,
        actions=(*plan.actions, *changes),
        recheck_after=recheck_seconds,
    )


def _choose_operation(world: World, status: JobStatus, scheduler: AnyScheduler) -> GroupOperation | None:
    """Return the next change to the job's group in one scheduler. Quota is given up only when all pods have stopped."""
    job = world.job
    group = world.get_group(scheduler)
    if world.schedulers[scheduler].api_error or (group is not None and group.deleting):
        return None
    is_idle = _is_idle(world, status)
    if group is None:
        is_wanted = is_idle and not job.deleting and status.state not in TERMINAL and _needs_group(world, scheduler)
        return GroupOperation.CREATE if is_wanted else None
    if job.deleting:  # A finalizer can keep the job, and therefore its group, for any time.
        return GroupOperation.DELETE if is_idle and group.eviction is not None else None
    if status.state in TERMINAL:
        if not is_idle or group.finished or job.status.state not in TERMINAL:
            return None
        return GroupOperation.FINISH if scheduler.has_quota else GroupOperation.DELETE
    if is_idle and (not _needs_group(world, scheduler) or is_outdated(world, scheduler, group)):
        return GroupOperation.DELETE
    if is_idle and group.reserved and group.eviction is not None:
        return GroupOperation.RELEASE
    if scheduler not in job.schedulers:
        return None
    is_ready = _are_pods_ready(world, status)
    operation = scheduler.plan_update(job.scheduler_request, group, is_idle=is_idle, is_ready=is_ready)
    if operation is GroupOperation.RESIZE and (job.pod_error or job.claims.error):
        return None  # The group's resources are computed from a pod.
    return operation


def _is_idle(world: World, status: JobStatus) -> bool:
    """Return whether all pods have stopped, so that quota can be given up. A pod may outlast its processes."""
    if not list_quota_holders(world):
        return True
    if status.state is not State.SUSPENDED:
        return False
    grace_seconds = 0 if world.job.pod_error else termination_grace_seconds(world.job)
    return seconds_since(status.state_since, world.now) > grace_seconds


def _needs_group(world: World, scheduler: AnyScheduler) -> bool:
    """Return whether a job without pods should have a group. It may reserve nodes, so earlier schedulers come first."""
    job = world.job
    is_requested = scheduler in job.schedulers and not job.spec.run_policy.suspend
    if not is_requested or waits_without_quota(world) or find_spec_error(world) or find_api_error(world):
        return False
    if find_input_wait(world) is not None:
        return False
    return all(is_admitted(world, earlier) for earlier in job.schedulers[: job.schedulers.index(scheduler)])


def _are_pods_ready(world: World, status: JobStatus) -> bool | None:
    """Return whether all rank pods are running, or None while that is unknown or they are being stopped on purpose."""
    if world.reconnecting or status.state in STOPPED_STATES:
        return None
    return world.working_slots <= {slot for slot, pod in world.current_pods.items() if pod.phase == "Running"}


def _describe_kind(scheduler: AnyScheduler) -> str:
    return f"{scheduler.name} {scheduler.kind}"
