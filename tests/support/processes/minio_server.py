"""A MinIO server from February 2024, which predates support for `If-None-Match: *`."""

import os
import platform
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.cluster.jobs import wait_until
from tools.localcluster import binaries
from tools.localcluster.conda_forge import Package
from tools.localcluster.layout import Layout
from tools.processes.api_server import free_ports
from tools.processes.s3_server import ACCESS_KEY, SECRET_KEY
from tools.processes.waiting import GUARD_SECONDS

MINIO = Package(
    "minio-server-2024.02.06.21.36.22-hbcca054_0.conda",
    "cd0762095119d5ce1e0bff718c032b1061f3bcea23a153d8092840b9d983ef96",
    ("minio",),
)


@contextmanager
def serve_minio(directory: Path, bucket: str) -> Iterator[str]:
    """Run the server with one empty bucket and yield its endpoint."""
    if platform.machine() != "x86_64":
        pytest.skip("the pinned MinIO package is for x86-64")
    executable = binaries.install(Layout.from_environment(), MINIO) / "minio"
    address = f"127.0.0.1:{free_ports(1)[0]}"
    (directory / "data" / bucket).mkdir(parents=True)
    environment = os.environ | {
        "HOME": str(directory),
        "MINIO_ROOT_USER": ACCESS_KEY,
        "MINIO_ROOT_PASSWORD": SECRET_KEY,
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
    }
    with subprocess.Popen(
        [executable, "server", "--quiet", "--address", address, directory / "data"], env=environment
    ) as server:

        def is_ready() -> bool:
            assert server.poll() is None, "MinIO has exited"
            try:
                with urllib.request.urlopen(f"http://{address}/minio/health/cluster", timeout=GUARD_SECONDS):
                    return True
            except OSError:
                return False

        try:
            wait_until("MinIO is ready", is_ready)
            yield f"http://{address}"
        finally:
            server.kill()
