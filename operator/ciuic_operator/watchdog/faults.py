"""These pure functions find the faults of a job's current attempt and locate them by rank, pod and node.

They use only Kubernetes state and explicit agent reports. Missing heartbeats are handled in `heartbeats`.
"""

import re
import signal
from collections.abc import Iterator
from dataclasses import dataclass, replace

from ciuic.protocol.records import STOPPED_EXIT_CODE, CheckpointId, RestoreFailure
from ciuic_api import signatures
from ciuic_api.reasons import Reason
from ciuic_api.schema import quantity_bytes
from ciuic_api.signatures import Scope, Signature, find_signature
from ciuic_api.spec.pod.shared_memory import find_shm_limit
from ciuic_api.spec.watchdog import ExitAction
from ciuic_api.wire.agent_config import ShmLimit
from ciuic_api.wire.messages import (
    AGENT_RESTARTED,
    CRASH_EXIT_CODES,
    UNKNOWN_SIGNAL_EXIT_CODE,
    AgentFailure,
    AgentState,
    LogObservation,
    RankState,
    Report,
)
from ciuic_operator.model.plan import Notice
from ciuic_operator.model.status import join_sentences
from ciuic_operator.model.world import Pod, World, to_job_step

from . import gpu_faults

DISRUPTIONS = frozenset({Reason.POD_DELETED, Reason.POD_EVICTED, Reason.RESTART_REQUESTED})
"""Drains, preemptions and requests do not count toward the restart limit. A job can take its own node down, so that
counts."""

INFERRED_REASONS = frozenset({Reason.HANG, Reason.NETWORK_PARTITION, Reason.LOG_RULE_TRIGGERED})
"""These faults are inferred while the ranks are still running, so they can be false positives."""

IMAGE_REASONS = frozenset({"ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull"})
CONFIG_REASONS = frozenset({"CreateContainerConfigError", "CreateContainerError", "RunContainerError"})
RESTART_WAIT_REASONS = IMAGE_REASONS | CONFIG_REASONS | {"CrashLoopBackOff"}
"""These waiting reasons mean that a terminated container will not restart immediately."""

EVICTIONS = frozenset(
    {
        "Evicted",
        "Preempting",
        "PreemptionByScheduler",
        "EvictionByEvictionAPI",
        "TerminationByKubelet",
        "Terminated",
        "NodeShutdown",
    }
)
"""Kubernetes sets these reasons on pods that it evicts or preempts. The last two indicate a node shutdown."""

MEGATRON_SIGNATURES = (
    signatures.MEGATRON_SUSPECTS_GPU,
    signatures.MEGATRON_RERUN_REQUESTED,
    signatures.MEGATRON_RESULT_INVALID,
)
CRASH_REMEDY = (
    "Native code has crashed. Find the library in the rank's last output, and check its version and its input."
)
MAX_NAME_LENGTH = 64
VOLUME_LIMIT_PATTERN = re.compile(r'Usage of EmptyDir volume "(?P<name>[^"]+)" exceeds the limit')
CONTAINER_LIMIT_PATTERN = re.compile(
    r"exceeded its local ephemeral storage limit|ephemeral local storage usage exceeds the total limit"
)
_BYTES = r"(\d+(?:k|[KMGTP]i|[MGTP])?)"
PRESSURE_PATTERN = re.compile(rf"low on resource: (ephemeral-storage|memory)\. Threshold quantity: {_BYTES}, ")
USAGE_PATTERN = re.compile(rf"Container (\S+) was using {_BYTES}, request is {_BYTES}, has larger consumption of ")
"""A container is blamed for the pressure on its node if it exceeds its request by more than the eviction threshold."""
VOLUME_SIZE_FIELDS = {"cache": "cache.size"}
"""These spec fields set the size limits of disk-backed volumes. Memory-backed volumes cannot exceed their limits."""


