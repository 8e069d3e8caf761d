"""Authentication and authorization of agents.

An agent needs a service account token that was issued for its job and is bound to its pod. The token alone is not
enough, because any pod can request any audience and the token of a replaced pod stays valid while the pod terminates.
The pod must also belong to the job and be the newest in its slot.
"""

import base64
import hashlib
import time
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import TypeVar

import msgspec

from ciuic_api.aio.token_bucket import TokenBucket
from ciuic_api.names import NO_SLOT, SPARE, token_audience
from ciuic_operator.connections.errors import KubeError, OperatorError
from ciuic_operator.connections.kube.flow_control import FairSemaphore
from ciuic_operator.connections.kube.objects import PodRecord
from ciuic_operator.model.world import Job

POD_UID = "authentication.kubernetes.io/pod-uid"
REVIEW_SECONDS = 30.0
"""How long a successful TokenReview is cached."""
MAX_CACHE_ENTRIES = 20_000
MAX_CONCURRENT_REVIEWS = 16
FAILURES_PER_SECOND = 1.0
FAILURE_BURST = 20
"""Failed reviews are limited per source address and namespace. A limit on only one of the two would let an attacker
lock out all agents behind a shared address, or all agents of a namespace."""
JOB_SYNC_SECONDS = 60.0
"""For this long after startup, an agent may connect before its job is cached. It gets no directive until then."""

Extra = dict[str, tuple[str, ...]]
K = TypeVar("K")
V = TypeVar("V")


@dataclass(frozen=True, kw_only=True)
class Claim:
    """A connecting agent presents this identity, which has not been verified yet."""

    namespace: str
    job: str
    job_uid: str
    token: str
    remote: str
    """The source address of the connection."""
    attempt: int = 0
    """The attempt that the agent follows, or 0 if it has had no directive."""


@dataclass(frozen=True, kw_only=True)
class Peer:
    """This is the verified identity of a connected agent's pod."""

    pod_uid: str
    pod_name: str
    namespace: str
    job: str
    job_uid: str
    slot: int
    incarnation: int

    def __str__(self) -> str:
        return f"{self.namespace}/{self.pod_name}"


class Refused(OperatorError):
    def __init__(self, status: int, code: str, message: str, peer: str) -> None:
        super().__init__(message)
        self.status = status
        """The rejection is sent with this HTTP status code."""
        self.code = code
        """This short code identifies the rejection reason in logs and metrics."""
        self.peer = peer


class Replaced(Refused):
    """The job has begun a later attempt without the pod, so its agent must kill its ranks."""


