"""Excludes nodes from a job when restarting the ranks in place is not enough.

A node is excluded after two consecutive failures, a lost pod, a GPU fault, a network partition or a failed preflight
check, and optionally for a straggler. If no other node is free, the pod stays, because replacing it would only discard
its snapshots.
"""

from collections.abc import Set
from datetime import timedelta
from typing import NamedTuple

from ciuic_api.reasons import Reason
from ciuic_api.signatures import Scope
from ciuic_api.status.job import (
    MAX_EXCLUDED_NODES,
    ExcludedNode,
    ExclusionReason,
    JobStatus,
)
from ciuic_operator.model.status import parse_time, seconds_since, timestamp, update_status
from ciuic_operator.model.world import Pod, World
from ciuic_operator.watchdog.faults import (
    Fault,
    describe_preflight_failure,
    describe_unusable_pod,
)
from ciuic_operator.watchdog.heartbeats import SUSPECT_AFTER_SECONDS, find_lost_pods, find_unreachable_pods

RECENT_SECONDS = 3600
"""Older failures are not held against a node."""
EXCLUDED_IMMEDIATELY = {
    Reason.GPU_FAULT: (ExclusionReason.GPU_FAULT, "a GPU failed"),
    Reason.NETWORK_PARTITION: (ExclusionReason.NETWORK_PARTITION, "its pod was unreachable from other pods"),
    Reason.PREFLIGHT_FAILED: (ExclusionReason.PREFLIGHT_FAILED, "preflight checks failed"),
}
"""A restart on the same node cannot fix these faults, so their first occurrence excludes the node."""
REUSABLE_EXCLUSIONS: tuple[Set[ExclusionReason], ...] = (
    set(),
    {ExclusionReason.POD_LOST},
    {ExclusionReason.POD_LOST, ExclusionReason.REPEATED_FAILURES, ExclusionReason.STRAGGLER},
)
"""The first of these sets that frees a node is relaxed for the pod of a lost node. Such a node can still train, whereas
a pod on the lost one would wait until Kubernetes notices the loss."""
EXCLUSION_SECONDS = 24 * 3600
"""A node stays excluded for this long after a failure."""
UNSCHEDULABLE_SECONDS = 10.0
"""If a pod stays unschedulable for this long, nodes that were excluded for failures become eligible again."""
EXCLUSION_RETRY_SECONDS = 600
"""If no other node could take a pod from a faulty node, the next try waits this long. Each try recreates the pod."""


class NodeDecision(NamedTuple):
    """The result of deciding whether a fault excludes its node."""

    status: JobStatus
    excluded: bool = False
    note: str = ""
    """This sentence is appended to the failure message to explain the node exclusion."""


def needs_free_nodes(world: World) -> bool:
    """Return whether planning needs the list of free nodes, which requires a scan of the whole cluster."""
    job = world.job
    last = job.status.last_failure
    failed = last is not None and seconds_since(last.at, world.now) <= RECENT_SECONDS
    return (
        failed
        or job.status.reason in (Reason.RUNNING_PREFLIGHT, Reason.PREFLIGHT_FAILED)
        or job.status.diagnostics_request_time is not None
        or _may_leave_flagged_node(world)
        or any(report.failure is not None for report in world.reports.values())
        or any(report.gpu_faults or describe_preflight_failure(report) for report in world.reports.values())
        or bool(find_lost_pods(world, SUSPECT_AFTER_SECONDS) or find_unreachable_pods(world))
    )


def _may_leave_flagged_node(world: World) -> bool:
    """Return whether a pod is on a flagged node while no spare can be created to find out whether there is room."""
    if world.job.status.ranks_started and not world.is_quota_bound:
        return False
    flagged = {name for name, node in world.nodes.items() if node.signals and node.fault_signal is not None}
    return bool(flagged) and any(pod.node in flagged for pod in world.current_pods.values())


