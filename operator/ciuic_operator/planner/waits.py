"""Gives every wait of a job a deadline, and escalates the waits that miss it.

A rule can wait only through `make_wait_plan`, which needs a `WaitKind`, and each kind declares its timeout and
escalation. This module records the wait in `status.wait`, so that its timer survives an operator restart. A plan that
leaves the job outside Running without naming a wait counts as waiting for the operator's own action.

A job could also alternate between waits that are all short. Consecutive waits therefore form a series with a limit of
its own. A series ends when the job trains, finishes, is queued or suspended, or reports a problem that has its own
alert.

An escalation never deletes a checkpoint that exists nowhere else, and never fails a job: a blocked volume or a node may
recover at any time. Users who want a hard limit set the deadlines in `runPolicy`.
"""

from dataclasses import replace
from datetime import timedelta

from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, ExclusionReason, JobStatus, State
from ciuic_api.status.waits import Escalation, Wait, WaitKind
from ciuic_operator.model.plan import (
    KEEP,
    Detection,
    Notice,
    Plan,
    Waiting,
    delete_pods,
    make_plan,
    set_warning,
    starting_state,
)
from ciuic_operator.model.status import (
    find_warning,
    is_blocked,
    is_overdue,
    join_sentences,
    parse_time,
    seconds_since,
    timestamp,
    update_status,
)
from ciuic_operator.model.world import Pod, World
from ciuic_operator.watchdog.heartbeats import UNREACHABLE_SECONDS

from .checkpoints.snapshots import would_lose_snapshot
from .placement.node_exclusion import exclude_node
from .placement.pods import has_tried_another_node, name_pods

SERIES_LIMIT_SECONDS = 3600
"""A job that has been waiting for this long without an alert gets one, however short each of its waits was."""
REMEDIES = {
    WaitKind.QUIESCENCE: "Check the pod's checkpoint volume and its log. A stale NFS mount blocks without an error.",
    WaitKind.STORE: "Check the checkpoint store and the pod's log. A volume can block every access without an error.",
    WaitKind.RESULTS: (
        "Check the checkpoint store and the pods' checkpoint volumes. The job completes after the upload."
    ),
    WaitKind.FINAL_CHECKPOINT: (
        "Check the checkpoint store and the pods' logs. The job resumes from an older checkpoint."
    ),
    WaitKind.AGENTS: (
        "Check the pods' logs, and whether a NetworkPolicy or firewall blocks the connection to the operator."
        " On a busy node, set resources.requests.cpu."
    ),
}
"""These remedies are more specific than the one in the catalog."""


def supervise_wait(world: World, plan: Plan) -> Plan:
    """Escalate the job's wait if it is overdue, and record in the plan's status what the job waits for now."""
    before = world.job.status.wait
    if before is None and plan.waiting is None and plan.status.state is State.RUNNING:
        return plan
    overdue, pods = _find_overdue_wait(world, plan)
    if overdue is not None and overdue.kind.escalation is Escalation.REPLACE_PODS and pods:
        plan = _replace_pods(world, overdue, pods) or plan
    wait = _build_wait(world, plan)
    recheck_seconds = plan.recheck_after
    if wait is not None and wait.deadline is not None and not is_overdue(wait, world.now):
        recheck_seconds = min(recheck_seconds, (parse_time(wait.deadline) - world.now).total_seconds())
    status = update_status(plan.status, wait=wait, wait_series_since=_find_series_start(world, wait))
    status = set_warning(world, status, Reason.WAIT_OVERDUE, _check_wait(world, status, overdue, pods))
    return replace(plan, status=status, recheck_after=recheck_seconds)


def _find_overdue_wait(world: World, plan: Plan) -> tuple[Wait | None, tuple[Pod, ...]]:
    """Return the persisted wait if it has missed its deadline, and the pods that the plan still awaits for it."""
    wait = world.job.status.wait
    waiting = plan.waiting
    if wait is None or not _has_missed_deadline(world, wait):
        return None, ()
    if waiting is None or waiting.kind is not wait.kind:
        return wait, ()
    if waiting.deadline is not None and waiting.deadline > world.now:
        return None, ()  # The rule has just extended the deadline.
    return wait, waiting.pods


def _replace_pods(world: World, wait: Wait, pods: tuple[Pod, ...]) -> Plan | None:
    """Replace blocked pods if that is safe.

    A new pod mounts its volumes again; if it blocks too, more will not help.
    """
    if has_tried_another_node(world) or would_lose_snapshot(world, pods):
        return None
    first = pods[0]
    cause = "a pod was blocked on it"
    status = exclude_node(
        world, world.job.status, first.node or "", ExclusionReason.POD_NOT_STARTED, cause, required=False
    )
    actions = delete_pods(pods, "it is blocked")
    message = f"Replacing {name_pods(pods)}, because the job has waited too long for {wait.kind.subject}."
    return make_plan(world, status, starting_state(status), Reason.CREATING_PODS, message, actions=actions, urgent=True)


def _check_wait(world: World, status: JobStatus, overdue: Wait | None, pods: tuple[Pod, ...]) -> Detection:
    """Report a wait that has missed its deadline, even if the job has just given it up.

    The warning stays until the end.
    """
    wait = status.wait
    warning = find_warning(status, Reason.WAIT_OVERDUE)
    if wait is None or wait.kind.escalation is Escalation.NONE:
        return None
    if is_blocked(status) or is_blocked(world.job.status) or find_warning(status, Reason.NO_PROGRESS) is not None:
        return KEEP  # These have alerts of their own.
    if overdue is not None and (warning is None or overdue.kind not in warning.findings):
        seconds = int(seconds_since(overdue.since, world.now))
        cause = join_sentences(f"The job has waited {seconds} s for {overdue.kind.subject}.", world.job.status.message)
        slot = pods[0].slot if pods else None
        return Notice(cause, slot, remedy=REMEDIES.get(overdue.kind), findings=(overdue.kind,))
    if warning is None and seconds_since(status.wait_series_since, world.now) >= SERIES_LIMIT_SECONDS:
        return Notice(join_sentences(f"The job has not trained for {SERIES_LIMIT_SECONDS} s.", status.message))
    return KEEP


def check_stuck_pods(world: World, _status: JobStatus) -> Notice | None:
    """Report a pod that does not terminate. One that has exited holds nothing, and a lost node is reported as such."""
    for pod in world.pods:
        is_alive = pod.deleting and not pod.has_terminated
        if is_alive and pod.is_stuck(world.now) and not world.is_on_lost_node(pod):
            return Notice("A pod is still terminating after its grace period.", pod=pod.name, node=pod.node)
    return None


def _build_wait(world: World, plan: Plan) -> Wait | None:
    state = plan.status.state
    before = world.job.status.wait
    now = timestamp(world.now)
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
    return Wait(kind=kind, since=now, deadline=deadline)


def _find_series_start(world: World, wait: Wait | None) -> str | None:
    if wait is None or wait.kind.escalation in (Escalation.NONE, Escalation.ALERTED):
        return None
    return min(world.job.status.wait_series_since or wait.since, wait.since)


def _has_missed_deadline(world: World, wait: Wait) -> bool:
    """Return whether a wait is overdue. After an operator restart, the job first gets a chance to catch up."""
    return world.server_uptime_seconds >= UNREACHABLE_SECONDS and is_overdue(wait, world.now)
