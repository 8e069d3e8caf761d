"""Reads the limits on a pod's host memory and snapshots from a job's spec, whose pod settings must be valid."""

from ciuic_api.schema import quantity_bytes
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_api.training.snapshot_layout import SnapshotSpace


def _read_limit_per_rank(spec: JobSpec, resource: str) -> int | None:
    """Return one rank's share of a limit of the trainer container in bytes, or None if there is no such limit."""
    limits = find_trainer_container(spec.effective_template).get("resources", {}).get("limits", {})
    try:
        return quantity_bytes(str(limits.get(resource, 0))) // spec.ranks_per_node or None
    except ValueError:  # The API server rejects the pod and names the field.
        return None


def read_snapshot_space(spec: JobSpec) -> SnapshotSpace:
    memory = spec.checkpoint.memory if spec.checkpoint else None
    volume_bytes = quantity_bytes(memory.size_limit) if memory and memory.size_limit else 0
    return SnapshotSpace(
        has_peer=memory is not None and memory.peers > 0 and spec.nodes > 1,
        volume_bytes=volume_bytes // spec.ranks_per_node if volume_bytes else None,
        disk_bytes=_read_limit_per_rank(spec, "ephemeral-storage"),
    )