@dataclass(frozen=True, kw_only=True)
class Fault:
    reason: Reason
    cause: str
    """The cause, beginning with the most specific information. It includes neither the location nor the remedy."""
    remedy: str | None = None
    slot: int | None
    """The fault occurred in the pod with this index, or affects the whole job if it is None."""
    rank: int | None = None
    pod: str | None = None
    """The name of the pod, if it may no longer be the one that holds the slot."""
    node: str | None = None
    incarnation: int | None = None
    """If the fault is a terminated pod, this is that pod's incarnation (serial number)."""
    signature: Signature | None = None
    is_verified: bool = False
    """Whether the GPU driver or the probe has confirmed the fault. Log text and exit codes can be forged."""
    exit_code: int | None = None
    error_type: str = ""
    """See `AgentFailure.error_type`."""
    output: str = ""
    """The whole error and the lines before it."""
    peer: str | None = None
    """The IP address that the error names as the other end of a connection."""
    adapter: str | None = None
    exit_action: ExitAction | None = None
    """The action that an exit-code rule demands."""
    seconds_ago: float = 0.0
    reported_seconds_ago: float = 0.0
    """The operator received the report of the fault this many seconds ago."""
    diagnostics_uri: str | None = None
    """The diagnostics collected for the fault are stored at this URI."""
    checkpoint: CheckpointId | None = None
    """The checkpoint that could not be restored or loaded."""
    is_injected_load: bool = False
    """Whether an adapter had made the script load that checkpoint."""

    @property
    def scope(self) -> Scope | None:
        return self.signature.scope if self.signature is not None else None

    @property
    def counts_toward_limit(self) -> bool:
        is_exempt = self.exit_action is ExitAction.RESTART_WITHOUT_COUNTING
        return self.reason not in DISRUPTIONS and not is_exempt

    @property
    def is_secondary(self) -> bool:
        return self.signature is not None and self.signature.is_secondary

    def resembles(self, other: "Fault") -> bool:
        """Return whether two faults are the same kind of error, wherever they have occurred."""
        return (self.reason, self.error_type, self.signature) == (other.reason, other.error_type, other.signature)

    def with_signature(self, signature: Signature | None) -> "Fault":
        """Return the fault with a signature, and with the cause and the remedy that the catalog gives for it."""
        if signature is None or signature.is_self_explanatory:
            return replace(self, signature=signature)
        cause = self.cause
        if not signature.states_cause:
            cause = join_sentences(signature.cause.en, cause)
        return replace(self, signature=signature, cause=cause, remedy=signature.remedy.en)

    def with_evidence(self, evidence: AgentFailure | LogObservation) -> "Fault":
        """Return the fault with the error that an agent has recognized."""
        signature = find_signature(evidence.signature)
        return replace(
            self.with_signature(signature),
            is_verified=signature is signatures.GPU_MEMORY_OCCUPIED,  # Only NVML leads to it, and no text does.
            peer=evidence.peer[:MAX_NAME_LENGTH] or None,
            adapter=evidence.adapter[:MAX_NAME_LENGTH] or None,
        )

    def to_notice(self, *notes: str) -> Notice:
        """Return the fault for the job's status. `notes` follow the cause, and say what the operator does about it."""
        remedy = self.remedy and join_sentences(self.remedy)
        return Notice(join_sentences(self.cause, *notes), self.slot, self.rank, remedy, pod=self.pod, node=self.node)


def find_faults(world: World) -> list[Fault]:
    """Return the faults of the running attempt, with the most likely root cause first.

    When one rank dies, the others soon fail with connection errors. Pod-level faults therefore come first, followed by
    rank failures from oldest to newest. Errors that only say that another rank has failed come last.
    """
    detected: list[Fault] = []
    current = world.current_pods
    reports = world.reports
    steps = world.total_steps or 0
    for slot in _find_unhealthy_slots(world):
        if slot not in current:
            detected.append(classify_pod_fault(world, slot, _find_newly_terminated_pod(world, slot)))
        elif _is_awaiting_restart(world, slot):
            detected.append(_build_container_fault(current[slot], "the container exited"))
        else:
            report_age = world.slot_agents[slot].heartbeat_age_seconds
            detected.extend(
                replace(fault, seconds_ago=fault.seconds_ago + report_age, reported_seconds_ago=report_age)
                for fault in _find_agent_faults(world, reports[slot], current[slot], steps)
            )
    if not detected:
        return []
    # A pod that is still terminating may already have caused ranks in other pods to stop.
    working = [pod for slot, pod in current.items() if slot in world.working_slots]
    terminating = [pod for pod in working if pod.status_reason in EVICTIONS or received_sigterm(world, pod)]
    detected = [*(classify_pod_fault(world, pod.slot, pod) for pod in terminating), *detected, *find_gpu_faults(world)]
    pod_faults = [fault for fault in detected if fault.rank is None]
    rank_faults = [fault for fault in detected if fault.rank is not None]
    return pod_faults + sorted(
        rank_faults,
        key=lambda fault: (fault.is_secondary, -fault.seconds_ago, fault.reason is not Reason.RANK_KILLED, fault.slot),
    )


def _find_newly_terminated_pod(world: World, slot: int) -> Pod | None:
    """Return the slot's newest pod, unless its failure is already recorded and it is retained only for its logs."""
    newest = world.newest_pods.get(slot)
    recorded = {entry.incarnation for entry in world.job.status.failure_history}
    if newest is None or newest.incarnation in recorded:
        return None
    return newest


