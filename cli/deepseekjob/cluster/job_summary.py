"""Summarizes a job and its pods for display.

The status is read with the operator's own model, but leniently, because the CLI may be older or newer than the
operator.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from ciuic_api.capabilities import Capabilities, read_capabilities
from ciuic_api.names import (
    ANNOTATION_AVOID,
    ANNOTATION_RESTART,
    CONTAINER,
    LABEL_INCARNATION,
    LABEL_SLOT,
    LABEL_WATCHDOG,
    MAX_REQUEST_CHARACTERS,
    parse_node_names,
    parse_slot_label,
)
from ciuic_api.reasons import Alerting, Reason, suggest_command
from ciuic_api.status.job import TERMINAL, ExclusionReason, Figure, JobStatus, State, flatten_fields
from ciuic_api.status.problems import RETRY_NOT_REQUESTED, SPEC_NOT_APPLIED, JobWarning, Problem
from deepseekjob.errors import ClientError

Json = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class PodSummary:
    name: str
    slot: int
    incarnation: int
    """The number with which the pod was created and stores its log. A promoted spare has another one in its label."""
    node: str
    phase: str
    """The most specific pod status available, such as Terminating, ImagePullBackOff or Completed."""
    ready_to_log: bool
    """True if the trainer container has started at least once, so that it has a log."""
    running: bool
    """True if the trainer container is currently running."""
    restarts: int
    created: str | None


class JobSummary(JobStatus):
    """The status of a job at one time, with facts about its spec and its pods. `Job.status` and `Job.wait` return it.

    It also has every status field of the DeepSeekJob in snake case, such as `reason`, `message`, `problem` and
    `restarts`. The fields of groups such as `status.progress` are direct attributes, for example `loss`. Times are text
    in RFC 3339 format.

    Example:
        ```python
        status = job.status()
        print(f"{status.state} at step {status.step}: {status.message}")
        ```
    """

    namespace: str
    """The namespace of the job."""
    name: str
    """The name of the job."""
    state: str  # type: ignore[assignment]
    """The lifecycle state. Compare it with the members of `State`. A newer operator may report one that is not among
    them."""
    nodes: int
    """The current number of training pods. It can differ from `spec.nodes` in an elastic job."""
    ranks_per_node: int
    """The number of ranks in each pod."""
    step: int
    """The last training step that was reported, or 0 if there is none."""
    is_approximate: bool = False
    """True if `step` or `loss` is an estimate, because it was inferred or read from the log. `from_log` lists the
    latter."""
    watchdog: bool
    """True if the watchdog is enabled. Without it, the job restarts only after crashes and lost pods."""
    capabilities: Capabilities
    """The features that follow from the job's spec, such as `has_store`."""
    avoided_nodes: tuple[str, ...]
    """The nodes that the user has excluded through the job's annotation."""
    created: str | None
    """The time at which the job was created."""
    pods: tuple[PodSummary, ...]
    """The job's pods, ordered by slot. Each has a `name`, a `slot`, a `node` and a `phase`."""
    retry_pending: bool
    """True if the job has failed, and the operator has yet to act on an edit or a restart request that retries it."""
    model: str | None = None
    """The pretrained model or the preset that the job names for the built-in trainer."""
    data: tuple[str, ...] = ()
    """The path or ID of each data source of the built-in trainer."""
    idle_seconds: int | None = None
    """The time for which no rank has made progress, if it is unusually long. Only `kubectl deepseek status` sets it."""

    @property
    def is_finished(self) -> bool:
        """True if the job has completed or failed, and no retry is pending. A stopped job has not finished."""
        return self.state in TERMINAL and not self.retry_pending

    @property
    def saves_on_request(self) -> bool:
        """True if the job can save a checkpoint when it is asked to, for example before it is stopped."""
        if self.capabilities.has_managed_loop:
            return self.capabilities.has_store
        return self.saves is not None and self.saves.on_request

    @property
    def started(self) -> str | None:
        """The time of the job's first start, or None.

        Unlike `start_time`, it does not change when the job is resumed.
        """
        if self.goodput is None:
            return self.start_time
        return min(self.goodput.since, self.start_time or self.goodput.since)

    @property
    def restarts_toward_limit(self) -> int | None:
        """The counted restarts since the last progress, while the job restarts. None if they are all of its
        restarts."""
        if self.state == State.RESTARTING and 0 < self.failures_without_progress < self.restarts.total:
            return self.failures_without_progress
        return None

    @property
    def other_warnings(self) -> list[JobWarning]:
        """The warnings that still matter, except for one that is also the reason for the job's state."""
        warnings = [warning for warning in self.warnings if warning.reason != self.reason]
        if self.state == State.COMPLETE:
            return [warning for warning in warnings if _concerns_result(Reason.parse(warning.reason))]
        return warnings

    def suggest_command(self, problem: Problem | None = None, options: str = "") -> str | None:
        """Suggest the command that helps to investigate or fix a problem.

        Args:
            problem: A problem of this job. The default is its current problem or, if it has none, its current state.
            options: Text to append to the command, with a leading space, such as ` --context prod`.

        Returns:
            A command line, or None if there is nothing to suggest.
        """
        if problem is None and self.failed_starts:
            return None  # No rank has a log yet. The remedy names the container's.
        if problem is None and self.retry_time is not None:
            return f"kubectl deepseek restart {self.name} -n {self.namespace}{options}"  # No pod has a log.
        problem = problem or self.problem
        if problem is None:
            return suggest_command(self.reason, self.namespace, self.name, options=options)
        return suggest_command(problem.reason, self.namespace, self.name, problem.node, problem.rank, options)


