"""Does the I/O for the scheduler adapters: it watches the jobs' groups and applies the changes that the planner
decides.

A scheduler's API is watched from the first time a job needs it, and can be installed or removed at any time. Its errors
are remembered for the planner instead of raised, so that a broken scheduler cannot delay a recovery.
"""

import asyncio
import contextlib
import functools
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime

import msgspec

from ciuic_api import names
from ciuic_api.aio.tasks import spawn
from ciuic_api.names import Resource
from ciuic_api.schedulers import SCHEDULERS, encode_fixed_settings, find_topology
from ciuic_api.schedulers.adapter import AnyScheduler, Context, Group, GroupOperation, ListObjects, SchedulerError
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.status.job import State
from ciuic_operator.connections.errors import Conflict, Forbidden, Gone, Invalid, KubeError, NotFound
from ciuic_operator.connections.kube.client import ALL_NAMESPACES, JsonObject, Kube, Page
from ciuic_operator.connections.kube.informer import ObjectCache, Watch
from ciuic_operator.connections.kube.objects import MAX_ANNOTATION_CHARACTERS
from ciuic_operator.model.plan import ChangeGroup, CreatePod, PodBody
from ciuic_operator.model.world import Job, SchedulerState

log = logging.getLogger(__name__)

RETRY_SECONDS = 5.0
"""A missing API and a failed change are retried at this interval."""
LIST_CACHE_SECONDS = 5.0
"""The objects that an adapter lists for a new pod or a waiting group are kept this long, so one request serves many."""


@dataclass(frozen=True, kw_only=True, slots=True)
class GroupRecord:
    uid: str
    version: int
    namespace: str
    owner: str
    """This is the UID of the controller owner reference, or empty if there is none."""
    group: Group


def parse_group(scheduler: AnyScheduler, raw: bytes | msgspec.Raw) -> GroupRecord:
    body = msgspec.json.decode(raw)
    meta = body["metadata"]
    annotations = meta.setdefault("annotations", {})
    annotations[names.ANNOTATION_AVOID] = annotations.get(names.ANNOTATION_AVOID, "")[:MAX_ANNOTATION_CHARACTERS]
    settings = annotations.get(names.ANNOTATION_GROUP_SETTINGS, "")
    return GroupRecord(
        uid=meta["uid"],
        version=int(meta["resourceVersion"]),
        namespace=meta["namespace"],
        owner=next((owner["uid"] for owner in meta.get("ownerReferences", ()) if owner.get("controller")), ""),
        group=scheduler.read_group(body, name=meta["name"], settings=settings, deleting="deletionTimestamp" in meta),
    )


class GroupCache:
    """The groups of one scheduler, kept up to date by a watch that tolerates a missing API."""

    def __init__(
        self,
        scheduler: AnyScheduler,
        kube: Kube,
        wake: Callable[[str], None],
        namespace: str,
        has_job: Callable[[str, str], bool],
    ) -> None:
        self._namespace = namespace
        self._scheduler = scheduler
        self._resource = scheduler.resource
        self._kube = kube
        self._wake = wake
        self._listed = asyncio.Event()
        """This event is set once the first list has succeeded or failed."""
        self.error: str | None = None
        self.store: ObjectCache[GroupRecord] = ObjectCache(
            {"owner": lambda record: record.owner},
            self._on_change,
            lambda record: has_job(record.namespace, record.owner),
        )
        watch = Watch(
            f"{self._resource.plural}.{self._resource.group}",
            self.store,
            functools.partial(parse_group, scheduler),
            self._list,
            self._watch,
            backoff_seconds=(1.0, RETRY_SECONDS),
        )
        spawn(watch.run(), name=f"watch of {watch.name}")

    async def wait_until_listed(self) -> None:
        await self._listed.wait()

    def find(self, job: Job) -> GroupRecord | None:
        """Return a job's group. Owner references count only in the job's namespace, because tenants can forge them."""
        key = job.namespace, names.format_group_name(job.name, job.uid)
        owned = [r for r in self.store.by_index("owner", job.uid) if (r.namespace, r.group.name) == key]
        return max(owned, key=lambda record: record.version, default=None)

    def _on_change(self, before: GroupRecord | None, after: GroupRecord | None) -> None:
        for record in filter(None, (before, after)):
            self._wake(record.owner)

    async def _list(self) -> AsyncIterator[Page]:
        try:
            async for page in self._kube.pages(self._resource, self._namespace):
                yield page
            self.error = None
        except NotFound:
            scheduler = self._scheduler
            self.error = (
                f"the job asks for the {scheduler.name} scheduler, but this cluster has no {scheduler.kind}s in"
                f" {self._resource.api_version}; {scheduler.installation}, or remove {scheduler.setting}"
            )
            raise
        except KubeError as error:
            if isinstance(error, Forbidden) or not self._listed.is_set():  # Otherwise the last result still applies.
                self.error = f"the operator cannot list the objects of {self._scheduler.name}: {error}"
            raise
        finally:
            self._listed.set()

    async def _watch(self, version: str, idle_timeout_seconds: float) -> AsyncGenerator[bytes]:
        try:
            lines = self._kube.watch(self._resource, version, idle_timeout_seconds, self._namespace)
            async with contextlib.aclosing(lines):
                async for line in lines:
                    yield line
        except (NotFound, Forbidden) as error:
            raise Gone(str(error)) from error  # The next list records the error.