def received_sigterm(world: World, pod: Pod) -> bool:
    """Return whether the pod's agent received SIGTERM.

    During a node shutdown, this happens before the pod status changes.
    """
    return pod.uid in world.agents and world.agents[pod.uid].report.terminating


def _is_awaiting_restart(world: World, slot: int) -> bool:
    """Return whether a pod's trainer container is waiting to restart. A recent heartbeat overrides the pod status."""
    pod = world.current_pods[slot]
    agent = world.slot_agents.get(slot)
    has_heartbeat = agent is not None and agent.fresh
    is_down = pod.exit_code is not None or pod.waiting_reason in RESTART_WAIT_REASONS
    return is_down and pod.running_since is None and not has_heartbeat


def _find_unhealthy_slots(world: World) -> list[int]:
    """Return the slots that have no running pod or whose agent reports anything other than normally running ranks."""
    current = world.current_pods
    reports = world.reports
    slots = world.working_slots
    attempt = world.job.status.attempt
    unhealthy = {slot for slot in slots if slot not in current or _is_awaiting_restart(world, slot)}
    for slot, report in reports.items():
        is_running = report.state is AgentState.RUNNING and report.attempt == attempt
        if not is_running or report.failure is not None or report.restore_failed is not None:
            unhealthy.add(slot)
        for rank in report.ranks:
            if rank.exit_code is not None:
                unhealthy.add(slot)
    return sorted(slot for slot in unhealthy if slot in slots)


def describe_preflight_failure(report: Report) -> str:
    """Return the message of the pod's first failed preflight check, or an empty string if none failed."""
    if report.preflight is None or not report.preflight.errors:
        return ""
    return report.preflight.errors[0].full_message


def describe_unusable_pod(report: Report) -> str:
    """Return the preflight failure or GPU fault that prevents ranks from running in a pod, or an empty string."""
    if failure := describe_preflight_failure(report):
        return failure
    gpu = gpu_faults.describe_failed_gpu(report)
    if gpu is None:
        return ""
    return f"{gpu.cause} {gpu.remedy}"


def find_gpu_faults(world: World) -> Iterator[Fault]:
    """Yield a fault for each pod with an unusable GPU, which is the likely cause of any rank failure or stall."""
    for slot, report in world.reports.items():
        if not report.gpu_faults or report.attempt != world.job.status.attempt or slot in world.finished_slots:
            continue
        failed = gpu_faults.find_failed_gpu(report)
        if failed is not None:
            signature, gpu = failed
            node = world.current_pods[slot].node
            yield Fault(
                reason=Reason.GPU_FAULT,
                slot=slot,
                node=node,
                cause=gpu.cause,
                remedy=gpu.remedy,
                signature=signature,
                is_verified=True,
            )


def classify_pod_fault(world: World, slot: int, pod: Pod | None) -> Fault:
    """Classify why a pod has terminated or is terminating. The pod is None if it no longer exists."""
    if pod is None:
        return Fault(reason=Reason.POD_DELETED, slot=slot, cause="the pod no longer exists")
    node = world.get_node(pod)
    detail = f": {pod.exit_message}" if pod.exit_message else ""
    # The taint may come from a node failure or from an administrator.
    by_taint = pod.status_reason == "DeletionByTaintManager"
    has_no_node = pod.status_reason == "DeletionByPodGC"  # The node was removed from the cluster.
    if remedy := _suggest_eviction_remedy(pod.status_message):
        reason = Reason.RESOURCES_EXCEEDED
        outcome = f"was evicted: {pod.status_message}"
    elif pod.status_reason in EVICTIONS:
        if pod.status_message:
            detail = f": {pod.status_message}"
        reason = Reason.POD_EVICTED
        outcome = f"was evicted ({pod.status_reason}){detail}"
    elif has_no_node or (node is not None and node.unreachable) or (by_taint and (node is None or not node.ready)):
        reason = Reason.NODE_LOST
        outcome = "was lost because its node is unavailable"
    elif pod.deleting and node is not None and node.termination is not None:
        reason = Reason.POD_EVICTED
        outcome = f"was drained from a terminating node ({node.termination.describe()})"
    elif by_taint:
        reason = Reason.POD_EVICTED
        outcome = "was evicted because of a node taint"
    elif pod.deleting and node is not None and node.fault_signal is not None:
        reason = Reason.POD_DELETED
        outcome = f"was deleted on a flagged node ({node.fault_signal.describe()})"
    elif pod.deleting and pod.node in world.job.excluded_nodes:
        reason = Reason.POD_DELETED
        outcome = "was deleted to move it off an excluded node"
    elif pod.deleting:
        reason = Reason.POD_DELETED
        outcome = "was deleted"
    elif received_sigterm(world, pod):
        reason = Reason.POD_DELETED
        outcome = "received SIGTERM"
    else:
        reason = Reason.POD_FAILED
        outcome = f"terminated in phase {pod.phase}{detail}"
    return Fault(
        reason=reason,
        slot=slot,
        node=pod.node,
        incarnation=pod.incarnation,
        pod=pod.name,
        cause=f"the pod {outcome}",
        remedy=remedy or None,
    )


