"""The model of `spec.scheduling`, and the Kueue labels and annotations of a job."""

import enum
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import Field

from ciuic_api.schema import Schema, bounded

KUEUE_PREFIX = "kueue.x-k8s.io/"
"""Job labels with this prefix must not be copied to pods, or Kueue would admit each pod a second time."""
LABEL_QUEUE = f"{KUEUE_PREFIX}queue-name"
LABEL_PRIORITY_CLASS = f"{KUEUE_PREFIX}priority-class"
LABEL_MAX_SECONDS = f"{KUEUE_PREFIX}max-exec-time-seconds"
TOPOLOGY_GATE = f"{KUEUE_PREFIX}topology"
PROVISIONING_PREFIX = f"provreq.{KUEUE_PREFIX}"
DEFAULT_RELEASE_AFTER_SECONDS = 900
"""This matches the time that the Cluster Autoscaler allows for provisioning a node."""


class Scheduler(enum.StrEnum):
    KUEUE = "Kueue"
    VOLCANO = "Volcano"
    KUBERNETES = "Kubernetes"


class GangScheduler(enum.StrEnum):
    VOLCANO = "Volcano"
    KUBERNETES = "Kubernetes"


class TopologyMode(enum.StrEnum):
    REQUIRED = "Required"
    PREFERRED = "Preferred"


TOPOLOGY_ANNOTATIONS = {mode: f"{KUEUE_PREFIX}podset-{mode.lower()}-topology" for mode in TopologyMode}
"""These pod template annotations are Kueue's own way to write `spec.scheduling.topology`."""


class Topology(Schema):
    """Places all pods in one topology domain, such as a rack. Requires Kueue or a gang scheduler."""

    key: Annotated[str, Field(min_length=1, max_length=253)]
    """The node label that identifies the domain. With Volcano and without Kueue, it is the name of a HyperNode tier."""
    mode: TopologyMode = TopologyMode.REQUIRED
    """`Required` waits until one domain has room for all pods. `Preferred` uses several domains if necessary."""


class Scheduling(Schema):
    """Controls how the job's pods get their nodes. To use Kueue, set the label kueue.x-k8s.io/queue-name on the job."""

    gang_scheduler: GangScheduler | None = None
    """Schedules all pods or none with a PodGroup. `Volcano` uses the Volcano scheduler. `Kubernetes` uses the native
    PodGroup API of Kubernetes 1.37 or later."""
    queue: Annotated[str | None, Field(min_length=1, max_length=253)] = None
    """The Volcano queue of the job. Defaults to the queue named `default`."""
    topology: Topology | None = None
    release_after_seconds: Annotated[
        int, bounded("scheduling.releaseAfterSeconds", 0, 10**7, "900 is 15 minutes, and 0 keeps the pods")
    ] = DEFAULT_RELEASE_AFTER_SECONDS
    """Without Kueue or a gang scheduler, a job that has only some of its pods and gains none for this long deletes them
    and retries later, so that jobs cannot block each other. 0 keeps the pods."""


@dataclass(frozen=True, kw_only=True)
class QueueRequest:
    """The Kueue settings in a job's labels and annotations."""

    name: str
    """The name of a LocalQueue in the job's namespace."""
    priority_class: str = ""
    """The name of a WorkloadPriorityClass."""
    max_seconds: str = ""
    """The maximum execution time, as it is written in the label."""
    annotations: tuple[tuple[str, str], ...] = ()
    """The parameters for Kueue's ProvisioningRequests."""


def parse_queue_request(labels: Mapping[str, str], annotations: Mapping[str, str]) -> QueueRequest | None:
    """Return a job's Kueue settings, or None if it has no queue label."""
    if not labels.get(LABEL_QUEUE):
        return None
    return QueueRequest(
        name=labels[LABEL_QUEUE],
        priority_class=labels.get(LABEL_PRIORITY_CLASS, ""),
        max_seconds=str(labels.get(LABEL_MAX_SECONDS, "")),
        annotations=tuple(sorted(item for item in annotations.items() if item[0].startswith(PROVISIONING_PREFIX))),
    )


