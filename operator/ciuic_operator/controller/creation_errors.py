"""Pod creation errors are remembered here so that the next reconcile pass can report them."""

from collections import defaultdict
from collections.abc import Callable

REFUSED_SECONDS = 60.0
"""A pod rejection is remembered for this many seconds. Spare pods are retried only after that; rank pods much sooner."""


class Obstacles:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._taken: defaultdict[str, set[str]] = defaultdict(set)
        self._refused: dict[str, tuple[str, float]] = {}

    def name_taken(self, job_uid: str, pod_name: str) -> None:
        """Record that a pod with another owner already uses the name of a pod that this job needs."""
        self._taken[job_uid].add(pod_name)

    def name_free(self, job_uid: str, pod_name: str) -> None:
        self._taken[job_uid].discard(pod_name)

    def taken(self, job_uid: str) -> frozenset[str]:
        return frozenset(self._taken.get(job_uid, ()))

    def refuse(self, job_uid: str, words: str) -> None:
        """Record why the API server rejected a job's pod. An empty message clears the error."""
        self._refused[job_uid] = words, self._clock()

    def refused(self, job_uid: str) -> str:
        words, since = self._refused.get(job_uid, ("", 0.0))
        return words if self._clock() - since < REFUSED_SECONDS else ""

    def forget(self, job_uid: str) -> None:
        self._taken.pop(job_uid, None)
        self._refused.pop(job_uid, None)
