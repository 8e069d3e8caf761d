"""A three-node cluster for training, with two nodes in use and one free for a replacement pod.

To save disk space, pods mount PyTorch and the trainer from the first node's trainer image.
"""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from tests.support import ROOT
from tests.support.cluster.commands import localcluster
from tools.localcluster import builds, images
from tools.localcluster.layout import Layout

FIRST_NODE, *OTHER_NODES = "node1", "node2", "node3"
IMAGE = "localhost/debian-python:test"
TRAINER_PATHS = ("/opt/ciuic/venv", "/opt/ciuic/lib", "/opt/ciuic/data")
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
def trainer_files() -> Iterator[Callable[[dict[str, Any]], None]]:
    """Yield a function that gives a pod spec with the plain Python image the files of the trainer image."""
    layout = Layout.from_environment()
    files = layout.run / "trainer-files"
    files.mkdir(exist_ok=True)

    def add_files(pod: dict[str, Any]) -> None:
        container = pod["containers"][0]
        for number, path in enumerate(TRAINER_PATHS):
            name = f"files-{number}"
            pod.setdefault("volumes", []).append({"name": name, "hostPath": {"path": f"{files}{path}"}})
            container.setdefault("volumeMounts", []).append({"name": name, "mountPath": path, "readOnly": True})
        container.setdefault("env", []).append({"name": "PATH", "value": "/opt/ciuic/venv/bin:/usr/sbin:/usr/bin"})

    images.ctr(layout, "images", "mount", builds.qualify_name("ciuic/deepseek-train:dev"), str(files))
    try:
        yield add_files
    finally:
        subprocess.run(["umount", str(files)], check=True)
        images.ctr(layout, "images", "unmount", "--rm", str(files))


@contextmanager
def training_nodes() -> Iterator[dict[str, Any]]:
    """Start the extra nodes and yield the spec fields that a job needs to train on them."""
    with trainer_files() as add_files:
        try:
            localcluster("up", "--nodes", str(1 + len(OTHER_NODES)))
            for node in OTHER_NODES:
                build_python_image(node)
            pod = {"affinity": ANTI_AFFINITY, "containers": [{"name": "trainer"}]}
            add_files(pod)
            yield {"image": IMAGE, "podTemplate": {"spec": pod}}
        finally:
            localcluster("up", "--nodes", "1")
