"""Creation of test namespaces and cleanup after interrupted test runs."""

import json
import uuid

from tests.support.cluster.commands import Command

LABEL = "ciuic.io/made-by=e2e"
CLUSTER_OBJECTS = "deepseekjobclasses,persistentvolumes"


def make_namespace(kubectl: Command, name: str) -> None:
    kubectl("create", "namespace", name)
    kubectl("label", "namespace", name, LABEL)
    kubectl("wait", "--for=create", "serviceaccount/default", "-n", name, "--timeout=600s")  # Pod creation needs it.


def fresh_namespace(kubectl: Command) -> str:
    name = f"t-{uuid.uuid4().hex[:8]}"
    make_namespace(kubectl, name)
    return name


def remove_pods(kubectl: Command, namespace: str) -> None:
    """Remove jobs and pods at once.

    A namespace that is deleted with a running pod stays for half of its grace period.
    """
    for kind in ("dsj", "pods"):
        kubectl("delete", kind, "--all", "-n", namespace, "--wait=false", "--grace-period=0", "--force", check=False)


def remove_leftovers(kubectl: Command, helm: Command, release_namespace: str) -> None:
    """Delete the Helm releases, jobs and namespaces left by earlier test runs."""
    namespaces = json.loads(kubectl("get", "namespaces", "-l", LABEL, "-o", "json").stdout)["items"]
    names = [namespace["metadata"]["name"] for namespace in namespaces]
    for release in json.loads(helm("list", "--all-namespaces", "-o", "json").stdout):
        if release["namespace"] in (release_namespace, *names):
            helm("uninstall", release["name"], "-n", release["namespace"], "--wait")
    for name in names:
        remove_pods(kubectl, name)
    if names:
        kubectl("delete", "deepseekjobclass", *names, "--ignore-not-found", check=False)
        kubectl("delete", "namespace", *names, "--ignore-not-found", "--timeout=120s")
    kubectl("delete", CLUSTER_OBJECTS, "-l", LABEL, "--wait=false", check=False)
