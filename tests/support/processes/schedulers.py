"""The real kube-scheduler, Kueue and Volcano for a private API server, and nodes that exist only as API objects."""

import base64
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from tools.localcluster import binaries, go_build
from tools.localcluster.layout import Layout
from tools.processes.api_server import ApiServer, free_ports, start
from tools.processes.waiting import until

KUEUE_MODULE = "sigs.k8s.io/kueue"
KUEUE = go_build.Target("kueue", "0.17.8", (f"{KUEUE_MODULE}/cmd/kueue",))
KUEUE_API = "kueue.x-k8s.io/v1beta2"
KUEUE_NAMESPACE = "kueue-system"
KUEUE_SERVICE = "kueue-webhook-service"
KUEUE_SECRET = "kueue-webhook-server-cert"
KUEUE_WEBHOOKS = ("clusterqueue.kb.io", "pod.kb.io", "resourceflavor.kb.io", "workload.kb.io")
KUEUE_CONVERSIONS = ("clusterqueues", "cohorts", "localqueues", "multikueueclusters", "workloads")
VOLCANO_MODULE = "volcano.sh/volcano"
VOLCANO = go_build.Target("volcano", "1.14.1", (f"{VOLCANO_MODULE}/cmd/scheduler",), local="volcano")
RACK = "example.com/rack"


def create_objects(api: ApiServer, *objects: dict[str, Any]) -> None:
    api.kubectl("create", "-f", "-", stdin={"apiVersion": "v1", "kind": "List", "items": objects})


