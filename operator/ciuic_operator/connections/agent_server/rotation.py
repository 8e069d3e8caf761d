"""Keeps the TLS certificate of the agent server and the webhook valid, and replaces it without disturbing running jobs.

Two Secrets are involved. The source Secret holds the desired certificate. The operator generates it if it is missing,
and an administrator or cert-manager may replace it at any time. The state Secret holds the certificate that is being
served, so the operator can provide an overlap even if the source was replaced without one, or while no operator was
running. A third Secret has the key on which stored checkpoints depend. It is separate, so that it survives when both
are deleted.

A rotation to another CA has three steps:

1. Every pod and the webhook configuration get a bundle of both CAs. A pod has it in an annotation, which the kubelet
   copies to a file. The agent reads that file for each connection.
2. When no pod has needed the bundle for the overlap period, the new certificate is saved in the state Secret and then
   served.
3. The old CA is removed from the bundles.

Invariants:

- Each pass starts from the two Secrets, so a restart in any step only repeats the overlap period.
- An unusable source is reported and changes nothing.
- Established connections are never closed, and nothing but the server certificate depends on the CA.
- No pod can delay a rotation by more than MAX_OVERLAP_PERIODS.
"""

import asyncio
import base64
import hashlib
import logging
import secrets
import ssl
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime

from ciuic_api.aio.logs import OnceLogger
from ciuic_api.names import ANNOTATION_AGENT_SERVER_CA
from ciuic_operator.connections.clock import system_time
from ciuic_operator.connections.errors import NotFound, OperatorError
from ciuic_operator.connections.kube.client import JsonObject, Kube
from ciuic_operator.connections.kube.objects import PodRecord, hash_ca_bundle
from ciuic_operator.connections.settings import Settings

from .certificates import (
    Credentials,
    KeyPair,
    build_credentials,
    is_due_for_renewal,
    make_authority,
    merge_bundles,
    server_context,
    verify_credentials,
)

log = logging.getLogger(__name__)

POLL_SECONDS = 10.0
MAX_OVERLAP_PERIODS = 10
"""After this many overlap periods, the new certificate is served even if some pods could not be updated."""
CONCURRENT_UPDATES = 8
SOURCE_HASH_KEY = "source-hash"
PEER_SECRET_KEY = "peer-secret"


@dataclass(frozen=True)
class _Certificate:
    credentials: Credentials
    source_hash: bytes
    """Identifies the contents of the source Secret from which the credentials were built."""


@dataclass
class _Overlap:
    """A certificate that waits until the pods trust its CA."""

    certificate: _Certificate
    started_at: float
    pod_outdated_at: float
    """The last time at which a pod lacked the bundle."""


