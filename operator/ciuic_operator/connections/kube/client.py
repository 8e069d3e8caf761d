"""The operator's Kubernetes API calls.

Invariants:

- Each write first checks that this process still holds the leader Lease, so a replaced leader begins none.
- A slow write may outlast the leadership. A status write has a resourceVersion as its precondition, and the change of a
  pod has a UID. If a pod is created late, the new leader deletes it as a duplicate.
- Failures are raised as the errors of `connections.errors`, never as those of the client library.
- Objects are decoded by the caller, which reads only the fields that it needs. The watches of pods and groups are
  limited to objects with a job's label.
- Every response is limited in bytes. A tenant chooses the size of its objects, so the pages of a list shrink to fit.
- A new call needs a rule in tools/processes/operator_permissions.py, which tests compare with these calls and the
  chart's roles.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from datetime import datetime
from typing import Any

import msgspec

from ciuic_api import GROUP, PLURAL, VERSION
from ciuic_api.aio.token_bucket import TokenBucket
from ciuic_api.names import LABEL_JOB, LABEL_LEADER, LEASE_NAME, LEASE_NAMESPACE, Resource
from ciuic_api.records import RECORD_PLURAL
from ciuic_api.schedulers import SCHEDULERS
from ciuic_api.spec.job_class import CLASSES
from ciuic_api.stored_status import pack_status
from ciuic_api.verdicts import NODE_RECORD_NAME, NODE_RECORDS
from ciuic_operator.connections.errors import Forbidden, LeaseLost, NotFound, ResponseTooLarge

from .objects import ASCEND_LABEL, STOP_DEADLINE_SECONDS, PodRecord, parse_pod
from .transport import MAX_OBJECT_BYTES, Query, Transport

JsonObject = dict[str, Any]
PAGE_SIZE = 500
JOB_PAGE_SIZE = 100
MAX_PAGE_BYTES = 4 * 1024**2
"""A larger page is requested again with fewer objects. This leaves 8 KiB for each object of a full page."""
MAX_EVENT_LIST_BYTES = 1024**2
ALL_NAMESPACES = ""
WATCH_SECONDS = 290
"""The API server closes a watch after this many seconds. The client then resumes from the last resourceVersion."""
METADATA_LIST = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"


JOBS = Resource(GROUP, VERSION, PLURAL)
RECORDS = Resource(GROUP, VERSION, RECORD_PLURAL)
PODS = Resource("", "v1", "pods")
NODES = Resource("", "v1", "nodes")
CONFIG_MAPS = Resource("", "v1", "configmaps")
EVENTS = Resource("", "v1", "events")
NAMESPACES = Resource("", "v1", "namespaces")
SECRETS = Resource("", "v1", "secrets")
LEASES = Resource("coordination.k8s.io", "v1", "leases")
NETWORK_POLICIES = Resource("networking.k8s.io", "v1", "networkpolicies")
TOKEN_REVIEWS = Resource("authentication.k8s.io", "v1", "tokenreviews")
WEBHOOKS = Resource("admissionregistration.k8s.io", "v1", "mutatingwebhookconfigurations")
GROUPS = tuple(scheduler.resource for scheduler in SCHEDULERS.values())
"""The resources with which a job asks a scheduler to admit all of its pods together."""
LARGE_JOB_BYTES = LARGE_JOB_BYTES_PER_SECOND = 256 * 1024
"""The responses with large jobs of one namespace are decoded at this rate, because one can take 0.1 s."""
LABEL_WEBHOOK_NAME = "deepseekjob-checkpoint-label"


class ListMeta(msgspec.Struct, frozen=True, rename="camel"):
    resource_version: str = ""
    next_page: str = msgspec.field(default="", name="continue")


class Page(msgspec.Struct, frozen=True):
    metadata: ListMeta
    items: list[msgspec.Raw] | None = None
    """The API server returns null instead of an empty list of items."""


class JobKey(msgspec.Struct, frozen=True, rename="camel"):
    """A metadata-only list returns these identifying fields for each job."""

    namespace: str
    name: str
    uid: str
    resource_version: str


class _JobItem(msgspec.Struct, frozen=True):
    metadata: JobKey


class _JobPage(msgspec.Struct, frozen=True):
    metadata: ListMeta
    items: tuple[_JobItem, ...] | None = None


class PodEvent(msgspec.Struct, frozen=True, rename="camel"):
    """These are the fields that the operator reads from a Kubernetes event about a pod."""

    type: str = "Normal"
    """The event type is Normal or Warning."""
    reason: str = ""
    message: str = ""
    last_timestamp: datetime | None = None


class _EventPage(msgspec.Struct, frozen=True):
    items: tuple[PodEvent, ...] | None = None


class _Review(msgspec.Struct, frozen=True):
    status: "_ReviewStatus"


class _ReviewStatus(msgspec.Struct, frozen=True):
    authenticated: bool = False
    audiences: tuple[str, ...] = ()
    user: "_ReviewUser" = msgspec.field(default_factory=lambda: _ReviewUser())


class _ReviewUser(msgspec.Struct, frozen=True):
    extra: dict[str, tuple[str, ...]] = {}


_decode_object = msgspec.json.Decoder(dict[str, Any]).decode
_decode_page = msgspec.json.Decoder(Page).decode
_decode_metadata_list = msgspec.json.Decoder(_JobPage).decode
_decode_job_item = msgspec.json.Decoder(_JobItem).decode
_decode_events = msgspec.json.Decoder(_EventPage).decode
_decode_review = msgspec.json.Decoder(_Review).decode


class Kube:
    """The API calls of the operator. Reads need no leadership, and writes raise LeaseLost without it."""

    def __init__(
        self,
        transport: Transport,
        may_write: Callable[[], bool],
        namespaces: tuple[str, ...] = (),
    ) -> None:
        self.namespaces = namespaces or (ALL_NAMESPACES,)
        """Namespaced resources are listed and watched once for each of these."""
        self._transport = transport
        self._large_job_rates: dict[str, TokenBucket] = {}
        self._may_write = may_write

    async def _get(self, path: str) -> JsonObject:
        return _decode_object(await self._transport.call("GET", path))

    async def _write(
        self,
        method: str,
        path: str,
        body: JsonObject | list[JsonObject],
        content_type: str = "application/json",
        query: Query = (),
    ) -> bytes:
        return await self._transport.call(
            method,
            path,
            query=query,
            body=body,
            content_type=content_type,
            allow=self._require_leadership,
        )

    async def _patch(self, path: str, *operations: JsonObject) -> bytes:
        """Send a JSON patch."""
        return await self._write("PATCH", path, list(operations), "application/json-patch+json")

    def _require_leadership(self) -> None:
        if not self._may_write():
            raise LeaseLost("cannot write to the API server without holding the leader Lease")

    # ---- jobs

    async def get_job(self, namespace: str, name: str) -> JsonObject:
        return await self._decode_job(namespace, await self.get_job_json(namespace, name))

    async def get_job_json(self, namespace: str, name: str) -> bytes:
        return await self._transport.call("GET", JOBS.path(namespace, name))

    async def list_job_keys(self) -> tuple[int, tuple[JobKey, ...]]:
        """List the metadata of all jobs.

        Return the oldest resourceVersion of the lists and the identity of each job.
        """
        lists = []
        for namespace in self.namespaces:
            try:
                lists.append(await self.list_job_keys_in(namespace))
            except Forbidden:  # A watched namespace may have been deleted. Its pod watch logs the error.
                if namespace == ALL_NAMESPACES:
                    raise
        return min((version for version, _ in lists), default=0), tuple(key for _, keys in lists for key in keys)

    async def list_job_keys_in(self, namespace: str) -> tuple[int, tuple[JobKey, ...]]:
        """List the metadata of the jobs in one namespace, or in ALL_NAMESPACES."""
        version = 0
        keys = list[JobKey]()
        async for page in self.pages(JOBS, namespace, METADATA_LIST, page_size=JOB_PAGE_SIZE):
            version = int(page.metadata.resource_version)
            keys += [_decode_job_item(raw).metadata for raw in page.items or ()]
        return version, tuple(keys)

    async def write_job_status(self, namespace: str, name: str, version: str, status: JsonObject) -> JsonObject:
        """Pack and replace a job's status. Raises Conflict if the job no longer has the given resourceVersion."""
        # A merge patch would keep removed fields. Including the resourceVersion makes it a precondition.
        content = await self._patch(
            JOBS.path(namespace, name, "status"),
            {"op": "replace", "path": "/metadata/resourceVersion", "value": version},
            {"op": "add", "path": "/status", "value": pack_status(status)},
        )
        return await self._decode_job(namespace, content)

    async def _decode_job(self, namespace: str, content: bytes) -> JsonObject:
        if len(content) > LARGE_JOB_BYTES:
            rate = self._large_job_rates.setdefault(namespace, TokenBucket(LARGE_JOB_BYTES_PER_SECOND, 2 * 1024**2))
            rate.consume(len(content))
            await asyncio.sleep(rate.delay_seconds())
        return _decode_object(content)

    async def list_classes(self) -> list[JsonObject]:
        try:
            return list((await self._get(CLASSES.path()))["items"] or ())
        except NotFound:  # The CRD is not installed.
            return []

    async def delete_job(self, namespace: str, name: str, uid: str) -> None:
        await self._write("DELETE", JOBS.path(namespace, name), _delete_options(uid))

    async def get_record(self, namespace: str, name: str) -> JsonObject:
        return await self._get(RECORDS.path(namespace, name))

    async def apply_record(self, body: JsonObject) -> None:
        """Replace the data and the owner of a DeepSeekJobRecord, or create it."""
        metadata = body["metadata"]
        try:
            await self._patch(
                RECORDS.path(metadata["namespace"], metadata["name"]),
                {"op": "add", "path": "/metadata/ownerReferences", "value": metadata["ownerReferences"]},
                {"op": "add", "path": "/data", "value": body["data"]},
            )
        except NotFound:
            await self._write("POST", RECORDS.path(metadata["namespace"]), body)

    async def get_node_record(self) -> JsonObject:
        """Return the cluster's DeepSeekNodeRecord, or an empty object if there is none."""
        try:
            return await self._get(NODE_RECORDS.path(name=NODE_RECORD_NAME))
        except NotFound:
            return {}

    async def write_node_record(self, body: JsonObject) -> None:
        """Replace the record, or create it if the body has no resourceVersion. Raises Conflict if it has changed."""
        if "resourceVersion" in body["metadata"]:
            await self._write("PUT", NODE_RECORDS.path(name=NODE_RECORD_NAME), body)
        else:
            await self._write("POST", NODE_RECORDS.path(), body)

    # ---- pods and nodes

    async def pages(
        self,
        resource: Resource,
        namespace: str = ALL_NAMESPACES,
        accept: str = "application/json",
        page_size: int = PAGE_SIZE,
    ) -> AsyncIterator[Page]:
        """List all objects of a resource. A page has at most MAX_PAGE_BYTES, or one object.

        Its items are freed before the next page is read. Raises Gone if the continue token expires.
        """
        path = resource.path(namespace)
        count = page_size
        position = list[tuple[str, str]]()
        while True:
            query = [("limit", str(count)), *position, *_selector(resource)]
            max_bytes = MAX_PAGE_BYTES if count > 1 else MAX_OBJECT_BYTES
            try:
                content = await self._transport.call(
                    "GET", path, query, accept=accept, seconds=60.0, max_bytes=max_bytes
                )
            except ResponseTooLarge:
                if count == 1:
                    raise
                count = max(1, count // 8)
                continue
            page = _decode_page(content)
            page_bytes = len(content)
            del content
            yield page
            if page.items:
                page.items.clear()
            if not page.metadata.next_page:
                return
            position = [("continue", page.metadata.next_page)]
            if page_bytes < MAX_PAGE_BYTES // 3:
                count = min(page_size, 2 * count)

    def watch(
        self, resource: Resource, version: str, idle_timeout_seconds: float, namespace: str = ALL_NAMESPACES
    ) -> AsyncGenerator[bytes]:
        query = [
            ("watch", "true"),
            ("allowWatchBookmarks", "true"),
            ("resourceVersion", version),
            ("timeoutSeconds", str(WATCH_SECONDS)),
            *_selector(resource),
        ]
        return self._transport.lines(resource.path(namespace), query, idle_timeout_seconds)

    async def get_object(self, resource: Resource, namespace: str | None, name: str) -> JsonObject:
        return await self._get(resource.path(namespace, name))

    async def get_pod(self, namespace: str, name: str) -> PodRecord:
        return parse_pod(await self._transport.call("GET", PODS.path(namespace, name)))

    async def is_pod_gone(self, namespace: str, name: str, uid: str) -> bool:
        """Return whether the pod with this UID was deleted, even if a new pod has the same name."""
        try:
            return (await self.get_pod(namespace, name)).uid != uid
        except NotFound:
            return True

    async def create_pod(self, namespace: str, body: JsonObject) -> PodRecord:
        # By default the API server drops fields that its version does not know.
        query = [("fieldValidation", "Strict")]
        return parse_pod(await self._write("POST", PODS.path(namespace), body, query=query))

    async def dry_run_pod(self, namespace: str, body: JsonObject) -> None:
        """Raise the error that creating the pod would raise, without creating it."""
        await self._write("POST", PODS.path(namespace), body, query=[("fieldValidation", "Strict"), ("dryRun", "All")])

    async def label_pod(self, namespace: str, name: str, uid: str, labels: Mapping[str, str]) -> PodRecord:
        """Update existing labels of a pod. Raises Invalid if the pod with this name has a different UID."""
        changes = [
            {"op": "replace", "path": format_label_pointer(key), "value": value} for key, value in labels.items()
        ]
        return parse_pod(await self._patch(PODS.path(namespace, name), _require_uid(uid), *changes))

    async def annotate_pod(self, namespace: str, name: str, uid: str, annotations: Mapping[str, str]) -> None:
        """Set annotations of a pod. Raises KubeError if the pod with this name has a different UID."""
        patch = {"metadata": {"uid": uid, "annotations": dict(annotations)}}
        await self._write("PATCH", PODS.path(namespace, name), patch, content_type="application/merge-patch+json")

    async def stop_pod(self, namespace: str, name: str, uid: str) -> PodRecord:
        """Make the kubelet stop a pod's containers. Raises Invalid if the pod with this name has a different UID."""
        change = {"op": "add", "path": "/spec/activeDeadlineSeconds", "value": STOP_DEADLINE_SECONDS}
        return parse_pod(await self._patch(PODS.path(namespace, name), _require_uid(uid), change))

    async def delete_pod(self, namespace: str, name: str, uid: str, grace_seconds: int | None) -> None:
        """Delete a pod. Raises Conflict if the pod with this name has a different UID."""
        options = _delete_options(uid)
        if grace_seconds is not None:
            options["gracePeriodSeconds"] = grace_seconds
        await self._write("DELETE", PODS.path(namespace, name), options)

    async def pod_events(self, namespace: str, uid: str) -> tuple[PodEvent, ...]:
        """Return the Kubernetes events of a pod in no particular order.

        Raises ResponseTooLarge if a tenant has added many.
        """
        query = [("fieldSelector", f"involvedObject.uid={uid}"), ("limit", str(PAGE_SIZE))]
        content = await self._transport.call("GET", EVENTS.path(namespace), query, max_bytes=MAX_EVENT_LIST_BYTES)
        return _decode_events(content).items or ()

    # ---- Workloads and PodGroups

    async def create_group(self, resource: Resource, namespace: str, body: JsonObject) -> bytes:
        # An older scheduler must reject a field that it does not know, such as the topology, instead of dropping it.
        return await self._write("POST", resource.path(namespace), body, query=[("fieldValidation", "Strict")])

    async def patch_group(
        self, resource: Resource, namespace: str, name: str, version: int, patch: JsonObject
    ) -> bytes:
        """Merge a patch of either the status or other fields. Raises Conflict if the resourceVersion has changed."""
        path = resource.path(namespace, name, "status" if "status" in patch else None)
        body = patch | {"metadata": patch.get("metadata", {}) | {"resourceVersion": str(version)}}
        return await self._write("PATCH", path, body, content_type="application/merge-patch+json")

    async def delete_group(self, resource: Resource, namespace: str, name: str, uid: str) -> None:
        await self._write("DELETE", resource.path(namespace, name), _delete_options(uid))

    # ---- other resources

    async def create_event(self, namespace: str, body: JsonObject) -> None:
        await self._write("POST", EVENTS.path(namespace), body)

    async def create_network_policy(self, namespace: str, body: JsonObject) -> None:
        await self._write("POST", NETWORK_POLICIES.path(namespace), body)

    async def label_leader(self, namespace: str, name: str) -> None:
        """Move the leader label to the operator's pod with this name, which routes the Service to it."""
        label = format_label_pointer(LABEL_LEADER)
        await self._patch(PODS.path(namespace, name), {"op": "add", "path": label, "value": "true"})
        query = [("labelSelector", LABEL_LEADER), ("fieldSelector", f"metadata.name!={name}")]
        content = await self._transport.call("GET", PODS.path(namespace), query, accept=METADATA_LIST)
        for other in _decode_metadata_list(content).items or ():
            with contextlib.suppress(NotFound):
                await self._patch(PODS.path(namespace, other.metadata.name), {"op": "remove", "path": label})

    async def cluster_uid(self) -> str:
        body = await self._get(NAMESPACES.path(name="kube-system"))
        return str(body["metadata"]["uid"])

    async def review_token(self, token: str, audience: str) -> dict[str, tuple[str, ...]] | None:
        """Run a TokenReview. Return the user's extra fields, including the pod UID, or None if the token is invalid."""
        body = {
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenReview",
            "spec": {"token": token, "audiences": [audience]},
        }
        status = _decode_review(await self._transport.call("POST", TOKEN_REVIEWS.path(), body=body)).status
        # An authenticator that ignores audiences returns an empty list, which does not prove that the token is for this
        # job.
        if not status.authenticated or audience not in status.audiences:
            return None
        return dict(status.user.extra)

    async def get_secret(self, namespace: str, name: str) -> JsonObject | None:
        try:
            return await self._get(SECRETS.path(namespace, name))
        except NotFound:
            return None

    async def write_secret(self, namespace: str, body: JsonObject) -> None:
        """Replace a Secret, or create it if the body has no resourceVersion. Raises Conflict if it has changed."""
        if "resourceVersion" in body["metadata"]:
            await self._write("PUT", SECRETS.path(namespace, body["metadata"]["name"]), body)
        else:
            await self._write("POST", SECRETS.path(namespace), body)

    async def ensure_webhook_ca_bundle(self, ca_bundle: str) -> None:
        """Set the label webhook's CA bundle (base64-encoded PEM) if it differs.

        Raises NotFound if it is not installed.
        """
        path = WEBHOOKS.path(name=LABEL_WEBHOOK_NAME)
        configuration = await self._get(path)
        patch: list[JsonObject] = [
            {"op": "add", "path": f"/webhooks/{index}/clientConfig/caBundle", "value": ca_bundle}
            for index, webhook in enumerate(configuration.get("webhooks", ()))
            if webhook["clientConfig"].get("caBundle") != ca_bundle
        ]
        if patch:
            await self._patch(path, *patch)

    # ---- Lease calls, which do not require leadership

    async def get_lease(self, seconds: float) -> JsonObject | None:
        try:
            path = LEASES.path(LEASE_NAMESPACE, LEASE_NAME)
            return _decode_object(await self._transport.call("GET", path, seconds=seconds))
        except NotFound:
            return None

    async def create_lease(self, body: JsonObject, seconds: float) -> JsonObject:
        path = LEASES.path(LEASE_NAMESPACE)
        return _decode_object(await self._transport.call("POST", path, body=body, seconds=seconds))

    async def update_lease(self, body: JsonObject, seconds: float) -> JsonObject:
        path = LEASES.path(LEASE_NAMESPACE, LEASE_NAME)
        return _decode_object(await self._transport.call("PUT", path, body=body, seconds=seconds))


def _selector(resource: Resource) -> list[tuple[str, str]]:
    if resource == CONFIG_MAPS:
        return [("labelSelector", ASCEND_LABEL)]
    return [("labelSelector", LABEL_JOB)] if resource in (PODS, *GROUPS) else []


def format_label_pointer(key: str) -> str:
    """Return the path of a label in a JSON patch."""
    return f"/metadata/labels/{key.replace('/', '~1')}"


def _require_uid(uid: str) -> JsonObject:
    return {"op": "test", "path": "/metadata/uid", "value": uid}


def _delete_options(uid: str) -> JsonObject:
    return {
        "apiVersion": "v1",
        "kind": "DeleteOptions",
        "preconditions": {"uid": uid},
        "propagationPolicy": "Background",
    }
