"""The Lease that makes this process the only operator of the cluster. Kept by `__main__`; asked by every write.

A holder that stops renewing is replaced after `seconds`, or sooner where its pod is gone: the server takes nothing from it
any more. It stops writing by itself after two thirds of that, so that a write under way is over before a successor begins
(but for new pods, which may wait for webhooks). Times of other machines are never compared: what counts is how long the
Lease was seen unchanged here.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from datetime import UTC
from typing import Any, Protocol

from ciuic_operator.core.clock import machine_time
from ciuic_operator.core.errors import AlreadyExists, Conflict, Forbidden, KubeError, LeaseLost, LeaseRefused
from ciuic_operator.core.settings import LEASE_NAME, LEASE_NAMESPACE

from .client import JsonObject

log = logging.getLogger(__name__)

ANNOTATION_RELEASE = "ciuic.io/release"
ANNOTATION_POD = "ciuic.io/pod"
"""The holder's, by name and UID."""
MISSED_RENEWALS = 3
"""After so many it is asked whether the holder's pod is gone. Its token may pass for some seconds more, and then it renews."""


class Calls(Protocol):
    """What of Kube is needed here."""

    async def get_lease(self, seconds: float) -> JsonObject | None: ...
    async def create_lease(self, body: JsonObject, seconds: float) -> JsonObject: ...
    async def update_lease(self, body: JsonObject, seconds: float) -> JsonObject: ...
    async def is_pod_gone(self, namespace: str, name: str, uid: str) -> bool: ...