class CertificateRotator:
    """Call `synchronize` once before using the attributes, and then keep `run` running."""

    def __init__(
        self,
        kube: Kube,
        config: Settings,
        now: Callable[[], datetime] = system_time,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.ca_bundle = ""
        """The PEM certificates of the CAs that clients must trust."""
        self.peer_secret = b""
        """The random key from which the tokens between a job's pods are derived."""
        self.path_secret = b""
        """The random key with which the directories in checkpoints are signed. It is never rotated."""
        self.expires_at: datetime | None = None
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        """The context for listeners. It hands each new connection to the context of the current certificate."""
        self.tls.minimum_version = ssl.TLSVersion.TLSv1_3
        self.tls.sni_callback = self._select_context
        self._kube = kube
        self._config = config
        self._now = now
        self._clock = clock
        self._served: _Certificate | None = None
        self._served_context = self.tls
        self._overlap: _Overlap | None = None
        self._source_errors = OnceLogger(log)
        self._pod_errors = OnceLogger(log)

    async def run(self, list_pods: Callable[[], Iterable[PodRecord]]) -> None:
        """Follow the source Secret and keep the bundles of the listed pods up to date, until canceled."""
        errors = OnceLogger(log)
        while True:
            await asyncio.sleep(min(POLL_SECONDS, self._config.ca_overlap_seconds / 4))
            await self.update_pods(list_pods())
            try:
                await self.synchronize()
                errors.reset()
            except OperatorError as error:
                errors.log(f"cannot check the agent server's certificate, retrying: {error}")

    async def synchronize(self) -> None:
        """Take the next step of a rotation. Raises KubeError, or OperatorError if there is no certificate to serve."""
        self.path_secret = self.path_secret or await self._obtain_path_secret()
        state = await self._kube.get_secret(self._config.release_namespace, self._config.agent_server_state_secret)
        data = _decode_data(state)
        self.peer_secret = self.peer_secret or data.get(PEER_SECRET_KEY) or secrets.token_bytes(32)
        current = self._load_state(data)
        desired = await self._find_desired(current)
        if current is None or not self._must_wait(current, desired):
            if desired != current:
                await self._save_state(state, desired)
            current = desired
            self._overlap = None
        self.ca_bundle = merge_bundles(current.credentials.ca_pem, desired.credentials.ca_pem).decode()
        if current != self._served:
            self._served, self._served_context = current, server_context(current.credentials.server)
            self.expires_at = current.credentials.expires_at
            log.info("serving a certificate that is valid until %s", self.expires_at)

    async def update_pods(self, pods: Iterable[PodRecord]) -> None:
        """Write the bundle to the pods that have another one."""
        bundle = self.ca_bundle
        bundle_hash = hash_ca_bundle(self.ca_bundle)
        outdated = [record for record in pods if record.ca_bundle_hash != bundle_hash]
        if not outdated:
            return
        remaining = iter(outdated)

        async def update_remaining() -> None:
            for record in remaining:
                try:
                    await self._kube.annotate_pod(
                        record.namespace, record.pod.name, record.uid, {ANNOTATION_AGENT_SERVER_CA: bundle}
                    )
                except NotFound:
                    continue
                except OperatorError as error:
                    self._pod_errors.log(f"cannot update the CA bundle of a pod, retrying: {error}", key=bundle_hash)

        await asyncio.gather(*(update_remaining() for _ in range(CONCURRENT_UPDATES)))
        if self._overlap is not None:
            self._overlap.pod_outdated_at = self._clock()

    def _select_context(self, connection: ssl.SSLSocket | ssl.SSLObject, *_: object) -> None:
        connection.context = self._served_context

    def _must_wait(self, current: _Certificate, desired: _Certificate) -> bool:
        """Return whether some clients may not trust the desired certificate yet.

        This starts the overlap if necessary.
        """
        trusted = current.credentials.ca_pem
        if merge_bundles(trusted, desired.credentials.ca_pem) == trusted:
            return False
        now = self._clock()
        period_seconds = self._config.ca_overlap_seconds
        if self._overlap is None or self._overlap.certificate != desired:
            log.info(
                "the agent server has a new CA, which is used once all pods have had it for %.0f s", period_seconds
            )
            self._overlap = _Overlap(desired, started_at=now, pod_outdated_at=now)
        if now - self._overlap.started_at >= MAX_OVERLAP_PERIODS * period_seconds:
            return False
        return now - self._overlap.pod_outdated_at < period_seconds

    async def _find_desired(self, current: _Certificate | None) -> _Certificate:
        """Return the certificate that the source Secret asks for, or the current one if that Secret is unusable."""
        data = await self._read_source()
        source_hash = hashlib.sha256(repr(sorted(data.items())).encode()).hexdigest().encode()
        waiting = self._overlap.certificate if self._overlap else None
        for known in (current, waiting):
            if known is not None and known.source_hash == source_hash and self._is_usable(known):
                return known
        try:
            credentials = build_credentials(data, self._config.agent_server_host, self._now())
        except ValueError as error:
            message = (
                f"Secret {self._config.release_namespace}/{self._config.agent_server_ca_secret} cannot be used:"
                f" {error}; correct it, or delete it to have a new CA generated"
            )
            if current is None:
                raise OperatorError(message) from error
            self._source_errors.log(f"{message}. The previous certificate is still served")
            return current
        self._source_errors.reset()
        return _Certificate(credentials, source_hash)

    async def _read_source(self) -> dict[str, bytes]:
        """Return the data of the source Secret.

        A new CA is generated if there is none, or if a generated one is old.
        """
        name = self._config.agent_server_ca_secret
        source = await self._kube.get_secret(self._config.release_namespace, name)
        data = _decode_data(source)
        if source is None or is_due_for_renewal(data.get("tls.crt", b""), self._now()):
            authority = make_authority(self._now())
            data = {"tls.crt": authority.certificate_pem, "tls.key": authority.key_pem}
            await self._write_secret(name, source, data)
        return data

    def _load_state(self, data: Mapping[str, bytes]) -> _Certificate | None:
        """Return the saved certificate, or None if clients would reject it, so that an overlap would not help them."""
        server = KeyPair(data.get("tls.crt", b""), data.get("tls.key", b""))
        certificate = _Certificate(Credentials(server, data.get("ca.crt", b"")), data.get(SOURCE_HASH_KEY, b""))
        return certificate if self._is_usable(certificate) else None

    def _is_usable(self, certificate: _Certificate) -> bool:
        try:
            verify_credentials(certificate.credentials, self._config.agent_server_host)
        except ValueError:
            return False
        return True

    async def _obtain_path_secret(self) -> bytes:
        stored = await self._kube.get_secret(self._config.release_namespace, self._config.path_key_secret)
        key = _decode_data(stored).get("key")
        if not key:
            key = secrets.token_bytes(32)
            await self._write_secret(self._config.path_key_secret, stored, {"key": key})
        return key

    async def _save_state(self, state: JsonObject | None, certificate: _Certificate) -> None:
        data = {
            "tls.crt": certificate.credentials.server.certificate_pem,
            "tls.key": certificate.credentials.server.key_pem,
            "ca.crt": certificate.credentials.ca_pem,
            SOURCE_HASH_KEY: certificate.source_hash,
            PEER_SECRET_KEY: self.peer_secret,
        }
        await self._write_secret(self._config.agent_server_state_secret, state, data)

    async def _write_secret(self, name: str, old: JsonObject | None, data: Mapping[str, bytes]) -> None:
        """Create or replace a Secret. It has no owner, because running pods still need it after a reinstallation."""
        metadata = {"name": name, "labels": {"app.kubernetes.io/name": "deepseekjob"}}
        kind = "kubernetes.io/tls" if "tls.crt" in data else "Opaque"
        body = old or {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": kind}
        encoded = {key: base64.b64encode(value).decode() for key, value in data.items()}
        await self._kube.write_secret(self._config.release_namespace, body | {"data": encoded})


def _decode_data(secret: JsonObject | None) -> dict[str, bytes]:
    return {key: base64.b64decode(value) for key, value in ((secret or {}).get("data") or {}).items()}
