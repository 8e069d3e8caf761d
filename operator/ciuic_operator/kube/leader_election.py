"""Leader election with a Lease ensures that only one operator process writes to the cluster.

A leader that stops renewing is replaced after the Lease duration, or sooner if its pod was deleted, which invalidates its
token. It stops writing after two thirds of the duration, so its requests finish before a new leader starts (except for pod
creations that wait for webhooks). Expiry is measured on the local clock, so clock skew between nodes does not matter.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from datetime import UTC
from typing import Any, Protocol

from ciuic_api.runtime.logs import OnceLogger
from ciuic_operator.core.clock import system_time
from ciuic_operator.core.errors import AlreadyExists, Conflict, Forbidden, KubeError, LeaseLost, LeaseRefused
from ciuic_operator.core.settings import LEASE_NAME, LEASE_NAMESPACE

from .client import JsonObject

log = logging.getLogger(__name__)

ANNOTATION_RELEASE = "ciuic.io/release"
ANNOTATION_POD = "ciuic.io/pod"
"""This Lease annotation holds the name and UID of the leader's pod."""
MISSED_RENEWALS = 3
"""After this many missed renewals, a candidate checks whether the leader's pod was deleted. Its token briefly outlives it."""


class LeaseClient(Protocol):
    """Leader election needs this subset of the Kubernetes client."""

    async def get_lease(self, seconds: float) -> JsonObject | None: ...
    async def create_lease(self, body: JsonObject, seconds: float) -> JsonObject: ...
    async def update_lease(self, body: JsonObject, seconds: float) -> JsonObject: ...
    async def is_pod_gone(self, namespace: str, name: str, uid: str) -> bool: ...


