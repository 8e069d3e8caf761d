"""The model of `spec.scheduling`, and the Kueue labels and annotations of a job."""

import enum
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from ciuic_api.schema import Schema

KUEUE_PREFIX = "kueue.x-k8s.io/"
"""Job labels with this prefix must not be copied to pods, or Kueue would admit each pod a second time."""
LABEL_QUEUE = f"{KUEUE_PREFIX}queue-name"
LABEL_PRIORITY_CLASS = f"{KUEUE_PREFIX}priority-class"
LABEL_MAX_SECONDS = f"{KUEUE_PREFIX}max-exec-time-seconds"
PROVISIONING_PREFIX = f"provreq.{KUEUE_PREFIX}"


class GangScheduler(enum.StrEnum):
    VOLCANO = "Volcano"
    KUBERNETES = "Kubernetes"


class TopologyMode(enum.StrEnum):
    REQUIRED = "Required"
    PREFERRED = "Preferred"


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
        max_seconds=labels.get(LABEL_MAX_SECONDS, ""),
        annotations=tuple(sorted(item for item in annotations.items() if item[0].startswith(PROVISIONING_PREFIX))),
    )


def is_externally_scheduled(scheduling: Scheduling, queue: QueueRequest | None) -> bool:
    """Return whether Kueue or a gang scheduler decides when the job gets its nodes."""
    return queue is not None or scheduling.gang_scheduler is not None
