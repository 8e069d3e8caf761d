"""By what an agent is known to its neighbours: a certificate made at its start, of which the operator tells them the digest.

Nobody signs it and no name in it counts. Used by `neighbours`.
"""

import hashlib
import ssl
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
MAKE = ("openssl", "req", "-x509", *KEY, "-days", "3650", "-subj", "/CN=agent")


@dataclass(frozen=True)
class Identity:
    context: ssl.SSLContext
    """Of the listener."""
    certificate: str
    """SHA-256, in hexadecimal."""


def make() -> Identity:
    """Python's TLS takes key and certificate from files only: they are gone before anybody can connect."""
    with tempfile.TemporaryDirectory() as folder:
        key, certificate = Path(folder) / "key.pem", Path(folder) / "certificate.pem"
        subprocess.run([*MAKE, "-keyout", key, "-out", certificate], check=True, capture_output=True)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_cert_chain(certificate, key)
        der = ssl.PEM_cert_to_DER_cert(certificate.read_text())
    return Identity(context, hashlib.sha256(der).hexdigest())
