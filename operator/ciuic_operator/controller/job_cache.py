"""The job cache holds the latest version of each job from kopf's watch, the operator's writes and the periodic resync.

Older versions are ignored, so a plan is never based on a status that precedes the operator's last write.
"""

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ciuic_operator.core.model import Job
from ciuic_operator.kube.client import JobKey
from ciuic_operator.kube.objects import PodRecord

from .parse_job import Parsed, parse, parse_without_spec

log = logging.getLogger(__name__)


class Jobs:
    def __init__(self, clock: Callable[[], float] = time.monotonic, default_image: str = "") -> None:
        self._default_image = default_image
        self._clock = clock
        self._known: dict[str, Parsed] = {}
        self._by_name: dict[tuple[str, str], str] = {}
        self._streamed: dict[str, int] = {}
        """This maps each job UID to the latest resourceVersion that kopf's watch has delivered."""
        self._behind: dict[str, tuple[int, float]] = {}
        """For each job change that a list returned before the watch did, this holds its resourceVersion and discovery time."""

    def get(self, uid: str) -> Parsed | None:
        return self._known.get(uid)

    def named(self, namespace: str, name: str) -> str | None:
        """Return the UID of the newest job with this namespace and name, or None."""
        return self._by_name.get((namespace, name))

    def find_job(self, uid: str) -> Job | None:
        """Return the job with this UID, or None if it is not in the cache."""
        parsed = self._known.get(uid)
        return None if parsed is None else parsed.job

    def is_managed(self, pod: PodRecord) -> bool:
        """Return whether the pod belongs to the job that it names as its owner."""
        job = self.find_job(pod.owner)
        return job is not None and pod.belongs_to(job)

    def all(self) -> Iterable[Parsed]:
        return tuple(self._known.values())

    def streamed(self, body: Mapping[str, Any]) -> bool:
        """Cache a job from kopf's watch and record the watch's progress. Return False unless it is a newer version."""
        meta = body["metadata"]
        uid, version = str(meta["uid"]), int(meta["resourceVersion"])
        self._streamed[uid] = max(version, self._streamed.get(uid, 0))
        if uid in self._behind and version >= self._behind[uid][0]:
            del self._behind[uid]
        return self.accept(body)

    def accept(self, body: Mapping[str, Any]) -> bool:
        """Parse and cache a job object. Return False if the cache already has the same or a newer version."""
        meta = body["metadata"]
        known = self._known.get(str(meta["uid"]))
        if known is not None and int(known.version) >= int(meta["resourceVersion"]):
            return False
        try:
            parsed = parse(body, self._default_image)
        except Exception as error:  # A spec that triggers a bug in validation must affect only its own job.
            log.exception("%s/%s: cannot parse the job", meta["namespace"], meta["name"])
            message = f"the operator failed to read the spec ({error!r:.200}); undo the last change and report this bug"
            parsed = parse_without_spec(body, message)
        self._known[parsed.job.uid] = parsed
        name = parsed.job.namespace, parsed.job.name
        current = self._known.get(self._by_name.get(name, ""))
        # A late event for a deleted job must not take the name from the job that replaced it.
        if current is None or int(current.version) <= int(parsed.version):
            self._by_name[name] = parsed.job.uid
        return True

    def gone(self, uid: str) -> None:
        known = self._known.pop(uid, None)
        self._streamed.pop(uid, None)
        self._behind.pop(uid, None)
        if known is not None and self.named(known.job.namespace, known.job.name) == uid:
            del self._by_name[known.job.namespace, known.job.name]

    def compare(self, version: int, keys: Iterable[JobKey]) -> tuple[list[str], list[JobKey]]:
        """Compare the cache with a job list. Return the UIDs of deleted jobs and the jobs with changes that the watch missed."""
        listed = {key.uid: key for key in keys}
        gone = [uid for uid, known in self._known.items() if uid not in listed and int(known.version) <= version]
        missed = []
        for key in listed.values():
            newest = int(key.resource_version)
            if self._streamed.get(key.uid, 0) < newest:
                self._behind.setdefault(key.uid, (newest, self._clock()))
                missed.append(key)
            else:
                self._behind.pop(key.uid, None)
        for uid in [uid for uid in self._behind if uid not in listed]:
            del self._behind[uid]
        return gone, missed

    def stream_age(self) -> float:
        """Return the age in seconds of the oldest job change that the watch has not delivered, or 0 if it is up to date."""
        return max((self._clock() - since for _, since in self._behind.values()), default=0.0)
