"""The plan for a job that the planner cannot handle: its status or its spec is unreadable, or planning keeps failing.

Training is left alone, and the job gets a warning. What releases resources still works: suspension, deadlines and
eviction delete the pods, whose agents save a final checkpoint when they receive SIGTERM. Kubernetes carries out a
deletion by itself.

This code runs when other code has failed, so it relies on as little of the spec, the status and the planner as
possible.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.schedulers.adapter import GroupOperation
from ciuic_api.status.job import TERMINAL, State
from ciuic_operator.model.plan import (
    Action,
    ChangeGroup,
    EmitEvent,
    Notice,
    Plan,
    delete_pods,
    keep_state,
    make_plan,
    set_warning,
)
from ciuic_operator.model.status import find_warning, fit_to_schema, join_sentences, update_status
from ciuic_operator.model.world import World

from .completion import enforce_deadlines

RECHECK_SECONDS = 5.0
DEADLINE_REASONS = (Reason.DEADLINE_EXCEEDED, Reason.STARTUP_DEADLINE_EXCEEDED)


def plan_unmanaged(world: World, cause: str) -> Plan:
    """Report why the job is not managed, and stop it if its run policy or a scheduler demands that."""
    plan = _plan_stop(world) or keep_state(world)
    notice = Notice(join_sentences(f"The operator cannot manage this job: {cause}"))
    status = set_warning(world, plan.status, Reason.UNMANAGED, notice)
    actions = plan.actions
    if find_warning(world.job.status, Reason.UNMANAGED) is None:
        actions += (EmitEvent(reason=Reason.UNMANAGED, message=notice.cause),)
    status = fit_to_schema(status, persisted=world.job.status)
    return replace(plan, status=status, actions=actions, urgent=True, recheck_after=RECHECK_SECONDS)


def _plan_stop(world: World) -> Plan | None:
    job = world.job
    status = world.job.status
    groups = {key: state.group for key, state in world.schedulers.items() if state.group and not state.group.deleting}
    is_evicted = any(group.reserved and group.eviction is not None for group in groups.values())
    pods = [pod for pod in world.pods if not world.is_gone(pod)]
    if status.state in TERMINAL:
        if status.reason not in DEADLINE_REASONS and not is_evicted:
            return None
        plan = keep_state(world)
    elif job.spec.run_policy.suspend or is_evicted or status.state is State.SUSPENDING:
        state = State.SUSPENDED
        reason = Reason.SUSPENDED
        if pods:
            state = State.SUSPENDING
            reason = Reason.SUSPENDING
        message = "The job was evicted by its scheduler." if is_evicted else "The job is suspended."
        plan = make_plan(world, update_status(status, wait=None), state, reason, message)
    elif status.state is not State.SUSPENDED and (failure := enforce_deadlines(world)) is not None:
        plan = failure
    else:
        return None
    actions: list[Action] = [*delete_pods((pod for pod in pods if not pod.deleting), "the job must stop")]
    if not pods:  # The planner creates new groups once it can manage the job again.
        actions += [ChangeGroup(scheduler=scheduler, operation=GroupOperation.DELETE) for scheduler in groups]
    return replace(plan, actions=(*plan.actions, *actions))
