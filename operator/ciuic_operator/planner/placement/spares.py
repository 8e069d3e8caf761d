"""Maintains warm spare pods, which replace lost pods and pods that must move to another node.

A ready spare has pulled the image, imported the training libraries and passed preflight. It reserves its GPUs while it
waits.

A move is requested by excluding the pod's node, and has no other state. It raises the number of spares, and the pod is
drained once they are ready. See docs/design/recovery.md.

A job without `watchdog.spares` thus also has such pods at times. Its messages call them replacements.
"""

from dataclasses import replace

from ciuic_api.names import SPARE
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Detector
from ciuic_api.status.job import INACTIVE_STATES, ExclusionReason, JobStatus, State
from ciuic_operator.model.node_signals import Signal
from ciuic_operator.model.plan import (
    KEEP,
    Action,
    CreatePod,
    Detection,
    EmitEvent,
    Notice,
    Plan,
    PromoteSpare,
    delete_pods,
    make_plan,
    starting_state,
)
from ciuic_operator.model.revision import list_outdated_fields
from ciuic_operator.model.status import find_warning, join_sentences, update_status
from ciuic_operator.model.world import Pod, World
from ciuic_operator.planner.checkpoints.snapshots import list_pods_to_move
from ciuic_operator.pods.sizing import GRACE_SECONDS, assume_upload_seconds
from ciuic_operator.watchdog.faults import describe_unusable_pod
from ciuic_operator.watchdog.pending_pods import ACTION_REQUIRED_REASONS, explain_pending_pod

from .flagged_nodes import is_flagged, must_stay
from .node_exclusion import list_recent_exclusions
from .pods import list_obsolete_pods, pod_age_seconds

RECREATE_DELAY_SECONDS = 60.0
"""A terminated spare is not replaced until this long after its creation, to avoid a tight loop."""
AUTOSCALER_GRACE_SECONDS = 60.0
"""An unschedulable spare is reported only after this long, so that an autoscaler has time to add a node."""
NOTICE_MARGIN_SECONDS = 30.0
"""This part of a termination notice is not used, because the taint is set and observed after the notice begins."""


def promote_spares(world: World) -> Plan | None:
    """Assign spare pods to slots whose pod is missing or unscheduled."""
    status = world.job.status
    current = world.current_pods
    missing = [slot for slot in range(world.job.nodes) if slot not in current]
    # A spare may occupy the node that an unscheduled pod is waiting for, so it replaces that pod too.
    unscheduled = [slot for slot, pod in current.items() if pod.node is None]
    candidates = _list_promotable(world)
    # A spare that has copied a slot's final snapshot must get that slot.
    reserved = {slot: pod for slot, pod in world.handoff_spares.items() if pod in candidates}
    other_slots = [slot for slot in (*missing, *unscheduled) if slot not in reserved]
    other_spares = [pod for pod in candidates if pod not in reserved.values()]
    pairs = (*reserved.items(), *zip(other_slots, other_spares, strict=False))
    promotions = [(slot, pod) for slot, pod in pairs if slot in missing or pod.node is not None]
    if not promotions:
        return None
    first = status.next_incarnation
    actions = tuple(
        PromoteSpare(name=pod.name, uid=pod.uid, slot=slot, incarnation=first + index)
        for index, (slot, pod) in enumerate(promotions)
    )
    status = update_status(status, next_incarnation=first + len(promotions))
    reason, template = Reason.CREATING_PODS, "The new pod {name} replaces pod {index}."
    if world.job.has_spares:
        reason, template = Reason.SPARE_PROMOTED, "Promoted spare pod {name} to replace pod {index}."
    message = " ".join(template.format(name=pod.name, index=slot) for slot, pod in promotions[:4])
    return make_plan(world, status, starting_state(status), reason, message, actions=actions, urgent=True)


