"""What a run of the e2e tests that was broken off left in the cluster: its jobs would train beside this run's. conftest.py
takes it away before the chart is installed."""

import json
import uuid

from tests.support.cluster.commands import Command

LABEL = "ciuic.io/made-by=e2e"


def make_namespace(kubectl: Command, name: str) -> None:
    kubectl("create", "namespace", name)
    kubectl("label", "namespace", name, LABEL)
    kubectl("wait", "--for=create", "serviceaccount/default", "-n", name, "--timeout=600s")  # without it no pod is made


def fresh_namespace(kubectl: Command) -> str:
    name = f"t-{uuid.uuid4().hex[:8]}"
    make_namespace(kubectl, name)
    return name


def sweep(kubectl: Command, helm: Command, release_namespace: str) -> None:
    """Releases with all that was set by hand on their objects, then namespaces, jobs first: their pods go with them."""
    found = json.loads(kubectl("get", "namespaces", "-l", LABEL, "-o", "json").stdout)["items"]
    made = [namespace["metadata"]["name"] for namespace in found]
    for release in json.loads(helm("list", "--all-namespaces", "-o", "json").stdout):
        if release["namespace"] in (release_namespace, *made):
            helm("uninstall", release["name"], "-n", release["namespace"], "--wait")
    for name in made:
        kubectl("delete", "dsj", "--all", "-n", name, "--wait=false", check=False)
    if made:
        kubectl("delete", "namespace", *made, "--ignore-not-found", "--timeout=120s")