@dataclass(kw_only=True, eq=False, repr=False)
class GroupController:
    """Observes and changes the groups of all jobs, and makes new pods members of them."""

    kube: Kube
    render: Callable[[Job, int, int], PodBody]
    wake: Callable[[str], None]
    now: Callable[[], datetime]
    find_nodes: Callable[[str], list[str]]
    """Returns the names of the nodes with a hostname label."""
    has_job: Callable[[str, str], bool] = lambda namespace, uid: True
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._caches: dict[tuple[AnyScheduler, str], GroupCache] = {}
        self._write_errors: dict[tuple[str, AnyScheduler], tuple[str, float]] = {}
        """The message and time of the last failed change, by job UID and scheduler."""
        self._lists: dict[Resource, tuple[list[JsonObject], float]] = {}
        """The objects of each listed resource and the time when they were read."""

    async def observe(self, job: Job) -> Mapping[AnyScheduler, SchedulerState]:
        """Return the state of each scheduler that a job uses now or may still have a group in."""
        states = {}
        for scheduler in dict.fromkeys((*job.schedulers, *(SCHEDULERS[name] for name in job.status.schedulers))):
            cache = self._get_cache(job, scheduler)
            await cache.wait_until_listed()
            record = None if cache.error else cache.find(job)
            write_error, _ = self._write_errors.get((job.uid, scheduler), (None, 0.0))
            group = await self._complete_group(scheduler, record.group) if record else None
            states[scheduler] = SchedulerState(group=group, api_error=cache.error, write_error=write_error)
        return states

    async def _complete_group(self, scheduler: AnyScheduler, group: Group) -> Group:
        """Return a group with the facts that come from other objects."""
        with contextlib.suppress(KubeError):  # The group then stays as it is until a later pass.
            group = await scheduler.complete_group(group, self._list_cached)
        nodes = (name for hostname in group.assigned_nodes for name in self.find_nodes(hostname) or [hostname])
        return replace(group, assigned_nodes=frozenset(nodes))

    def _get_cache(self, job: Job, scheduler: AnyScheduler) -> GroupCache:
        """Return the cache that holds a job's group, starting its watch if necessary."""
        namespace = job.namespace if job.namespace in self.kube.namespaces else ALL_NAMESPACES
        if (scheduler, namespace) not in self._caches:
            self._caches[scheduler, namespace] = GroupCache(scheduler, self.kube, self.wake, namespace, self.has_job)
        return self._caches[scheduler, namespace]

    def forget(self, job_uid: str) -> None:
        for scheduler in SCHEDULERS.values():
            self._write_errors.pop((job_uid, scheduler), None)

    async def add_pod(self, job: Job, action: CreatePod, pod: PodBody) -> PodBody:
        """Return the manifest of a new pod as a member of the job's groups. Raises KubeError."""
        pod_spec = pod["spec"]
        for scheduler in job.schedulers:
            record = self._get_cache(job, scheduler).find(job)
            lacks_quota = scheduler.has_quota and action.quota_index is None
            if record is None or not record.group.admitted or lacks_quota:
                raise Conflict(f"job {job.namespace}/{job.name} is no longer admitted")
            if scheduler.has_quota and scheduler.describe_demand(pod_spec, record.group.size) != record.group.demand:
                message = f"the pod's resources or placement are not those that {scheduler.name} has admitted"
                raise Invalid(message, message)
            context = self._build_context(job, scheduler, pod, self._list_cached)
            try:
                pod = merge_template(pod, await scheduler.build_membership(context, record.group, action.quota_index))
            except SchedulerError as error:
                self._lists.clear()  # The missing object may be newer than the cached list.
                raise Invalid(str(error), str(error)) from error
        return pod

    async def add_dry_run_pod(self, job: Job, pod: PodBody) -> PodBody:
        """Return the manifest as a member of the current groups, which a policy may require.

        The pod need not fit them.
        """
        for scheduler in job.schedulers:
            if (record := self._get_cache(job, scheduler).find(job)) is not None and record.group.admitted:
                context = self._build_context(job, scheduler, pod, self._list_cached)
                with contextlib.suppress(SchedulerError):  # The update gets a new group.
                    pod = merge_template(pod, await scheduler.build_membership(context, record.group, 0))
        return pod

    async def apply(self, job: Job, action: ChangeGroup) -> None:
        """Change a group, or remember why that failed."""
        key = job.uid, action.scheduler
        last_message, failed_at = self._write_errors.get(key, (None, -RETRY_SECONDS))
        if self.clock() - failed_at < RETRY_SECONDS:
            return
        try:
            await self._change(job, action)
        except Conflict:
            return  # The watch delivers the newer version.
        except (KubeError, ArithmeticError, ValueError) as error:
            message = str(error)
            if isinstance(error, KubeError) and error.server_message:
                message = error.server_message
            self._write_errors[key] = message, self.clock()
            if message != last_message:
                log.warning(
                    "%s/%s: cannot change its group in %s: %s", job.namespace, job.name, action.scheduler, message
                )
                self.wake(job.uid)
        else:
            self._write_errors.pop(key, None)

    async def _change(self, job: Job, action: ChangeGroup) -> None:
        scheduler = action.scheduler
        cache = self._get_cache(job, action.scheduler)
        resource = scheduler.resource
        record = cache.find(job)
        if action.operation is GroupOperation.CREATE:
            body = await self._build_group(job, scheduler)
            response = await self.kube.create_group(resource, job.namespace, body)
            requested = scheduler.read_group(body, name="", settings="")
            if (created := parse_group(scheduler, response)).group.demand != requested.demand:
                cache.store.update_from_response(created)
                raise SchedulerError(
                    "an admission webhook changed its resources or placement, so it does not cover the job's pods;"
                    " ask an administrator to exempt the groups of DeepSeekJobs from that webhook"
                )
        elif record is None:
            return
        elif action.operation is GroupOperation.DELETE:
            with contextlib.suppress(NotFound):
                await self.kube.delete_group(resource, job.namespace, record.group.name, record.uid)
            cache.store.remove(record.uid)
            return
        else:
            # Quota must be released even if an invalid edit keeps the job's pods from being built.
            pod = self.render(job, 0, 0) if action.operation is GroupOperation.RESIZE else {}
            context = self._build_context(job, scheduler, pod, self._list)
            patch = await scheduler.build_patch(context, record.group, action.operation)
            response = await self.kube.patch_group(resource, job.namespace, record.group.name, record.version, patch)
        cache.store.update_from_response(parse_group(scheduler, response))

    async def _build_group(self, job: Job, scheduler: AnyScheduler) -> JsonObject:
        # Exclusions after failures expire, so they must not become part of a group that cannot be changed.
        pod = self.render(replace(job, status=job.status.model_copy(update={"excluded_nodes": ()})), 0, 0)
        context = self._build_context(job, scheduler, pod, self._list)
        metadata = {
            "name": context.group_name,
            "namespace": job.namespace,
            "labels": {names.LABEL_JOB: job.name},
            "annotations": {names.ANNOTATION_GROUP_SETTINGS: encode_fixed_settings(job.scheduler_request, scheduler)},
            "ownerReferences": pod["metadata"]["ownerReferences"],
        }
        identity = {"apiVersion": scheduler.resource.api_version, "kind": scheduler.kind, "metadata": metadata}
        return merge_template(await scheduler.build_group(context), identity)

    def _build_context(self, job: Job, scheduler: AnyScheduler, pod: PodBody, list_objects: ListObjects) -> Context:
        return Context(
            request=job.scheduler_request,
            job_uid=job.uid,
            group_name=names.format_group_name(job.name, job.uid),
            topology=find_topology(job.scheduler_request, scheduler),
            pod=pod,
            has_succeeded=job.status.state is State.COMPLETE,
            job_message=job.status.message,
            now=self.now(),
            list_objects=list_objects,
        )

    async def _list_cached(self, resource: Resource) -> list[JsonObject]:
        if resource not in self._lists or self.clock() - self._lists[resource][1] > LIST_CACHE_SECONDS:
            self._lists[resource] = await self._list(resource), self.clock()
        return self._lists[resource][0]

    async def _list(self, resource: Resource) -> list[JsonObject]:
        try:
            return [msgspec.json.decode(raw) async for page in self.kube.pages(resource) for raw in page.items or ()]
        except NotFound:
            return []
