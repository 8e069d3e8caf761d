"""Define the directories, addresses and ports of the local cluster."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent

BRIDGE = "cni0"
BRIDGE_IP = "10.88.0.1"
POD_CIDR = "10.88.0.0/16"
FIRST_POD_IP = "10.88.1.1"
SERVICE_CIDR = "10.96.0.0/16"
KUBERNETES_IP = "10.96.0.1"
DNS_IP = "10.96.0.10"
API_PORT = 6443
S3_PORT = 7070
S3_BUCKET = "ckpt"
S3_ACCESS_KEY = "deepseek"
S3_SECRET_KEY = "deepseek-secret"  # The store is disposable and listens only on the local bridge.


@dataclass(frozen=True)
class Node:
    """A node has its own containerd and kubelet. All nodes share the host's network, kube-proxy and DNS."""

    number: int

    @property
    def name(self) -> str:
        return f"node{self.number}"

    @property
    def kubelet_port(self) -> int:
        return 10250 + 100 * (self.number - 1)

    @property
    def health_port(self) -> int:
        return 10248 + 100 * (self.number - 1)


FIRST_NODE = Node(1)
"""The first node always exists, and its image store is kept after `down`."""


@dataclass(frozen=True)
class Layout:
    """The paths inside the cache directory."""

    cache: Path

    @classmethod
    def from_environment(cls) -> Layout:
        """Use the cache directory in DEEPSEEKJOB_CACHE, or ~/.cache/deepseekjob by default."""
        configured = os.environ.get("DEEPSEEKJOB_CACHE")
        return cls(Path(configured).resolve() if configured else Path.home() / ".cache" / "deepseekjob")

    @property
    def store(self) -> Path:
        """The directory of installed binaries, with one subdirectory per package and version."""
        return self.cache / "bin" / "store"

    @property
    def bin(self) -> Path:
        """The directory to add to PATH. It contains symlinks to the binaries in use."""
        return self.cache / "bin" / "current"

    @property
    def go(self) -> Path:
        """The directory of Go's module and build caches, which is deleted once everything is built."""
        return self.cache / "go"

    @property
    def node_store(self) -> Path:
        """The directory of the first node's images and build cache, which is kept after `down`."""
        return self.cache / "node"

    @property
    def run(self) -> Path:
        """The directory that holds all state of the running cluster."""
        return self.cache / "run"

    @property
    def version_file(self) -> Path:
        """The file that records the Kubernetes version of the existing cluster."""
        return self.run / "kubernetes-version"

    @property
    def pki(self) -> Path:
        return self.run / "pki"

    @property
    def log(self) -> Path:
        return self.run / "log"

    @property
    def config(self) -> Path:
        return self.run / "config"

    @property
    def records(self) -> Path:
        """The directory that records the PID and start time of each daemon."""
        return self.run / "processes"

    @property
    def kubeconfig(self) -> Path:
        return self.run / "admin.conf"

    @property
    def kubectl(self) -> list[str]:
        """The command prefix that runs kubectl as the cluster administrator."""
        return [str(self.bin / "kubectl"), "--kubeconfig", str(self.kubeconfig)]

    def nodes(self) -> list[Node]:
        """Return the first node and every additional node that has a state directory."""
        found = [directory.name.removeprefix("node") for directory in self.run.glob("node[0-9]*") if directory.is_dir()]
        return [FIRST_NODE, *sorted((Node(int(n)) for n in found if n.isdecimal()), key=lambda node: node.number)]

    def node_run(self, node: Node) -> Path:
        """Return the state directory of a node's daemons."""
        return self.run if node == FIRST_NODE else self.run / node.name

    def containerd_root(self, node: Node) -> Path:
        """Return the directory of a node's images and container file systems."""
        return self.node_store / "containerd" if node == FIRST_NODE else self.run / node.name / "store"

    def containerd_socket(self, node: Node) -> Path:
        return self.node_run(node) / "containerd.sock"

    @property
    def buildkit_socket(self) -> Path:
        return self.run / "buildkitd.sock"
