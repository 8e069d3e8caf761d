"""Grants each checkpoint run to one job of a namespace at a time.

A job holds its run from its first attempt until it is deleted, so grants survive an operator restart. Grants do not
span namespaces, because a tenant could otherwise block a run in a store that it cannot even access.
"""

from collections.abc import Callable, Collection, Iterable

from ciuic_operator.model.finished_job import FinishedJob
from ciuic_operator.model.world import Job, World
from ciuic_operator.planner import JobPhase, determine_phase
from ciuic_operator.planner.lifecycle.startup import needs_run_grant
from ciuic_operator.pods.agent import build_store_config


class RunGrants:
    def __init__(self, list_jobs: Callable[[], Iterable[Job]], finished: Collection[FinishedJob] = ()) -> None:
        self._finished = finished
        self._list_jobs = list_jobs
        self._pending: set[str] = set()
        """The UIDs of the jobs that were granted their run but have not persisted their first attempt yet."""

    def request(self, world: World) -> str | None:
        """Grant the run if the job is ready to claim it. Returns the name of another job if that one holds the run."""
        job = world.job
        self.release(job.uid)
        if determine_phase(world) is not JobPhase.PREPARING or job.problems or not needs_run_grant(world):
            return None
        location = locate_run(job)
        for other in self._list_jobs():
            has_grant = other.status.attempt > 0 or other.uid in self._pending
            is_neighbor = other.namespace == job.namespace and other.uid != job.uid
            if has_grant and is_neighbor and locate_run(other) == location:
                return other.name
        for finished in self._finished:
            if location is not None and (finished.namespace, finished.run) == (job.namespace, location):
                return finished.name
        self._pending.add(job.uid)
        return None

    def release(self, job_uid: str) -> None:
        self._pending.discard(job_uid)


def locate_run(job: Job) -> tuple[str, str, str] | None:
    config = build_store_config(job)
    if config is None:
        return None
    return config.directory or (config.endpoint or "").rstrip("/"), config.bucket, config.prefix
