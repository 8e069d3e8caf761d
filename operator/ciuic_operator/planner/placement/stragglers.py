"""Replaces persistent stragglers by excluding their nodes, which requests a planned move."""

from ciuic_api.status.job import ExclusionReason, JobStatus
from ciuic_operator.core.model import World
from ciuic_operator.core.status import seconds_since, update_status

from .node_exclusion import exclude_node


def update_straggler_exclusions(world: World, status: JobStatus) -> JobStatus:
    """Exclude the node of a persistent straggler, or lift the exclusion if the job recovers before the pod has moved."""
    policy, straggler = world.job.watchdog_config.replace_stragglers, status.slow_rank
    replaced = {entry.node for entry in status.excluded_nodes if entry.reason is ExclusionReason.STRAGGLER}
    if (policy is None and not replaced) or not _is_fully_measured(world):
        return status
    pending = replaced & {*world.job.excluded_nodes} & {pod.node for pod in world.current_pods.values()}
    if policy is None or straggler is None:
        return update_status(
            status, excluded_nodes=tuple(entry for entry in status.excluded_nodes if entry.node not in pending)
        )
    if (
        pending
        or len(replaced) >= policy.max_per_day
        or seconds_since(straggler.since, world.now) < policy.after_seconds
    ):
        return status
    pod = world.current_pods.get(straggler.rank // world.job.spec.ranks_per_node)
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
        f"Its pod moves to another node when it has been slow for {policy.after_seconds} s, unless the job has reached"
        f" watchdog.replaceStragglers.maxPerDay ({policy.max_per_day})."
    )


def _is_fully_measured(world: World) -> bool:
    """Return whether the job is training and every rank has reported a current compute time."""
    if world.stale_agents or world.job.status.diagnostics_request_time is not None:
        return False
    return sum(rank.compute_seconds > 0 and rank.exit_code is None for rank in world.ranks) == world.job.world_size
