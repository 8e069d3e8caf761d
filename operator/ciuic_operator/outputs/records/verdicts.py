"""Decides which findings of a job are remembered for later jobs, for how long, and for whom.

A verdict begins in the reconcile pass that blames a node. It ends when it expires, when its node is deleted, when newer
ones displace it, or when an administrator clears it.

Invariants:

- Log text and exit codes never lead to a verdict, because any library or data set can produce them.
- A verdict names only a node whose kubelet has started one of the job's pods, and only a problem from the catalog.
- A tenant controls its agents, so its verdicts affect only its own namespace unless an administrator decides otherwise.
  It can neither change nor displace a confirmed verdict, and it cannot displace those of a namespace that has fewer.
- The planner never sees verdicts. They only add a preference to a pod that is created anyway, so they cannot move,
  recreate or block anything.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta

from ciuic_api.reasons import Reason
from ciuic_api.signatures import Scope, Signature, find_signature
from ciuic_api.status.job import ExclusionReason, JobStatus
from ciuic_api.verdicts import MAX_VERDICTS, Verdict, VerdictRecord
from ciuic_operator.model.world import Pod, World
from ciuic_operator.watchdog.faults import find_gpu_faults

MEASURED_EXCLUSIONS = {
    ExclusionReason.POD_LOST: Reason.POD_LOST,
    ExclusionReason.NETWORK_PARTITION: Reason.NETWORK_PARTITION,
    ExclusionReason.PREFLIGHT_FAILED: Reason.PREFLIGHT_FAILED,
}
"""These exclusions are based on heartbeats and checks that do not depend on the job's code or data."""
RENEWAL_INTERVAL = timedelta(minutes=1)
"""A problem that is still being reported renews its verdict at most this often."""
MAX_NODES_PER_POD = 64
"""Each node adds a requirement to the manifest of every new pod."""


def find_verdicts(world: World, status: JobStatus) -> list[Verdict]:
    """Return the verdicts of one reconcile pass. `status` is its result."""
    problems = dict(_list_problems(world, status))
    return [
        Verdict(node=node, problem=problem, namespace=world.job.namespace, at=world.now.replace(microsecond=0))
        for node, problem in problems.items()
        if any(pod.node == node and _has_started(pod) for pod in world.pods)
    ]


def _list_problems(world: World, status: JobStatus) -> Iterator[tuple[str, str]]:
    """Yield pairs of a node and a catalog entry, with the most specific evidence last."""
    previous = world.job.status
    known = {(exclusion.node, exclusion.until) for exclusion in previous.excluded_nodes}
    for exclusion in status.excluded_nodes:
        if exclusion.reason in MEASURED_EXCLUSIONS and (exclusion.node, exclusion.until) not in known:
            yield exclusion.node, str(MEASURED_EXCLUSIONS[exclusion.reason])

    # A job that fails, or that finds no free node, excludes nothing. Later jobs should still know.
    failure = status.last_failure
    if failure is not None and failure.is_verified and failure.node is not None:
        signature = find_signature(failure.signature)
        is_new = all(earlier.attempt != failure.attempt for earlier in previous.failure_history)
        if is_new and (signature is None or signature.scope is Scope.NODE) and not _all_nodes_have(world, signature):
            yield failure.node, signature.name if signature is not None else failure.reason

    # The probe can find a fault before any rank has failed, or confirm one after log text has excluded the node.
    excluded = {exclusion.node for exclusion in status.excluded_nodes if not exclusion.terminating}
    if not excluded:
        return
    for fault in find_gpu_faults(world):
        if fault.is_verified and fault.node is not None and fault.node in excluded and fault.scope is not Scope.SPEC:
            yield fault.node, fault.signature.name if fault.signature is not None else str(fault.reason)


def _all_nodes_have(world: World, signature: Signature | None) -> bool:
    """Return whether all of several nodes report the same GPU fault, so that none of them is worse than the others."""
    affected = {fault.node for fault in find_gpu_faults(world) if fault.signature is signature}
    return len(affected) > 1 and affected == {pod.node for pod in world.current_pods.values()}


def _has_started(pod: Pod) -> bool:
    """Return whether the kubelet has started the pod. A tenant can bind a pod to any node and pose as its agent."""
    return pod.phase == "Running" or pod.exit_code is not None


def update_record(
    record: VerdictRecord, findings: Iterable[Verdict], node_exists: Callable[[str], bool], now: datetime
) -> VerdictRecord:
    """Return the record with the findings added, within its limits, and without verdicts that have ended."""
    policy = record.policy
    if policy.max_per_namespace == 0:
        return VerdictRecord(policy=policy)
    by_key = {(verdict.node, verdict.namespace): verdict for verdict in record.list_current(now)}
    for finding in findings:
        existing = by_key.get((finding.node, finding.namespace))
        if existing is None or (existing.confirmed_at is None and finding.at >= existing.at + RENEWAL_INTERVAL):
            by_key[finding.node, finding.namespace] = finding
    current = [verdict for verdict in by_key.values() if node_exists(verdict.node) and now < policy.get_expiry(verdict)]
    kept = _order_by_priority(current, policy.max_per_namespace)[:MAX_VERDICTS]
    return VerdictRecord(policy=policy, verdicts=tuple(kept))


def _order_by_priority(verdicts: Iterable[Verdict], max_per_namespace: int) -> list[Verdict]:
    """Return the confirmed verdicts, then the newest of each namespace, then the second newest, and so on up to the
    limit."""
    counts: Counter[str] = Counter()
    positions = []
    for verdict in sorted(verdicts, key=lambda verdict: (verdict.at, verdict.namespace, verdict.node), reverse=True):
        position = 0
        if verdict.confirmed_at is None:
            counts[verdict.namespace] += 1
            position = counts[verdict.namespace]
        if position <= max_per_namespace:
            positions.append((position, verdict))
    return [verdict for _, verdict in sorted(positions, key=lambda pair: pair[0])]


def select_bad_nodes(record: VerdictRecord, namespace: str, now: datetime) -> tuple[str, ...]:
    """Return the nodes that new pods in a namespace should use only if no other node is available."""
    current = record.list_current(now)
    own = [verdict.node for verdict in current if verdict.namespace == namespace]
    shared = [verdict.node for verdict in current if record.policy.affects_all_namespaces(verdict)]
    return tuple(dict.fromkeys((*own, *shared)))[:MAX_NODES_PER_POD]
