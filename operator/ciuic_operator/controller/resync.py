"""The resync lists the metadata of all jobs every minute to find changes that kopf's watch has missed.

kopf does not report deletions that happen while it is disconnected, and a dead watch looks like an idle one. The resync
removes deleted jobs, fetches missed changes and measures how far the watch is behind.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from ciuic_api.runtime.logs import OnceLogger
from ciuic_operator.core.errors import KubeError, NotFound
from ciuic_operator.kube.client import JobKey

from .job_cache import JobCache

log = logging.getLogger(__name__)

INTERVAL_SECONDS = 60.0


class Resync:
    def __init__(
        self,
        *,
        jobs: JobCache,
        list_jobs: Callable[[], Awaitable[tuple[int, tuple[JobKey, ...]]]],
        read_job: Callable[[str, str], Awaitable[Mapping[str, Any]]],
        on_updated: Callable[[Mapping[str, Any]], None],
        on_deleted: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._jobs = jobs
        self._list_jobs = list_jobs
        self._read_job = read_job
        self._on_updated = on_updated
        self._on_deleted = on_deleted
        self._clock = clock
        self._listed_at = clock()

    def age(self) -> float:
        """Return the seconds since kopf's job watch was last known to be up to date."""
        return max(self._jobs.watch_lag_seconds(), self._clock() - self._listed_at - INTERVAL_SECONDS)

    async def run(self) -> None:
        errors = OnceLogger(log)
        while True:
            await asyncio.sleep(INTERVAL_SECONDS)
            try:
                await self.run_once()
                errors.reset()
            except KubeError as error:
                errors.log(f"cannot list jobs: {error}")

    async def run_once(self) -> None:
        version, keys = await self._list_jobs()
        deleted, missed = self._jobs.compare(version, keys)
        self._listed_at = self._clock()
        for uid in deleted:
            try:
                self._on_deleted(uid)
            except Exception:
                log.exception("cannot clean up after the deleted job %s", uid)
        for key in missed:
            try:
                self._on_updated(await self._read_job(key.namespace, key.name))
            except NotFound:
                continue
            except KubeError as error:
                log.warning("%s/%s: cannot read the job: %s", key.namespace, key.name, error)
            except Exception:
                log.exception("%s/%s: cannot resync the job", key.namespace, key.name)
