"""A job on a private API server, with the calls that a scheduler and a kubelet make for its pods."""

from dataclasses import dataclass
from typing import Any

import msgspec

from ciuic_api import names
from ciuic_api.stored_status import unpack_status
from ciuic_api.wire import agent_config
from ciuic_api.wire.agent_config import AgentConfig
from tools.processes.api_client import ApiReader, reader
from tools.processes.api_server import ApiServer


@dataclass
class Job:
    api: ApiServer
    namespace: str
    name: str = "tiny"

    @property
    def _reader(self) -> ApiReader:
        return reader(self.api.kubeconfig)

    def kubectl(self, *args: str) -> str:
        return self.api.kubectl(*args, "-n", self.namespace)

    def body(self) -> dict[str, Any]:
        body = self._reader.job(self.namespace, self.name)
        assert body, f"there is no job {self.name}"
        return body

    def status(self) -> dict[str, Any]:
        status: dict[str, Any] = unpack_status(self.body().get("status") or {})
        return status

    def pods(self) -> dict[str, dict[str, Any]]:
        return {
            pod["metadata"]["name"]: pod for pod in self._reader.pods(self.namespace, f"{names.LABEL_JOB}={self.name}")
        }

    def bind(self, pod_name: str, node: str) -> None:
        """Bind a pod to a node. Without a kubelet, a bound pod stays Terminating after deletion."""
        target = {"apiVersion": "v1", "kind": "Node", "name": node}
        binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": pod_name}, "target": target}
        path = f"/api/v1/namespaces/{self.namespace}/pods/{pod_name}/binding"
        self.api.write("POST", path, binding)

    def set_phase(self, pod_name: str, phase: str) -> None:
        path = f"/api/v1/namespaces/{self.namespace}/pods/{pod_name}/status"
        self.api.write("PATCH", path, {"status": {"phase": phase}})

    def token(self, pod_name: str, audience: str = "") -> str:
        """Request a service account token that is bound to the pod."""
        pod = self.pods()[pod_name]
        config = read_agent_config(pod)
        audience = audience or names.token_audience(config.namespace, config.job, config.job_uid)
        bound = {"apiVersion": "v1", "kind": "Pod", "name": pod_name, "uid": pod["metadata"]["uid"]}
        spec = {"audiences": [audience], "boundObjectRef": bound}
        request = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec}
        path = f"/api/v1/namespaces/{self.namespace}/serviceaccounts/default/token"
        return str(self.api.write("POST", path, request)["status"]["token"])


def read_agent_config(pod: dict[str, object]) -> AgentConfig:
    """Extract the agent configuration from a pod manifest."""
    spec = msgspec.convert(pod["spec"], dict[str, object])
    for container in msgspec.convert(spec["containers"], list[dict[str, object]]):
        if container["name"] == names.CONTAINER:
            for entry in msgspec.convert(container["env"], list[dict[str, object]]):
                if entry["name"] == agent_config.ENV:
                    return agent_config.decode(str(entry["value"]))
    raise AssertionError("the pod has no agent configuration")


def read_ca_bundle(pod: dict[str, Any]) -> str:
    """Return the CA bundle that the kubelet would write next to the pod's token."""
    return str(pod["metadata"]["annotations"][names.ANNOTATION_AGENT_SERVER_CA])
