"""The resync lists the metadata of all jobs every minute to find changes that kopf's watch has missed.

kopf does not report deletions that happen while it is disconnected, and a dead watch looks like an idle one. The resync
removes deleted jobs, fetches missed changes and measures how far the watch is behind.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from ciuic_operator.core.errors import KubeError, NotFound
from ciuic_operator.kube.client import JobKey

from .job_cache import Jobs

log = logging.getLogger(__name__)

EVERY_SECONDS = 60.0


class Sweep:
    def __init__(
        self,
        *,
        jobs: Jobs,
        list_jobs: Callable[[], Awaitable[tuple[int, tuple[JobKey, ...]]]],
        read_job: Callable[[str, str], Awaitable[Mapping[str, Any]]],
        seen: Callable[[Mapping[str, Any]], None],
        gone: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._jobs = jobs
        self._list_jobs = list_jobs
        self._read_job = read_job
        self._seen = seen
        self._gone = gone
        self._clock = clock
        self._listed_at = clock()

    def age(self) -> float:
        """Return the seconds since kopf's job watch was last known to be up to date."""
        return max(self._jobs.stream_age(), self._clock() - self._listed_at - EVERY_SECONDS)

    async def run(self) -> None:
        said = ""
        while True:
            await asyncio.sleep(EVERY_SECONDS)
            try:
                await self.once()
                said = ""
            except KubeError as error:
                if str(error) != said:
                    said = str(error)
                    log.warning("cannot list jobs: %s", error)

    async def once(self) -> None:
        version, keys = await self._list_jobs()
        gone, missed = self._jobs.compare(version, keys)
        self._listed_at = self._clock()
        for uid in gone:
            try:
                self._gone(uid)
            except Exception:
                log.exception("cannot clean up after the deleted job %s", uid)
        for key in missed:
            try:
                self._seen(await self._read_job(key.namespace, key.name))
            except NotFound:
                continue
            except KubeError as error:
                log.warning("%s/%s: cannot read the job: %s", key.namespace, key.name, error)
            except Exception:
                log.exception("%s/%s: cannot resync the job", key.namespace, key.name)