def reconcile_spares(world: World, plan: Plan) -> Plan:
    """Create or delete spares for the spec, planned moves and growth. Ranks get nodes first, so this waits for them."""
    status = plan.status
    configured = world.job.watchdog_config.spares
    replacements = count_replacements(world)
    desired = max(configured, replacements) + _count_missing_nodes(world)
    if not desired and not world.spares and status.ready_spares is None:
        return plan
    is_stopping = status.state in INACTIVE_STATES
    ready = None
    if desired and not is_stopping:
        ready = sum(_is_ready(world, pod) for pod in world.spares)
    status = update_status(status, ready_spares=ready)
    if is_stopping or not status.ranks_started:
        return replace(plan, status=status)
    usable = [pod for pod in world.spares if not _needs_replacement(world, pod)]
    usable.sort(key=lambda pod: pod not in world.handoff_spares.values())
    surplus = [pod for pod in world.spares if pod not in usable[:desired]]
    actions: list[Action] = [*delete_pods(surplus, "it is unusable or no longer needed")]
    missing = desired - len(usable)
    # A spare that is built from an edited spec would not match the other pods.
    if missing > 0 and _may_create_spares(world) and not list_outdated_fields(world.job):
        first = status.next_incarnation
        actions += [CreatePod(slot=SPARE, incarnation=first + index) for index in range(missing)]
        actions += delete_pods(list_obsolete_pods(world), "it has terminated")
        status = update_status(status, next_incarnation=first + missing)
        if replacements > configured:
            message = f"Starting {format_count(missing, 'replacement pod')} before attempt {status.attempt} ends."
            actions.append(EmitEvent(reason=Reason.CREATING_PODS, message=message))
    return replace(plan, status=status, actions=(*plan.actions, *actions))


def _count_missing_nodes(world: World) -> int:
    """Return how many pods a shrunk job needs to return to its full size."""
    return world.job.spec.nodes - world.job.nodes


def list_warm_spares(world: World) -> list[Pod]:
    """List the spares that could start ranks without any delay."""
    ready = (pod for pod in _list_promotable(world) if _is_ready(world, pod))
    return [pod for pod in ready if not world.agents[pod.uid].report.importing]


def count_expected_spares(world: World) -> int:
    """Return the number of spares that are ready, are starting without a known problem, or are about to be created."""
    usable = [pod for pod in world.spares if not _needs_replacement(world, pod)]
    starting = sum(not pod.unschedulable for pod in _list_promotable(world))
    if not _may_create_spares(world):
        return starting
    return starting + max(0, count_replacements(world) - len(usable))


def check_spares(reason: Reason, world: World, status: JobStatus) -> Detection:
    """Report the first problem with a spare that needs an administrator, if `reason` is this job's name for that.

    `status` is the one about to be persisted.
    """
    own_reason, noun = Reason.REPLACEMENT_NOT_READY, "replacement"
    if world.job.has_spares:
        own_reason, noun = Reason.SPARE_NOT_READY, "spare"
    if status.state in INACTIVE_STATES or reason is not own_reason:
        return None
    if world.pod_rejection:
        desired = _count_missing_nodes(world) + max(world.job.watchdog_config.spares, len(list_planned_moves(world)))
        if len(world.spares) < desired:
            return Notice(join_sentences(f"Cannot create a {noun} pod: {world.pod_rejection}"))
    pod = next((pod for pod in world.spares if _describe_problem(world, pod)), None)
    if pod is None:
        return None
    cause = join_sentences(f"A {noun} is not ready: {_describe_problem(world, pod)}")
    if not pod.unschedulable:
        return Notice(cause)
    # The scheduler's message contains node counts. Keeping the first one avoids an event for each change.
    findings = (f"{pod.name}/{Reason.UNSCHEDULABLE}",)
    reported = find_warning(status, reason)
    if reported is not None and reported.findings == findings:
        return KEEP
    return Notice(cause, findings=findings)


def _describe_problem(world: World, pod: Pod) -> str:
    agent = world.agents.get(pod.uid)
    if agent is None:
        reason, message, _ = explain_pending_pod(world, pod)
        may_scale_up = reason is Reason.UNSCHEDULABLE and pod_age_seconds(world, pod) < AUTOSCALER_GRACE_SECONDS
        if reason not in ACTION_REQUIRED_REASONS or may_scale_up:
            return ""
        return message
    problem = describe_unusable_pod(agent.report)
    preparation = agent.report.preparation
    if preparation is not None and preparation.problem is not None:
        problem = preparation.problem.cause
    if not problem:
        return ""
    return f"pod {pod.name} cannot be used: {problem}"


def _list_promotable(world: World) -> list[Pod]:
    """List the spares that can be promoted, ready ones first.

    An unscheduled spare is included: it is as good as a new pod.
    """
    has_unschedulable_pod = any(pod.unschedulable for pod in world.current_pods.values())

    def is_promotable(pod: Pod) -> bool:
        agent = world.agents.get(pod.uid)
        node = world.get_node(pod)
        is_stale = agent is not None and not agent.fresh
        lost = is_stale or (node is not None and node.unreachable) or _needs_replacement(world, pod)
        # A spare that cannot start may hold the only free node. In a slot, its problem is reported and retried.
        is_last_resort = agent is None and has_unschedulable_pod
        return not lost and (pod.node is None or is_last_resort or not _describe_problem(world, pod))

    candidates = [pod for pod in world.spares if is_promotable(pod)]
    return sorted(candidates, key=lambda pod: (not _is_ready(world, pod), pod.phase != "Running", pod.node is None))


