"""The job cache holds the latest version of each job from kopf's watch, the operator's writes and the periodic resync.

Older versions are ignored, so a plan is never based on a status that precedes the operator's last write.

The resync exists because kopf does not report deletions that happen while it is disconnected, and because a dead watch
looks like an idle one. It lists the metadata of all jobs every minute, removes deleted jobs, has missed changes read
and measures how far the watch is behind.

A finished job is reduced to a `FinishedJob`. Its next update makes it a full job again.

Changes reach the cache through the intake, which gives each namespace a share of the CPU for decoding and parsing jobs.
Beyond that share, it keeps only the names of the changed jobs and reads their newest versions later, so no edit is lost
and none piles up.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ciuic_api.aio.logs import OnceLogger
from ciuic_api.aio.tasks import spawn
from ciuic_api.aio.token_bucket import TokenBucket
from ciuic_api.records import AcceptedSpec
from ciuic_api.status.job import State, flatten_fields
from ciuic_operator.connections.errors import KubeError, NotFound
from ciuic_operator.connections.kube.client import ALL_NAMESPACES, JobKey
from ciuic_operator.connections.kube.objects import PodRecord
from ciuic_operator.model.finished_job import FinishedJob
from ciuic_operator.model.world import Job

from .parse_job import ParsedJob, Refusal, SpecSource, parse
from .producers import ProducerIndex
from .run_grants import locate_run

log = logging.getLogger(__name__)
RESYNC_SECONDS = 60.0
PARSING_MILLISECONDS_PER_SECOND = 100.0
PARSING_BURST_MILLISECONDS = 1000.0
"""Each namespace may use this much CPU time for changes to its jobs. A typical change takes one millisecond."""
NEW_JOB_MILLISECONDS = 10.0
"""A job's first version may use this much for free, so that the operator loads thousands of jobs without a delay."""
FREE_READ_BYTES = 256 * 1024
READ_MILLISECONDS_PER_BYTE = 0.0005
"""Reading a large job again is also charged with an estimate of the API server's CPU time, which exceeds the
operator's."""
READ_RETRY_SECONDS = 1.0
HEAD_START_SECONDS = 5.0
LOGGED_DELAY_SECONDS = 0.2


