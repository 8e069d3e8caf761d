"""The clusters that the demo runs on: the local cluster, or a kubectl context that the user has named.

For a context, a container engine builds the images. What differs between kinds of clusters is how an image reaches the
nodes, so each kind has a loader. The kind is recognized from the Node objects, because a context can have any name.
Every command names the context, so the current one is never used. This module needs neither Linux nor root, except for
the local cluster.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from tools import host, release
from tools.localcluster import builds, preflight
from tools.localcluster.layout import BRIDGE_IP, S3_PORT, Layout
from tools.localcluster.output import Failure, print_message

LOCALCLUSTER = [sys.executable, str(builds.ROOT / "tools" / "localcluster")]
MIN_KUBERNETES = (1, 31)
BASE_IMAGE = "docker.io/library/debian:bookworm-slim"
K3S_SOCKET = "/run/k3s/containerd/containerd.sock"
IMPORT_IMAGE = ("--namespace=k8s.io", "images", "import", "-")
"""These arguments make `ctr` read an image for the kubelet from its standard input."""
LOAD_TIMEOUT_SECONDS = 3600

Json = dict[str, Any]


def run(*command: str, quiet: bool = False, stdin: str | None = None) -> str:
    """Run a command and raise Failure if it fails. With `quiet`, return its output instead of showing it."""
    require_programs(command[0])
    result = subprocess.run(command, text=True, input=stdin, capture_output=quiet, check=False)
    if result.returncode:
        detail = f": {result.stderr.strip()}" if quiet else ". See the output above."
        raise Failure(f"`{' '.join(command[:7])}` failed{detail}")
    return result.stdout or ""


def require_programs(*names: str) -> None:
    if missing := [name for name in names if shutil.which(name) is None]:
        raise Failure(f"Not found on PATH: {', '.join(missing)}. Install what is missing and try again.")


def list_contexts() -> list[str]:
    if shutil.which("kubectl") is None:
        return []
    return run("kubectl", "config", "get-contexts", "-o", "name", quiet=True).split()


class Cluster:
    """A cluster for the demo. `context` is its kubectl context."""

    context: str
    store_endpoint = ""
    """The cluster's own S3 server. Without one, the demo starts a server in its namespace."""

    def check(self) -> None:
        """Raise Failure, without changing anything, if the demo cannot run."""
        raise NotImplementedError

    def prepare(self) -> list[str]:
        """Make the images available to the nodes, and return the chart values for this cluster as NAME=VALUE."""
        raise NotImplementedError

    def list_shell_commands(self) -> list[str]:
        """Return the commands after which kubectl finds this cluster and the plugin."""
        raise NotImplementedError

    def kubectl(self, *arguments: str, quiet: bool = False, stdin: str | None = None) -> str:
        return run("kubectl", f"--context={self.context}", *arguments, quiet=quiet, stdin=stdin)

    def helm(self, *arguments: str, quiet: bool = False) -> str:
        return run("helm", f"--kube-context={self.context}", *arguments, quiet=quiet)

    def wait_for_pod(self, namespace: str, pod: str, image_variable: str) -> None:
        """Wait until a pod whose image comes from a public registry is ready. `pod` has the form pod/NAME."""
        try:
            self.kubectl("-n", namespace, "wait", pod, "--for=condition=Ready", "--timeout=300s", quiet=True)
        except Failure:
            state = self.kubectl("-n", namespace, "get", pod, "-o", "jsonpath={.status..message}", quiet=True)
            raise Failure(
                f"{pod} in namespace {namespace} did not start: {state}\n"
                f"If the node cannot pull its image, set {image_variable} to a copy in a mirror."
            ) from None