def uptime() -> float:
    """Return the seconds since boot. Unlike time.monotonic, this includes system suspension, during which a Lease expires."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Lease:
    def __init__(
        self,
        client: LeaseClient,
        *,
        release: str,
        pod_name: str,
        pod_uid: str,
        process: str,
        seconds: float,
        clock: Callable[[], float] = uptime,
    ) -> None:
        self._client = client
        self._release = release
        self._pod = f"{pod_name}/{pod_uid}"
        self._pod_uid = pod_uid
        self._identity = f"{release}/{pod_uid or 'outside'}/{process}"
        """The holder identity includes a process ID, so that a restarted container counts as a different holder."""
        self._seconds = seconds
        self._clock = clock
        self._renewed_at = float("-inf")
        self._body: JsonObject = {}

    def is_held(self) -> bool:
        return self._clock() - self._renewed_at < self._seconds * 2 / 3

    @property
    def renew_interval_seconds(self) -> float:
        """Return the seconds between Lease renewals. A candidate polls the Lease twice as often."""
        return self._seconds / 10

    @property
    def request_timeout_seconds(self) -> float:
        """Return the timeout in seconds for Lease requests, which can be slow during an API server or etcd restart."""
        return self._seconds / 6

    async def acquire(self, on_standby: Callable[[], None] = lambda: None) -> None:
        """Wait until this process is the leader. Raises LeaseRefused if another release's operator is renewing the Lease.

        `on_standby` is called each time another replica of this release is seen to renew the Lease.
        """
        seen: tuple[str, str] | None = None
        seen_at = self._clock()
        waits = OnceLogger(log)
        while True:
            try:
                body = await self._client.get_lease(self.request_timeout_seconds)
                holder, release, renewed, duration_seconds = _parse_lease(body)
                if body is None or not holder or self._is_predecessor(holder):
                    if await self._try_acquire(body):
                        return
                elif (holder, renewed) != seen:
                    if seen is not None and seen[0] == holder:
                        if release != self._release:
                            raise LeaseRefused(_describe_conflict(holder, release))
                        on_standby()
                    seen, seen_at = (holder, renewed), self._clock()
                    waits.log(f"waiting for the Lease held by {holder}", level=logging.INFO)
                elif await self._is_abandoned(body, self._clock() - seen_at, duration_seconds):
                    log.info(
                        "taking over the Lease, which %s has not renewed for %.1f s", holder, self._clock() - seen_at
                    )
                    if await self._try_acquire(body):
                        return
            except Forbidden:
                raise
            except KubeError as error:
                waits.log(f"cannot access the leader Lease, retrying: {error}", level=logging.INFO)
            await asyncio.sleep(self.renew_interval_seconds / 2)

    async def keep_renewing(self) -> None:
        """Renew the Lease until canceled. Raises LeaseLost if another process takes it or it cannot be renewed in time."""
        errors = OnceLogger(log)
        while True:
            await asyncio.sleep(self.renew_interval_seconds)
            try:
                if (holder := await self._renew()) != self._identity:
                    raise LeaseLost(f"the Lease was lost; its holder is now {holder or 'unset'}")
                errors.reset()
            except KubeError as error:
                errors.log(f"the Lease could not be renewed: {error}")
            if not self.is_held():
                raise LeaseLost(f"the Lease could not be renewed for {self._seconds * 2 / 3:.0f} s")

    async def release(self) -> None:
        """Release the Lease during a clean shutdown, so that the next operator does not have to wait for it to expire."""
        if not self.is_held():
            return
        self._renewed_at = float("-inf")
        try:
            await self._update(lambda body: {**body, "spec": {**body["spec"], "holderIdentity": ""}})
        except KubeError as error:
            log.info("cannot release the Lease, so it will expire instead: %s", error)

    async def _is_abandoned(self, body: JsonObject, unchanged_seconds: float, duration_seconds: float) -> bool:
        """Return whether the Lease has expired, or its holder has missed several renewals and its pod was deleted."""
        if unchanged_seconds > duration_seconds:
            return True
        return unchanged_seconds > MISSED_RENEWALS * self.renew_interval_seconds and await self._is_holder_deleted(body)

    def _is_predecessor(self, holder: str) -> bool:
        """Return whether the Lease holder is this process, after a lost response, or an earlier container of the same pod."""
        same_pod = holder.startswith(f"{self._release}/{self._pod_uid}/")
        return same_pod or holder == self._identity

    async def _is_holder_deleted(self, body: JsonObject) -> bool:
        """Return whether the Lease holder's pod was deleted. A pod annotation left by an earlier holder is ignored."""
        holder, release, *_ = _parse_lease(body)
        name, _, uid = str((body["metadata"].get("annotations") or {}).get(ANNOTATION_POD, "")).partition("/")
        if not name or not holder.startswith(f"{release}/{uid}/"):
            return False
        return await self._client.is_pod_gone(release.partition("/")[0], name, uid)

    async def _try_acquire(self, old: JsonObject | None) -> bool:
        requested_at = self._clock()
        try:
            if old is None:
                self._body = await self._client.create_lease(self._build_body(None), self.request_timeout_seconds)
            else:
                self._body = await self._client.update_lease(self._build_body(old), self.request_timeout_seconds)
        except (AlreadyExists, Conflict):
            return False
        self._renewed_at = requested_at
        return True

    async def _renew(self) -> str:
        """Renew the Lease if this process still holds it, and return the identity of the current holder."""
        requested_at = self._clock()
        holder = await self._update(self._build_body)
        self._renewed_at = requested_at if holder == self._identity else float("-inf")
        return holder

    async def _update(self, write: Callable[[JsonObject], JsonObject]) -> str:
        """Apply a change to the Lease if this process still holds it. Return the holder's identity before the change."""
        try:
            self._body = await self._client.update_lease(write(self._body), self.request_timeout_seconds)
        except Conflict:
            # A conflict can also come from a new annotation or a lost response, so check the holder.
            body = await self._client.get_lease(self.request_timeout_seconds)
            holder = _parse_lease(body)[0]
            if body is None or holder != self._identity:
                return holder
            self._body = await self._client.update_lease(write(body), self.request_timeout_seconds)
        return self._identity

    def _build_body(self, old: JsonObject | None) -> JsonObject:
        now = system_time().astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec: dict[str, Any] = dict((old or {}).get("spec") or {})
        if spec.get("holderIdentity") != self._identity:
            spec["acquireTime"] = now
            spec["leaseTransitions"] = int(spec.get("leaseTransitions") or 0) + 1
        duration_seconds = max(1, math.ceil(self._seconds))  # The API accepts only whole seconds.
        spec |= {"holderIdentity": self._identity, "renewTime": now, "leaseDurationSeconds": duration_seconds}
        meta: dict[str, Any] = dict((old or {}).get("metadata") or {"name": LEASE_NAME, "namespace": LEASE_NAMESPACE})
        meta["annotations"] = {
            **(meta.get("annotations") or {}),
            ANNOTATION_RELEASE: self._release,
            ANNOTATION_POD: self._pod,
        }
        return {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": meta, "spec": spec}


def _parse_lease(body: JsonObject | None) -> tuple[str, str, str, float]:
    """Return a Lease's holder identity, Helm release, renewal timestamp and duration in seconds."""
    spec = (body or {}).get("spec") or {}
    annotations = ((body or {}).get("metadata") or {}).get("annotations") or {}
    return (
        str(spec.get("holderIdentity") or ""),
        str(annotations.get(ANNOTATION_RELEASE, "")),
        str(spec.get("renewTime") or ""),
        float(spec.get("leaseDurationSeconds") or 30),
    )


def _describe_conflict(holder: str, release: str) -> str:
    owner = f"the release {release}" if release else holder
    return (
        f"an operator of {owner} is already running in this cluster (Lease {LEASE_NAMESPACE}/{LEASE_NAME}, holder {holder});"
        " one operator serves all namespaces, so uninstall one of the two"
    )
