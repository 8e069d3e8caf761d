"""Summarizes a job and its pods for display.

Unknown fields and values are tolerated, because the CLI may be older or newer than the operator.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from ciuic_api.capabilities import Capabilities, read_capabilities
from ciuic_api.names import (
    ANNOTATION_AVOID,
    ANNOTATION_RESTART,
    CONTAINER,
    LABEL_INCARNATION,
    LABEL_SLOT,
    LABEL_WATCHDOG,
    MAX_RESTART_REQUEST_CHARACTERS,
    parse_node_names,
    parse_slot_label,
)
from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, State

Json = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    step: int
    attempt: int
    tier: str
    at: datetime | None


@dataclass(frozen=True, kw_only=True)
class Failure:
    attempt: int
    reason: str
    message: str
    slot: int | None
    rank: int | None
    node: str | None
    at: datetime | None
    recovered_seconds: int | None


@dataclass(frozen=True, kw_only=True)
class WarningCondition:
    kind: str
    message: str
    rank: int | None
    node: str | None
    since: datetime | None


@dataclass(frozen=True, kw_only=True)
class Pod:
    name: str
    uid: str
    slot: int
    incarnation: int
    node: str
    phase: str
    """The most specific pod status available, such as Terminating, ImagePullBackOff or Completed."""
    ready_to_log: bool
    """True if the trainer container has started at least once, so that it has a log."""
    running: bool
    """True if the trainer container is currently running."""
    restarts: int
    created: datetime | None


@dataclass(frozen=True, kw_only=True)
class JobSummary:
    namespace: str
    name: str
    nodes: int
    ranks_per_node: int
    state: str
    reason: str
    message: str
    attempt: int
    ranks_started: bool
    """True if the operator has instructed the ranks of the current attempt to start."""
    restored: str
    """The ID of the restored checkpoint, such as `20.a1`, or empty if the attempt started at step 0."""
    watchdog: bool
    launch_mode: str | None
    capabilities: Capabilities
    step: int
    total_steps: int | None
    loss: str | None
    eval_loss: str | None
    tokens_per_second: int | None
    eta_seconds: int | None
    ready: str
    restarts: int
    restarts_after_failures: int
    disruptions: int
    ettr: str | None
    ettr_last_hour: str | None
    lost_steps: int
    last_checkpoint: Checkpoint | None
    last_committed: Checkpoint | None
    last_failure: Failure | None
    excluded_nodes: tuple[str, ...]
    """Describes each node that the job's new pods avoid or use only as a last resort."""
    warnings: tuple[WarningCondition, ...]
    since: datetime | None
    """The time at which the job entered its current state."""
    created: datetime | None
    started: datetime | None
    finished: datetime | None
    pods: tuple[Pod, ...]
    step_origin: int | None = None
    """The step of the restored checkpoint, if `step` counts only the steps of this attempt."""
    retry_pending: bool = False
    """True if the job has failed, and the operator has yet to act on an edit or a restart request that retries it."""

    @property
    def is_finished(self) -> bool:
        return self.state in TERMINAL and not self.retry_pending


def summarize_job(job: Json, pods: Iterable[Json]) -> JobSummary:
    spec, status, metadata = job.get("spec", {}), job.get("status") or {}, job["metadata"]
    progress, checkpoints, internal = (status.get(key, {}) for key in ("progress", "checkpoints", "internal"))
    counts, restored = status.get("restarts") or {}, checkpoints.get("restored")
    planned_steps = (spec.get("training") or {}).get("steps") if "state" in status else None
    start_times = [_parse_time(status.get("startTime")), _parse_time((internal.get("goodput") or {}).get("since"))]
    return JobSummary(
        namespace=metadata["namespace"],
        name=metadata["name"],
        nodes=status.get("nodes") or spec.get("nodes", 0),
        ranks_per_node=spec.get("ranksPerNode", 1),
        state=status.get("state", "Pending"),
        reason=status.get("reason", ""),
        message=status.get("message") or "The operator has not processed this job yet.",
        attempt=status.get("attempt", 0),
        ranks_started=internal.get("ranksStarted", False),
        restored=f"{restored['step']}.a{restored['attempt']}" if restored else "",
        watchdog=has_watchdog(job),
        launch_mode=status.get("launchMode"),
        capabilities=read_capabilities(spec),
        step=progress.get("step", 0),
        total_steps=progress.get("totalSteps") or planned_steps,
        loss=progress.get("loss"),
        eval_loss=progress.get("evalLoss"),
        tokens_per_second=progress.get("tokensPerSecond"),
        eta_seconds=progress.get("etaSeconds"),
        ready=status.get("ready", ""),
        restarts=counts.get("total", 0),
        restarts_after_failures=counts.get("software", 0) + counts.get("hardware", 0),
        disruptions=counts.get("disruption", 0),
        ettr=progress.get("ettr"),
        ettr_last_hour=progress.get("ettrLastHour"),
        lost_steps=progress.get("lostSteps", 0),
        last_checkpoint=_parse_checkpoint(checkpoints.get("lastCheckpoint")),
        last_committed=_parse_checkpoint(checkpoints.get("lastCommitted")),
        last_failure=_parse_failure(status.get("lastFailure")),
        excluded_nodes=tuple(_describe_exclusions(job, status)),
        warnings=tuple(_parse_warnings(status)),
        since=_parse_time(status.get("stateSince")),
        created=_parse_time(metadata.get("creationTimestamp")),
        started=min(filter(None, start_times), default=None),
        finished=_parse_time(status.get("completionTime")),
        pods=tuple(sorted((_parse_pod(pod) for pod in pods), key=lambda pod: (pod.slot, pod.incarnation))),
        step_origin=restored["step"] if restored and progress.get("relativeStep") else None,
        retry_pending=_is_retry_pending(job),
    )