class JobCache:
    """Holds the newest known version of each job in parsed form, by UID."""

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, default_image: str = "", agent_image: str = ""
    ) -> None:
        self._default_image = default_image
        self._agent_image = agent_image
        self._clock = clock
        self._by_uid: dict[str, ParsedJob] = {}
        self.finished: dict[str, FinishedJob] = {}
        self.producers = ProducerIndex()
        self._by_name: dict[tuple[str, str], str] = {}
        self._refusals: dict[str, Refusal] = {}
        self._watched_versions: dict[str, int] = {}
        """This maps each job UID to the latest resourceVersion that kopf's watch has delivered."""
        self._missed_changes: dict[str, tuple[int, float]] = {}
        """For each job change that a list returned before the watch did, this holds its resourceVersion and discovery
        time."""
        self._listed: dict[str, frozenset[tuple[str, str]]] = {}
        """The namespace and UID of each job in the last list of a watched namespace, or of all namespaces."""

    def get(self, uid: str) -> ParsedJob | None:
        return self._by_uid.get(uid)

    def find_uid(self, namespace: str, name: str) -> str | None:
        """Return the UID of the newest job with this namespace and name, or None."""
        return self._by_name.get((namespace, name))

    def find_job(self, uid: str) -> Job | None:
        """Return the job with this UID, or None if it is not in the cache."""
        parsed = self._by_uid.get(uid)
        return None if parsed is None else parsed.job

    def record_list(self, scope: str, keys: Iterable[JobKey]) -> None:
        """Remember which jobs exist in a watched namespace, or in all, before they have been parsed."""
        self._listed[scope] = frozenset((key.namespace, key.uid) for key in keys)

    def has_job(self, namespace: str, uid: str) -> bool:
        """Return whether a namespace has a job with this UID, or had it at the last recorded list."""
        if (job := self.find_job(uid) or self.finished.get(uid)) is not None:
            return job.namespace == namespace
        return any((namespace, uid) in self._listed.get(scope, ()) for scope in (namespace, ALL_NAMESPACES))

    def is_managed(self, pod: PodRecord) -> bool:
        """Return whether the pod belongs to the job that it names as its owner."""
        job = self.find_job(pod.owner)
        return job is not None and pod.belongs_to(job)

    def list_jobs(self) -> list[Job]:
        """Return the jobs that have not been retired."""
        return [parsed.job for parsed in self._by_uid.values()]

    def record_watched(self, uid: str, version: int) -> None:
        """Record that kopf's watch has delivered this resourceVersion of a job."""
        self._watched_versions[uid] = max(version, self._watched_versions.get(uid, 0))
        if uid in self._missed_changes and version >= self._missed_changes[uid][0]:
            del self._missed_changes[uid]

    def update(self, body: Mapping[str, Any]) -> bool:
        """Parse and cache a job object. Return False if the cache already has the same or a newer version."""
        meta = body["metadata"]
        cached = self._by_uid.get(str(meta["uid"]))
        if cached is not None and int(cached.version) >= int(meta["resourceVersion"]):
            return False
        finished = self.finished.get(meta["uid"])
        if finished is not None and finished.version > int(meta["resourceVersion"]):
            return False
        parsed = self._parse(body, _find_accepted_spec(cached, body))
        self.finished.pop(parsed.job.uid, None)
        self._store(parsed)
        name = parsed.job.namespace, parsed.job.name
        # A late event for a deleted job must not take the name from the job that replaced it.
        if self.get_version(self._by_name.get(name, "")) <= int(parsed.version):
            self._by_name[name] = parsed.job.uid
        return True

    def _store(self, parsed: ParsedJob) -> None:
        job = parsed.job
        self._by_uid[job.uid] = parsed
        try:
            self.producers.update(job)
        except Exception:  # The job must still get its passes, which report the error in its status.
            log.exception("%s/%s: cannot find the addresses of the job", job.namespace, job.name)

    def get_version(self, uid: str) -> int:
        """Return the resourceVersion of a cached or finished job, or 0 if it is unknown."""
        known = self._by_uid.get(uid) or self.finished.get(uid)
        return 0 if known is None else int(known.version)

    def retire(self, uid: str) -> None:
        """Replace a finished job with its `FinishedJob` summary."""
        parsed = self._by_uid.pop(uid)
        job = parsed.job
        self.finished[uid] = FinishedJob(
            namespace=job.namespace,
            name=job.name,
            uid=uid,
            version=int(parsed.version),
            state=State(job.status.state or State.COMPLETE),
            reason=job.status.reason or "",
            run=locate_run(job) if job.status.attempt > 0 else None,
        )

    def restore(self, uid: str, body: Mapping[str, Any], accepted: AcceptedSpec) -> None:
        """Parse a cached job again with its last accepted spec, unless `body` is older or belongs to another job."""
        if self._is_current(uid, body):
            self._store(self._parse(body, SpecSource.from_record(accepted)))

    def refuse(self, uid: str, body: Mapping[str, Any], refusal: Refusal) -> None:
        """Parse a cached job again as one whose edit is invalid, unless `body` is older or belongs to another job."""
        if self._is_current(uid, body):
            self._refusals[uid] = refusal
            self._store(self._parse(body, _find_accepted_spec(self._by_uid[uid], body)))

    def _is_current(self, uid: str, body: Mapping[str, Any]) -> bool:
        meta = body["metadata"]
        cached = self._by_uid.get(uid)
        return cached is not None and meta["uid"] == uid and int(meta["resourceVersion"]) >= int(cached.version)

    def _parse(self, body: Mapping[str, Any], accepted: SpecSource | None) -> ParsedJob:
        """Parse a job. Input that triggers a bug in validation affects only its own job, and as little as possible."""
        meta = body["metadata"]
        images = (self._default_image, self._agent_image)
        try:
            return parse(body, *images, accepted, refusal=self._refusals.get(meta["uid"]))
        except Exception as error:
            log.exception("%s/%s: cannot parse the job", meta["namespace"], meta["name"])
            message = f"the operator failed to read the spec ({error!r:.200}); undo the last change and report this bug"
        try:
            return parse(body, *images, accepted, message)
        except Exception:  # noqa: BLE001 - the cause is in the metadata or in the accepted spec, and was logged above
            return parse({**body, "metadata": {**meta, "labels": {}, "annotations": {}}}, *images, None, message)

    def remove(self, uid: str) -> None:
        job = self.find_job(uid) or self.finished.pop(uid, None)
        self._by_uid.pop(uid, None)
        self.producers.remove(uid)
        self._refusals.pop(uid, None)
        self._watched_versions.pop(uid, None)
        self._missed_changes.pop(uid, None)
        if job is not None and self.find_uid(job.namespace, job.name) == uid:
            del self._by_name[job.namespace, job.name]

    def compare(self, version: int, keys: Iterable[JobKey]) -> tuple[list[str], list[JobKey]]:
        """Compare the cache with a job list.

        Return the UIDs of deleted jobs and the jobs with changes that the watch missed.
        """
        listed = {key.uid: key for key in keys}
        versions = self._watched_versions | {uid: self.get_version(uid) for uid in (*self._by_uid, *self.finished)}
        deleted = [uid for uid, known_version in versions.items() if uid not in listed and known_version <= version]
        missed = []
        for key in listed.values():
            newest = int(key.resource_version)
            if self._watched_versions.get(key.uid, 0) < newest:
                self._missed_changes.setdefault(key.uid, (newest, self._clock()))
                missed.append(key)
            else:
                self._missed_changes.pop(key.uid, None)
        for uid in self._missed_changes.keys() - listed.keys():
            del self._missed_changes[uid]
        return deleted, missed

    def watch_lag_seconds(self) -> float:
        """Return the age in seconds of the oldest job change that the watch has not delivered, or 0 if it is up to
        date."""
        return max((self._clock() - since for _, since in self._missed_changes.values()), default=0.0)


