"""A three-node cluster for training, with two nodes in use and one free for a replacement pod.

To save disk space, pods mount PyTorch from the first node's trainer image.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support import ROOT
from tests.support.cluster.commands import localcluster
from tools.localcluster import builds, images
from tools.localcluster.layout import Layout

FIRST_NODE, *OTHER_NODES = "node1", "node2", "node3"
IMAGE = "localhost/debian-python:test"
TRAINER_PATHS = ("/opt/ciuic/venv", "/opt/ciuic/data")
"""These paths of the trainer image are mounted into the plain Python image."""
ANTI_AFFINITY = {
    "podAntiAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": [
            {
                "topologyKey": "kubernetes.io/hostname",
                "labelSelector": {"matchExpressions": [{"key": "ciuic.io/job", "operator": "Exists"}]},
            }
        ]
    }
}


def build_python_image(node: str) -> None:
    """Build the plain Python image on the first node and copy it to another node."""
    localcluster("build-image", IMAGE, "--file", str(ROOT / "tests/e2e/python_image/Dockerfile"), "--node", node)


@contextmanager
def training_nodes() -> Iterator[dict[str, Any]]:
    """Start the extra nodes and yield the spec fields that a job needs to train on them."""
    layout = Layout.from_environment()
    files = layout.run / "trainer-files"
    files.mkdir(exist_ok=True)
    localcluster("up", "--nodes", str(1 + len(OTHER_NODES)))
    for node in OTHER_NODES:
        build_python_image(node)
    images.ctr(layout, "images", "mount", builds.qualify_name("ciuic/deepseek-train:dev"), str(files))
    try:
        volumes = [
            {"name": f"files-{number}", "hostPath": {"path": f"{files}{path}"}}
            for number, path in enumerate(TRAINER_PATHS)
        ]
        mounts = [
            {"name": f"files-{number}", "mountPath": path, "readOnly": True}
            for number, path in enumerate(TRAINER_PATHS)
        ]
        env = [{"name": "PATH", "value": "/opt/ciuic/venv/bin:/usr/sbin:/usr/bin"}]
        container = {"name": "trainer", "volumeMounts": mounts, "env": env}
        yield {
            "image": IMAGE,
            "podTemplate": {"spec": {"affinity": ANTI_AFFINITY, "volumes": volumes, "containers": [container]}},
        }
    finally:
        localcluster("up", "--nodes", "1")
        subprocess.run(["umount", str(files)], check=True)
        images.ctr(layout, "images", "unmount", "--rm", str(files))
