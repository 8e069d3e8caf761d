"""Leader election with a Lease ensures that only one operator process acts on the cluster.

A process is a standby until it acquires the Lease. As the leader, it is in one of these states, by the time since it
sent its last successful renewal:

- Held, up to two thirds of the Lease duration. Only in this state may it write to the API server and send directives.
- Lapsed. It keeps trying to renew the Lease, and resumes if no other process has taken it.
- Expired, after the full duration. There may be a successor, which this process cannot see while the API server is
  unreachable, so it also disconnects its agents. It can still resume.

If the Lease has another holder, it is lost, and the process becomes a standby again.

The duration follows the latency of the API server. With a fixed one, no process could lead once a renewal took a third
of it. Each renewal stores its duration in the Lease, and a standby waits for the stored one.

Invariants:

- A successor starts only after the Lease was released or can no longer be held. Both sides measure durations on their
  own clocks, so clock skew between nodes does not matter.
- The Lease has its own thread and connection, so a busy event loop or a full connection pool does not delay a renewal.
- That thread ends the process if the main event loop stalls, so a leader that cannot work does not keep the Lease.
"""

import asyncio
import contextlib
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from datetime import UTC
from functools import partial
from typing import Any, TypeVar

from ciuic_api.aio.logs import OnceLogger
from ciuic_api.names import LEASE_NAME, LEASE_NAMESPACE
from ciuic_operator.connections.clock import system_time
from ciuic_operator.connections.errors import AlreadyExists, Conflict, KubeError, LeaseRefused, NotFound

from .client import JsonObject, Kube

log = logging.getLogger(__name__)

ANNOTATION_RELEASE = "ciuic.io/release"
ANNOTATION_POD = "ciuic.io/pod"
"""This Lease annotation holds the name and UID of the leader's pod."""
HELD_FRACTION = 2 / 3
REQUESTS_PER_DURATION = 6
"""The Lease lasts for this many slow requests. It stays held if the next ones take twice as long."""
MAX_DURATION_FACTOR = 8
DURATION_DECAY = 0.98
"""Each fast request shortens an extended duration by this factor, which halves it in about a minute."""
HEARTBEAT_SECONDS = 1.0
T = TypeVar("T")


def uptime() -> float:
    """Return the seconds since boot.

    Unlike time.monotonic, this includes system suspension, during which a Lease expires.
    """
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class LeaseThread:
    """A second event loop for the Lease, which also watches the loop that created it."""

    def __init__(self, stall_seconds: float) -> None:
        self._stall_seconds = stall_seconds
        self._main_loop = asyncio.get_running_loop()
        self._main_thread_id = threading.get_ident()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run_loop, name="lease", daemon=True)
        self._record_heartbeat()
        self._loop.call_soon(self._check_heartbeat)
        self._thread.start()

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the thread and return its result. Canceling the caller cancels it."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    async def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        await asyncio.to_thread(self._thread.join)

    def _run_loop(self) -> None:
        with contextlib.closing(self._loop):
            self._loop.run_forever()

    def _record_heartbeat(self) -> None:
        self._heartbeat_at = time.monotonic()
        self._main_loop.call_later(HEARTBEAT_SECONDS, self._record_heartbeat)

    def _check_heartbeat(self) -> None:
        if time.monotonic() - self._heartbeat_at > self._stall_seconds:
            stack = "".join(traceback.format_stack(sys._current_frames().get(self._main_thread_id)))
            log.error(
                "the event loop has made no progress for %.0f s, exiting; it is in:\n%s", self._stall_seconds, stack
            )
            os._exit(1)  # An orderly shutdown would need the stalled loop.
        self._loop.call_later(HEARTBEAT_SECONDS, self._check_heartbeat)


