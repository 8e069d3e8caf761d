"""Reclassifies a pod deletion that turns out to be an eviction for exceeding a storage limit.

The kubelet reports the cause only after the pod has terminated, when the job has already restarted. Deletions do not count
toward the restart limit, so without this correction the job would be evicted and restarted forever.
"""

from ciuic_api.reasons import Reason
from ciuic_operator.core.model import Plan, World
from ciuic_operator.core.plan_builders import build_problem, make_plan
from ciuic_operator.core.status import update_last_failure, update_status
from ciuic_operator.diagnosis.faults import classify_pod_fault

from .failure_policy import count_restart, enforce_restart_limits


def reclassify_eviction(world: World) -> Plan | None:
    """Count the last pod deletion toward the restart limit if the pod was evicted for exceeding its storage limit."""
    status = world.job.status
    entry = status.last_failure
    if entry is None or entry.reason != Reason.POD_DELETED or status.attempt != entry.attempt + 1:
        return None
    evicted = next((pod for pod in world.pods if pod.phase == "Failed" and pod.incarnation == entry.incarnation), None)
    if evicted is None:
        return None
    fault = classify_pod_fault(world, evicted.slot, evicted)
    if fault.reason is not Reason.STORAGE_EXCEEDED:
        return None
    notice = fault.to_notice()
    problem = build_problem(world, fault.reason, notice).model_dump(include={"reason", "cause", "remedy"})
    status = update_last_failure(status, **problem, fingerprint=fault.fingerprint, counts_toward_limit=True)
    counts = {"disruption": status.restarts.disruption - 1, "software": status.restarts.software + 1}
    status = update_status(count_restart(world, status), restarts=status.restarts.model_copy(update=counts))
    return enforce_restart_limits(world, status, fault) or make_plan(
        world, status, status.state, fault.reason, notice, urgent=True
    )
