"""A shared volume for the pods of a test."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import jobs
from tests.support.cluster.commands import Command


@pytest.fixture
def volume(kubectl: Command, namespace: str) -> Iterator[Path]:
    """Bind the claim `shared` to a directory that all nodes see and only root can write."""
    with tempfile.TemporaryDirectory(dir=jobs.CACHE, ignore_cleanup_errors=True) as path:
        common = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}
        size = {"storage": "1Gi"}
        for kind, name, spec in (
            ("PersistentVolume", namespace, {"capacity": size, "hostPath": {"path": path, "type": "Directory"}}),
            ("PersistentVolumeClaim", "shared", {"resources": {"requests": size}, "volumeName": namespace}),
        ):
            body = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": {**common, **spec}}
            kubectl("apply", "-n", namespace, "-f", "-", stdin=body)
        yield Path(path)
        kubectl("delete", "pv", namespace, "--wait=false")
