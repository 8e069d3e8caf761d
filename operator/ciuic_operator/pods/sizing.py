"""Derives a pod's memory tier and its grace period from the size of its checkpoint.

The size follows from the spec only for the built-in trainer. A function that depends on an unknown size returns 0. The
planner uses the same functions as the pod builder, so that its deadlines match the pods.
"""

from typing import Any

from ciuic_api.schema import quantity_bytes
from ciuic_api.training import snapshot_layout
from ciuic_api.training.spec import Training
from ciuic_operator.model.memoization import cache_per_instance
from ciuic_operator.model.world import Job

from .default_requests import estimate_parameters

GRACE_SECONDS = 30
"""Ranks get at least this long to write a final checkpoint after SIGTERM, unless the pod's grace period ends first."""
TERMINATION_GRACE_SECONDS = 300
"""The default grace period of a pod with a small checkpoint. The pod exits earlier if its uploads are done."""
ASSUMED_BYTES_PER_SECOND = 100 * 10**6
"""A pod is assumed to upload at this rate until its throughput has been measured."""


# ---- The memory tier


@cache_per_instance
def _count_trainable_parameters(training: Training) -> int | None:
    if not training.model.is_described():
        return None
    return training.count_trainable_parameters(training.model.dimensions().parameters)


def shard_bytes(job: Job) -> int:
    """Estimate the bytes in one rank's checkpoint shard.

    Returns 0 if the spec does not reveal the size of the model.
    """
    if job.spec.training is None:
        return 0
    parameters = _count_trainable_parameters(job.spec.training)
    if parameters is None:
        return 0
    return snapshot_layout.estimate_shard_bytes(parameters, job.spec.min_world_size)


def _count_buffers(job: Job) -> int:
    """Return the number of snapshot buffers in a pod that has enough memory."""
    per_rank = snapshot_layout.count_buffers(snapshot_layout.BUFFERS, has_peer=memory_peers(job) > 0)
    return per_rank * job.spec.ranks_per_node


def estimate_unreserved_bytes(job: Job) -> int:
    """Estimate the memory tier from the name of a pretrained model.

    Returns 0 if its size is known or the name has none.
    """
    training = job.spec.training
    if training is None or training.model.pretrained is None or job.spec.checkpoint is None or memory_tier_bytes(job):
        return 0
    parameters = estimate_parameters(training.model.pretrained)
    if parameters is None:
        return 0
    trainable = training.count_trainable_parameters(parameters)
    return _count_buffers(job) * snapshot_layout.estimate_shard_bytes(trainable, job.spec.min_world_size)


def memory_tier_bytes(job: Job) -> int:
    """Return the size in bytes of a pod's in-memory checkpoint volume, or 0 if it is unused or its size is unknown."""
    training = job.spec.training
    if training is None or job.spec.checkpoint is None:
        return 0
    if training.snapshots.size_limit is not None:
        return quantity_bytes(training.snapshots.size_limit)
    return _count_buffers(job) * shard_bytes(job)


def memory_peers(job: Job) -> int:
    """Return the number of peers whose snapshot replicas each pod stores, which is 0 for a single-pod job."""
    if job.spec.checkpoint is None or job.spec.nodes == 1:
        return 0
    if job.spec.training is not None:
        return job.spec.training.snapshots.peers
    return 1 if job.makes_automatic_saves else 0


def read_limit_bytes(owner: dict[str, Any], resource: str) -> int:
    """Return a limit of a container or a pod spec, or 0 if it has none."""
    return parse_bytes(owner.get("resources", {}).get("limits", {}).get(resource, 0))


def parse_bytes(quantity: object) -> int:
    try:
        return quantity_bytes(str(quantity))
    except ValueError:  # The API server rejects the pod and names the field.
        return 0


# ---- The grace period


def assume_upload_seconds(job: Job) -> int:
    """Return the upload time of one pod's checkpoint at the assumed rate, or 0 if the spec does not reveal its size."""
    size_bytes = shard_bytes(job) * job.spec.ranks_per_node
    if not size_bytes:
        tier_bytes = memory_tier_bytes(job) or estimate_unreserved_bytes(job)
        size_bytes = tier_bytes * job.spec.ranks_per_node // _count_buffers(job)
    return size_bytes // ASSUMED_BYTES_PER_SECOND


def _get_configured_grace_seconds(job: Job) -> int | None:
    configured: int | None = ((job.spec.pod_template or {}).get("spec") or {}).get("terminationGracePeriodSeconds")
    return configured


def termination_grace_seconds(job: Job) -> int:
    """Return the pods' grace period. The default has room for a regular upload in progress and for the final one."""
    configured = _get_configured_grace_seconds(job)
    if configured is not None:
        return configured
    return TERMINATION_GRACE_SECONDS + 2 * assume_upload_seconds(job)


def grace_seconds(job: Job) -> int:
    """Return the part of the grace period that ranks get to finish their step and save a checkpoint after SIGTERM."""
    configured = _get_configured_grace_seconds(job)
    if configured is None:  # A rank may have to wait for an upload to release a snapshot buffer.
        return GRACE_SECONDS + assume_upload_seconds(job)
    return max(GRACE_SECONDS, configured // 2)


def drain_timeout_seconds(job: Job) -> int:
    """Return how long a restart waits for the final checkpoint.

    Pods that are not terminating can outlast a short grace period.
    """
    return max(termination_grace_seconds(job), 2 * GRACE_SECONDS)