def _build_container_fault(pod: Pod, detail: str) -> Fault:
    """Build the fault for a restarted trainer container.

    Its termination message takes precedence over the given detail.
    """
    detail = pod.exit_message or detail
    cause = join_sentences(detail, "The container restarted and lost its ranks.")
    signature = None
    remedy = None
    if pod.oom_killed:  # On cgroup v2, every OOM kill ends like this, because the agent dies with the rank.
        cause = join_sentences("The container ran out of memory, and all of its ranks were killed.", detail)
        signature = signatures.OUT_OF_MEMORY
        remedy = "raise limits.memory in spec.resources"
    return Fault(
        reason=Reason.AGENT_RESTARTED,
        slot=pod.slot,
        node=pod.node,
        cause=cause,
        remedy=remedy,
        signature=signature,
    )


def _find_agent_faults(world: World, report: Report, pod: Pod, steps: int) -> list[Fault]:
    """Return the faults in one agent report.

    Exit code 0 before `steps` is a fault; pass 0 steps for a custom script.
    """
    status = world.job.status
    slot = pod.slot
    if report.attempt < status.attempt:
        # Every agent acknowledged this attempt before it started, so an older number means that the agent lost its
        # state.
        message = "the agent restarted and lost its ranks"
        return [Fault(reason=Reason.AGENT_RESTARTED, slot=slot, node=pod.node, cause=message)]
    if report.attempt > status.attempt:
        return []
    if report.restore_failed is not None:
        return [_build_restore_fault(pod, report.restore_failed)]
    failure = report.failure
    if failure is not None and failure.reason == AGENT_RESTARTED:
        return [_build_container_fault(pod, failure.message)]
    failed_ranks = [
        rank for rank in report.ranks if rank.exit_code not in (None, 0) or (rank.exit_code == 0 and rank.step < steps)
    ]
    faults = [_build_rank_fault(world, rank, report, pod, steps) for rank in failed_ranks]
    if failure is not None and (not faults or _is_aborting(failure)):
        faults.append(_build_reported_fault(pod, failure))
    if not faults and report.state is AgentState.EXITED and any(rank.exit_code is None for rank in report.ranks):
        message = "ranks terminated without an exit code"
        faults = [Fault(reason=Reason.RANK_FAILED, slot=slot, node=pod.node, cause=message)]
    return faults


def _build_restore_fault(pod: Pod, failure: RestoreFailure) -> Fault:
    """Build the fault for a failed restore. A damaged local copy is no reason to give up the checkpoint."""
    fault = Fault(reason=Reason.RESTORE_FAILED, slot=pod.slot, node=pod.node, cause=failure.message)
    if failure.is_local_copy:
        return replace(fault, remedy="If this happens again on the same node, check its memory.")
    return replace(
        fault,
        cause=f"checkpoint {failure.checkpoint.step} could not be restored: {failure.message}",
        checkpoint=failure.checkpoint,
    )


def _build_reported_fault(pod: Pod, failure: AgentFailure) -> Fault:
    """Build the fault for a failure without an exit code, such as that of a rank that has announced its abort."""
    cause = failure.message
    if _is_aborting(failure):
        cause = join_sentences(failure.cause, f"Rank {failure.rank} has announced its abort.")
    return Fault(
        reason=Reason.RANK_FAILED,
        slot=pod.slot,
        rank=failure.rank,
        node=pod.node,
        cause=cause,
        seconds_ago=failure.at_seconds_ago,
        error_type=failure.error_type,
        output=failure.output,
    ).with_evidence(failure)


def _is_aborting(failure: AgentFailure) -> bool:
    return failure.rank is not None and failure.exit_code is None and bool(failure.signature)


def describe_source(source_line: str) -> str:
    """Return the sentence that names the line of the user's code that raised an error, or "" if it is unknown."""
    return f"The error came from {source_line}." if source_line else ""


