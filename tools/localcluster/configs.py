"""Render the templates in config/ for a cluster."""

from __future__ import annotations

import shutil
import string
from pathlib import Path

from tools.localcluster import cgroups, packages
from tools.localcluster.layout import BRIDGE, BRIDGE_IP, DNS_IP, FIRST_NODE, FIRST_POD_IP, HERE, POD_CIDR, Layout, Node
from tools.localcluster.output import Failure

PAUSE_IMAGE = "localhost/pause:1"
HOST_DNS = """\
.:53 {
  bind $BRIDGE_IP
  forward . /etc/resolv.conf
}
"""
"""CoreDNS runs in the host's network, so this also works with a resolver on loopback, such as systemd-resolved."""

PER_NODE_FILES = ("containerd.toml", "kubelet.yaml")


def _build_variables(layout: Layout, node: Node = FIRST_NODE) -> dict[str, str]:
    """Return the template variables for a node."""
    runc = shutil.which("runc")
    if runc is None:
        raise Failure("runc is not on PATH. Install the runc package.")
    return {
        "BRIDGE": BRIDGE,
        "BRIDGE_IP": BRIDGE_IP,
        "CGROUP": cgroups.node_cgroup(node),
        "CGROUP_BUILDKIT": f"/{cgroups.BUILDKIT}",
        "CONTAINERD_ROOT": str(layout.containerd_root(node)),
        "CONTAINERD_SOCKET": str(layout.containerd_socket(node)),
        "CNI_DIR": str(packages.find_cni_directory()),
        "DNS_IP": DNS_IP,
        "FIRST_POD_IP": FIRST_POD_IP,
        "HEALTH_PORT": str(node.health_port),
        "KUBELET_PORT": str(node.kubelet_port),
        "NODE": node.name,
        "NODE_RUN": str(layout.node_run(node)),
        "NODE_STORE": str(layout.node_store),
        "PAUSE_IMAGE": PAUSE_IMAGE,
        "POD_CIDR": POD_CIDR,
        "RUN": str(layout.run),
        "RUNC": runc,
    }


def write(layout: Layout, containerd_v1: bool, *, has_egress: bool = False) -> None:
    """Render the configuration files of all nodes into `layout.config`."""
    templates = {path.name: path.read_text() for path in (HERE / "config").iterdir()}
    if has_egress:
        templates["Corefile"] = templates["Corefile"].replace(".:53", "cluster.local:53 in-addr.arpa:53") + HOST_DNS
    v1_template = templates.pop("containerd-v1.toml")
    if containerd_v1:
        templates["containerd.toml"] = v1_template
    if cgroups.is_v2():
        # By default, an OOM kill takes the whole container on cgroup v2. This keeps the tests' results the same as on
        # v1.
        templates["kubelet.yaml"] += "singleProcessOOMKill: true\n"
    for name, template in templates.items():
        directory = layout.config / "cni" if name.endswith(".conflist") else layout.config
        _write_if_changed(directory / name, string.Template(template).substitute(_build_variables(layout)))
    for node in layout.nodes()[1:]:
        for name in PER_NODE_FILES:
            text = string.Template(templates[name]).substitute(_build_variables(layout, node))
            _write_if_changed(layout.config / node.name / name, text)


def _write_if_changed(path: Path, text: str) -> None:
    if path.exists() and path.read_text() == text:
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.new")
    temporary.write_text(text)
    temporary.rename(path)
