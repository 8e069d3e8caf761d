"""Suggested kubectl commands for the status reasons that require user action."""

from typing import NamedTuple

from .names import ANNOTATION_TAKE_OVER, LABEL_JOB, LABEL_WATCHDOG
from .reasons import Reason


class Remediation(NamedTuple):
    command: str
    prerequisite: str = ""
    """A manual step that the user must complete before running the command."""

    def with_options(self, options: str) -> "Remediation":
        """Append kubectl options to each command. They go last because kubectl accepts none before a plugin's name."""
        return Remediation(" && ".join(f"{part}{options}" for part in self.command.split(" && ")), self.prerequisite)

    def __str__(self) -> str:
        return f"{self.prerequisite}, then {self.command}" if self.prerequisite else self.command


_DESCRIBE = "kubectl {n}describe pods -l {label}={job}"
_EVENTS = "kubectl {n}describe dsj {job}"
_PODS = "kubectl {n}get pods -l {label}={job} -o wide"
_NODE = "kubectl describe node {node}"
_FAILED_LOG = "kubectl deepseek logs {job} {n}--rank failed --tail 40"
_ALL_LOGS = "kubectl deepseek logs {job} {n}--rank all --tail 40"
_DIAGNOSTICS = "kubectl deepseek diagnostics {job} {n}"
_DOCTOR = "kubectl deepseek doctor {job} {n}"
_RECREATE = "kubectl {n}delete dsj {job} && kubectl {n}apply -f FILE"
_APPLY = "kubectl {n}apply -f FILE"
_SUSPEND = "kubectl deepseek suspend {job} {n}"