class LocalCluster(Cluster):
    context = "localcluster"
    store_endpoint = f"http://{BRIDGE_IP}:{S3_PORT}"

    def check(self) -> None:
        try:
            if sys.platform != "linux":
                raise Failure("The local cluster needs Linux.")
            preflight.check_host(Layout.from_environment())
        except Failure as failure:
            contexts = ", ".join(list_contexts()) or "none. Create one with `kind create cluster`"
            raise Failure(
                f"{failure}\nOn x86-64 Linux, `make demo` without PODS=1 needs no cluster."
                " You can also name a kind, minikube, k3s or Docker Desktop cluster:"
                " `make demo CONTEXT=NAME`.\nThat needs kubectl, helm, and Docker or nerdctl."
                f" Your contexts: {contexts}."
            ) from None

    def prepare(self) -> list[str]:
        trainer = "cpu-trainer" if host.has_prebuilt_programs() else "trainer"
        run(*LOCALCLUSTER, "up", f"--build-images={trainer}", "--egress")
        layout = Layout.from_environment()
        os.environ["PATH"] = f"{layout.bin}:{os.environ['PATH']}"
        os.environ["KUBECONFIG"] = str(layout.kubeconfig)
        # A rebuilt image has the same tag, so something else must change to replace the operator's pod.
        marker = f"podAnnotations.demo-run=at-{time.time_ns()}"
        return [*builds.list_chart_values(trainer), "chaos.allowed=true", marker]

    def list_shell_commands(self) -> list[str]:
        layout = Layout.from_environment()
        return [f"export KUBECONFIG={shlex.quote(str(layout.kubeconfig))} PATH={shlex.quote(str(layout.bin))}:$PATH"]


@dataclass(frozen=True)
class Loader:
    """How images reach the nodes. `load` receives the name of an image that `engine` has built."""

    engine: str
    load: Callable[[str], object]