def _is_ready(world: World, pod: Pod) -> bool:
    agent = world.agents.get(pod.uid)
    return (
        agent is not None
        and agent.connected
        and agent.report.preflight is not None
        and not _describe_problem(world, pod)
    )


def _needs_replacement(world: World, pod: Pod) -> bool:
    """Return whether a spare is on an excluded or terminating node, or was created with outdated settings."""
    if pod.node is None and pod.unschedulable and not {*pod.excluded_nodes} <= {*world.job.excluded_nodes}:
        return True  # It may be waiting for a node that is no longer excluded.
    node = world.get_node(pod)
    must_move = pod.node in world.job.excluded_nodes or (node is not None and node.termination is not None)
    return must_move or (pod.server_identity != world.server_identity and pod.uid not in world.agents)


def _may_create_spares(world: World) -> bool:
    """Return whether the API server accepts pods, and no spare has terminated right after its creation."""
    if world.pod_rejection:
        return False
    ended = (pod for pod in world.pods if pod.slot == SPARE and not pod.active)
    return all(pod_age_seconds(world, pod) >= RECREATE_DELAY_SECONDS for pod in ended)


# Planned moves


def may_create_extra_pods(world: World) -> bool:
    """Return whether the job may temporarily have more pods than spec.nodes and watchdog.spares add up to."""
    return world.job.quota_scheduler is None and not world.pod_rejection and not world.job.pod_error


def get_termination(world: World, pod: Pod) -> Signal | None:
    """Return the signal that announces the termination of a pod's node, if there is one."""
    node = world.get_node(pod)
    return node.termination if node is not None else None


def list_planned_moves(world: World) -> list[Pod]:
    """Return the running pods that should leave their nodes. A move restarts the ranks, so it needs the watchdog."""
    if not world.job.watchdog:
        return []
    pods = [pod for pod in list_pods_to_move(world) if not must_stay(world, pod)]
    if not world.job.has_store:  # The script might start again from step 0, so it moves only if it has to.
        pods = [pod for pod in pods if get_termination(world, pod)]
    if not world.job.restarts_on(Detector.NODE_SIGNAL):
        pods = [pod for pod in pods if not is_flagged(world, pod)]
    if world.job.restarts_on(Detector.NODE_TERMINATION):
        return pods
    terminating = {entry.node for entry in world.job.status.excluded_nodes if entry.terminating}
    return [pod for pod in pods if pod.node not in terminating and not get_termination(world, pod)]


def must_leave_first(world: World, pods: list[Pod]) -> bool:
    """Return whether a user has requested a move for which a quota allows no replacements in advance."""
    is_requested = any(pod.node in world.job.avoid_nodes for pod in pods)
    return is_requested and world.is_quota_bound and len(world.spares) < len(pods)


def has_time_to_prepare(world: World, pod: Pod) -> bool:
    """Return whether a pod can keep training for now and still upload a final checkpoint before its node terminates."""
    termination = get_termination(world, pod)
    if termination is None:
        return True
    upload_seconds = 0.0
    if pod.slot in world.reports:
        upload_seconds = world.reports[pod.slot].upload.duration_seconds
    drain_seconds = GRACE_SECONDS + (upload_seconds or assume_upload_seconds(world.job))
    wait_seconds = (termination.notice_seconds or 0) - NOTICE_MARGIN_SECONDS - drain_seconds
    return wait_seconds > 0 and pod.node in list_recent_exclusions(world, wait_seconds, ExclusionReason.TERMINATING)


def count_replacements(world: World) -> int:
    """Return how many spares the job needs for pods that are about to move or are terminating."""
    moves = list_planned_moves(world)
    vacant = len(world.working_slots.difference(world.current_pods))
    if not moves and vacant <= 0:
        return 0
    existing = min(len(world.spares), len(moves) + vacant)
    if not may_create_extra_pods(world) or world.job.status.state is not State.RUNNING or not world.job.watchdog:
        return existing
    terminating = world.working_slots.intersection(world.terminating_agents)
    return max(existing, sum(has_time_to_prepare(world, pod) for pod in moves) + len(terminating))
