"""A MinIO server from February 2024, which predates support for `If-None-Match: *`."""

import platform
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tools.localcluster.conda_forge import Package
from tools.processes.minio_server import serve_minio

MINIO = Package(
    "minio-server-2024.02.06.21.36.22-hbcca054_0.conda",
    "cd0762095119d5ce1e0bff718c032b1061f3bcea23a153d8092840b9d983ef96",
    ("minio",),
)


@contextmanager
def serve_old_minio(directory: Path, bucket: str) -> Iterator[str]:
    if platform.machine() != "x86_64":
        pytest.skip("the pinned MinIO package is for x86-64")
    with serve_minio(directory, bucket, MINIO) as endpoint:
        yield endpoint
