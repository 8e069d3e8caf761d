"""The group controller observes and changes the Kueue Workloads and PodGroups of jobs.

A scheduler's API is watched from the first time a job needs it. It can be installed or removed at any time.
"""

import asyncio
import contextlib
import functools
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

import msgspec

from ciuic_api.runtime.tasks import spawn
from ciuic_api.spec.scheduling import LABEL_PRIORITY_CLASS, LABEL_QUEUE, Scheduler
from ciuic_api.status.job import State
from ciuic_operator.core.errors import Conflict, Forbidden, Gone, Invalid, KubeError, NotFound
from ciuic_operator.core.groups import ChangeGroup, GroupOperation, SchedulerState
from ciuic_operator.core.model import CreatePod, Job, PodBody
from ciuic_operator.kube import groups as records
from ciuic_operator.kube.client import (
    ALL_NAMESPACES,
    HYPER_NODES,
    PRIORITY_CLASSES,
    RESOURCE_FLAVORS,
    WORKLOAD_PRIORITY_CLASSES,
    JsonObject,
    Kube,
    Page,
    Resource,
)
from ciuic_operator.kube.groups import RESOURCES, GroupRecord, parse_group
from ciuic_operator.kube.informer import Store, Watch
from ciuic_operator.pods import groups as manifests

log = logging.getLogger(__name__)

RETRY_SECONDS = 5.0
"""A missing API and a failed change are retried at this interval."""
NOT_INSTALLED = {
    Scheduler.KUEUE: f"the job has the label {LABEL_QUEUE}, but Kueue is not installed (no {{api}} API); install Kueue"
    " 0.17 or later, or remove the label",
    Scheduler.VOLCANO: "spec.scheduling.gangScheduler is Volcano, but Volcano is not installed (no {api} API); install"
    " it, or remove the field",
    Scheduler.KUBERNETES: "spec.scheduling.gangScheduler is Kubernetes, but this cluster has no PodGroups in {api}; use"
    " Kubernetes 1.37 or later with that API and the GenericWorkload feature gate enabled, or remove the field",
}


class GroupCache:
    """The groups of one scheduler, kept up to date by a watch that tolerates a missing API."""

    def __init__(self, scheduler: Scheduler, kube: Kube, wake: Callable[[str], None], namespace: str) -> None:
        self._namespace = namespace
        self._scheduler = scheduler
        self._resource = RESOURCES[scheduler]
        self._kube = kube
        self._wake = wake
        self._listed = asyncio.Event()
        """This event is set once the first list has succeeded or failed."""
        self.error = ""
        self.store: Store[GroupRecord] = Store({"owner": lambda record: record.owner}, self._on_change)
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
        key = job.namespace, manifests.format_group_name(job)
        owned = [r for r in self.store.by_index("owner", job.uid) if (r.namespace, r.group.name) == key]
        return max(owned, key=lambda record: record.version, default=None)

    def _on_change(self, before: GroupRecord | None, after: GroupRecord | None) -> None:
        for record in filter(None, (before, after)):
            self._wake(record.owner)

    async def _list(self) -> AsyncIterator[Page]:
        try:
            async for page in self._kube.pages(self._resource, self._namespace):
                yield page
            self.error = ""
        except NotFound:
            self.error = NOT_INSTALLED[self._scheduler].format(api=self._resource.api_version)
            raise
        except KubeError as error:
            if isinstance(error, Forbidden) or not self._listed.is_set():  # Otherwise the last result still applies.
                self.error = f"the operator cannot list the objects of {self._scheduler}: {error}"
            raise
        finally:
            self._listed.set()

    async def _watch(self, version: str, idle_timeout_seconds: float) -> AsyncGenerator[bytes]:
        try:
            async with contextlib.aclosing(
                self._kube.watch(self._resource, version, idle_timeout_seconds, self._namespace)
            ) as lines:
                async for line in lines:
                    yield line
        except (NotFound, Forbidden) as error:
            raise Gone(str(error)) from error  # The next list records the error.


