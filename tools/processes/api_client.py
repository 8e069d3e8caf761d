"""An in-process Kubernetes client for polling, which avoids 0.1 s of CPU time per kubectl call."""

import json
from functools import cache
from pathlib import Path
from typing import Any

import urllib3
from kubernetes import client, config


class ApiReader:
    def __init__(self, kubeconfig: Path) -> None:
        settings = client.Configuration()
        config.load_kube_config(str(kubeconfig), client_configuration=settings)
        settings.proxy = None
        if not settings.verify_ssl:  # Test servers use self-signed certificates.
            urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)
        api = client.ApiClient(settings)
        self.core = client.CoreV1Api(api)
        self._custom = client.CustomObjectsApi(api)

    def job(self, namespace: str, name: str) -> dict[str, Any]:
        """Return a DeepSeekJob, or an empty dict if it does not exist."""
        try:
            body = self._custom.get_namespaced_custom_object("ciuic.io", "v1alpha1", namespace, "deepseekjobs", name)
        except client.ApiException as error:
            if error.status == 404:
                return {}
            raise
        return dict(body)

    def pods(self, namespace: str, selector: str) -> list[dict[str, Any]]:
        return _items(self.core.list_namespaced_pod(namespace, label_selector=selector, _preload_content=False))

    def events(self, namespace: str) -> list[dict[str, Any]]:
        return _items(self.core.list_namespaced_event(namespace, _preload_content=False))


def _items(response: Any) -> list[dict[str, Any]]:
    return list(json.loads(response.data)["items"])


@cache
def reader(kubeconfig: Path) -> ApiReader:
    """Return a cached client for the kubeconfig, so that its connection is reused."""
    return ApiReader(kubeconfig)
