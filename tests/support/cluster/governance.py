"""The governed namespace in which the slow suite's pod tests and the fault matrix run.

It has what a shared cluster has: restricted Pod Security, a LimitRange, a ResourceQuota that the job fills, a job class
that adds a sidecar which ignores SIGTERM, and a user who may only edit the namespace.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from tests.support.cluster import jobs
from tests.support.cluster.cleanup import CLUSTER_OBJECTS, LABEL, fresh_namespace, remove_pods
from tests.support.cluster.commands import Command, bind_command
from tests.support.kube_objects import job_class
from tools.processes.api_server import binary

RESTRICTED = "pod-security.kubernetes.io/enforce=restricted"
SIDECAR_IMAGE = "ciuic/deepseek-train:dev"
LIMITS = {
    "type": "Container",
    "min": {"cpu": "50m", "memory": "32Mi"},
    "defaultRequest": {"cpu": "50m", "memory": "128Mi"},
    "default": {"cpu": "2", "memory": "4Gi"},
}
POD_CPUS = 3
POD_GIBIBYTES = 5
"""The quota's share for one pod: the default limits, the memory tier and the sidecar."""


@dataclass(frozen=True)
class GovernedNamespace:
    name: str
    admin: Command
    kubeconfig: Path
    """The credentials of the namespace's user."""

    @property
    def user(self) -> Command:
        return bind_command(binary("kubectl"), self.kubeconfig)

    def set_quota(self, pods: int, pod_gibibytes: int = POD_GIBIBYTES) -> None:
        """Allow this many pods, and wait until the API server enforces that."""
        self.apply(_build_quota(pods, pod_gibibytes))
        is_enforced = f"--for=jsonpath={{.status.hard.pods}}={pods}"
        self.admin("wait", "resourcequota/team", "-n", self.name, is_enforced, "--timeout=600s")

    def set_class(self, sidecar_image: str = SIDECAR_IMAGE, **settings: Any) -> None:
        """Replace the namespace's default class with one that has further settings."""
        sidecar = {
            "name": "shipper",
            "image": sidecar_image,
            "imagePullPolicy": "Never",
            "command": ["sleep", "infinity"],  # As PID 1, it ignores SIGTERM.
            "resources": {"limits": {"cpu": "50m", "memory": "32Mi"}},
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        }
        context = {"runAsUser": 65532, "runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
        template = {"spec": {"securityContext": context, "containers": [sidecar]}}
        self.apply(job_class(self.name, podTemplate=template, **settings))

    def replace_host_paths(self, spec: dict[str, Any]) -> dict[str, Any]:
        """Return a job's spec with a claim for each hostPath volume, which Pod Security forbids."""
        volumes = []
        for volume in spec.get("podTemplate", {}).get("spec", {}).get("volumes", ()):
            if "hostPath" not in volume:
                volumes.append(volume)
                continue
            name = f"{self.name}-{volume['name']}"
            size = {"storage": "1Gi"}
            common = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}
            claim = common | {"volumeName": name, "resources": {"requests": size}}
            self.apply(
                _build_object("PersistentVolume", name, common | {"capacity": size, "hostPath": volume["hostPath"]}),
                _build_object("PersistentVolumeClaim", name, claim),
            )
            volumes.append({"name": volume["name"], "persistentVolumeClaim": {"claimName": name}})
        return jobs.merge(spec, {"podTemplate": {"spec": {"volumes": volumes}}}) if volumes else spec

    def apply(self, *objects: dict[str, Any]) -> None:
        """Apply objects as the administrator. Those that belong to no namespace are deleted with this one too."""
        key, _, value = LABEL.partition("=")
        labels = {"metadata": {"labels": {key: value, "ciuic.io/made-for": self.name}}}
        items = [jobs.merge(body, labels) for body in objects]
        self.admin("apply", "-n", self.name, "-f", "-", stdin={"apiVersion": "v1", "kind": "List", "items": items})


def _build_object(kind: str, name: str, spec: dict[str, Any]) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def _build_quota(pods: int, pod_gibibytes: int) -> dict[str, Any]:
    hard = {"pods": pods, "limits.cpu": pods * POD_CPUS, "limits.memory": f"{pods * pod_gibibytes}Gi"}
    return _build_object("ResourceQuota", "team", {"hard": hard})


@contextmanager
def governed_namespace(admin: Command, directory: Path, pods: int = 2) -> Iterator[GovernedNamespace]:
    """Create a governed namespace with a quota of `pods`. The user's kubeconfig is written to `directory`."""
    name = fresh_namespace(admin)
    namespace = GovernedNamespace(name, admin, directory / f"{name}.conf")
    try:
        admin("label", "namespace", name, RESTRICTED)
        namespace.apply(
            _build_object("LimitRange", "team", {"limits": [LIMITS]}),
            {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "researcher"}},
        )
        admin("create", "rolebinding", "edit", "-n", name, "--clusterrole=edit", f"--serviceaccount={name}:researcher")
        config = yaml.safe_load(jobs.kubeconfig().read_text())
        token = admin("create", "token", "researcher", "-n", name, "--duration=24h").stdout.strip()
        config["users"][0]["user"] = {"token": token}
        namespace.kubeconfig.write_text(yaml.safe_dump(config))
        namespace.set_class()
        namespace.set_quota(pods)
        yield namespace
    finally:
        remove_pods(admin, name)
        admin("delete", "namespace", name, "--wait=false", check=False)
        admin("delete", CLUSTER_OBJECTS, "-l", f"ciuic.io/made-for={name}", "--wait=false", check=False)