def uptime() -> float:
    """Goes on while the machine is suspended, unlike time.monotonic: a process that slept has lost its Lease."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Lease:
    def __init__(
        self,
        calls: Calls,
        *,
        release: str,
        pod_name: str,
        pod_uid: str,
        process: str,
        seconds: float,
        clock: Callable[[], float] = uptime,
    ) -> None:
        self._calls = calls
        self._release = release
        self._pod = f"{pod_name}/{pod_uid}"
        self._pod_uid = pod_uid
        self._identity = f"{release}/{pod_uid or 'outside'}/{process}"
        """`process` tells two processes of one pod apart: a container that was restarted is another holder."""
        self._seconds = seconds
        self._clock = clock
        self._renewed_at = float("-inf")
        self._body: JsonObject = {}

    def held(self) -> bool:
        return self._clock() - self._renewed_at < self._seconds * 2 / 3

    @property
    def pause(self) -> float:
        """Between renewals, and between looks at a Lease that another holds."""
        return self._seconds / 10

    @property
    def patience(self) -> float:
        """For an answer of the server, which may be slow while its store or itself is renewed."""
        return self._seconds / 6

    async def acquire(self) -> None:
        """Waits until the Lease is ours. Raises LeaseRefused when another release's operator holds it and lives."""
        seen: tuple[str, str] | None = None
        seen_at = self._clock()
        said = ""
        while True:
            sentence = ""
            try:
                body = await self._calls.get_lease(self.patience)
                holder, release, renewed, lasts = _read(body)
                if body is None or not holder or self._is_predecessor(holder):
                    if await self._take(body):
                        return
                elif (holder, renewed) != seen:
                    if seen is not None and seen[0] == holder and release != self._release:
                        raise LeaseRefused(_refusal(holder, release))
                    seen, seen_at = (holder, renewed), self._clock()
                    sentence = f"waiting for the Lease that {holder} holds"
                elif (silent := self._clock() - seen_at) > lasts or (
                    silent > MISSED_RENEWALS * self.pause and await self._is_gone(body)
                ):
                    log.info("the Lease of %s was not renewed for %.1f s and is taken", holder, silent)
                    if await self._take(body):
                        return
            except Forbidden:
                raise
            except KubeError as error:
                sentence = f"the Lease can not be read or written, trying again: {error}"
            if sentence and sentence != said:
                said = sentence
                log.info(sentence)
            await asyncio.sleep(self.pause / 2)

    async def keep(self) -> None:
        """Renews for ever. Raises LeaseLost when the Lease is another's, or could not be renewed in time."""
        said = ""
        while True:
            await asyncio.sleep(self.pause)
            try:
                if (holder := await self._renew()) != self._identity:
                    raise LeaseLost(f"the Lease belongs to {holder or 'nobody'} now")
                said = ""
            except KubeError as error:
                if str(error) != said:
                    said = str(error)
                    log.warning("the Lease could not be renewed: %s", error)
            if not self.held():
                raise LeaseLost(f"the Lease could not be renewed for {self._seconds * 2 / 3:.0f} s")

    async def give_up(self) -> None:
        """At a clean end: the next operator need not wait."""
        if not self.held():
            return
        self._renewed_at = float("-inf")
        try:
            await self._update(lambda body: {**body, "spec": {**body["spec"], "holderIdentity": ""}})
        except KubeError as error:
            log.info("the Lease was not given up, it will run out: %s", error)

    def _is_predecessor(self, holder: str) -> bool:
        """A process of this very pod: its container was restarted, so it is dead. Or ourselves, of an answer lost."""
        same_pod = holder.startswith(f"{self._release}/{self._pod_uid}/")
        return same_pod or holder == self._identity

    async def _is_gone(self, body: JsonObject) -> bool:
        """The pod of the holder, where it has one. An older version leaves the annotation of who was before it."""
        holder, release, *_ = _read(body)
        name, _, uid = str((body["metadata"].get("annotations") or {}).get(ANNOTATION_POD, "")).partition("/")
        if not name or not holder.startswith(f"{release}/{uid}/"):
            return False
        return await self._calls.is_pod_gone(release.partition("/")[0], name, uid)

    async def _take(self, old: JsonObject | None) -> bool:
        asked_at = self._clock()
        try:
            if old is None:
                self._body = await self._calls.create_lease(self._as_body(None), self.patience)
            else:
                self._body = await self._calls.update_lease(self._as_body(old), self.patience)
        except (AlreadyExists, Conflict):
            return False
        self._renewed_at = asked_at
        return True

    async def _renew(self) -> str:
        """Returns who holds it."""
        asked_at = self._clock()
        holder = await self._update(self._as_body)
        self._renewed_at = asked_at if holder == self._identity else float("-inf")
        return holder

    async def _update(self, write: Callable[[JsonObject], JsonObject]) -> str:
        """Writes what `write` makes of the Lease, if it is still ours. Returns who held it."""
        try:
            self._body = await self._calls.update_lease(write(self._body), self.patience)
        except Conflict:
            # Somebody may have annotated it, or the answer to the last write was lost; what counts is who holds it.
            body = await self._calls.get_lease(self.patience)
            holder = _read(body)[0]
            if body is None or holder != self._identity:
                return holder
            self._body = await self._calls.update_lease(write(body), self.patience)
        return self._identity

    def _as_body(self, old: JsonObject | None) -> JsonObject:
        moment = machine_time().astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec: dict[str, Any] = dict((old or {}).get("spec") or {})
        if spec.get("holderIdentity") != self._identity:
            spec["acquireTime"] = moment
            spec["leaseTransitions"] = int(spec.get("leaseTransitions") or 0) + 1
        lasts = max(1, math.ceil(self._seconds))  # the server takes whole seconds only
        spec |= {"holderIdentity": self._identity, "renewTime": moment, "leaseDurationSeconds": lasts}
        meta: dict[str, Any] = dict((old or {}).get("metadata") or {"name": LEASE_NAME, "namespace": LEASE_NAMESPACE})
        meta["annotations"] = {
            **(meta.get("annotations") or {}),
            ANNOTATION_RELEASE: self._release,
            ANNOTATION_POD: self._pod,
        }
        return {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": meta, "spec": spec}


def _read(body: JsonObject | None) -> tuple[str, str, str, float]:
    """Holder, its release, the time of its last renewal as it wrote it, and the seconds that one lasts."""
    spec = (body or {}).get("spec") or {}
    annotations = ((body or {}).get("metadata") or {}).get("annotations") or {}
    return (
        str(spec.get("holderIdentity") or ""),
        str(annotations.get(ANNOTATION_RELEASE, "")),
        str(spec.get("renewTime") or ""),
        float(spec.get("leaseDurationSeconds") or 30),
    )


def _refusal(holder: str, release: str) -> str:
    whose = f"the release {release}" if release else holder
    return (
        f"an operator of {whose} runs in this cluster already (Lease {LEASE_NAMESPACE}/{LEASE_NAME}, holder {holder});"
        " one operator serves all namespaces: uninstall one of the two"
    )
