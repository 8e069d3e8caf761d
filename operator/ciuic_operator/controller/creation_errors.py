"""Pod creation errors are remembered here so that the next reconcile pass can report them."""

from collections import defaultdict
from collections.abc import Callable

REJECTION_TTL_SECONDS = 60.0
"""A pod rejection is remembered for this many seconds. Spare pods are retried only after that; rank pods much sooner."""


class CreationErrors:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._name_conflicts: defaultdict[str, set[str]] = defaultdict(set)
        self._rejections: dict[str, tuple[str, float]] = {}

    def record_name_conflict(self, job_uid: str, pod_name: str) -> None:
        """Record that a pod with another owner already uses the name of a pod that this job needs."""
        self._name_conflicts[job_uid].add(pod_name)

    def clear_name_conflict(self, job_uid: str, pod_name: str) -> None:
        self._name_conflicts[job_uid].discard(pod_name)

    def get_name_conflicts(self, job_uid: str) -> frozenset[str]:
        return frozenset(self._name_conflicts.get(job_uid, ()))

    def set_rejection(self, job_uid: str, message: str) -> None:
        """Record why the API server rejected a job's pod. An empty message clears the error."""
        self._rejections[job_uid] = message, self._clock()

    def get_rejection(self, job_uid: str) -> str:
        message, since = self._rejections.get(job_uid, ("", 0.0))
        return message if self._clock() - since < REJECTION_TTL_SECONDS else ""

    def forget(self, job_uid: str) -> None:
        self._name_conflicts.pop(job_uid, None)
        self._rejections.pop(job_uid, None)