REMEDIATIONS: dict[Reason, Remediation] = {
    # If the field is immutable, the API server rejects the change and says to recreate the job.
    Reason.INVALID_SPEC: Remediation(_APPLY, "correct the field"),
    Reason.UNKNOWN_RECEIVER: Remediation("kubectl {n}edit dsj {job}"),
    Reason.SPEC_IGNORED: Remediation("kubectl {n}edit dsj {job}"),
    Reason.OPERATOR_MISMATCH: Remediation(_SUSPEND),
    Reason.SCHEDULER_UNAVAILABLE: Remediation(_EVENTS),
    Reason.UNSCHEDULABLE: Remediation(_DESCRIBE),
    Reason.PODS_RELEASED: Remediation(_EVENTS),
    Reason.IMAGE_UNAVAILABLE: Remediation(_DESCRIBE),
    Reason.SPARE_NOT_READY: Remediation(_DESCRIBE),
    Reason.REPLICATION_LAGGING: Remediation(_DESCRIBE),
    Reason.POD_CONFIG_ERROR: Remediation(_EVENTS),
    Reason.WAITING_FOR_OLD_PODS: Remediation(_PODS),
    Reason.AGENT_UNREACHABLE: Remediation(_ALL_LOGS),
    Reason.PREFLIGHT_FAILED: Remediation(_DOCTOR),
    Reason.PREFLIGHT_WARNING: Remediation(_DOCTOR),
    Reason.WAITING_FOR_STORE: Remediation(_ALL_LOGS),
    Reason.TRANSPORT_DEGRADED: Remediation("kubectl deepseek doctor {job} {n}"),
    Reason.CHECKPOINT_UNUSED: Remediation(_ALL_LOGS),
    Reason.CHECKPOINT_IGNORED: Remediation(_ALL_LOGS),
    Reason.WAITING_FOR_CHECKPOINT: Remediation(_ALL_LOGS),
    Reason.STORE_REFUSED: Remediation(_ALL_LOGS, "correct the Secret or the bucket's policy"),
    Reason.RUN_OWNED: Remediation("kubectl get dsj --all-namespaces"),
    Reason.RUN_OWNERSHIP_CONFLICT: Remediation("kubectl {n}annotate dsj {job} {takeover}=UID"),
    Reason.RUN_HAS_CHECKPOINTS: Remediation(_RECREATE, "choose another spec.checkpoint.run"),
    Reason.CHECKPOINT_INCOMPATIBLE: Remediation(_RECREATE, "choose another spec.checkpoint.run"),
    Reason.MEMORY_TIER_TOO_SMALL: Remediation(_APPLY, "raise or remove spec.checkpoint.memory.sizeLimit"),
    Reason.WORLD_SIZE_MISMATCH: Remediation(_APPLY, "correct the launcher's options or spec.launchMode"),
    Reason.RANK_FAILED: Remediation(_DIAGNOSTICS),
    Reason.RANK_KILLED: Remediation(_DIAGNOSTICS),
    Reason.RANK_STOPPED: Remediation(_FAILED_LOG),
    Reason.AGENT_RESTARTED: Remediation(_FAILED_LOG),
    Reason.POD_FAILED: Remediation(_DESCRIBE),
    Reason.GRACE_PERIOD_TOO_SHORT: Remediation("kubectl {n}edit dsj {job}"),
    Reason.POD_EVICTED: Remediation(_NODE),
    Reason.STORAGE_EXCEEDED: Remediation("kubectl {n}get events --field-selector reason=Evicted"),
    Reason.CORRELATED_FAILURE: Remediation("kubectl {n}get dsj"),
    Reason.NODE_LOST: Remediation(_NODE),
    Reason.POD_LOST: Remediation(_NODE),
    Reason.NETWORK_PARTITION: Remediation(_NODE),
    Reason.STALLED: Remediation(_DIAGNOSTICS),
    Reason.LOG_RULE_TRIGGERED: Remediation("kubectl deepseek logs {job} {n}--rank {rank} --tail 40"),
    Reason.RESOURCE_PRESSURE: Remediation(_DESCRIBE),
    Reason.SLOW_RANK: Remediation("kubectl deepseek avoid-node {job} {node} {n}"),
    Reason.GPU_FAULT: Remediation(_NODE),
    Reason.HANG: Remediation(_DIAGNOSTICS),
    Reason.WATCHDOG_OFF: Remediation(_APPLY, 'add the label {watchdog}: "true" to the manifest'),
    Reason.RESTART_LIMIT_EXCEEDED: Remediation(_FAILED_LOG),
    Reason.CRASH_LOOP: Remediation(_FAILED_LOG),
    Reason.DIVERGED: Remediation(_APPLY, "lower spec.training.learningRate.peak, or correct the data"),
    Reason.CHECKPOINTS_LOST: Remediation(
        _RECREATE, "restore the checkpoints in the store, or choose another spec.checkpoint.run to start from step 0"
    ),
    Reason.STARTUP_DEADLINE_EXCEEDED: Remediation(_EVENTS),
    Reason.DEADLINE_EXCEEDED: Remediation(_APPLY, "raise spec.runPolicy.activeDeadlineSeconds"),
    Reason.SUSPENDED: Remediation("kubectl deepseek resume {job} {n}"),
}

NO_ACTION_NEEDED = frozenset(Reason) - frozenset(REMEDIATIONS)
"""These status reasons require no user action."""


def find_remediation(
    reason: str, namespace: str, job: str, node: str | None = None, rank: int | None = None
) -> Remediation | None:
    """Return the suggested command for a job with this status reason, or None if no action is needed."""
    step = next((step for known, step in REMEDIATIONS.items() if known == reason), None)
    if step is None:
        return None
    if "{node}" in step.command and node is None:  # The problem is not attributed to a single node.
        step = Remediation(_PODS)
    names = {
        "n": f"-n {namespace} ",  # Always explicit, because the reader's current namespace may differ.
        "job": job,
        "label": LABEL_JOB,
        "watchdog": LABEL_WATCHDOG,
        "takeover": ANNOTATION_TAKE_OVER,
        "node": node,
        "rank": "all" if rank is None else rank,
    }
    return Remediation(step.command.format(**names).rstrip(), step.prerequisite.format(**names))
