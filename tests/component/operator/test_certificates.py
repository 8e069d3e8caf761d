"""Tests for the agent server's certificate authority and server certificate."""

import base64
import ssl
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from ciuic_operator.agent_server.certificates import (
    KeyPair,
    issue_server_certificate,
    make_authority,
    obtain_authority,
    server_context,
)
from ciuic_operator.core.errors import AlreadyExists, OperatorError
from ciuic_operator.kube.client import Kube

NOW = datetime(2026, 11, 30, tzinfo=UTC)


class Secrets:
    """This fake client stores a single Secret."""

    def __init__(self, stored: dict[str, Any] | None = None, lose_race: bool = False) -> None:
        self.stored = stored
        self.lose_race = lose_race
        self.created = 0

    async def get_secret(self, namespace: str, name: str) -> dict[str, Any] | None:
        return self.stored

    async def create_secret(self, namespace: str, body: dict[str, Any]) -> dict[str, Any]:
        self.created += 1
        assert "ownerReferences" not in body["metadata"], "it survives upgrade and uninstall"
        if self.lose_race:
            other = make_authority(NOW)
            self.stored = {"data": {"tls.crt": encoded(other.certificate_pem), "tls.key": encoded(other.key_pem)}}
            raise AlreadyExists("secrets exists")
        self.stored = body
        return body


def encoded(text: bytes) -> str:
    return base64.b64encode(text).decode()


async def test_ca_is_created_once_and_reused() -> None:
    secrets = Secrets()
    first = await obtain_authority(cast(Kube, secrets), "ns", "ca", NOW)
    second = await obtain_authority(cast(Kube, secrets), "ns", "ca", NOW + timedelta(days=300))
    assert first == second and secrets.created == 1
    certificate = x509.load_pem_x509_certificate(first.certificate_pem)
    assert certificate.not_valid_after_utc - NOW > timedelta(days=3650)
    assert certificate.not_valid_before_utc < NOW, "a node's clock may be behind"


async def test_concurrently_created_ca_is_reused() -> None:
    secrets = Secrets(lose_race=True)
    taken = await obtain_authority(cast(Kube, secrets), "ns", "ca", NOW)
    assert secrets.stored is not None and encoded(taken.certificate_pem) == secrets.stored["data"]["tls.crt"]


@pytest.mark.parametrize("data", [None, {}, {"tls.crt": ""}])
async def test_secret_without_keys_is_rejected(data: dict[str, str] | None) -> None:
    with pytest.raises(OperatorError, match=r"Secret ns/ca must contain .* delete it"):
        await obtain_authority(cast(Kube, Secrets({"data": data})), "ns", "ca", NOW)


@pytest.mark.parametrize("host", ["deepseekjob-agent-server.ml.svc", "10.88.0.1", "fd00::1"])
def test_the_server_certificate_is_for_the_host(host: str) -> None:
    authority = make_authority(NOW)
    pair = issue_server_certificate(authority, host, NOW)
    certificate = x509.load_pem_x509_certificate(pair.certificate_pem)
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    stored = [*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))]
    assert stored == [host]
    issuer = x509.load_pem_x509_certificate(authority.certificate_pem)
    certificate.verify_directly_issued_by(issuer)
    assert certificate.not_valid_after_utc == issuer.not_valid_after_utc
    context = server_context(pair)
    assert context.minimum_version is ssl.TLSVersion.TLSv1_3


def encode_key(key: rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


async def load(pair: KeyPair) -> KeyPair:
    data = {"tls.crt": encoded(pair.certificate_pem), "tls.key": encoded(pair.key_pem)}
    return await obtain_authority(cast(Kube, Secrets({"data": data})), "ns", "ca", NOW)


async def test_rsa_authority_signs_the_server_certificate() -> None:
    key, name = rsa.generate_private_key(65537, 2048), x509.Name.from_rfc4514_string("CN=example")
    issuer = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, NOW, NOW + timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier(b"custom"), critical=False)
        .sign(key, hashes.SHA256())
    )
    authority = await load(KeyPair(issuer.public_bytes(Encoding.PEM), encode_key(key)))
    server = x509.load_pem_x509_certificate(issue_server_certificate(authority, "10.0.0.1", NOW).certificate_pem)
    server.verify_directly_issued_by(issuer)
    assert server.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier == b"custom"


async def test_unusable_authority_is_rejected_with_cause_and_remedy() -> None:
    valid = make_authority(NOW)
    cases = {
        "PEM format": KeyPair(b"text", valid.key_pem),
        "only ECDSA and RSA": KeyPair(valid.certificate_pem, encode_key(ed25519.Ed25519PrivateKey.generate())),
        "does not match": KeyPair(valid.certificate_pem, make_authority(NOW).key_pem),
        "not a CA certificate": issue_server_certificate(valid, "10.0.0.1", NOW),
        "expired on": make_authority(NOW - timedelta(days=4000)),
    }
    for cause, pair in cases.items():
        with pytest.raises(OperatorError, match=f"Secret ns/ca .*{cause}.*; delete it"):
            await load(pair)