def read_status(job: Json) -> JobStatus:
    return JobStatus.read_leniently(flatten_fields(job.get("status") or {}))


def read_preflight(job: Json) -> dict[str, Any]:
    """Return the job's preflight results with camelCase keys, or an empty mapping if it has none."""
    preflight = read_status(job).preflight
    return {} if preflight is None else preflight.to_json()


def summarize_job(job: Json, pods: Iterable[Json] = ()) -> JobSummary:
    """Summarize a job that has the settings of its class. Values that its status lacks are taken from its spec."""
    spec = job.get("spec", {})
    status = read_status(job)
    metadata = job["metadata"]
    training = spec.get("training") or {}
    model = training.get("model", {})
    data = training.get("data", {})
    planned_steps = None
    if status.reason:  # The operator has processed the job.
        planned_steps = training.get("steps")
    fields = dict(
        status,
        state=(job.get("status") or {}).get("state", State.PENDING),
        message=status.message or "The operator has not processed this job yet.",
        nodes=status.nodes or spec.get("nodes", 0),
        step=status.step or 0,
        total_steps=status.total_steps or planned_steps,
    )
    if status.settings is None and "pretrained" in model:
        fields["settings"] = "LoRA" if "lora" in training else "Full"
    return JobSummary(
        **fields,
        namespace=metadata["namespace"],
        name=metadata["name"],
        ranks_per_node=spec.get("ranksPerNode", 1),
        is_approximate=bool(status.approximate_step or status.from_log),
        watchdog=has_watchdog(job),
        capabilities=read_capabilities(spec),
        avoided_nodes=tuple(get_manual_exclusions(job)),
        created=metadata.get("creationTimestamp"),
        pods=tuple(sorted(map(_parse_pod, pods), key=lambda pod: (pod.slot, pod.incarnation))),
        model=model.get("pretrained") or model.get("preset"),
        data=tuple(source["path"] for source in data.get("sources", [data]) if "path" in source),
        retry_pending=_is_retry_pending(job, status),
    )


def format_step(job: JobSummary) -> str:
    """Return the step, with a leading `~` if it is approximate."""
    prefix = "~" if job.approximate_step or Figure.STEP in job.from_log else ""
    return f"{prefix}{job.step:,}"


def format_loss(job: JobSummary) -> str:
    """Return the loss, with a leading `~` if it is approximate, or an empty string if there is none."""
    if not job.loss:
        return ""
    return f"~{job.loss}" if Figure.LOSS in job.from_log else job.loss


def may_have_outputs(job: JobSummary) -> bool:
    """Return False if the job has never started its command, or if all of its pods have reported that it wrote no
    file."""
    return job.attempt > 0 and job.has_outputs is not False


