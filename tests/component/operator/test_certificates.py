"""Tests for the agent server's certificate and its rotation."""

import asyncio
import base64
import os
import signal
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from ciuic_api.names import ANNOTATION_AGENT_SERVER_CA
from ciuic_api.wire.agent_config import create_tls_context
from ciuic_operator.connections.agent_server.certificates import (
    LIFETIME,
    KeyPair,
    build_credentials,
    issue_server_certificate,
    make_authority,
)
from ciuic_operator.connections.agent_server.rotation import MAX_OVERLAP_PERIODS, CertificateRotator
from ciuic_operator.connections.errors import Forbidden, OperatorError
from ciuic_operator.connections.kube.client import Kube
from ciuic_operator.connections.kube.objects import PodRecord, hash_ca_bundle
from ciuic_operator.connections.settings import Settings
from tests.support.processes.live_job import LiveJob
from tools.processes.api_server import ApiServer
from tools.processes.jobs import read_ca_bundle
from tools.processes.kubelet import Pods
from tools.processes.operator_process import CA_SECRET, RELEASE_NAMESPACE, OperatorProcess
from tools.processes.waiting import eventually

NOW = datetime.now(UTC)
CONFIG = Settings()
HOST = CONFIG.agent_server_host
OVERLAP_SECONDS = CONFIG.ca_overlap_seconds
SOURCE = CONFIG.agent_server_ca_secret
STATE = CONFIG.agent_server_state_secret


def encode_key(key: rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def make_rsa_authority() -> KeyPair:
    key = rsa.generate_private_key(65537, 2048)
    name = x509.Name.from_rfc4514_string("CN=example")
    issuer = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, NOW - timedelta(days=1), NOW + timedelta(days=9))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier(b"custom"), critical=False)
        .sign(key, hashes.SHA256())
    )
    return KeyPair(issuer.public_bytes(Encoding.PEM), encode_key(key))


def to_data(pair: KeyPair) -> dict[str, bytes]:
    return {"tls.crt": pair.certificate_pem, "tls.key": pair.key_pem}


def issue_like_cert_manager(authority: KeyPair, host: str = HOST) -> dict[str, bytes]:
    return to_data(issue_server_certificate(authority, host, NOW)) | {"ca.crt": authority.certificate_pem}


@dataclass
class Cluster:
    """A fake API server with two Secrets and one pod."""

    secrets: dict[str, dict[str, Any]] = field(default_factory=dict)
    pod_bundle: str = ""
    refuses_pod_updates: bool = False
    seconds: float = 0.0
    now: datetime = NOW

    async def get_secret(self, namespace: str, name: str) -> dict[str, Any] | None:
        return self.secrets.get(name)

    async def write_secret(self, namespace: str, body: dict[str, Any]) -> None:
        assert "ownerReferences" not in body["metadata"], "it survives an upgrade and a reinstallation"
        self.secrets[body["metadata"]["name"]] = body

    async def annotate_pod(self, namespace: str, name: str, uid: str, annotations: Mapping[str, str]) -> None:
        if self.refuses_pod_updates:
            raise Forbidden("denied by a policy")
        self.pod_bundle = annotations[ANNOTATION_AGENT_SERVER_CA]

    def set_source(self, data: Mapping[str, bytes]) -> None:
        encoded = {key: base64.b64encode(value).decode() for key, value in data.items()}
        self.secrets[SOURCE] = {"metadata": {"name": SOURCE}, "data": encoded}

    async def start_operator(self, config: Settings = CONFIG) -> CertificateRotator:
        rotator = CertificateRotator(cast(Kube, self), config, lambda: self.now, lambda: self.seconds)
        await self.advance(rotator, 0)
        return rotator

    async def advance(self, rotator: CertificateRotator, seconds: float) -> None:
        self.seconds += seconds
        await rotator.synchronize()
        pod = SimpleNamespace(name="p")
        record = SimpleNamespace(namespace="team", uid="u", pod=pod, ca_bundle_hash=hash_ca_bundle(self.pod_bundle))
        await rotator.update_pods([cast(PodRecord, record)])


