"""Questions to an API server without a process for each: tests ask several times a second, and kubectl takes a tenth of a
second of processor time for an answer. What a user would type stays with kubectl.
"""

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
        if not settings.verify_ssl:  # a server of one test, whose certificate nobody has signed
            urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)
        api = client.ApiClient(settings)
        self._core, self._custom = client.CoreV1Api(api), client.CustomObjectsApi(api)

    def job(self, namespace: str, name: str) -> dict[str, Any]:
        """Empty when there is none."""
        try:
            found = self._custom.get_namespaced_custom_object("ciuic.io", "v1alpha1", namespace, "deepseekjobs", name)
        except client.ApiException as error:
            if error.status == 404:
                return {}
            raise
        return dict(found)

    def pods(self, namespace: str, selector: str) -> list[dict[str, Any]]:
        return _items(self._core.list_namespaced_pod(namespace, label_selector=selector, _preload_content=False))

    def events(self, namespace: str) -> list[dict[str, Any]]:
        return _items(self._core.list_namespaced_event(namespace, _preload_content=False))


def _items(response: Any) -> list[dict[str, Any]]:
    return list(json.loads(response.data)["items"])


@cache
def reader(kubeconfig: Path) -> ApiReader:
    """One for each API server of the tests: it keeps its connection."""
    return ApiReader(kubeconfig)
