"""Gives every wait of a job a deadline, and escalates the waits that miss it.

A rule can wait only through `make_wait_plan`, which needs a `WaitKind`, and each kind declares its timeout and escalation.
This module records the wait in `status.wait`, so that its timer survives an operator restart. A plan that leaves the job
outside Running without naming a wait counts as waiting for the operator's own action.

A job could also alternate between waits that are all short. Consecutive waits therefore form a series with a limit of its
own. A series ends when the job trains, finishes, is queued or suspended, or reports a problem that has its own alert.

An escalation never deletes a checkpoint that exists nowhere else, and never fails a job: a blocked volume or a node may
recover at any time. Users who want a hard limit set the deadlines in `runPolicy`.
"""

from dataclasses import replace
from datetime import timedelta

from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, ExclusionReason, State
from ciuic_api.status.waits import Escalation, Wait, WaitKind
from ciuic_operator.core.messages import join_sentences
from ciuic_operator.core.model import DeletePod, Plan, Waiting, World
from ciuic_operator.core.plan_builders import make_plan, starting_state
from ciuic_operator.core.status import is_overdue, parse_time, timestamp, update_status
from ciuic_operator.diagnosis.heartbeats import UNREACHABLE_SECONDS

from .checkpoints.snapshots import would_lose_snapshot
from .placement.node_exclusion import exclude_node
from .placement.pods import has_tried_another_node

SERIES_LIMIT_SECONDS = 3600
"""A job that has been waiting for this long without an alert gets one, however short each of its waits was."""


def escalate_wait(world: World, plan: Plan) -> Plan:
    """Replace a plan that continues an overdue wait by one that replaces the awaited pods, if that is its escalation."""
    waiting, wait = plan.waiting, world.job.status.wait
    if waiting is None or waiting.kind.escalation is not Escalation.REPLACE_PODS or not waiting.pods:
        return plan
    if wait is None or wait.kind is not waiting.kind or not _has_missed_deadline(world, wait):
        return plan
    # A new pod mounts its volumes again, and may get another node. If it blocks too, more replacements will not help.
    if has_tried_another_node(world) or would_lose_snapshot(world, waiting.pods):
        return plan
    first = waiting.pods[0]
    status = exclude_node(
        world, plan.status, first.node or "", ExclusionReason.POD_NOT_STARTED, "a pod was blocked on it", required=False
    )
    actions = tuple(DeletePod(name=pod.name, uid=pod.uid, message="it is blocked") for pod in waiting.pods)
    message = join_sentences(
        f"The job has waited too long for {wait.kind.subject}.",
        f"Replacing {format_count(len(actions), 'pod')}, starting with {first.name} (node {first.node}).",
    )
    return make_plan(world, status, starting_state(status), Reason.CREATING_PODS, message, actions=actions, urgent=True)


def record_wait(world: World, plan: Plan) -> Plan:
    """Record in a plan's status what the job is waiting for, and schedule a pass for the deadline."""
    wait = _build_wait(world, plan)
    if wait is None and plan.status.wait is None:
        return plan
    recheck_seconds = plan.recheck_after
    if wait is not None and wait.deadline is not None and not is_overdue(wait, world.now):
        recheck_seconds = min(recheck_seconds, (parse_time(wait.deadline) - world.now).total_seconds())
    return replace(plan, status=update_status(plan.status, wait=wait), recheck_after=recheck_seconds)


def _build_wait(world: World, plan: Plan) -> Wait | None:
    state, before, now = plan.status.state, world.job.status.wait, timestamp(world.now)
    if state in TERMINAL or (state is State.RUNNING and plan.waiting is None):
        return None
    waiting = plan.waiting or Waiting(kind=WaitKind.OPERATOR)
    kind = waiting.kind
    if before is not None and before.since > now:
        before = None  # The clock was set back.
    if before is not None and before.kind is kind:
        if waiting.deadline is None:
            return before
        return before.model_copy(update={"deadline": timestamp(waiting.deadline)})
    if kind.timeout_seconds is None:
        return Wait(kind=kind, since=now)
    deadline = timestamp(waiting.deadline or world.now + timedelta(seconds=kind.timeout_seconds))
    if kind.escalation is Escalation.ALERTED:
        return Wait(kind=kind, since=now, deadline=deadline)
    series_since = before.series_since if before is not None else None
    return Wait(kind=kind, since=now, deadline=deadline, series_since=series_since or now)


def _has_missed_deadline(world: World, wait: Wait) -> bool:
    """Return whether a wait is overdue. After an operator restart, the job first gets a chance to catch up."""
    return world.server_uptime_seconds >= UNREACHABLE_SECONDS and is_overdue(wait, world.now)