def _find_accepted_spec(cached: ParsedJob | None, body: Mapping[str, Any]) -> SpecSource | None:
    """Return the accepted spec if the job's previous version knows it, which saves reading the record."""
    if cached is None or cached.source is None:
        return None
    revision = flatten_fields(body.get("status") or {}).get("revision") or {}
    if cached.source.generation == revision.get("generation"):
        return cached.source
    return cached.accepted


@dataclass
class _Namespace:
    budget: TokenBucket
    """One token is one millisecond of CPU time."""
    unread: dict[str, JobKey] = field(default_factory=dict)
    """The changed jobs by UID, in the order in which they are read."""
    reader: asyncio.Task[None] | None = None
    warnings: OnceLogger = field(default_factory=lambda: OnceLogger(log))


class JobIntake:
    """Passes changed jobs on for parsing, within the CPU budget of their namespace."""

    def __init__(
        self,
        *,
        jobs: JobCache,
        read_json: Callable[[str, str], Awaitable[bytes]],
        on_updated: Callable[[Mapping[str, Any]], None],
        on_deleted: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.thread_time,
    ) -> None:
        self._jobs = jobs
        self._read_json = read_json
        self._on_updated = on_updated
        self._on_deleted = on_deleted
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._namespaces: dict[str, _Namespace] = {}

    def on_changed(self, body: Mapping[str, Any]) -> None:
        """Pass a job from kopf's watch to the reconciler now, or read it later if its namespace has used up its budget.

        A body without a spec stands for a job that was too large for kopf to decode. It is also read later.
        """
        key = msgspec.convert(body["metadata"], JobKey)
        self._jobs.record_watched(key.uid, int(key.resource_version))
        if self._jobs.get_version(key.uid) >= int(key.resource_version):
            return
        namespace = self._get_namespace(key.namespace)
        if "spec" not in body or namespace.budget.delay_seconds():
            self.read_later(key)
        else:
            self._parse(namespace, key, lambda: body)

    def on_deleted(self, namespace: str, uid: str) -> None:
        if namespace in self._namespaces:
            self._namespaces[namespace].unread.pop(uid, None)
        self._on_deleted(uid)

    def read_later(self, key: JobKey) -> None:
        """Read the newest version of a job as soon as the budget of its namespace allows."""
        namespace = self._get_namespace(key.namespace)
        namespace.unread[key.uid] = key
        if namespace.reader is None or namespace.reader.done():
            namespace.reader = spawn(self._read_all(namespace), name=f"changed jobs in {key.namespace}")

    def reload(self, uid: str) -> None:
        """Read a finished job again, because something has happened to it."""
        if (job := self._jobs.finished.get(uid)) is not None:
            self.read_later(JobKey(job.namespace, job.name, uid, str(job.version)))

    async def read_first(self, keys: Iterable[JobKey]) -> None:
        """Read jobs before the watch lists all others. Those that take too long are read while it does."""
        for key in keys:
            self.read_later(key)
        if readers := [namespace.reader for namespace in self._namespaces.values() if namespace.reader is not None]:
            await asyncio.wait(readers, timeout=HEAD_START_SECONDS)

    def stop(self) -> None:
        for namespace in self._namespaces.values():
            if namespace.reader is not None:
                namespace.reader.cancel()

    def forget_idle_namespaces(self) -> None:
        self._namespaces = {
            name: namespace
            for name, namespace in self._namespaces.items()
            if (namespace.reader is not None and not namespace.reader.done()) or not namespace.budget.is_full()
        }

    def _get_namespace(self, name: str) -> _Namespace:
        if name not in self._namespaces:
            budget = TokenBucket(PARSING_MILLISECONDS_PER_SECOND, PARSING_BURST_MILLISECONDS, self._clock)
            self._namespaces[name] = _Namespace(budget)
        return self._namespaces[name]

    def _is_cached(self, key: JobKey) -> bool:
        cached = self._jobs.get(key.uid)
        return cached is not None and int(cached.version) >= int(key.resource_version)

    async def _read_all(self, namespace: _Namespace) -> None:
        while namespace.unread:
            key = next(iter(namespace.unread.values()))
            if delay_seconds := namespace.budget.delay_seconds():
                if delay_seconds >= LOGGED_DELAY_SECONDS:
                    namespace.warnings.log(
                        f"jobs in {key.namespace} are large and change often, so changes are delayed"
                    )
                await asyncio.sleep(delay_seconds)
                continue
            try:
                if not self._is_cached(key):
                    await self._read(namespace, key)
            except KubeError as error:
                namespace.warnings.log(f"cannot read the jobs in {key.namespace}, retrying: {error}", key="read")
                await asyncio.sleep(READ_RETRY_SECONDS)
                continue
            # A job that has changed again meanwhile goes to the end of the queue.
            if (newest := namespace.unread.pop(key.uid, key)) != key:
                namespace.unread[key.uid] = newest

    async def _read(self, namespace: _Namespace, key: JobKey) -> None:
        try:
            content = await self._read_json(key.namespace, key.name)
        except NotFound:
            return
        if self._jobs.get(key.uid) is not None:
            namespace.budget.consume(READ_MILLISECONDS_PER_BYTE * max(0, len(content) - FREE_READ_BYTES))
        if key.uid in namespace.unread:  # Otherwise the job was deleted during the request.
            self._parse(namespace, key, lambda: msgspec.json.decode(content))

    def _parse(self, namespace: _Namespace, key: JobKey, decode: Callable[[], Mapping[str, Any]]) -> None:
        free_milliseconds = NEW_JOB_MILLISECONDS if self._jobs.get(key.uid) is None else 0.0
        started_at = self._cpu_clock()
        try:
            self._on_updated(decode())
        except Exception:  # One job must not stop the others.
            log.exception("%s/%s: cannot handle a change of the job", key.namespace, key.name)
        namespace.budget.consume(max(0.0, 1000 * (self._cpu_clock() - started_at) - free_milliseconds))


