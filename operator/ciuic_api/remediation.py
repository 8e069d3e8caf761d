"""What to type next, for each reason that wants somebody to do something. Pure; shown by `status` and in alerts."""

from typing import NamedTuple

from .names import ANNOTATION_TAKE_OVER, LABEL_JOB, LABEL_WATCHDOG
from .reasons import Reason


class Step(NamedTuple):
    command: str
    first: str = ""
    """What has to be done before the command, which no command can do."""

    def with_options(self, options: str) -> "Step":
        """Of kubectl: behind, as a plugin takes none before its name."""
        return Step(" && ".join(f"{part}{options}" for part in self.command.split(" && ")), self.first)

    def __str__(self) -> str:
        return f"{self.first}, then {self.command}" if self.first else self.command


_DESCRIBE = "kubectl {n}describe pods -l {label}={job}"
_EVENTS = "kubectl {n}describe dsj {job}"
_PODS = "kubectl {n}get pods -l {label}={job} -o wide"
_NODE = "kubectl describe node {node}"
_FAILED_LOG = "kubectl deepseek logs {job} {n}--rank failed --tail 40"
_ALL_LOGS = "kubectl deepseek logs {job} {n}--rank all --tail 40"
_EVIDENCE = "kubectl deepseek evidence {job} {n}"
_AGAIN = "kubectl {n}delete dsj {job} && kubectl {n}apply -f FILE"
_SUSPEND = "kubectl deepseek suspend {job} {n}"

STEPS: dict[Reason, Step] = {
    Reason.INVALID_SPEC: Step(_AGAIN, "change the field"),
    Reason.WATCHDOG_CONTRADICTION: Step("kubectl {n}label dsj {job} {watchdog}-"),
    Reason.UNKNOWN_RECEIVER: Step("kubectl {n}edit dsj {job}"),
    Reason.SPEC_IGNORED: Step("kubectl {n}edit dsj {job}"),
    Reason.AGENTS_ELSEWHERE: Step(_SUSPEND),
    Reason.UNSCHEDULABLE: Step(_DESCRIBE),
    Reason.IMAGE_UNAVAILABLE: Step(_DESCRIBE),
    Reason.SPARE_NOT_READY: Step(_DESCRIBE),
    Reason.POD_CONFIG_ERROR: Step(_EVENTS),
    Reason.WAITING_FOR_OLD_PODS: Step(_PODS),
    Reason.AGENT_UNREACHABLE: Step(_ALL_LOGS),
    Reason.PREFLIGHT_FAILED: Step(_ALL_LOGS),
    Reason.WAITING_FOR_STORE: Step(_ALL_LOGS),
    Reason.WAITING_FOR_CHECKPOINT: Step(_ALL_LOGS),
    Reason.STORE_REFUSED: Step(_ALL_LOGS, "correct the Secret or the bucket's policy"),
    Reason.RUN_OWNED: Step("kubectl get dsj --all-namespaces"),
    Reason.RUN_OWNED_ELSEWHERE: Step("kubectl {n}annotate dsj {job} {takeover}=UID"),
    Reason.RUN_HAS_CHECKPOINTS: Step(_AGAIN, "choose another spec.checkpoint.run"),
    Reason.CONTRACT_DIFFERS: Step(_AGAIN, "choose another spec.checkpoint.run"),
    Reason.MEMORY_TIER_TOO_SMALL: Step(_AGAIN, "raise or remove spec.checkpoint.memory.sizeLimit"),
    Reason.RANK_FAILED: Step(_EVIDENCE),
    Reason.RANK_KILLED: Step(_EVIDENCE),
    Reason.RANK_STOPPED: Step(_FAILED_LOG),
    Reason.AGENT_RESTARTED: Step(_FAILED_LOG),
    Reason.POD_FAILED: Step(_DESCRIBE),
    Reason.POD_EVICTED: Step(_NODE),
    Reason.STORAGE_EXCEEDED: Step("kubectl {n}get events --field-selector reason=Evicted"),
    Reason.SITE_FAULT: Step("kubectl {n}get dsj"),
    Reason.NODE_LOST: Step(_NODE),
    Reason.POD_LOST: Step(_NODE),
    Reason.PODS_APART: Step(_NODE),
    Reason.STALLED: Step(_EVIDENCE),
    Reason.LOG_RULE: Step("kubectl deepseek logs {job} {n}--rank {rank} --tail 40"),
    Reason.RESOURCES_SHORT: Step(_DESCRIBE),
    Reason.SLOW_RANK: Step("kubectl deepseek avoid-node {job} {node} {n}"),
    Reason.GPU_FAULT: Step(_NODE),
    Reason.HANG: Step(_EVIDENCE),
    Reason.WATCHDOG_OFF: Step(_AGAIN, 'add the label {watchdog}: "true" to the file'),
    Reason.RESTART_BUDGET_SPENT: Step(_FAILED_LOG),
    Reason.CRASH_LOOP: Step(_FAILED_LOG),
    Reason.DIVERGED: Step(_AGAIN, "lower spec.training.learningRate.peak, or correct the data"),
    Reason.CHECKPOINTS_LOST: Step(_AGAIN, "bring the store back, or choose another spec.checkpoint.run to start anew"),
    Reason.STARTUP_DEADLINE: Step(_EVENTS),
    Reason.ACTIVE_DEADLINE: Step(_AGAIN, "raise spec.runPolicy.activeDeadlineSeconds"),
    Reason.SUSPENDED: Step("kubectl deepseek resume {job} {n}"),
}

QUIET = frozenset(Reason) - frozenset(STEPS)
"""Nothing to do but to wait."""


def next_step(reason: str, namespace: str, job: str, node: str | None = None, rank: int | None = None) -> Step | None:
    """None when waiting is all there is to do."""
    step = next((step for known, step in STEPS.items() if known == reason), None)
    if step is None:
        return None
    if "{node}" in step.command and node is None:  # it is of several, or an older operator did not say which
        step = Step(_PODS)
    names = {
        "n": f"-n {namespace} ",  # also of the default one, which need not be that of whoever reads it
        "job": job,
        "label": LABEL_JOB,
        "watchdog": LABEL_WATCHDOG,
        "takeover": ANNOTATION_TAKE_OVER,
        "node": node,
        "rank": "all" if rank is None else rank,
    }
    return Step(step.command.format(**names).rstrip(), step.first.format(**names))