def _is_retry_pending(job: Json) -> bool:
    status, metadata = job.get("status") or {}, job["metadata"]
    if status.get("state") != State.FAILED or (job.get("spec", {}).get("runPolicy") or {}).get("suspend"):
        return False
    if metadata.get("generation", 0) > status.get("observedGeneration", math.inf):
        return True
    if any(warning.kind == Reason.SPEC_IGNORED for warning in _parse_warnings(status)):
        return False  # The operator has refused the retry.
    internal, request = status.get("internal", {}), (metadata.get("annotations") or {}).get(ANNOTATION_RESTART, "")
    return (
        request[:MAX_RESTART_REQUEST_CHARACTERS] not in ("", internal.get("handledRestartRequest"))
        or metadata.get("generation", 0) > internal.get("revision", {}).get("generation", math.inf)
        or (status.get("reason") == Reason.WATCHDOG_OFF and has_watchdog(job))
    )


def _describe_exclusions(job: Json, status: Json) -> Iterator[str]:
    for node in get_manual_exclusions(job):
        yield f"{node}, on request"
    yield from describe_excluded_nodes(status).values()


def describe_excluded_nodes(status: Json) -> dict[str, str]:
    """Describe each node that the operator has excluded, by node name."""
    descriptions = {}
    for entry in status.get("excludedNodes") or ():
        until = entry["until"].replace("T", " ").removesuffix("Z")
        fallback_note = (
            "" if entry.get("required", True) else "; no other node could run the pod, so this node is a last resort"
        )
        descriptions[entry["node"]] = f"{entry['node']} until {until} UTC: {entry['message']}{fallback_note}"
    return descriptions


def get_terminal_state(job: Json) -> str:
    """Return the state of a finished job, or an empty string if the job has not finished."""
    state = str((job.get("status") or {}).get("state", ""))
    return state if state in TERMINAL else ""


def get_manual_exclusions(job: Json) -> list[str]:
    """Return the nodes that the user has excluded through the job's annotation."""
    return list(parse_node_names((job["metadata"].get("annotations") or {}).get(ANNOTATION_AVOID) or ""))


def has_watchdog(job: Json) -> bool:
    """Return whether the watchdog is enabled, so that the job is restarted after failures."""
    labels = job["metadata"].get("labels") or {}
    return labels.get(LABEL_WATCHDOG) == "true" or "watchdog" in (job.get("spec") or {})


def _parse_checkpoint(value: Json | None) -> Checkpoint | None:
    if not value:
        return None
    return Checkpoint(
        step=value["step"], attempt=value["attempt"], tier=value.get("tier", "s3"), at=_parse_time(value.get("at"))
    )


def _parse_failure(value: Json | None) -> Failure | None:
    if not value:
        return None
    return Failure(
        attempt=value.get("attempt", 0),
        reason=value.get("reason", ""),
        message=value.get("message", ""),
        slot=value.get("slot"),
        rank=value.get("rank"),
        node=value.get("node"),
        at=_parse_time(value.get("at")),
        recovered_seconds=value.get("recoveredSeconds"),
    )


def _parse_warnings(status: Json) -> Iterable[WarningCondition]:
    for entry in status.get("warnings") or ():
        yield WarningCondition(
            kind=entry["reason"],
            message=entry["cause"],
            rank=entry.get("rank"),
            node=entry.get("node"),
            since=_parse_time(entry.get("since")),
        )


def _parse_pod(body: Json) -> Pod:
    metadata, status = body["metadata"], body.get("status") or {}
    labels = metadata.get("labels", {})
    containers = [c for c in status.get("containerStatuses") or () if c.get("name") == CONTAINER]
    container = containers[0] if containers else {}
    state, restarts = container.get("state") or {}, container.get("restartCount", 0)
    return Pod(
        name=metadata["name"],
        uid=metadata["uid"],
        slot=parse_slot_label(labels.get(LABEL_SLOT)),
        incarnation=int(labels.get(LABEL_INCARNATION, -1)),
        node=(body.get("spec") or {}).get("nodeName", ""),
        phase=_get_pod_phase(metadata, status, state),
        running="running" in state,
        ready_to_log=bool(restarts or "running" in state or "terminated" in state),
        restarts=restarts,
        created=_parse_time(metadata.get("creationTimestamp")),
    )


def _get_pod_phase(metadata: Json, status: Json, state: Json) -> str:
    if metadata.get("deletionTimestamp"):
        return "Terminating"
    waiting = (state.get("waiting") or {}).get("reason")
    terminated = (state.get("terminated") or {}).get("reason")
    if terminated == "Completed" and status.get("reason") == "DeadlineExceeded":
        return "Completed"  # The operator has stopped a sidecar after the trainer exited.
    unscheduled = any(
        c.get("type") == "PodScheduled" and c.get("status") == "False" for c in status.get("conditions") or ()
    )
    return str(
        status.get("reason") or waiting or terminated or ("Unschedulable" if unscheduled else status.get("phase", ""))
    )


def _parse_time(text: str | None) -> datetime | None:
    return datetime.fromisoformat(text) if text else None