class Lease:
    """The coroutines run in a LeaseThread. `is_held` and `has_expired` may be called from any thread."""

    def __init__(
        self,
        client: Kube,
        *,
        release: str,
        pod_name: str,
        pod_uid: str,
        process: str,
        seconds: float,
        images: Mapping[str, str] | None = None,
        clock: Callable[[], float] = uptime,
    ) -> None:
        self._client = client
        self._release = release
        self._published = images or {}
        """The annotations for the plugin, such as the images of its temporary pods."""
        self._pod = f"{pod_name}/{pod_uid}"
        self._pod_uid = pod_uid
        self._identity = f"{release}/{pod_uid or 'outside'}/{process}"
        """The holder identity includes a process ID, so that a restarted container counts as a different holder."""
        self._seconds = seconds
        self._clock = clock
        self._duration_seconds = seconds
        """The duration for the next renewal. It exceeds the configured one while the API server is slow."""
        self._held_until = self._expires_at = -math.inf
        self._body: JsonObject = {}

    def publish(self, annotation: str, value: str) -> None:
        """Add an annotation from the next renewal on. Any thread can call this."""
        self._published = {**self._published, annotation: value}

    def is_held(self) -> bool:
        return self._clock() < self._held_until

    def has_expired(self) -> bool:
        """Return whether another process may have become the leader."""
        return self._clock() > self._expires_at

    @property
    def renew_interval_seconds(self) -> float:
        """Return the seconds between Lease renewals. A candidate polls the Lease twice as often."""
        return self._seconds / 10

    async def acquire(self, on_standby: Callable[[], None] = lambda: None) -> None:
        """Wait until this process is the leader.

        Raises LeaseRefused if another release's operator is renewing the Lease. `on_standby` is called each time
        another replica of this release is seen to renew the Lease.
        """
        seen: tuple[str, str] | None = None
        seen_at = self._clock()
        waits = OnceLogger(log)
        while True:
            try:
                body = await self._request(self._client.get_lease)
                holder, release, renewed, duration_seconds = _parse_lease(body)
                if body is None or not holder or self._is_predecessor(holder):
                    if await self._try_acquire(body):
                        return
                elif (holder, renewed) != seen:
                    if seen is not None and seen[0] == holder:
                        if release != self._release:
                            raise LeaseRefused(_describe_conflict(holder, release))
                        on_standby()
                    seen = (holder, renewed)
                    seen_at = self._clock()
                    waits.log(f"waiting for the Lease held by {holder}", level=logging.INFO)
                elif await self._is_abandoned(body, self._clock() - seen_at, duration_seconds):
                    log.info(
                        "taking over the Lease, which %s has not renewed for %.1f s", holder, self._clock() - seen_at
                    )
                    if await self._try_acquire(body):
                        return
            except KubeError as error:
                waits.log(f"cannot access the leader Lease, retrying: {error}")
            await asyncio.sleep(self.renew_interval_seconds / 2)

    async def keep_renewing(self) -> None:
        """Renew the Lease until canceled, however long the API server fails. Return if the Lease is lost."""
        errors = OnceLogger(log)
        requested_at = self._clock()
        while True:
            await asyncio.sleep(max(0.0, requested_at + self.renew_interval_seconds - self._clock()))
            requested_at = self._clock()
            try:
                holder = await self._update(self._hold)
            except KubeError as error:
                errors.log(f"the Lease could not be renewed: {error}")
                if not self.is_held():
                    errors.log("the Lease has lapsed, so jobs are not managed until it is renewed")
                continue
            if holder != self._identity:
                self._held_until = self._expires_at = -math.inf
                log.warning("the Lease was lost; its holder is now %s", holder or "unset")
                return
            errors.reset("the Lease was renewed again")

    async def release(self) -> None:
        """Release the Lease during a clean shutdown, so that the next operator does not have to wait for it to
        expire."""
        if not self.is_held():
            return
        self._held_until = self._expires_at = -math.inf
        try:
            await self._update(self._clear_holder)
        except KubeError as error:
            log.info("cannot release the Lease, so it will expire instead: %s", error)

    async def _is_abandoned(self, body: JsonObject, unchanged_seconds: float, duration_seconds: float) -> bool:
        """Return whether the Lease has expired, or has lapsed and its holder's pod was deleted, which invalidates its
        token."""
        if unchanged_seconds > duration_seconds:
            return True
        return unchanged_seconds > duration_seconds * HELD_FRACTION and await self._is_holder_deleted(body)

    def _is_predecessor(self, holder: str) -> bool:
        """Return whether the Lease holder is this process, after a lost response, or an earlier container of the same
        pod."""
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
        try:
            await self._hold(old)
        except (AlreadyExists, Conflict):
            return False
        return True

    async def _hold(self, old: JsonObject | None) -> None:
        """Write the Lease with this process as its holder. The duration counts from before the request."""
        now = self._clock()
        held_until = now + self._duration_seconds * HELD_FRACTION
        expires_at = now + self._duration_seconds
        # A shorter duration applies at once, because it may be stored although the response is lost.
        self._held_until = min(self._held_until, held_until)
        self._expires_at = min(self._expires_at, expires_at)
        write = self._client.create_lease if old is None else self._client.update_lease
        self._body = await self._request(partial(write, self._build_body(old)))
        self._held_until = held_until
        self._expires_at = expires_at

    async def _clear_holder(self, old: JsonObject) -> None:
        body = {**old, "spec": {**old["spec"], "holderIdentity": ""}}
        self._body = await self._request(partial(self._client.update_lease, body))

    async def _update(self, write: Callable[[JsonObject], Awaitable[None]]) -> str:
        """Apply a change to the Lease if this process still holds it.

        Return the holder's identity before the change.
        """
        try:
            await write(self._body)
        except (Conflict, NotFound):
            # A conflict can also come from a new annotation or a lost response, so check the holder.
            body = await self._request(self._client.get_lease)
            holder = _parse_lease(body)[0]
            if body is None or holder != self._identity:
                return holder
            await write(body)
        return self._identity

    async def _request(self, send: Callable[[float], Awaitable[T]]) -> T:
        """Call `send` with a timeout in seconds, and adapt the duration to its latency.

        A timeout doubles the next one.
        """
        started_at = self._clock()
        try:
            return await send(self._duration_seconds / 3)
        finally:
            needed_seconds = REQUESTS_PER_DURATION * (self._clock() - started_at)
            seconds = max(self._seconds, needed_seconds, self._duration_seconds * DURATION_DECAY)
            self._duration_seconds = min(seconds, MAX_DURATION_FACTOR * self._seconds)

    def _build_body(self, old: JsonObject | None) -> JsonObject:
        now = system_time().astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec: dict[str, Any] = dict((old or {}).get("spec") or {})
        if spec.get("holderIdentity") != self._identity:
            spec["acquireTime"] = now
            spec["leaseTransitions"] = int(spec.get("leaseTransitions") or 0) + 1
        duration_seconds = max(1, math.ceil(self._duration_seconds))  # The API accepts only whole seconds.
        spec |= {"holderIdentity": self._identity, "renewTime": now, "leaseDurationSeconds": duration_seconds}
        meta: dict[str, Any] = dict((old or {}).get("metadata") or {"name": LEASE_NAME, "namespace": LEASE_NAMESPACE})
        meta["annotations"] = {
            **(meta.get("annotations") or {}),
            ANNOTATION_RELEASE: self._release,
            ANNOTATION_POD: self._pod,
            **self._published,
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
        f"an operator of {owner} is already running in this cluster (Lease {LEASE_NAMESPACE}/{LEASE_NAME}, holder"
        f" {holder}); one operator serves all namespaces, so uninstall one of the two"
    )