def decide_exclusion(world: World, status: JobStatus, fault: Fault) -> NodeDecision:
    """Exclude the node that is blamed for a fault, if its pods can run elsewhere."""
    node = fault.node
    lost = fault.reason is Reason.POD_LOST
    immediate = EXCLUDED_IMMEDIATELY.get(fault.reason)
    if fault.signature is not None and fault.scope in (Scope.CONTAINER, Scope.NODE):
        immediate = ExclusionReason.GPU_FAULT, f"the error {fault.signature.name} occurred"
    if node is None:
        return NodeDecision(status)
    existing = _find_exclusion(status, node)
    if existing is not None:
        # The job may be using this node as a last resort, because leaving it has not worked.
        is_retry_due = immediate and _exclusion_age_seconds(world, existing) >= EXCLUSION_RETRY_SECONDS
        if existing.required or not (existing.pod_lost or lost or is_retry_due):
            return NodeDecision(status)
    if lost and any(agent.fresh and world.current_pods[slot].node == node for slot, agent in world.slot_agents.items()):
        return NodeDecision(status)  # Another pod on the node still sends heartbeats, so the node is healthy.
    alternatives = _find_alternative_nodes(world, node)
    if lost:
        return _exclude_lost_node(world, status, node, alternatives)
    if not alternatives - _get_forbidden_nodes(world, status):
        return NodeDecision(status)
    reason = ExclusionReason.REPEATED_FAILURES
    message = f"2 consecutive failures, most recently {fault.reason} in attempt {status.attempt}"
    note = f"The previous failure was also on node {node}, so its pods are moving to another node."
    if immediate:
        reason, description = immediate
        message = f"{description} in attempt {status.attempt}"
        note = f"The pods on node {node} are moving to another node."
    return NodeDecision(exclude_node(world, status, node, reason, message), excluded=True, note=note)


def _find_exclusion(status: JobStatus, node: str) -> ExcludedNode | None:
    """Return a node's exclusion. One for a pod that did not start says nothing about later faults."""
    for exclusion in status.excluded_nodes:
        if exclusion.node == node and exclusion.reason is not ExclusionReason.POD_NOT_STARTED:
            return exclusion
    return None


def _exclude_lost_node(world: World, status: JobStatus, node: str, alternatives: Set[str]) -> NodeDecision:
    """Exclude the node of a lost pod. Kubernetes still considers it ready and would schedule the replacement there."""
    message = f"its pod was lost in attempt {status.attempt}"
    for reasons in REUSABLE_EXCLUSIONS:
        relaxed = _relax_by_reason(status, reasons)
        if alternatives - _get_forbidden_nodes(world, relaxed):
            status = exclude_node(world, relaxed, node, ExclusionReason.POD_LOST, message)
            return NodeDecision(status, excluded=True, note="The replacement pod will run on another node.")
    # No node is free, but one that runs other pods may still have capacity.
    status = exclude_node(world, status, node, ExclusionReason.POD_LOST, message, required=False)
    return NodeDecision(status, excluded=True, note="The replacement pod will run on another node if one has capacity.")


def _find_alternative_nodes(world: World, node: str) -> set[str]:
    """Return the free nodes and the nodes of healthy spares that could run the pods of `node`."""
    current = world.nodes.get(node)
    spares = {pod.node for pod in world.spares if not _is_spare_unhealthy(world, pod)}
    free = (*world.free_nodes.values(), *(candidate for name, candidate in world.nodes.items() if name in spares))
    return {candidate.name for candidate in free if current is not None and candidate.could_replace(current)} - {node}


def _is_spare_unhealthy(world: World, spare: Pod) -> bool:
    agent = world.agents.get(spare.uid)
    return agent is not None and bool(describe_unusable_pod(agent.report))


def exclude_node(
    world: World, status: JobStatus, node: str, reason: ExclusionReason, message: str, *, required: bool = True
) -> JobStatus:
    """Keep new pods off a node for a day. If the exclusion is not `required`, they may use it as a last resort."""
    until = timestamp(world.now + timedelta(seconds=EXCLUSION_SECONDS))
    entry = ExcludedNode(node=node, reason=reason, message=message, until=until, required=required)
    others = [exclusion for exclusion in status.excluded_nodes if exclusion.node != node]
    failed = (*(exclusion for exclusion in others if not exclusion.signaled), entry)[-MAX_EXCLUDED_NODES:]
    return update_status(status, excluded_nodes=(*failed, *(exclusion for exclusion in others if exclusion.signaled)))


def list_recent_exclusions(world: World, seconds: float, reason: ExclusionReason) -> list[str]:
    """Return the nodes that were excluded for this reason within the last `seconds`."""
    return [
        exclusion.node
        for exclusion in world.job.status.excluded_nodes
        if exclusion.reason is reason and _exclusion_age_seconds(world, exclusion) <= seconds
    ]