def find_rank_pod(pods: Iterable[Json], job: JobSummary, rank: int) -> Json:
    """Return the pending or running pod of a rank. Raises ClientError if there is none."""
    ranks = job.nodes * job.ranks_per_node
    if rank >= ranks:
        raise ClientError(f"{job.name} has no rank {rank}; its ranks are 0 to {ranks - 1}")
    slot = str(rank // job.ranks_per_node)
    active = [pod for pod in pods if pod["metadata"]["labels"].get(LABEL_SLOT) == slot and _is_active(pod)]
    if not active:
        raise ClientError(f"rank {rank} of {job.name} has no active pod ({job.state}: {job.message})")
    return max(active, key=lambda pod: int(pod["metadata"]["labels"].get(LABEL_INCARNATION, "0")))


def _is_active(pod: Json) -> bool:
    phase = (pod.get("status") or {}).get("phase")
    return "deletionTimestamp" not in pod["metadata"] and phase in ("Pending", "Running")


def _is_retry_pending(job: Json, status: JobStatus) -> bool:
    if status.state is not State.FAILED or is_suspended(job):
        return False
    generation = job["metadata"].get("generation", 0)
    if 0 < status.observed_generation < generation:
        return True
    request = get_annotations(job).get(ANNOTATION_RESTART, "")[:MAX_REQUEST_CHARACTERS]
    is_requested = request not in ("", status.handled_restart_request)
    for warning in status.warnings:
        if SPEC_NOT_APPLIED in warning.findings:  # A request does not help if the spec is invalid.
            return False
        if RETRY_NOT_REQUESTED in warning.findings:
            return is_requested
    is_edited = status.revision is not None and generation > status.revision.generation
    return is_requested or is_edited


def describe_excluded_nodes(status: JobStatus) -> dict[str, str]:
    """Describe each node that the operator has excluded, by node name."""
    descriptions = {}
    for entry in status.excluded_nodes:
        until = entry.until.replace("T", " ").removesuffix("Z")
        duration = "while it is flagged" if entry.reason is ExclusionReason.FLAGGED else f"until {until} UTC"
        descriptions[entry.node] = f"{entry.node} {duration}: {entry.message}"
        if not entry.required:
            descriptions[entry.node] += "; no other node could run the pod, so this node is a last resort"
    return descriptions


def get_manual_exclusions(job: Json) -> list[str]:
    """Return the nodes that the user has excluded through the job's annotation."""
    return list(parse_node_names(get_annotations(job).get(ANNOTATION_AVOID) or ""))


def get_annotations(body: Json) -> dict[str, str]:
    return body.get("metadata", {}).get("annotations") or {}


def get_command(spec: Json) -> list[str]:
    """Return the job's command together with its arguments."""
    return [*(spec.get("command") or ()), *(spec.get("args") or ())]


def is_suspended(job: Json) -> bool:
    """Return whether the spec asks for a suspension. The job may not have stopped yet."""
    return bool((job.get("spec", {}).get("runPolicy") or {}).get("suspend"))


def has_ended(job: Json, summary: JobSummary) -> bool:
    """Return whether a job has finished or was stopped. One that was just resumed still has the state Suspended."""
    return summary.is_finished or (summary.state == State.SUSPENDED and is_suspended(job))


def get_container_status(pod: Json) -> Json:
    """Return the status of a pod's trainer container, which is empty until the kubelet has reported it."""
    for container in (pod.get("status") or {}).get("containerStatuses") or ():
        if container.get("name") == CONTAINER:
            return dict(container)
    return {}


def has_watchdog(job: Json) -> bool:
    """Return whether the watchdog is enabled."""
    labels = job["metadata"].get("labels") or {}
    return labels.get(LABEL_WATCHDOG) == "true" or "watchdog" in (job.get("spec") or {})


def _parse_pod(body: Json) -> PodSummary:
    metadata = body["metadata"]
    status = body.get("status") or {}
    labels = metadata.get("labels", {})
    container = get_container_status(body)
    state = container.get("state") or {}
    restarts = container.get("restartCount", 0)
    # A pod that was created without a slot has its first incarnation only in its name.
    promoted = re.search(r"-(?:spare|extra)-(\d+)$", metadata["name"])
    return PodSummary(
        name=metadata["name"],
        slot=parse_slot_label(labels.get(LABEL_SLOT)),
        incarnation=int(promoted[1] if promoted else labels.get(LABEL_INCARNATION, -1)),
        node=(body.get("spec") or {}).get("nodeName", ""),
        phase=_get_pod_phase(metadata, status, state),
        running="running" in state,
        ready_to_log=bool(restarts or "running" in state or "terminated" in state),
        restarts=restarts,
        created=metadata.get("creationTimestamp"),
    )


def _get_pod_phase(metadata: Json, status: Json, state: Json) -> str:
    if metadata.get("deletionTimestamp"):
        return "Terminating"
    waiting = (state.get("waiting") or {}).get("reason")
    terminated = (state.get("terminated") or {}).get("reason")
    if terminated == "Completed" and status.get("reason") == "DeadlineExceeded":
        return "Completed"  # The operator has stopped a sidecar after the trainer exited.
    if reason := status.get("reason") or waiting or terminated:
        return str(reason)
    for condition in status.get("conditions") or ():
        if (condition.get("type"), condition.get("status")) == ("PodScheduled", "False"):
            return "Unschedulable"
    return str(status.get("phase", ""))


def _concerns_result(reason: Reason) -> bool:
    return reason.entry.alert is Alerting.ONCE or reason in (Reason.RESUME_INEXACT, Reason.DIVERGED)