class NamedCluster(Cluster):
    """An existing cluster. With REGISTRY, the images are pushed there. Otherwise they are loaded into its nodes."""

    def __init__(self, context: str) -> None:
        self.context = context
        self._nodes: list[Json] = []
        self._loader: Loader | None = None

    def check(self) -> None:
        require_programs("kubectl", "helm")
        if self.context not in (contexts := list_contexts()):
            raise Failure(
                f"CONTEXT is {self.context!r}, but kubectl has no such context. Its contexts:"
                f" {', '.join(contexts) or 'none'}."
            )
        self._nodes = json.loads(self.kubectl("get", "nodes", "-o", "json", "--request-timeout=20s", quiet=True))[
            "items"
        ]
        if not self._nodes:
            raise Failure(f"The context {self.context} has no nodes. Start its cluster and try again.")
        version = self._nodes[0]["status"]["nodeInfo"]["kubeletVersion"]
        if tuple(map(int, re.findall(r"\d+", version)[:2])) < MIN_KUBERNETES:
            needed = ".".join(map(str, MIN_KUBERNETES))
            raise Failure(f"The context {self.context} has Kubernetes {version}. Use a cluster with {needed} or later.")
        if os.environ.get("REGISTRY"):
            release.Registry.from_environment()
        else:
            self._loader = self._select_loader()

    def prepare(self) -> list[str]:
        tag = f"{release.read_version()}-demo.{int(time.time())}"  # Nodes would keep an old image with the same tag.
        registry = release.Registry("localhost") if self._loader else release.Registry.from_environment()
        architecture = self._nodes[0]["status"]["nodeInfo"]["architecture"]
        for name in release.IMAGES:
            image = builds.IMAGES[name]
            reference = f"{registry.repository(name)}:{tag}"
            dockerfile = builds.ROOT / image.dockerfile
            arguments = dict(image.local_arguments)
            if self._loader is None:
                release.push_image(reference, dockerfile, arguments, architecture)
                continue
            release.build_image(self._loader.engine, reference, dockerfile, arguments, architecture)
            print_message(f"Loading {reference} into the cluster")
            self._loader.load(reference)
        return [
            f"image.repository={registry.repository('operator')}",
            f"image.tag={tag}",
            f"trainerImage={registry.repository('trainer')}:{tag}",
            f"chaos.allowed={str(self._loader is not None).lower()}",  # A cluster with a registry may be shared.
        ]

    def list_shell_commands(self) -> list[str]:
        directory = shlex.quote(str(Layout.from_environment().bin))
        return [f"export PATH=$PATH:{directory}", f"kubectl config use-context {shlex.quote(self.context)}"]

    def _select_loader(self) -> Loader:
        node, names = self._nodes[0], [node["metadata"]["name"] for node in self._nodes]
        system = node["status"]["nodeInfo"]
        if profile := node["metadata"].get("labels", {}).get("minikube.k8s.io/name"):
            require_programs("minikube")
            engine = _require_engine()
            return Loader(engine, partial(_load_archive, engine, ["minikube", f"--profile={profile}", "image", "load"]))
        if kind := re.fullmatch(r"kind://(\w+)/([^/]+)/.+", node["spec"].get("providerID", "")):
            if kind[1] not in release.ENGINES:
                raise Failure(
                    f"This kind cluster uses {kind[1]}, which has no BuildKit. Create one with Docker or nerdctl."
                )
            engine = _require_engine(kind[1])
            name = kind[2]
            if names[0].startswith("desktop-"):  # Docker Desktop runs kind's nodes, but has no `kind` command.
                imports = [[engine, "exec", "-i", container, "ctr", *IMPORT_IMAGE] for container in names]
                return Loader(engine, partial(_stream_image, engine, imports))
            require_programs("kind")
            load = ["env", f"KIND_EXPERIMENTAL_PROVIDER={engine}", "kind", "load", "image-archive", f"--name={name}"]
            return Loader(engine, partial(_load_archive, engine, load))
        if system["containerRuntimeVersion"].startswith("docker://") and len(names) == 1:
            # The other type of Docker Desktop cluster, and k3s with --docker, run the engine's own images.
            host = run(_require_engine("docker"), "info", "--format={{.Name}}", quiet=True).strip()
            if host.lower() != names[0]:
                raise Failure(
                    f"`docker` talks to the engine on {host}, but the context {self.context} uses the one on"
                    f" {names[0]}. Select that engine with `docker context use`, or add"
                    " REGISTRY=registry.example.com/ml."
                )
            return Loader("docker", lambda _: None)
        if "+k3s" in system["kubeletVersion"] and system["containerRuntimeVersion"].startswith("containerd://"):
            engine = _require_engine()
            return Loader(engine, partial(self._load_through_pods, engine, names))
        raise Failure(
            f"The context {self.context} is not a kind, minikube, k3s or Docker Desktop cluster, so its nodes need a"
            " registry. Add one that you can push to, such as REGISTRY=registry.example.com/ml."
        )

    def _load_through_pods(self, engine: str, nodes: Sequence[str], image: str) -> None:
        """Run each node's `ctr` from a pod, because only root on the node can open the socket of k3s."""
        for node in nodes:
            with self._run_node_pod(node) as pod:
                enter = ["kubectl", f"--context={self.context}", "-n", "kube-system", "exec", "-i", pod, "--"]
                _stream_image(
                    engine, [[*enter, "chroot", "/host", "ctr", f"--address={K3S_SOCKET}", *IMPORT_IMAGE]], image
                )

    @contextmanager
    def _run_node_pod(self, node: str) -> Iterator[str]:
        """Yield the name of a privileged pod in kube-system that has the node's files in /host."""
        container = {
            "name": "loader",
            "image": os.environ.get("BASE") or BASE_IMAGE,
            "command": ["sleep", str(LOAD_TIMEOUT_SECONDS)],
            "securityContext": {"privileged": True},
            "volumeMounts": [{"name": "host", "mountPath": "/host"}],
        }
        spec = {
            "nodeName": node,
            "containers": [container],
            "volumes": [{"name": "host", "hostPath": {"path": "/"}}],
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
        }
        pod = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"generateName": "deepseekjob-demo-loader-"},
            "spec": spec,
        }
        kubectl = partial(self.kubectl, "-n", "kube-system", quiet=True)
        name = kubectl("create", "-f", "-", "-o", "name", stdin=json.dumps(pod)).strip()
        try:
            self.wait_for_pod("kube-system", name, "BASE")
            yield name
        finally:
            kubectl("delete", name, "--wait=false")


def _require_engine(*wanted: str) -> str:
    """Return the first of the wanted container engines, by default of all, that responds and can build the images."""
    engine = release.find_engine(*wanted)
    if engine is None:
        raise Failure(
            f"No container engine responds ({', '.join(wanted or release.ENGINES)}), so the images cannot be built."
            " Start one, and check that its `info` command works without sudo."
        )
    return engine


def _load_archive(engine: str, load: Sequence[str], image: str) -> None:
    """Load an image with a command that takes an archive. Loading by name would work only with Docker."""
    with tempfile.TemporaryDirectory(dir=Layout.from_environment().cache) as directory:  # /tmp may be too small.
        archive = str(Path(directory, "image.tar"))
        run(engine, "save", "--output", archive, image)
        run(*load, archive)


def _stream_image(engine: str, commands: Sequence[Sequence[str]], image: str) -> None:
    """Send an image to the standard input of each command."""
    for command in commands:
        with subprocess.Popen([engine, "save", image], stdout=subprocess.PIPE) as save:
            loaded = subprocess.run(command, stdin=save.stdout, check=False)
        if loaded.returncode or save.returncode:
            raise Failure(f"`{engine} save {image} | {' '.join(command)}` failed. See the output above.")