def _exclusion_age_seconds(world: World, existing: ExcludedNode) -> float:
    """Return the number of seconds since a node was excluded."""
    return EXCLUSION_SECONDS - (parse_time(existing.until) - world.now).total_seconds()


def _relax_by_reason(status: JobStatus, reasons: Set[ExclusionReason]) -> JobStatus:
    """Allow nodes that were excluded for one of these reasons to be used again as a last resort."""
    exclusions = (
        exclusion.model_copy(update={"required": exclusion.required and exclusion.reason not in reasons})
        for exclusion in status.excluded_nodes
    )
    return update_status(status, excluded_nodes=tuple(exclusions))


def _get_forbidden_nodes(world: World, status: JobStatus) -> set[str]:
    return {*world.job.avoid_nodes, *(exclusion.node for exclusion in status.excluded_nodes if exclusion.required)}


def lift_trial_exclusion(status: JobStatus, node: str | None) -> JobStatus:
    """Use a node again if it was excluded only for repeated failures."""
    lifted = (node, ExclusionReason.REPEATED_FAILURES)
    kept = (entry for entry in status.excluded_nodes if (entry.node, entry.reason) != lifted)
    return update_status(status, excluded_nodes=tuple(kept))


def is_blocked_by_exclusions(world: World, pod: Pod) -> bool:
    """Return whether a pod remains unschedulable while it avoids nodes that were excluded for failures."""
    if pod.node is not None or not pod.unschedulable or pod.created_at is None:
        return False
    has_waited = (world.now - pod.created_at).total_seconds() >= UNSCHEDULABLE_SECONDS
    return has_waited and not world.job.failed_nodes.isdisjoint(pod.excluded_nodes)


def relax_exclusions(status: JobStatus) -> JobStatus:
    """Allow all nodes that were excluded for failures to be used again as a last resort."""
    exclusions = (entry.model_copy(update={"required": entry.terminating}) for entry in status.excluded_nodes)
    return update_status(status, excluded_nodes=tuple(exclusions))


# Stragglers

MAX_STRAGGLER_NODES = 2
"""If a job is still slow after it has left this many nodes in a day, the cause is unlikely to be a node."""


def update_straggler_exclusions(world: World, status: JobStatus) -> JobStatus:
    """Exclude the node of a persistent straggler, or lift the exclusion if the job recovers before the pod has
    moved."""
    policy = world.job.watchdog_config.replace_stragglers
    straggler = status.slow_rank
    replaced = {entry.node for entry in status.excluded_nodes if entry.reason is ExclusionReason.STRAGGLER}
    if (policy is None and not replaced) or not _is_fully_measured(world):
        return status
    pending = replaced & {*world.job.excluded_nodes} & {pod.node for pod in world.current_pods.values()}
    if policy is None or straggler is None:
        return update_status(
            status, excluded_nodes=tuple(entry for entry in status.excluded_nodes if entry.node not in pending)
        )
    is_persistent = straggler.sustained and seconds_since(straggler.since, world.now) >= policy.after_seconds
    if pending or not is_persistent or len(replaced) >= MAX_STRAGGLER_NODES:
        return status
    pod = world.current_pods.get(world.job.find_slot(straggler.rank))
    if pod is None or pod.node is None or any(entry.node == pod.node for entry in status.excluded_nodes):
        return status
    message = f"rank {straggler.rank} took {straggler.percent / 100:.1f} times as long as the other ranks"
    return exclude_node(world, status, pod.node, ExclusionReason.STRAGGLER, message)


def describe_replacement(world: World) -> str:
    """Explain what happens to a straggler under the job's policy."""
    policy = world.job.watchdog_config.replace_stragglers
    if policy is None:
        return (
            "Stragglers are not replaced automatically unless watchdog.replaceStragglers is set."
            " To exclude its node, run `kubectl deepseek avoid-node`."
        )
    return (
        f"Its pod moves to another node when it has been slow for {policy.after_seconds} s, unless the job has left"
        f" {MAX_STRAGGLER_NODES} slow nodes within 24 hours."
    )


def _is_fully_measured(world: World) -> bool:
    """Return whether the job is training and every rank has reported a current compute time."""
    if world.stale_agents or world.job.status.diagnostics_request_time is not None:
        return False
    return sum(rank.compute_seconds > 0 and rank.exit_code is None for rank in world.ranks) == world.rank_count
