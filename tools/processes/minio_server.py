"""A prebuilt S3 server for x86-64. Unlike `S3Server`, it does not store objects as plain files."""

import os
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tools.localcluster import binaries
from tools.localcluster.conda_forge import Package
from tools.localcluster.layout import Layout
from tools.processes.api_server import free_ports, start
from tools.processes.s3_server import ACCESS_KEY, SECRET_KEY
from tools.processes.waiting import GUARD_SECONDS, until


@contextmanager
def serve_minio(
    directory: Path, bucket: str, package: Package = binaries.MINIO, secret_key: str = SECRET_KEY
) -> Iterator[str]:
    """Run the server with one empty bucket and yield its endpoint."""
    executable = binaries.install(Layout.from_environment(), package) / "minio"
    address = f"127.0.0.1:{free_ports(1)[0]}"
    (directory / "data" / bucket).mkdir(parents=True)
    environment = os.environ | {
        "HOME": str(directory),
        "MINIO_ROOT_USER": ACCESS_KEY,
        "MINIO_ROOT_PASSWORD": secret_key,
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
    }
    command = [str(executable), "server", "--quiet", "--address", address, str(directory / "data")]
    log = directory / "minio.log"
    with log.open("wb") as output, start(command, output, environment) as server:

        def is_ready() -> bool:
            assert server.poll() is None, f"MinIO has exited: {log.read_text()}"
            try:
                with urllib.request.urlopen(f"http://{address}/minio/health/cluster", timeout=GUARD_SECONDS):
                    return True
            except OSError:
                return False

        try:
            until(is_ready)
            yield f"http://{address}"
        finally:
            server.kill()