class GroupController:
    def __init__(
        self,
        *,
        kube: Kube,
        render: Callable[[Job, int, int], PodBody],
        wake: Callable[[str], None],
        now: Callable[[], datetime],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._kube = kube
        self._render = render
        self._wake = wake
        self._now = now
        self._clock = clock
        self._caches: dict[tuple[Scheduler, str], GroupCache] = {}
        self._write_errors: dict[tuple[str, Scheduler], tuple[str, float]] = {}
        """The message and time of the last failed change, by job UID and scheduler."""
        self._flavors: dict[str, tuple[JsonObject, float]] = {}
        """The spec of each resource flavor and the time it was read, so that one request serves many pods."""

    async def observe(self, job: Job) -> Mapping[Scheduler, SchedulerState]:
        """Return the state of each scheduler that a job uses now or may still have a group in."""
        states = {}
        for scheduler in dict.fromkeys((*job.schedulers, *job.status.schedulers)):
            cache = self._get_cache(job, scheduler)
            await cache.wait_until_listed()
            record = None if cache.error else cache.find(job)
            write_error, _ = self._write_errors.get((job.uid, scheduler), ("", 0.0))
            states[scheduler] = SchedulerState(
                group=record.group if record else None, api_error=cache.error, write_error=write_error
            )
        return states

    def _get_cache(self, job: Job, scheduler: Scheduler) -> GroupCache:
        """Return the cache that holds a job's group, starting its watch if necessary."""
        namespace = job.namespace if job.namespace in self._kube.namespaces else ALL_NAMESPACES
        if (scheduler, namespace) not in self._caches:
            self._caches[scheduler, namespace] = GroupCache(scheduler, self._kube, self._wake, namespace)
        return self._caches[scheduler, namespace]

    def forget(self, job_uid: str) -> None:
        for scheduler in Scheduler:
            self._write_errors.pop((job_uid, scheduler), None)

    async def add_pod(self, job: Job, action: CreatePod, pod: PodBody) -> PodBody:
        """Return the manifest of a new pod as a member of the job's groups. Raises KubeError."""
        for scheduler in job.schedulers:
            if scheduler is not Scheduler.KUEUE:
                pod = manifests.join_pod_group(job, scheduler, pod)
                continue
            record = self._get_cache(job, scheduler).find(job)
            if record is None or not record.group.admitted or action.quota_index is None:
                raise Conflict(f"job {job.namespace}/{job.name} is no longer admitted")
            flavors = [
                await self._get_flavor(name) for name in sorted({*record.assignment.get("flavors", {}).values()})
            ]
            updates = [{**flavor, "nodeSelector": flavor.get("nodeLabels", {})} for flavor in flavors]
            for check in record.status.get("admissionChecks", ()):
                updates += check.get("podSetUpdates", ())
            has_topology = "topologyAssignment" in record.assignment
            pod = manifests.join_workload(job, pod, action.quota_index, updates, has_topology)
        return pod

    async def apply(self, job: Job, action: ChangeGroup) -> None:
        """Change a group. Errors are remembered instead of raised, so that a broken scheduler cannot delay a recovery."""
        key = job.uid, action.scheduler
        last_message, failed_at = self._write_errors.get(key, ("", -RETRY_SECONDS))
        if self._clock() - failed_at < RETRY_SECONDS:
            return
        try:
            await self._change(job, action)
        except Conflict:
            return  # The watch delivers the newer version.
        except (KubeError, ArithmeticError, ValueError) as error:
            message = (error.server_message if isinstance(error, KubeError) else "") or str(error)
            self._write_errors[key] = message, self._clock()
            if message != last_message:
                log.warning("%s/%s: cannot change its group in %s: %s", job.namespace, job.name, key[1], message)
                self._wake(job.uid)
        else:
            self._write_errors.pop(key, None)

    async def _change(self, job: Job, action: ChangeGroup) -> None:
        scheduler, cache = action.scheduler, self._get_cache(job, action.scheduler)
        resource, record = RESOURCES[scheduler], cache.find(job)
        if action.operation is GroupOperation.CREATE:
            body = {"apiVersion": resource.api_version, **await self._build_group(job, scheduler)}
            response = await self._kube.create_group(resource, job.namespace, body)
        elif record is None:
            return
        elif action.operation is GroupOperation.DELETE:
            with contextlib.suppress(NotFound):
                await self._kube.delete_group(resource, job.namespace, record.group.name, record.uid)
            cache.store.remove(record.uid)
            return
        else:
            patch = await self._build_patch(job, action, record)
            response = await self._kube.patch_group(resource, job.namespace, record.group.name, record.version, patch)
        cache.store.update_from_response(parse_group(scheduler, response))

    async def _build_group(self, job: Job, scheduler: Scheduler) -> JsonObject:
        # Exclusions after failures expire, so they must not become part of a Workload that cannot be changed.
        pod = self._render(replace(job, status=job.status.model_copy(update={"excluded_nodes": ()})), 0, 0)
        if scheduler is Scheduler.KUEUE:
            return manifests.build_workload(job, pod, await self._resolve_priority(job))
        group = manifests.build_pod_group(job, scheduler, pod)
        if topology := group["spec"].get("networkTopology"):
            await self._require_tier(topology["highestTierName"])
        return group

    async def _require_tier(self, name: str) -> None:
        """Raise Invalid if no HyperNode has this tier name, because Volcano would ignore the topology."""
        tiers: set[str] = set()
        with contextlib.suppress(NotFound):
            tiers = {item.get("spec", {}).get("tierName", "") for item in await self._list(HYPER_NODES)} - {""}
        if name not in tiers:
            remedy = f"use one of {', '.join(sorted(tiers))}" if tiers else "create HyperNodes or remove the topology"
            raise Invalid(f"spec.scheduling.topology.key is {name}, but no HyperNode has that tierName; {remedy}")

    async def _build_patch(self, job: Job, action: ChangeGroup, record: GroupRecord) -> JsonObject:
        match action.operation:
            case GroupOperation.RESIZE:
                return {"spec": manifests.build_pod_group_size(job, action.scheduler, self._render(job, 0, 0))}
            case GroupOperation.SET_PRIORITY:
                return {"spec": {"priorityClassRef": None, **await self._resolve_priority(job)}}
            case GroupOperation.SET_READINESS:
                return {"status": records.build_readiness_patch(record, action.readiness, self._now())}
            case GroupOperation.RELEASE:
                return {"status": records.build_release_patch(record, self._now())}
            case _:
                succeeded = job.status.state is State.COMPLETE
                return {"status": records.build_finish_patch(record, succeeded, job.status.message, self._now())}

    async def _resolve_priority(self, job: Job) -> JsonObject:
        """Return a Workload's priority fields from the job's label, its pods' class or the cluster's default class."""
        if job.queue is not None and job.queue.priority_class:
            name, source = job.queue.priority_class, f"the label {LABEL_PRIORITY_CLASS}"
            resource, kind = WORKLOAD_PRIORITY_CLASSES, "WorkloadPriorityClass"
        else:
            name, source = manifests.get_pod_priority_class(job), "podTemplate.spec.priorityClassName"
            resource, kind = PRIORITY_CLASSES, "PriorityClass"
        for item in await self._list(resource):
            if item["metadata"]["name"] == name or (not name and item.get("globalDefault")):
                reference = {"group": resource.group, "kind": kind, "name": item["metadata"]["name"]}
                return {"priorityClassRef": reference, "priority": item["value"]}
        if name:
            raise Invalid(f"{source} is {name}, but no {kind} has that name; see `kubectl get {resource.plural}`")
        return {"priority": 0}

    async def _get_flavor(self, name: str) -> JsonObject:
        if name not in self._flavors or self._clock() - self._flavors[name][1] > RETRY_SECONDS:
            flavors = await self._list(RESOURCE_FLAVORS)
            self._flavors = {item["metadata"]["name"]: (item.get("spec", {}), self._clock()) for item in flavors}
        if name not in self._flavors:
            message = f"Kueue assigned the ResourceFlavor {name}, which no longer exists"
            raise Invalid(message, message)
        return self._flavors[name][0]

    async def _list(self, resource: Resource) -> list[Any]:
        return [msgspec.json.decode(raw) async for page in self._kube.pages(resource) for raw in page.items or ()]
