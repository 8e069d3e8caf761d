"""What stood in the way of creating pods. Noted by `execute`, taken into the next World by `observe`."""

from collections import defaultdict
from collections.abc import Callable

REFUSED_SECONDS = 60.0
"""How long a refusal is believed. What ranks wait for is tried much more often; a spare only then."""


class Obstacles:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._taken: defaultdict[str, set[str]] = defaultdict(set)
        self._refused: dict[str, tuple[str, float]] = {}

    def name_taken(self, job_uid: str, pod_name: str) -> None:
        """The name belongs to somebody else's pod."""
        self._taken[job_uid].add(pod_name)

    def name_free(self, job_uid: str, pod_name: str) -> None:
        self._taken[job_uid].discard(pod_name)

    def taken(self, job_uid: str) -> frozenset[str]:
        return frozenset(self._taken.get(job_uid, ()))

    def refuse(self, job_uid: str, words: str) -> None:
        """The server does not take the pod; empty words: it has taken one."""
        self._refused[job_uid] = words, self._clock()

    def refused(self, job_uid: str) -> str:
        words, since = self._refused.get(job_uid, ("", 0.0))
        return words if self._clock() - since < REFUSED_SECONDS else ""

    def forget(self, job_uid: str) -> None:
        self._taken.pop(job_uid, None)
        self._refused.pop(job_uid, None)
