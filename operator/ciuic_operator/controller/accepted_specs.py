"""Keeps each job's last accepted spec in a DeepSeekJobRecord. An edit is compared with it, and falls back to it if it
cannot be used.

A spec is accepted when it becomes `status.revision`: the job's pods are built from it. Its record is written before
that status, and `status.internal.savedGeneration` remembers the write. The record is read only by an operator that
finds an edited or unusable spec and has not seen the accepted one itself.

Some errors in a pod template are found only by the API server. An edit of a job that is training is therefore tried
with a dry run before the planner sees it. A refusal makes the edit unusable like any other error. It is kept only in
memory, so a new operator repeats the dry run.

A record that cannot be written or read does not stop a pass, and the request is repeated later. Only if the API server
does not answer a read, the job first waits a short time, because an edit can look larger without the record.

A new job first gets its class (`ciuic_api.spec.job_class`). The class, or the reason why there is none, is written to
the status before the job is planned. An operator that stops in between repeats the step, and a job never starts without
its class.
"""

import logging
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace

from ciuic_api import records
from ciuic_api.records import AcceptedSpec, RecordKind
from ciuic_api.spec.job_class import ClassError, JobClass, awaits_class, pin_class, select_class
from ciuic_operator.connections.errors import Conflict, KubeError, NotFound, Unavailable
from ciuic_operator.connections.kube.client import JsonObject, Kube
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import update_status
from ciuic_operator.model.world import Job

from .job_cache import JobCache
from .parse_job import ParsedJob, Refusal

log = logging.getLogger(__name__)
RETRY_SECONDS = 30.0
READ_DEADLINE_SECONDS = 30.0
"""A job waits this long for an API server that does not answer the read of its record."""
CLASS_RETRY_SECONDS = 10.0
"""A job that cannot get its class asks again after this time."""


class AcceptedSpecs:
    def __init__(
        self,
        kube: Kube,
        jobs: JobCache,
        dry_run: Callable[[Job], Awaitable[str | None]],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._kube = kube
        self._jobs = jobs
        self._dry_run = dry_run
        """This callback returns why a job's pods are invalid, or None. It raises Unavailable if that is unknown."""
        self._clock = clock
        self._classes: list[JsonObject] = []
        self._classes_listed_at = -math.inf
        self._checked_generations: dict[str, int] = {}
        self._next_read_at: dict[str, float] = {}
        self._read_deadlines: dict[str, float] = {}
        self._next_write_at: dict[str, float] = {}

    async def assign_class(self, uid: str) -> None:
        """Record the class of a job that awaits one in its status.

        Raises Conflict if the job has changed, and Unavailable.
        """
        parsed = self._jobs.get(uid)
        if parsed is None or not parsed.awaits_class or parsed.job.deleting:
            return
        job = parsed.job
        # A new job may have been applied together with its class. Jobs that wait for a correction share one list.
        if not job.status.class_error or self._clock() - self._classes_listed_at >= CLASS_RETRY_SECONDS:
            self._classes = await self._kube.list_classes()
            self._classes_listed_at = self._clock()
        if not self._classes and not job.spec.class_name and not job.status.class_error:
            return
        body = await self._read_job(job)
        if not awaits_class(body):
            self._jobs.update(body)
            return
        try:
            job_class = select_class(self._classes, job.namespace, body["spec"].get("className"))
            status = pin_class(body, job_class)["status"]
        except ClassError as error:
            status = pin_class(body, JobClass())["status"]
            status["internal"]["classError"] = f"{error!s:.1024}"
        is_unchanged = status["internal"].get("classError") == job.status.class_error and "className" not in status
        if not is_unchanged:
            version = body["metadata"]["resourceVersion"]
            self._jobs.update(await self._kube.write_job_status(job.namespace, job.name, version, status))

    async def load(self, uid: str) -> None:
        """Give a cached job its last accepted spec, if it needs that and lacks it.

        Raises Unavailable until the deadline of the read.
        """
        parsed = self._jobs.get(uid)
        if parsed is None or not parsed.lacks_accepted_spec or self._clock() < self._next_read_at.get(uid, 0.0):
            return
        job = parsed.job
        try:
            record = await self._kube.get_record(job.namespace, records.record_name(job.name, RecordKind.SPEC))
            accepted = records.parse_record(record, uid, AcceptedSpec)
            if accepted is not None:
                self._jobs.restore(uid, await self._kube.get_job(job.namespace, job.name), accepted)
        except NotFound:
            pass
        except KubeError as error:
            deadline = self._read_deadlines.setdefault(uid, self._clock() + READ_DEADLINE_SECONDS)
            if isinstance(error, Unavailable) and self._clock() < deadline:
                raise
            log.warning("%s/%s: cannot read the last accepted spec: %s", job.namespace, job.name, error)
        if (parsed := self._jobs.get(uid)) is not None and parsed.lacks_accepted_spec:
            self._next_read_at[uid] = self._clock() + RETRY_SECONDS

    async def check_update(self, parsed: ParsedJob) -> bool:
        """Return whether `parsed` may be planned.

        If its new pods are refused, the job must be read from the cache again.
        """
        job = parsed.job
        if not parsed.is_update or job.deleting or self._checked_generations.get(job.uid) == job.generation:
            return True
        try:
            message = await self._dry_run(job)
        except Unavailable as error:  # If the outage also keeps the update from starting, the next pass asks again.
            log.debug("%s/%s: cannot check the edit with a dry run: %s", job.namespace, job.name, error)
            return True
        if message is None:
            self._checked_generations[job.uid] = job.generation
            return True
        self._jobs.refuse(job.uid, await self._read_job(job), Refusal(job.generation, message))
        return False

    async def save(self, parsed: ParsedJob, plan: Plan) -> Plan:
        """Write the record of a spec that the plan accepts. Return the plan with that write in its status."""
        job = parsed.job
        if not _needs_record(job, plan) or self._clock() < self._next_write_at.get(job.uid, 0.0):
            return plan
        assert parsed.source is not None
        try:
            content = parsed.source.to_record()
            await self._kube.apply_record(
                records.build_record(job.namespace, job.name, job.uid, RecordKind.SPEC, content)
            )
        except KubeError as error:
            log.warning("%s/%s: cannot save the accepted spec: %s", job.namespace, job.name, error)
            self._next_write_at[job.uid] = self._clock() + RETRY_SECONDS
            return plan
        return replace(plan, status=update_status(plan.status, saved_generation=job.generation), urgent=True)

    def forget(self, uid: str) -> None:
        self._checked_generations.pop(uid, None)
        self._next_read_at.pop(uid, None)
        self._read_deadlines.pop(uid, None)
        self._next_write_at.pop(uid, None)

    async def _read_job(self, job: Job) -> JsonObject:
        body = await self._kube.get_job(job.namespace, job.name)
        if body["metadata"]["uid"] != job.uid:
            raise Conflict(f"job {job.namespace}/{job.name} was deleted")
        return body


def _needs_record(job: Job, plan: Plan) -> bool:
    status = plan.status
    is_accepted = job.revision is not None and status.revision == job.revision
    has_had_pods = status.next_incarnation > 0
    return is_accepted and has_had_pods and not job.deleting and status.saved_generation != job.generation