@dataclass(kw_only=True, eq=False, repr=False)
class Authenticator:
    """Decides whether a connection may act for a pod.

    `review` runs a TokenReview for a token and an audience. It returns the user's extra fields, or None if the token is
    invalid. The other functions read the operator's caches.
    """

    review: Callable[[str, str], Awaitable[Extra | None]]
    find_pod: Callable[[str], PodRecord | None]
    find_job: Callable[[str], Job | None]
    slot_pods: Callable[[Job, int], Collection[PodRecord]]
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._started_at = self.clock()
        self._reviewed_at: dict[bytes, float] = {}
        self._failures: dict[tuple[str, str], TokenBucket] = {}
        self._reviews = FairSemaphore(MAX_CONCURRENT_REVIEWS)

    async def identify(self, claim: Claim) -> PodRecord:
        """Return the pod that a token is bound to, even if it has been replaced or its job is gone. Raises Refused."""
        if not (claim.namespace and claim.job and claim.job_uid and claim.token):
            raise Refused(401, "unauthenticated", "a token and the job headers are required", claim.remote)
        # Pod UIDs cannot be guessed, so this rejects invented tokens without a call to the API server.
        pod = self.find_pod(_read_unverified_pod_uid(claim))
        if pod is None:
            raise Refused(403, "gone-pod", "the token's pod was deleted or is not known yet", claim.remote)
        await self._authenticate(claim, pod)
        return pod

    async def admit(self, claim: Claim) -> Peer:
        """Return the verified identity of a new connection, or raise Refused."""
        try:
            return await self._verify(claim)
        except Refused as refusal:
            if refusal.code in ("gone-pod", "replaced-pod") and self._has_attempt_ended(claim):
                message = f"this pod was replaced, and attempt {claim.attempt} has ended"
                raise Replaced(403, "replaced-pod", message, refusal.peer) from refusal
            raise

    def _has_attempt_ended(self, claim: Claim) -> bool:
        """Return whether the job's status has a later attempt.

        Attempts only increase, so an outdated cache cannot claim that. The token of a deleted pod cannot be verified.
        That is harmless, because the answer affects only the one who asks.
        """
        job = self.find_job(claim.job_uid)
        return job is not None and 0 < claim.attempt < job.status.attempt

    async def _verify(self, claim: Claim) -> Peer:
        pod = await self.identify(claim)
        peer = Peer(
            pod_uid=pod.uid,
            pod_name=pod.pod.name,
            namespace=pod.namespace,
            job=pod.job,
            job_uid=pod.owner,
            slot=pod.pod.slot,
            incarnation=pod.pod.incarnation,
        )
        if (peer.namespace, peer.job, peer.job_uid) != (claim.namespace, claim.job, claim.job_uid):
            raise _wrong_job(peer)
        self.check(peer)
        return peer

    def check(self, peer: Peer) -> None:
        """Raise Refused unless the peer is still a current pod of its job. This makes no API calls."""
        # Read the labels again: they change when a spare is promoted.
        record = self.find_pod(peer.pod_uid)
        job = self.find_job(peer.job_uid)
        if record is None:
            raise Refused(403, "gone-pod", f"pod {peer} was deleted", str(peer))
        slot = record.pod.slot
        incarnation = record.pod.incarnation
        if slot == NO_SLOT or incarnation < 0:
            raise Refused(403, "no-slot", f"pod {peer} has no valid slot and incarnation labels", str(peer))
        if job is None and self.clock() - self._started_at < JOB_SYNC_SECONDS:
            return
        if job is None:
            raise Refused(403, "gone-job", f"the job of pod {peer} was deleted or is not known yet", str(peer))
        if not record.belongs_to(job):
            raise _wrong_job(peer)
        if slot == SPARE:
            return
        for other in self.slot_pods(job, slot):
            if other.pod.incarnation > incarnation and other.belongs_to(job):
                message = f"pod {peer} was replaced: slot {slot} belongs to incarnation {other.pod.incarnation} now"
                raise Refused(403, "replaced-pod", message, str(peer))

    async def _authenticate(self, claim: Claim, pod: PodRecord) -> None:
        """Raise Refused unless the API server confirms that the token is for this job and this pod."""
        audience = token_audience(claim.namespace, claim.job, claim.job_uid)
        digest = hashlib.sha256(ascii((audience, claim.token)).encode()).digest()
        reviewed_at = self._reviewed_at.get(digest)
        if reviewed_at is not None and self.clock() - reviewed_at < REVIEW_SECONDS:
            return
        source = claim.remote, pod.namespace
        failures = self._failures.get(source) or TokenBucket(FAILURES_PER_SECOND, FAILURE_BURST, self.clock)
        _cache(self._failures, source, failures)
        async with self._reviews.acquire(pod.namespace):
            # Check after queuing, or a burst of concurrent requests would pass before the first one has failed.
            if failures.delay_seconds() > 0:
                raise Refused(429, "rate-limited", "too many invalid tokens came from this address", claim.remote)
            try:
                extra = await self.review(claim.token, audience)
            except KubeError as error:
                raise Refused(503, "unavailable", f"cannot verify tokens now: {error}", claim.remote) from error
        if extra is None or extra.get(POD_UID) != (pod.uid,):
            failures.consume()
            raise Refused(401, "unauthenticated", "the token is not valid for this job and pod", claim.remote)
        _cache(self._reviewed_at, digest, self.clock())


def _read_unverified_pod_uid(claim: Claim) -> str:
    """Return the pod UID in a service account token without checking the signature, or raise Refused."""
    try:
        _, payload, _ = claim.token.split(".")
        return str(msgspec.json.decode(base64.urlsafe_b64decode(payload + "=="))["kubernetes.io"]["pod"]["uid"])
    except (msgspec.DecodeError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise Refused(401, "unauthenticated", "the token is not bound to a pod", claim.remote) from error


def _wrong_job(peer: Peer) -> Refused:
    return Refused(403, "wrong-job", f"pod {peer} does not belong to the job that it names", str(peer))


def _cache(entries: dict[K, V], key: K, value: V) -> None:
    """Store an entry, and evict the oldest one if the cache is full."""
    entries[key] = value
    if len(entries) > MAX_CACHE_ENTRIES:
        del entries[next(iter(entries))]
