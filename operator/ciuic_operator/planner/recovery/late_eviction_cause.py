"""The rule about a failure whose cause is known only after the restart. Pure.

The kubelet ends a pod that has gone beyond a limit of its own, and says why when it has ended. The agent says at once that it was
asked to end, and the job restarts as for any pod that somebody deletes: that costs nothing, and would come again for ever.
"""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import Failure
from ciuic_operator.core.model import Plan, World
from ciuic_operator.core.plan_builders import say
from ciuic_operator.core.status import changed
from ciuic_operator.diagnosis.faults import pod_fault

from .failure_policy import charged, hopeless


def explained(world: World) -> Plan | None:
    status = world.job.status
    entry, failure = status.failure_history[-1] if status.failure_history else None, status.last_failure
    if entry is None or failure is None or entry.reason != Reason.POD_DELETED or status.attempt != entry.attempt + 1:
        return None
    dead = next((pod for pod in world.pods if pod.phase == "Failed" and pod.incarnation == entry.incarnation), None)
    if dead is None or (fault := pod_fault(world, dead.slot, dead)).reason is not Reason.STORAGE_EXCEEDED:
        return None
    told = {"reason": str(fault.reason), "fingerprint": fault.fingerprint, "counts_toward_limit": True}
    why: Failure = failure.model_copy(update={"reason": str(fault.reason), "message": fault.message})
    counts = {"disruption": status.restarts.disruption - 1, "software": status.restarts.software + 1}
    status = changed(
        charged(world, status),
        failure_history=(*status.failure_history[:-1], entry.model_copy(update=told)),
        last_failure=why,
        restarts=status.restarts.model_copy(update=counts),
    )
    return hopeless(world, status, fault) or say(
        world, status, status.state, fault.reason, fault.message, urgent=True, warning=True, recheck_after=0.0
    )
