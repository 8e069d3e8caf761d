"""Manage the pod network bridge and the cluster's iptables rules.

The bridge's alias records which cluster owns the host. Unlike a file, it exists exactly as long as the bridge. A
second cluster is rejected because it would share the bridge, the ports and kube-proxy's chains.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from ipaddress import IPv4Network
from pathlib import Path

from tools.localcluster.layout import API_PORT, BRIDGE, BRIDGE_IP, POD_CIDR, Layout
from tools.localcluster.output import Failure

ALIAS = "deepseekjob:"
NEW_BRIDGE = "deepseekjob0"
"""The bridge has this name until it has its alias. A killed `up` thus never leaves one that seems to belong to
others."""
IPTABLES_COMMANDS = ("iptables", "ip6tables")
CLUSTER_CHAINS = re.compile(r"^(KUBE-|CNI-)")
FORWARD_CHAIN = "CNI-DEEPSEEKJOB"  # The prefix makes `down` remove this chain with the others.
EGRESS_CHAIN = f"{FORWARD_CHAIN}-EGRESS"
INPUT_CHAIN = f"{FORWARD_CHAIN}-INPUT"
PROXY_HEALTH_PORT = 10256


def find_owner() -> Path | None:
    """Return the state directory of the cluster on this host, or None if there is no cluster."""
    alias = Path(f"/sys/class/net/{BRIDGE}/ifalias")
    if not alias.exists():
        return None
    text = alias.read_text().strip()
    if not text.startswith(ALIAS):
        raise Failure(
            f"The network interface {BRIDGE} already exists and belongs to other software. "
            f"If it is unused, remove it with `ip link delete {BRIDGE}`."
        )
    return Path(text.removeprefix(ALIAS))


def reject_other_cluster(layout: Layout) -> None:
    """Raise Failure if a cluster from another cache directory exists on this host."""
    existing = find_owner()
    if existing is not None and existing != layout.run:
        raise Failure(
            f"This host already runs the cluster in {existing}, and only one cluster per host is supported. "
            f"Use it, or remove it with `DEEPSEEKJOB_CACHE={existing.parent} python3 tools/localcluster down`."
        )


def ensure_bridge(layout: Layout) -> None:
    """Create or repair the bridge and mark it as owned by this cluster."""
    reject_other_cluster(layout)
    if find_owner() is None:
        _delete_bridge(NEW_BRIDGE)
        _ip("link", "add", "name", NEW_BRIDGE, "type", "bridge")
        _ip("link", "set", NEW_BRIDGE, "alias", f"{ALIAS}{layout.run}")
        _ip("link", "set", NEW_BRIDGE, "name", BRIDGE)
        reject_other_cluster(layout)
    prefix = POD_CIDR.split("/")[1]
    if f"inet {BRIDGE_IP}/" not in _ip("-4", "addr", "show", "dev", BRIDGE):
        _ip("addr", "add", f"{BRIDGE_IP}/{prefix}", "dev", BRIDGE)
    # Pin the MAC address. Otherwise it follows the lowest port address and changes as pods come and go, and a pod with
    # an open connection keeps its stale ARP entry and can no longer reach the host.
    _ip("link", "set", BRIDGE, "address", Path(f"/sys/class/net/{BRIDGE}/address").read_text().strip())
    _ip("link", "set", BRIDGE, "up")


def allow_pod_traffic() -> None:
    """Accept pod-to-pod traffic even if the FORWARD policy is DROP, as it is on hosts that run Docker."""
    iptables = ["iptables", "--wait"]
    subprocess.run([*iptables, "-N", FORWARD_CHAIN], capture_output=True)  # The chain may already exist.
    for rule in ([FORWARD_CHAIN, "-j", "ACCEPT"], ["FORWARD", "-i", BRIDGE, "-o", BRIDGE, "-j", FORWARD_CHAIN]):
        if subprocess.run([*iptables, "-C", *rule], capture_output=True).returncode == 0:
            continue
        result = subprocess.run([*iptables, "-I", *rule], capture_output=True, text=True)
        if result.returncode != 0:
            raise Failure(f"Cannot allow traffic between pods: {result.stderr.strip()}. Check that iptables works.")


def configure_egress(layout: Layout, *, is_enabled: bool) -> None:
    """Let pods open connections through the host while other machines cannot reach the cluster, or undo that."""
    ports = ",".join(map(str, (API_PORT, PROXY_HEALTH_PORT, *(node.kubelet_port for node in layout.nodes()))))
    chains = {
        ("filter", "INPUT", INPUT_CHAIN): [
            "-i lo -j RETURN",
            f"-i {BRIDGE} -j RETURN",
            f"-d {BRIDGE_IP} -j DROP",  # Linux answers for each of its addresses on every interface.
            f"-p tcp -m multiport --dports {ports} -j DROP",
        ],
        ("filter", "FORWARD", EGRESS_CHAIN): [
            f"! -i {BRIDGE} -o {BRIDGE} -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT",
            f"! -i {BRIDGE} -o {BRIDGE} -j DROP",
            f"-i {BRIDGE} ! -o {BRIDGE} -j ACCEPT",
        ],
        ("nat", "POSTROUTING", EGRESS_CHAIN): [f"-s {POD_CIDR} ! -d {POD_CIDR} -j MASQUERADE"],
    }
    for (table, parent, chain), rules in chains.items():
        script = [f"*{table}", f":{chain} - [0:0]"]  # This creates or empties the chain.
        if is_enabled:
            script += [f"-A {chain} {rule}" for rule in rules]
        jump = subprocess.run(["iptables", "--wait", "-t", table, "-C", parent, "-j", chain], capture_output=True)
        if jump.returncode != 0:
            script.append(f"-I {parent} -j {chain}")
        text = "\n".join([*script, "COMMIT", ""])
        result = subprocess.run(["iptables-restore", "--wait", "--noflush"], input=text, capture_output=True, text=True)
        if result.returncode != 0:
            raise Failure(f"Cannot configure the egress of pods: {result.stderr.strip()}. Check that iptables works.")


def delete_interfaces() -> None:
    """Delete the bridge and the pod interfaces attached to it."""
    ports = Path(f"/sys/class/net/{BRIDGE}/brif")
    for port in sorted(ports.iterdir()) if ports.exists() else []:
        # The interface can disappear concurrently, when its peer's network namespace is deleted.
        if (Path("/sys/class/net") / port.name).exists():
            subprocess.run(["ip", "link", "delete", port.name], capture_output=True)
    _delete_bridge(BRIDGE)
    _delete_bridge(NEW_BRIDGE)


def _delete_bridge(name: str) -> None:
    if Path(f"/sys/class/net/{name}").exists():
        _ip("link", "delete", name)


def build_cleanup_script(saved: str) -> str:
    """Return input for `iptables-restore --noflush` that removes the CNI and kube-proxy chains and jumps to them.

    `saved` is the output of iptables-save. The result is empty if there is nothing to remove.
    """
    script: list[str] = []
    table = ""
    chains: list[str] = []
    rules: list[str] = []

    def finish_table() -> None:
        if chains or rules:
            flush = [f"-F {chain}" for chain in chains]
            delete = [f"-X {chain}" for chain in chains]
            script.extend([f"*{table}", *rules, *flush, *delete, "COMMIT"])

    for line in saved.splitlines():
        if line.startswith("*"):
            table = line[1:]
            chains = []
            rules = []
        elif line.startswith(":"):
            chain = line[1:].split(" ")[0]
            if CLUSTER_CHAINS.match(chain):
                chains.append(chain)
        elif line.startswith("-A "):
            words = line.split(" ")
            target = words[words.index("-j") + 1] if "-j" in words else ""
            if CLUSTER_CHAINS.match(target) and not CLUSTER_CHAINS.match(words[1]):
                rules.append("-D " + line[3:])
        elif line == "COMMIT":
            finish_table()
    return "\n".join(script) + "\n" if script else ""


def remove_chains() -> None:
    """Remove the CNI and kube-proxy chains from all tables."""
    for command in IPTABLES_COMMANDS:
        if shutil.which(f"{command}-save") is None:
            continue
        saved = subprocess.run([f"{command}-save"], capture_output=True, text=True)
        script = build_cleanup_script(saved.stdout)
        if script:
            result = subprocess.run([f"{command}-restore", "--noflush"], input=script, capture_output=True, text=True)
            if result.returncode != 0:
                raise Failure(
                    f"`{command}-restore --noflush` cannot remove the cluster's chains: {result.stderr.strip()}. "
                    f"Remove the KUBE-* and CNI-* chains listed by `{command}-save` manually."
                )


def remove_drop_rules() -> None:
    """Remove DROP rules for pod addresses. A killed test can leave them behind, and new pods reuse the addresses."""
    if shutil.which("iptables") is None:
        return
    for chain in ("FORWARD", "OUTPUT"):
        rules = subprocess.run(["iptables", "-S", chain], capture_output=True, text=True).stdout.splitlines()
        for rule in map(shlex.split, rules):
            is_drop = rule[2:3] in (["-s"], ["-d"]) and rule[-2:] == ["-j", "DROP"]
            if is_drop and IPv4Network(rule[3]).subnet_of(IPv4Network(POD_CIDR)):
                subprocess.run(["iptables", "--wait", "-D", *rule[1:]], capture_output=True)


def _ip(*arguments: str) -> str:
    result = subprocess.run(["ip", *arguments], capture_output=True, text=True)
    if result.returncode != 0:
        raise Failure(f"`ip {' '.join(arguments)}` failed: {result.stderr.strip()}. Run as root on a Linux host.")
    return result.stdout
