"""Warns if a final checkpoint would not fit in the pods' grace period, and reports the steps that a drain has lost."""

from dataclasses import replace

from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.status.job import INACTIVE_STATES, DrainDeadline, JobStatus, State
from ciuic_operator.core.messages import join_sentences
from ciuic_operator.core.model import EmitEvent, Plan, World
from ciuic_operator.core.plan_builders import KEEP, Detection, Notice
from ciuic_operator.core.status import find_warning, update_last_failure, update_status
from ciuic_operator.planner.stop import get_step_seconds, rank_grace_seconds
from ciuic_operator.pods.builder import TERMINATION_GRACE_SECONDS, termination_grace_seconds

FIELD = "podTemplate.spec.terminationGracePeriodSeconds"
UPLOADS_PER_DRAIN = 2
"""The final checkpoint may have to wait for a regular upload that has just begun."""
CLEAR_FRACTION = 0.8
"""The warning stays until the uploads fit in this part of the grace period, so that it does not flap."""


def check_grace_period(world: World, status: JobStatus) -> Detection:
    """Report steps or uploads that are too slow for a drain. The first message is kept, so that new measurements emit no events."""
    if status.state in INACTIVE_STATES:
        return None
    seconds = max((report.upload.duration_seconds for report in world.reports.values()), default=0.0)
    step_seconds, period_seconds = get_step_seconds(world), termination_grace_seconds(world.job)
    needed_seconds = step_seconds + UPLOADS_PER_DRAIN * seconds
    is_step_too_long = step_seconds > rank_grace_seconds(world)
    before = find_warning(status, Reason.GRACE_PERIOD_TOO_SHORT)
    # Missing measurements, as after a restart of the operator or the ranks, do not resolve the warning.
    is_unknown = not seconds or status.state is not State.RUNNING or bool(world.unreported_pods)
    if before is not None and (is_unknown or is_step_too_long or needed_seconds > CLEAR_FRACTION * period_seconds):
        return KEEP
    if not seconds or (needed_seconds <= period_seconds and not is_step_too_long):
        return None
    suggested_seconds = max(TERMINATION_GRACE_SECONDS, 2 * (needed_seconds + step_seconds))
    return Notice(
        f"A drain may lose steps. It must finish a step ({step_seconds:.0f} s) within {rank_grace_seconds(world)} s, and up to"
        f" {UPLOADS_PER_DRAIN} uploads ({seconds:.0f} s each) within the grace period of {period_seconds} s.",
        remedy=f"Set {FIELD} to {suggested_seconds:.0f}.",
    )


def report_drain_loss(world: World, plan: Plan) -> Plan:
    """Record the grace period of a drain, and explain the loss if the next attempt has to repeat steps."""
    status, deadline = plan.status, plan.status.drain_deadline
    if plan.reason is Reason.DRAINING and (deadline is None or deadline.attempt != status.attempt):
        return _record_deadline(world, plan)
    lost = status.lost_steps - world.job.status.lost_steps
    if deadline is None or deadline.attempt != status.previous_attempt or not lost or status.last_failure is None:
        return plan
    period_seconds = termination_grace_seconds(world.job)
    if deadline.grace_seconds < period_seconds:
        advice = f"The pod requests {period_seconds} s. Do not shorten that, for example with --grace-period."
    elif not world.job.capabilities.saves_on_request:
        return plan  # Many scripts do not save on SIGTERM, however long they get.
    else:
        advice = f"If the step or the upload needed more time, raise {FIELD}."
    cause = (
        f"The drain lost {format_count(lost, 'step')}, because no final checkpoint was saved within the grace period of"
        f" {deadline.grace_seconds} s."
    )
    event = EmitEvent(reason=Reason.GRACE_PERIOD_TOO_SHORT, message=f"{cause} {advice}")
    status = update_last_failure(status, cause=join_sentences(status.last_failure.cause, cause), remedy=advice)
    status = update_status(status, drain_deadline=None)
    return replace(plan, status=status, urgent=True, actions=(*plan.actions, event))


def _record_deadline(world: World, plan: Plan) -> Plan:
    pods = (pod for slot, pod in world.newest_pods.items() if slot in range(world.job.nodes))
    periods = [pod.deletion_grace_seconds for pod in pods if pod.deletion_grace_seconds]
    if not periods:
        return plan
    deadline = DrainDeadline(attempt=plan.status.attempt, grace_seconds=min(periods))
    return replace(plan, status=update_status(plan.status, drain_deadline=deadline), urgent=True)