def add_node(api: ApiServer, name: str, rack: str) -> None:
    """Add a ready node with one GPU."""
    amounts = {"cpu": "8", "memory": "64Gi", "pods": "110", "example.com/gpu": "1"}
    status = {"capacity": amounts, "allocatable": amounts, "conditions": [{"type": "Ready", "status": "True"}]}
    metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, RACK: rack, "pool": "gpu"}}
    create_objects(api, {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": status})
    # Remove the not-ready taint, for which no controller is running.
    api.kubectl("patch", "node", name, "--type=merge", "-p", '{"spec": {"taints": null}}')


@contextmanager
def run_process(command: list[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    with log.open("ab") as output:
        process = start(command, output, environment)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


@contextmanager
def run_kube_scheduler(api: ApiServer, directory: Path, *flags: str) -> Iterator[None]:
    """Run the kube-scheduler that belongs to the API server's binary."""
    binary = Path(api.server_path).with_name("kube-scheduler")
    command = [str(binary), f"--kubeconfig={api.kubeconfig}", "--leader-elect=false", "--secure-port=0", *flags]
    with run_process(command, directory / "scheduler.log"):
        yield


@contextmanager
def run_kueue(api: ApiServer, directory: Path) -> Iterator[None]:
    """Build, install and run Kueue with its webhooks, including the one that queues plain pods."""
    binary = binaries.install(Layout.from_environment(), KUEUE) / "kueue"
    components = go_build.download_source((KUEUE_MODULE, KUEUE.version), directory) / "config/components"
    webhook_port, health_port = free_ports(2)
    service = {"name": KUEUE_SERVICE, "namespace": KUEUE_NAMESPACE, "port": webhook_port}
    _install_crds(api, components / "crd/bases", service)
    api.kubectl("create", "namespace", KUEUE_NAMESPACE)
    api.kubectl("create", "secret", "generic", KUEUE_SECRET, "-n", KUEUE_NAMESPACE)
    api.kubectl("create", "service", "clusterip", KUEUE_SERVICE, f"--tcp={webhook_port}", "-n", KUEUE_NAMESPACE)
    _install_webhooks(api, components / "webhook/manifests.yaml", service)
    config = {
        "apiVersion": "config.kueue.x-k8s.io/v1beta2",
        "kind": "Configuration",
        "namespace": KUEUE_NAMESPACE,
        "health": {"healthProbeBindAddress": f"127.0.0.1:{health_port}"},
        "metrics": {"bindAddress": "0"},
        "webhook": {
            "host": api.get("service", KUEUE_SERVICE, "-n", KUEUE_NAMESPACE)["spec"]["clusterIP"],
            "port": webhook_port,
            "certDir": str(directory),
        },
        "leaderElection": {"leaderElect": False},
        "waitForPodsReady": {"timeout": "30m", "blockAdmission": True},
        "integrations": {"frameworks": ["pod"], "externalFrameworks": ["DeepSeekJob.v1alpha1.ciuic.io"]},
        "featureGates": {"VisibilityOnDemand": False, "MultiKueue": False, "AdmissionGatedBy": True},
    }
    (directory / "kueue.yaml").write_text(yaml.safe_dump(config))
    command = [str(binary), f"--config={directory / 'kueue.yaml'}", f"--kubeconfig={api.kubeconfig}"]
    with run_process(command, directory / "kueue.log") as process:

        def is_ready() -> bool:
            time.sleep(1.0)  # Each check starts kubectl.
            assert process.poll() is None, (directory / "kueue.log").read_text()[-3000:]
            if not (directory / "tls.crt").exists():  # In a pod, the kubelet mounts this Secret.
                data = api.get("secret", KUEUE_SECRET, "-n", KUEUE_NAMESPACE).get("data", {})
                for name in sorted(data, reverse=True):
                    (directory / name).write_bytes(base64.b64decode(data[name]))
            flavor = {"apiVersion": KUEUE_API, "kind": "ResourceFlavor", "metadata": {"name": "probe"}}
            return api.run("create", "--dry-run=server", "-f", "-", stdin=flavor).returncode == 0

        until(is_ready)
        yield


@contextmanager
def run_volcano(api: ApiServer, directory: Path) -> Iterator[None]:
    """Build and run Volcano's scheduler with the configuration of its chart, but without its controllers and
    webhooks."""
    binary = binaries.install(Layout.from_environment(), VOLCANO) / "scheduler"
    source = go_build.download_source((VOLCANO_MODULE, VOLCANO.version), directory)
    api.kubectl("create", "-f", str(source / "config/crd/volcano/bases"))
    until(lambda: api.run("wait", "crd", "--all", "--for=condition=Established").returncode == 0)
    config = yaml.safe_load((source / "installer/helm/chart/volcano/config/volcano-scheduler.conf").read_text())
    config["tiers"][-1]["plugins"].append({"name": "network-topology-aware"})
    (directory / "volcano.yaml").write_text(yaml.safe_dump(config))
    flags = [f"--kubeconfig={api.kubeconfig}", f"--scheduler-conf={directory / 'volcano.yaml'}", "--leader-elect=false"]
    with run_process([str(binary), *flags, "--cache-dumper=false"], directory / "volcano.log"):
        yield


def _install_crds(api: ApiServer, directory: Path, service: dict[str, Any]) -> None:
    webhook = {"clientConfig": {"service": service | {"path": "/convert"}}, "conversionReviewVersions": ["v1"]}
    crds = [yaml.load(path.read_text(), yaml.CSafeLoader) for path in directory.glob("*.yaml")]
    for crd in crds:
        if crd["spec"]["names"]["plural"] in KUEUE_CONVERSIONS:
            crd["spec"]["conversion"] = {"strategy": "Webhook", "webhook": webhook}
    create_objects(api, *crds)


def _install_webhooks(api: ApiServer, manifests: Path, service: dict[str, Any]) -> None:
    for configuration in filter(None, yaml.safe_load_all(manifests.read_text())):
        configuration["metadata"]["name"] = f"kueue-{configuration['metadata']['name']}"
        configuration["webhooks"] = [hook for hook in configuration["webhooks"] if hook["name"][1:] in KUEUE_WEBHOOKS]
        for hook in configuration["webhooks"]:
            hook["clientConfig"]["service"] |= service
        create_objects(api, configuration)
