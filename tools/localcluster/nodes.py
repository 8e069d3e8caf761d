"""Add, stop and remove nodes other than the first."""

from __future__ import annotations

import shutil
import subprocess

from tools.localcluster import cgroups, components, mounts
from tools.localcluster.layout import FIRST_NODE, Layout, Node
from tools.localcluster.output import Failure, progress

MAX_NODES = 4
"""Ports and addresses are reserved for this many nodes."""


def find_by_name(layout: Layout, name: str) -> Node | None:
    """Return the additional node with the given name, or None."""
    return next((node for node in layout.nodes()[1:] if node.name == name), None)


def set_count(layout: Layout, count: int) -> None:
    """Create state directories for new nodes and remove surplus nodes. New nodes are not started."""
    if not 1 <= count <= MAX_NODES:
        raise Failure(f"--nodes is {count}, but must be between 1 and {MAX_NODES}.")
    for node in layout.nodes():
        if node.number > count:
            _remove(layout, node)
    for number in range(FIRST_NODE.number + 1, count + 1):
        (layout.node_run(Node(number)) / "store").mkdir(parents=True, exist_ok=True)


def delete_stale_objects(layout: Layout) -> None:
    """Delete the Node objects and pods of removed nodes. Garbage collection would take a minute or two."""
    found = subprocess.run([*layout.kubectl, "get", "nodes", "-o", "name"], capture_output=True, text=True)
    if found.returncode != 0:
        raise Failure(f"Cannot list the nodes: {found.stderr.strip()}. Run `up` again.")
    known = {name.removeprefix("node/") for name in found.stdout.split()}
    for name in known & {Node(number).name for number in range(1, MAX_NODES + 1)} - {
        node.name for node in layout.nodes()
    }:
        pods = ("pods", "--all-namespaces", f"--field-selector=spec.nodeName={name}", "--grace-period=0", "--force")
        for arguments in (("node", name, "--ignore-not-found"), pods):
            subprocess.run([*layout.kubectl, "delete", *arguments], capture_output=True)


def stop(layout: Layout, node: Node) -> bool:
    """Simulate a power failure by killing a node's processes. Return False if the node was not running."""
    containerd, kubelet = components.list_for_node(node)
    stopped = components.stop(layout, kubelet)
    cgroups.kill([cgroups.pods_cgroup(node)])
    stopped = components.stop(layout, containerd) or stopped
    cgroups.kill([cgroups.node_cgroup(node)])  # Container shims outlive containerd.
    return stopped


def _remove(layout: Layout, node: Node) -> None:
    with progress(f"Removing {node.name}"):
        stop(layout, node)
        mounts.unmount_below(layout.node_run(node))
        cgroups.remove(cgroups.node_cgroup(node))
        shutil.rmtree(layout.node_run(node))
        shutil.rmtree(layout.config / node.name, ignore_errors=True)
