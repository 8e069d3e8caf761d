"""How rules say what they decided. Pure."""

from dataclasses import replace

from ciuic_api.conditions import ConditionKind
from ciuic_api.jobstatus import MESSAGE_MAX, JobStatus, State
from ciuic_api.reasons import Reason

from ..model import Action, EmitEvent, Plan, World
from ..status import changed, in_state, timestamp, with_condition, without

PASSING = frozenset({Reason.WAITING_FOR_AGENTS, Reason.WAITING_FOR_PODS, Reason.QUIESCING, Reason.CHOOSING_RESTORE})
"""Ordinary waits of a second or two: in the status, but not worth an event each."""


def starting_state(status: JobStatus) -> State:
    """Restarting is told apart from the first start until ranks run again."""
    return State.RESTARTING if status.state is State.RESTARTING else State.PENDING


def say(
    world: World,
    status: JobStatus,
    state: State,
    reason: Reason,
    message: str,
    *,
    actions: tuple[Action, ...] = (),
    urgent: bool = False,
    warning: bool = False,
    recheck_after: float = 30.0,
) -> Plan:
    """A plan whose status says state, reason and message; a change of reason becomes an event."""
    before = world.job.status
    if status.started_at is None:
        status = changed(status, started_at=timestamp(world.now))
    status = in_state(status, state, reason, message, world.now, world.job.generation)
    if before.reason != str(reason) and reason not in PASSING:
        actions = (*actions, EmitEvent(reason=reason, message=message, warning=warning))
    return Plan(
        reason=reason,
        message=message,
        status=status,
        urgent=urgent or status.state is not before.state,
        actions=actions,
        recheck_after=recheck_after,
    )


def with_warning(
    world: World, plan: Plan, kind: ConditionKind, message: str, slot: int | None = None, rank: int | None = None
) -> Plan:
    """A condition named like the reason while there is a message, and an event when it begins or says another thing."""
    status, reason, message = plan.status, Reason.named(kind), message[:MESSAGE_MAX]
    told = next((condition for condition in status.conditions if condition.type == kind), None)
    if told is None and not message:
        return plan
    if told is not None and told.status == "True":
        if world.reconnecting:
            return plan
        if told.message != message:
            status, told = without(status, told), None
    pod = world.current.get(slot) if slot is not None else None
    place = {"slot": slot, "rank": rank, "node": pod.node if pod is not None else None}
    status = with_condition(status, kind, bool(message), kind if message else "Over", message, world.now, **place)
    if message and (told is None or told.status == "False"):
        event = EmitEvent(reason=reason, message=message, warning=True)
        return replace(plan, status=status, actions=(*plan.actions, event))
    return replace(plan, status=status)


def settled(world: World, status: JobStatus) -> JobStatus:
    """Of ranks that move, or are gone: what was asked because they stood still is asked no more."""
    status = changed(status, evidence_since=None, pause=None)
    return with_condition(status, ConditionKind.STALLED, False, "Moving", "", world.now)


def fail(world: World, status: JobStatus, reason: Reason, message: str) -> Plan:
    """The end: nothing is restarted any more."""
    status = changed(settled(world, status), finished_at=timestamp(world.now))
    return say(world, status, State.FAILED, reason, message, urgent=True, warning=True, recheck_after=0.0)


def next_attempt(world: World, status: JobStatus) -> JobStatus:
    """The number is persisted before anybody hears of it. An attempt that never ran is nobody's parent."""
    parent = status.attempt if status.released else status.parent
    return changed(settled(world, status), attempt=status.attempt + 1, released=False, parent=parent, restored=None)


def waits(world: World, reason: Reason, message: str) -> Plan:
    """Ranks do not start: somebody has to act, or something to come back."""
    status = world.job.status
    return say(world, status, starting_state(status), reason, message, warning=True, recheck_after=5.0)
