"""The model of `spec.scheduling`. The adapters in `ciuic_api.schedulers` interpret and check it."""

from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field

from ciuic_api.schedulers import GANG_SCHEDULER_NAMES, SCHEDULERS
from ciuic_api.schedulers.adapter import Topology
from ciuic_api.schema import Schema, bounded

DEFAULT_RELEASE_AFTER_SECONDS = 900
"""This matches the time that the Cluster Autoscaler allows for provisioning a node."""

if TYPE_CHECKING:
    SchedulerName = str
    GangSchedulerName = str
else:
    SchedulerName = Literal[tuple(SCHEDULERS)]
    GangSchedulerName = Literal[GANG_SCHEDULER_NAMES]


class Scheduling(Schema):
    """Controls how the job's pods get their nodes. To use Kueue, set the label kueue.x-k8s.io/queue-name on the job."""

    gang_scheduler: GangSchedulerName | None = None
    """Schedules all pods or none with a PodGroup. `Volcano` uses that scheduler. `Kubernetes` uses the
    native PodGroup API of Kubernetes 1.37 or later."""
    queue: Annotated[str | None, Field(min_length=1, max_length=253)] = None
    """The job's queue in Volcano. Defaults to `default`."""
    topology: Topology | None = None
    release_after_seconds: Annotated[int, bounded(0, 10**7)] = DEFAULT_RELEASE_AFTER_SECONDS
    """How long a job that cannot start may hold its pods. It then deletes them, returns its quota and tries again
    later. This applies to scheduled pods that wait for a person, for example to correct a key or an image. Without
    Kueue or a gang scheduler, it also applies to a job that has only some of its pods and gains none. 0 keeps the
    pods."""