def _build_rank_fault(world: World, rank: RankState, report: Report, pod: Pod, steps: int) -> Fault:
    """Build the fault for a rank that has exited, with the error that its agent has found in its output."""
    failure = report.failure
    code = rank.exit_code or 0
    reason, outcome = _classify_exit(code)
    if steps or rank.step:
        about = "about " if rank.relative_step else ""
        outcome += f" after {about}step {to_job_step(world.job.status, rank)}"
    fault = Fault(
        reason=reason,
        slot=pod.slot,
        rank=rank.rank,
        node=pod.node,
        cause=f"Rank {rank.rank} {outcome}.",
        remedy=CRASH_REMEDY if code in CRASH_EXIT_CODES and code < 0 else None,
        exit_code=code,
    )
    action = world.job.watchdog_config.find_exit_action(code)
    if failure is None:
        return _apply_exit_action(fault, fault, action)
    if failure.rank in (None, rank.rank):
        fault = replace(
            fault,
            cause=join_sentences(failure.cause, fault.cause, describe_source(failure.source_line)),
            error_type=failure.error_type,
            output=failure.output,
            seconds_ago=failure.at_seconds_ago,
        )
    # The agent describes only the first failure in its pod, which explains the others.
    return _apply_exit_action(fault, _name_shm_limit(world, fault.with_evidence(failure)), action)


def _name_shm_limit(world: World, fault: Fault) -> Fault:
    """Replace the general remedy for a full /dev/shm if the job has given it a limit of its own."""
    if fault.signature is not signatures.SHARED_MEMORY_FULL:
        return fault
    limit = find_shm_limit(world.job.spec.memory, world.job.spec.effective_template)
    return fault if limit is ShmLimit.POD_MEMORY else replace(fault, remedy=limit.remedy)


def _classify_exit(code: int) -> tuple[Reason, str]:
    """Return the reason for a rank's exit code, and the words that describe it. A negative code is a signal."""
    if code == UNKNOWN_SIGNAL_EXIT_CODE:
        return Reason.RANK_KILLED, "was killed by a signal that the command did not report"
    if code < 0:
        return Reason.RANK_KILLED, f"was killed by {signal_name(-code)}"
    if code == STOPPED_EXIT_CODE:
        return Reason.RANK_STOPPED, "was stopped by a termination signal"
    if code == 0:
        return Reason.RANK_STOPPED, "exited early"
    return Reason.RANK_FAILED, f"exited with code {code}"


def _apply_exit_action(bare: Fault, fault: Fault, action: ExitAction | None) -> Fault:
    """Apply the action of an exit-code rule, or else Megatron's default. `bare` is the fault without its signature."""
    if action not in (None, ExitAction.RESTART_ON_ANOTHER_NODE) and fault.signature in MEGATRON_SIGNATURES:
        fault = bare
    is_victim = fault.signature is not None and fault.signature.is_remote
    if action is ExitAction.RESTART_ON_ANOTHER_NODE and not is_victim:
        fault = bare.with_signature(signatures.OTHER_NODE_REQUESTED)
    elif action is ExitAction.RESTART_WITHOUT_COUNTING:
        fault = bare.with_signature(signatures.RESTART_REQUESTED_BY_RANK)
    if action is None and fault.signature is signatures.MEGATRON_RESULT_INVALID:
        action = ExitAction.FAIL
    return replace(fault, exit_action=action)


def get_pod_ip(report: Report) -> str:
    return (report.rendezvous or "").rpartition(":")[0].strip("[]")


def signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


# Evictions that a replacement pod would repeat


def _suggest_eviction_remedy(message: str) -> str:
    """Return advice for a kubelet eviction message, or an empty string if the pod did not cause its own eviction.

    The kubelet gives the same reason for a pod's own use of disk or memory as for node pressure, so only its message
    tells.
    """
    if volume := VOLUME_LIMIT_PATTERN.search(message):
        name = volume["name"]
        return (
            f"raise {VOLUME_SIZE_FIELDS.get(name, f'the sizeLimit of volume {name} in spec.podTemplate')}, or write"
            " less there"
        )
    if CONTAINER_LIMIT_PATTERN.search(message):
        return "raise limits.ephemeral-storage in spec.resources, or write less to its disk"
    if pressure := PRESSURE_PATTERN.search(message):
        for container, used, requested in USAGE_PATTERN.findall(message):
            if quantity_bytes(used) - quantity_bytes(requested) > quantity_bytes(pressure[2]):
                return (
                    f"use less, or set requests.{pressure[1]} of container {container} in spec.podTemplate to what it"
                    " needs"
                )
    return ""
