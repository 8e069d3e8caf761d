"""Test the certificates of the local cluster."""

import subprocess
from pathlib import Path

from tools.localcluster import pki
from tools.localcluster.layout import Layout


def test_api_server_passes_the_strict_verification_of_python_3_13(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    pki.ensure(layout)
    command = ["openssl", "verify", "-x509_strict", "-CAfile", "ca.crt", "apiserver.crt"]
    subprocess.run(command, cwd=layout.pki, check=True)
