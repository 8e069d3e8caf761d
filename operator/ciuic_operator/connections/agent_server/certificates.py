"""Generates, loads and verifies the TLS certificate of the agent server and its certificate authority (CA)."""

import contextlib
import ipaddress
import ssl
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ciuic_api.wire.agent_config import create_tls_context

LIFETIME = timedelta(days=3653)
RENEW_BEFORE = timedelta(days=365)
"""A generated CA is replaced this long before it expires."""
AUTHORITY_NAME = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "deepseekjob agent server CA")])
MAX_BUNDLE_BYTES = 16 * 1024
"""The CA certificates are copied to every pod."""
CLOCK_SKEW = timedelta(days=1)
"""Certificates are backdated by this much, so that nodes whose clocks are behind accept them."""


@dataclass(frozen=True)
class KeyPair:
    certificate_pem: bytes
    key_pem: bytes


@dataclass(frozen=True)
class Credentials:
    server: KeyPair
    """The server's certificate, followed by any intermediate CAs, and its key."""
    ca_pem: bytes
    """The certificates that clients must trust."""

    @property
    def expires_at(self) -> datetime:
        return x509.load_pem_x509_certificate(self.server.certificate_pem).not_valid_after_utc


def build_credentials(data: Mapping[str, bytes], host: str, now: datetime) -> Credentials:
    """Build the credentials from the data of a TLS Secret. Raises ValueError if agents could not connect with them.

    `tls.crt` and `tls.key` are either a server certificate for the host, or a CA, which then issues one. Clients trust
    `ca.crt`, or `tls.crt` if there is none.
    """
    if not data.get("tls.crt") or not data.get("tls.key"):
        raise ValueError("it must contain tls.crt and tls.key")
    server = KeyPair(data["tls.crt"].strip() + b"\n", data["tls.key"])
    try:
        certificate = x509.load_pem_x509_certificate(server.certificate_pem)
        ca_pem = merge_bundles(data.get("ca.crt") or server.certificate_pem)
    except ValueError as error:
        raise ValueError("tls.crt and ca.crt must be in PEM format") from error
    if len(ca_pem) > MAX_BUNDLE_BYTES:
        raise ValueError(f"its CA certificates have {len(ca_pem)} bytes, but at most {MAX_BUNDLE_BYTES} are allowed")
    if any(isinstance(entry.value, x509.BasicConstraints) and entry.value.ca for entry in certificate.extensions):
        issued = issue_server_certificate(server, host, now)
        server = KeyPair(issued.certificate_pem + server.certificate_pem, issued.key_pem)
    credentials = Credentials(server, ca_pem)
    verify_credentials(credentials, host)
    return credentials


def verify_credentials(credentials: Credentials, host: str) -> None:
    """Run an agent's TLS handshake in memory, and raise ValueError if it fails."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    try:
        server = server_context(credentials.server).wrap_bio(to_server, to_client, server_side=True)
    except ssl.SSLError as error:
        raise ValueError("tls.key must be the key of tls.crt, in unencrypted PEM format") from error
    try:
        client = create_tls_context(credentials.ca_pem.decode()).wrap_bio(to_client, to_server, server_hostname=host)
        for side in (client, server):
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
        client.do_handshake()
    except ssl.SSLError as error:
        cause = getattr(error, "verify_message", error.reason)
        raise ValueError(f"agents would reject its certificate for {host} ({cause})") from error


def merge_bundles(*bundles: bytes) -> bytes:
    """Return the distinct certificates of PEM bundles in their order. Raises ValueError if a bundle has none."""
    certificates = (certificate for bundle in bundles for certificate in x509.load_pem_x509_certificates(bundle))
    return b"".join(dict.fromkeys(certificate.public_bytes(serialization.Encoding.PEM) for certificate in certificates))


def is_due_for_renewal(certificate_pem: bytes, now: datetime) -> bool:
    """Return whether this is a generated CA that expires soon. Other certificates are renewed by their owners."""
    try:
        certificate = x509.load_pem_x509_certificate(certificate_pem)
    except ValueError:
        return False
    return certificate.subject == AUTHORITY_NAME and certificate.not_valid_after_utc - now < RENEW_BEFORE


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


def make_authority(now: datetime) -> KeyPair:
    key = ec.generate_private_key(ec.SECP256R1())
    usage = _key_usage(key_cert_sign=True, crl_sign=True)
    certificate = (
        _builder(AUTHORITY_NAME, AUTHORITY_NAME, key.public_key(), now, now + LIFETIME)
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
        context.load_cert_chain(file, password=b"")  # Without a password, OpenSSL would prompt for one.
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