def can_connect(rotator: CertificateRotator, bundle: str, host: str = HOST) -> bool:
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = create_tls_context(bundle).wrap_bio(to_client, to_server, server_hostname=host)
    for side in (client, rotator.tls.wrap_bio(to_server, to_client, server_side=True)):
        with pytest.raises(ssl.SSLWantReadError):
            side.do_handshake()
    try:
        client.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return True


@pytest.mark.parametrize("host", [HOST, "10.88.0.1", "fd00::1"])
async def test_generated_certificate_is_for_the_host_and_survives_a_restart(host: str) -> None:
    cluster = Cluster()
    config = CONFIG.model_copy(update={"agent_server_host": host})
    first = await cluster.start_operator(config)
    saved = dict(cluster.secrets)
    second = await cluster.start_operator(config)
    assert cluster.secrets == saved and second.peer_secret == first.peer_secret
    assert can_connect(second, first.ca_bundle, host) and not can_connect(second, first.ca_bundle, "other.svc")


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("cause", ["deleted", "expires soon", "another CA", "cert-manager"])
async def test_pod_with_a_late_bundle_can_connect_throughout_a_rotation(cause: str, restarts: bool) -> None:
    cluster = Cluster(now=NOW - LIFETIME + timedelta(days=30) if cause == "expires soon" else NOW)
    rotator = await cluster.start_operator()
    old_bundle = cluster.pod_bundle
    peer_secret = rotator.peer_secret
    cluster.now = NOW
    if cause == "deleted":
        del cluster.secrets[SOURCE]
    elif cause == "another CA":
        cluster.set_source(to_data(make_rsa_authority()))
    elif cause == "cert-manager":
        cluster.set_source(issue_like_cert_manager(make_rsa_authority()))
    bundles = [old_bundle] * 3
    for step in range(10):
        if restarts and step in (0, 2, 8):
            rotator = await cluster.start_operator()
        await cluster.advance(rotator, OVERLAP_SECONDS / 4)
        bundles.append(cluster.pod_bundle)
        assert all(can_connect(rotator, bundle) for bundle in bundles[-4:]), "the kubelet can be three steps late"
    assert old_bundle not in cluster.pod_bundle and not can_connect(rotator, old_bundle)
    assert rotator.peer_secret == peer_secret


async def test_renewal_by_the_same_ca_is_served_at_once() -> None:
    cluster = Cluster()
    authority = make_rsa_authority()
    cluster.set_source(issue_like_cert_manager(authority))
    rotator = await cluster.start_operator()
    cluster.set_source(issue_like_cert_manager(authority))
    await cluster.advance(rotator, 0)
    assert cluster.secrets[STATE]["data"]["tls.key"] == cluster.secrets[SOURCE]["data"]["tls.key"]
    assert cluster.pod_bundle == authority.certificate_pem.decode() and can_connect(rotator, cluster.pod_bundle)


async def test_pod_that_cannot_be_updated_delays_the_rotation_for_a_limited_time() -> None:
    cluster = Cluster()
    rotator = await cluster.start_operator()
    cluster.refuses_pod_updates = True
    del cluster.secrets[SOURCE]
    for _ in range(2 * MAX_OVERLAP_PERIODS):
        await cluster.advance(rotator, OVERLAP_SECONDS / 2)
        assert can_connect(rotator, cluster.pod_bundle)
    await cluster.advance(rotator, OVERLAP_SECONDS / 2)
    assert not can_connect(rotator, cluster.pod_bundle)


async def test_unusable_secret_stops_only_a_first_start(caplog: pytest.LogCaptureFixture) -> None:
    cluster = Cluster()
    bundle = (await cluster.start_operator()).ca_bundle
    cluster.set_source({})
    assert can_connect(await cluster.start_operator(), bundle) and "cannot be used" in caplog.text
    del cluster.secrets[STATE]
    with pytest.raises(OperatorError, match=f"Secret .*/{SOURCE} cannot be used: it must contain .* delete it"):
        await cluster.start_operator()


def test_unusable_certificate_is_rejected_with_its_cause() -> None:
    valid = make_authority(NOW)
    other = make_authority(NOW)
    many = b"".join(make_authority(NOW).certificate_pem for _ in range(40))
    cases = {
        "PEM format": to_data(KeyPair(b"text", valid.key_pem)),
        "only ECDSA and RSA": to_data(KeyPair(valid.certificate_pem, encode_key(ed25519.Ed25519PrivateKey.generate()))),
        "does not match": to_data(KeyPair(valid.certificate_pem, other.key_pem)),
        "must be the key of": issue_like_cert_manager(valid) | {"tls.key": other.key_pem},
        "Hostname mismatch": issue_like_cert_manager(valid, "other.svc"),
        "unable to get local issuer": issue_like_cert_manager(valid) | {"ca.crt": other.certificate_pem},
        "expired on": to_data(make_authority(NOW - timedelta(days=4000))),
        "at most 16384": to_data(valid) | {"ca.crt": many},
    }
    for cause, data in cases.items():
        with pytest.raises(ValueError, match=cause):
            build_credentials(data, HOST, NOW)


@pytest.mark.suite("components")
async def test_rotation_restarts_no_healthy_job_and_a_killed_rank_is_recovered(
    operator: OperatorProcess, job: LiveJob, api: ApiServer, tmp_path: Path
) -> None:
    """The job with real agents loses a rank in a rotation with an overlap, and again in one without."""
    operator.environment["CIUIC_CA_OVERLAP_SECONDS"] = "3"
    await operator.start()
    await job.start()
    for name, agent in job.agents.items():
        agent.read_ca_bundle = lambda name=name: read_ca_bundle(job.pods()[name])  # type: ignore[misc]
    failing = LiveJob(api, job.namespace, "failing")
    failing.apply(nodes=1)
    await failing.wait_for_pods("failing-0-0")
    (tmp_path / "rank.py").write_text("import time\ntime.sleep(3600)")
    pods = Pods(failing, tmp_path, {}, tmp_path / "rank.py")
    pods.start()
    uids = job.uids() | failing.uids()

    def read_bundles() -> set[str]:
        pods.update_ca_bundle()
        return {read_ca_bundle(pod) for pod in (job.pods() | failing.pods()).values()}

    async def kill_rank(attempt: int) -> None:
        os.kill(pods.agents["failing-0-0"].ranks()[0], signal.SIGKILL)
        await failing.wait_for_status("the rank is recovered", state="Running", attempt=attempt)

    async def wait_until_replaced(old: str) -> None:
        await eventually("no pod trusts the old CA", lambda: all(old not in new for new in read_bundles()), pause=0.2)

    try:
        await failing.wait_for_status("it runs", state="Running", attempt=1)
        (first,) = read_bundles()
        api.kubectl("delete", "secret", CA_SECRET, "-n", RELEASE_NAMESPACE)
        await eventually("the pods get the new CA", lambda: first not in read_bundles(), pause=0.2)
        await kill_rank(attempt=2)
        await wait_until_replaced(first)

        (second,) = read_bundles()
        await operator.stop()
        api.kubectl("delete", "secret", CA_SECRET, STATE, "-n", RELEASE_NAMESPACE)
        await operator.start()
        await asyncio.gather(kill_rank(attempt=3), wait_until_replaced(second))
        for agent in job.agents.values():
            agent.step = 7
        healthy = await job.wait_for_status("the healthy job is monitored", highestStep=7, readyPods=2)
        assert (healthy["attempt"], healthy["restarts"]["total"], failing.status()["restarts"]["total"]) == (1, 0, 2)
        assert job.uids() | failing.uids() == uids and operator.logged_errors() == []
    finally:
        pods.stop()
        await job.stop_agents()
