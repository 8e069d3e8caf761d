"""This module manages the agent server's certificate authority (CA) and TLS certificate.

The leader creates the CA once and stores it in a Secret without an owner, because running pods must still trust it after
an upgrade. The server certificate is generated at each startup and is never persisted.
"""

import base64
import ipaddress
import ssl
import tempfile
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ciuic_operator.core.errors import AlreadyExists, OperatorError
from ciuic_operator.kube.client import JsonObject, Kube

LIFETIME = timedelta(days=3653)
CLOCK_SKEW = timedelta(days=1)
"""Certificates are backdated by this much, so that nodes whose clocks are behind accept them."""


@dataclass(frozen=True)
class KeyPair:
    certificate_pem: bytes
    key_pem: bytes


async def obtain_authority(kube: Kube, namespace: str, secret: str, now: datetime) -> KeyPair:
    """Load the CA from its Secret, creating it if necessary. Raises OperatorError if the Secret has no usable CA."""
    stored = await kube.get_secret(namespace, secret)
    if stored is None:
        try:
            stored = await kube.create_secret(namespace, _build_secret(namespace, secret, make_authority(now)))
        except AlreadyExists:
            stored = await kube.get_secret(namespace, secret)
    data: dict[str, Any] = (stored or {}).get("data") or {}
    remedy = (
        "delete it and restart the operator to generate a new CA, or set CIUIC_AGENT_SERVER_CA_SECRET to another Secret"
    )
    if "tls.crt" not in data or "tls.key" not in data:
        raise OperatorError(f"Secret {namespace}/{secret} must contain tls.crt and tls.key; {remedy}")
    authority = KeyPair(base64.b64decode(data["tls.crt"]), base64.b64decode(data["tls.key"]))
    try:
        _load_authority(authority, now)
    except ValueError as error:
        raise OperatorError(f"Secret {namespace}/{secret} is not a usable CA: {error}; {remedy}") from error
    return authority


def _load_authority(
    authority: KeyPair, now: datetime
) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey]:
    """Return a CA's certificate and key, or raise ValueError if they cannot sign a server certificate."""
    try:
        certificate = x509.load_pem_x509_certificate(authority.certificate_pem)
        key = serialization.load_pem_private_key(authority.key_pem, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise ValueError("tls.crt and tls.key must be in unencrypted PEM format") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise ValueError(f"tls.key has type {type(key).__name__}, but only ECDSA and RSA keys are supported")
    if key.public_key() != certificate.public_key():
        raise ValueError("tls.key does not match tls.crt")
    if not any(
        isinstance(extension.value, x509.BasicConstraints) and extension.value.ca
        for extension in certificate.extensions
    ):
        raise ValueError("tls.crt is not a CA certificate")
    if certificate.not_valid_after_utc <= now:
        raise ValueError(f"tls.crt expired on {certificate.not_valid_after_utc:%Y-%m-%d}")
    return certificate, key


def _build_key_identifier(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    """Use the CA's own key identifier if it has one: tools derive it in different ways, and it must match."""
    try:
        identifier = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        identifier = x509.SubjectKeyIdentifier.from_public_key(issuer.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)


def _build_secret(namespace: str, name: str, pair: KeyPair) -> JsonObject:
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "namespace": namespace, "labels": {"app.kubernetes.io/name": "deepseekjob"}},
        "type": "kubernetes.io/tls",
        "data": {
            "tls.crt": base64.b64encode(pair.certificate_pem).decode(),
            "tls.key": base64.b64encode(pair.key_pem).decode(),
        },
    }


def make_authority(now: datetime) -> KeyPair:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "deepseekjob agent server CA")])
    usage = _key_usage(key_cert_sign=True, crl_sign=True)
    certificate = (
        _builder(name, name, key.public_key(), now, now + LIFETIME)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return _encode_pair(certificate, key)


def issue_server_certificate(authority: KeyPair, host: str, now: datetime) -> KeyPair:
    """Issue a server certificate for a host name or IP address. It expires together with the CA."""
    issuer, issuer_key = _load_authority(authority, now)
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "deepseekjob agent server")])
    certificate = (
        _builder(subject, issuer.subject, key.public_key(), now, issuer.not_valid_after_utc)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(digital_signature=True), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName([_alternative_name(host)]), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(_build_key_identifier(issuer), critical=False)
        .sign(issuer_key, hashes.SHA256())
    )
    return _encode_pair(certificate, key)


def server_context(pair: KeyPair) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The ssl module loads certificates only from files. The directory is removed before the server starts.
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "server.pem"
        file.touch(mode=0o600)
        file.write_bytes(pair.certificate_pem + pair.key_pem)
        context.load_cert_chain(file)
    return context


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, now: datetime, until: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(until)
    )


def _key_usage(digital_signature: bool = False, key_cert_sign: bool = False, crl_sign: bool = False) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=digital_signature,
        key_cert_sign=key_cert_sign,
        crl_sign=crl_sign,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _encode_pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    return KeyPair(
        certificate.public_bytes(serialization.Encoding.PEM),
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )
