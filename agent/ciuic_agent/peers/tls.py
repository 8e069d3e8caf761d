"""The self-signed TLS certificate that identifies an agent to its peers.

Each agent creates one at startup. Peers verify only its fingerprint, which they receive from the operator.
"""

import hashlib
import ssl
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

KEY_OPTIONS = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
OPENSSL_COMMAND = ("openssl", "req", "-x509", *KEY_OPTIONS, "-days", "3650", "-subj", "/CN=agent")


@dataclass(frozen=True)
class Identity:
    context: ssl.SSLContext
    """The TLS context of the server that peers connect to."""
    fingerprint: str
    """The SHA-256 fingerprint of the certificate, in hexadecimal."""


def create_identity() -> Identity:
    """Generate a key and a self-signed certificate. The files that `ssl` needs to load them are deleted immediately."""
    with tempfile.TemporaryDirectory() as directory:
        key, certificate = Path(directory) / "key.pem", Path(directory) / "certificate.pem"
        subprocess.run([*OPENSSL_COMMAND, "-keyout", key, "-out", certificate], check=True, capture_output=True)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_cert_chain(certificate, key)
        der = ssl.PEM_cert_to_DER_cert(certificate.read_text())
    return Identity(context, hashlib.sha256(der).hexdigest())