@dataclass(kw_only=True, eq=False, repr=False)
class Resync:
    """Compares the cache with a list of all jobs every minute, to find what kopf's watch has missed."""

    jobs: JobCache
    list_jobs: Callable[[], Awaitable[tuple[int, tuple[JobKey, ...]]]]
    intake: JobIntake
    on_deleted: Callable[[str], None]
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._listed_at = self._failed_at = self.clock()

    def age(self) -> float:
        """Return the seconds since kopf's job watch was last known to be up to date."""
        return max(self.jobs.watch_lag_seconds(), self.clock() - self._listed_at - RESYNC_SECONDS)

    def stuck_seconds(self) -> float:
        """Return the seconds without progress or an API error. A restart would not help while the API server fails."""
        return min(self.age(), self.clock() - self._failed_at)

    async def run(self) -> None:
        errors = OnceLogger(log)
        while True:
            await asyncio.sleep(RESYNC_SECONDS)
            try:
                await self.run_once()
                errors.reset()
            except KubeError as error:
                self._failed_at = self.clock()
                errors.log(f"cannot list jobs: {error}")

    async def run_once(self) -> None:
        version, keys = await self.list_jobs()
        deleted, missed = self.jobs.compare(version, keys)
        self._listed_at = self.clock()
        for uid in deleted:
            try:
                self.on_deleted(uid)
            except Exception:
                log.exception("cannot clean up after the deleted job %s", uid)
        for key in missed:
            self.intake.read_later(key)
        self.intake.forget_idle_namespaces()