def is_externally_scheduled(scheduling: Scheduling, queue: QueueRequest | None) -> bool:
    """Return whether Kueue or a gang scheduler decides when the job gets its nodes."""
    return queue is not None or scheduling.gang_scheduler is not None


def find_topology(scheduling: Scheduling, pod_template: Mapping[str, Any]) -> Topology | None:
    """Return the topology from `spec.scheduling`, or else from the Kueue annotations of a valid pod template."""
    annotations = (pod_template.get("metadata") or {}).get("annotations") or {}
    annotated = (
        Topology.model_construct(key=annotations[name], mode=mode)
        for mode, name in TOPOLOGY_ANNOTATIONS.items()
        if annotations.get(name)
    )
    return scheduling.topology or next(annotated, None)


def find_scheduling_errors(
    scheduling: Scheduling, queue: QueueRequest | None, pod_template: Mapping[str, Any]
) -> Iterator[str]:
    """Yield an error for each scheduling setting that would have no effect. The pod template must be valid."""
    gang, topology = scheduling.gang_scheduler, find_topology(scheduling, pod_template)
    if scheduling.queue is not None and gang is not GangScheduler.VOLCANO:
        yield (
            f"spec.scheduling.queue is {scheduling.queue}, but it names a Volcano queue; set gangScheduler: Volcano, or for"
            f" Kueue, use the job label {LABEL_QUEUE} instead"
        )
    if scheduling.release_after_seconds not in (0, DEFAULT_RELEASE_AFTER_SECONDS) and (queue or gang):
        yield (
            f"spec.scheduling.releaseAfterSeconds is {scheduling.release_after_seconds}, but it has no effect with Kueue or"
            " a gang scheduler; remove it"
        )
    if topology is not None and queue is None:
        if gang is None:
            yield (
                f"the topology {topology.key} needs a scheduler that applies it; add the job label {LABEL_QUEUE}, or set"
                " spec.scheduling.gangScheduler"
            )
        elif gang is GangScheduler.KUBERNETES and topology.mode is TopologyMode.PREFERRED:
            yield "spec.scheduling.topology.mode is Preferred, which Kubernetes PodGroups do not support; use Required"
    if queue is not None and queue.max_seconds and not (queue.max_seconds.isdecimal() and int(queue.max_seconds)):
        yield f'label {LABEL_MAX_SECONDS} is "{queue.max_seconds}"; use a number of seconds, such as "86400"'
    yield from _find_template_errors(scheduling, queue, pod_template)


def _find_template_errors(
    scheduling: Scheduling, queue: QueueRequest | None, pod_template: Mapping[str, Any]
) -> Iterator[str]:
    metadata, pod = pod_template.get("metadata") or {}, pod_template.get("spec") or {}
    for key in metadata.get("labels") or ():
        if key.startswith(KUEUE_PREFIX):
            yield f"spec.podTemplate has the label {key}, but Kueue admits the job as a whole; move it to the job's labels"
    annotations = [key for key in metadata.get("annotations") or () if key.startswith(KUEUE_PREFIX)]
    for key in annotations:
        if key not in TOPOLOGY_ANNOTATIONS.values():
            yield f"spec.podTemplate has the annotation {key}, which is not supported; remove it"
        elif scheduling.topology is not None or len(annotations) > 1:
            yield f"spec.podTemplate has the annotation {key}, but the job has another topology; keep only one"
    if is_externally_scheduled(scheduling, queue) and pod.get("nodeName"):
        yield "spec.podTemplate sets nodeName, which bypasses the scheduler; use nodeSelector instead"
    if scheduling.gang_scheduler is GangScheduler.VOLCANO and pod.get("schedulerName") == "default-scheduler":
        yield "spec.podTemplate sets schedulerName to default-scheduler, which ignores Volcano's PodGroups; remove it"
