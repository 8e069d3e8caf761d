"""Discovers the pod's network interfaces, checks `network.interface` against them and measures their throughput."""

import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil

from ciuic.protocol.accelerators import parse_vendor
from ciuic_agent.ranks.launch import find_interface_name, get_pod_address
from ciuic_api.aio.listener import Limits, ThreadedListener
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.interfaces import AUTO, build_interface_variables, get_subnet, match_interfaces
from ciuic_api.wire.preflight import (
    MAX_INTERFACES,
    Interface,
    Preflight,
    PreflightProblem,
    Probe,
    ProbeTarget,
    make_warning,
)

UPDATE_ADVICE = "apply the job again with"
"""Network and memory settings are immutable, so correcting one means recreating the job."""
_VIRTUAL_KINDS = ("veth", "bridge", "tun", "vxlan", "netkit")
"""These devices report a link speed that says nothing about their throughput."""
_IFF_RUNNING = 0x40
_SCOPE_LINK = 253


def check_network(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Resolve `network.interface` in this pod. If it is not set, only report the MTU of the pod network."""
    pod_address = get_pod_address(environ)
    if config.interface is not None:
        return resolve_interfaces(config, environ, list_interfaces(pod_address))
    stats = psutil.net_if_stats().get(find_interface_name(pod_address) or "")
    if stats is None:
        return Preflight()
    return Preflight(facts={"MTU": str(stats.mtu)})


def list_interfaces(pod_address: str) -> list[Interface]:
    """Return the interfaces of this network namespace: the one with the pod's IP address, then the fastest links."""
    from pyroute2 import IPRoute

    with IPRoute() as netlink:
        links = list(netlink.get_links())
        addresses = [entry for entry in netlink.get_addr() if entry["scope"] != _SCOPE_LINK]
    addresses.sort(key=lambda entry: entry["family"] != socket.AF_INET)
    interfaces = []
    for link in links:
        prefix_lengths = {
            entry.get("local") or entry.get("address"): entry["prefixlen"]
            for entry in addresses
            if entry["index"] == link["index"]
        }
        host = pod_address if pod_address in prefix_lengths else next(iter(prefix_lengths), None)
        is_virtual = link.get(("linkinfo", "kind")) in _VIRTUAL_KINDS
        interfaces.append(
            Interface(
                name=link.get("ifname"),
                address=f"{host}/{prefix_lengths[host]}" if host else "",
                up=bool(link["flags"] & _IFF_RUNNING),
                mtu=link.get("mtu"),
                link_megabits_per_second=0 if is_virtual else _read_link_speed(link.get("ifname")),
                has_pod_ip=host == pod_address,
            )
        )
    return sorted(interfaces, key=lambda entry: (not entry.has_pod_ip, -entry.link_megabits_per_second, entry.name))


def has_lost_link(interfaces: Sequence[Interface]) -> bool:
    """Return whether an interface that was up has gone down or disappeared."""
    names = [entry.name for entry in interfaces if entry.up]
    if not names:
        return False
    stats = psutil.net_if_stats()
    return any(name not in stats or not stats[name].isup for name in names)


def resolve_interfaces(config: AgentConfig, environ: Mapping[str, str], available: Sequence[Interface]) -> Preflight:
    """Return the interfaces that `network.interface` allows, with their variables and any problems."""
    assert config.interface is not None
    if config.interface == AUTO:
        matched = [entry for entry in available if entry.address and (entry.name != "lo" or entry.has_pod_ip)]
    else:
        matched = match_interfaces(config.interface, available)
    usable = [entry for entry in matched if entry.up and entry.address][:MAX_INTERFACES]
    if not usable:
        return Preflight(findings=(_explain_unusable(config.interface, matched, available),))
    interface_env = parse_vendor(config.accelerator).interface_env
    findings = (*_find_overrides([name for name, _ in interface_env], environ), *_find_overlap(usable, available))
    if config.interface == AUTO:
        variables = build_interface_variables(interface_env, [usable[0].name], "no other interface was selected")
        return Preflight(findings=findings, variables=variables, interfaces=tuple(matched[:MAX_INTERFACES]))
    names = [entry.name for entry in usable]
    reason = f"network.interface is {config.interface}"
    return Preflight(
        findings=findings,
        variables=build_interface_variables(interface_env, names, reason),
        facts={"MTU": str(usable[0].mtu)},
        interfaces=tuple(usable),
    )


def _read_link_speed(name: str) -> int:
    try:
        return max(0, int(Path("/sys/class/net", name, "speed").read_text()))
    except (OSError, ValueError):
        return 0


def _join_names(interfaces: Sequence[Interface]) -> str:
    return ", ".join(entry.name for entry in interfaces[:MAX_INTERFACES]) or "none"


def _explain_unusable(pattern: str, matched: Sequence[Interface], available: Sequence[Interface]) -> PreflightProblem:
    advice = f"{UPDATE_ADVICE} another interface"
    if not matched:
        return PreflightProblem(
            code="InterfaceMissing",
            message=f"network.interface {pattern} does not exist in the pod",
            remedy=f"available interfaces: {_join_names(available)}; {advice}, or with"
            " podTemplate.spec.hostNetwork: true to use an interface of the node",
        )
    if any(entry.up for entry in matched):
        return PreflightProblem(
            code="InterfaceWithoutAddress",
            message=f"network.interface {pattern} has no IP address",
            remedy=f"assign an address, or {advice}",
        )
    return PreflightProblem(
        code="InterfaceDown",
        message=f"network.interface {pattern} is down",
        remedy=f"interfaces that are up: {_join_names([entry for entry in available if entry.up])}; {advice}",
    )


def _find_overrides(variables: Sequence[str], environ: Mapping[str, str]) -> Iterator[PreflightProblem]:
    if overrides := [f"{name}={environ[name]}" for name in variables if name in environ]:
        message = f"network.interface is overridden by {' and '.join(overrides)}"
        remedy = "unless this is intended, remove the variable from the pod template or the image"
        yield make_warning("InterfaceOverridden", message, remedy)


def _find_overlap(usable: Sequence[Interface], available: Sequence[Interface]) -> Iterator[PreflightProblem]:
    for subnet in (get_subnet(entry.address) for entry in usable):
        sharing = [entry for entry in available if entry.up and get_subnet(entry.address) == subnet]
        if len(sharing) > 1:
            message = f"interfaces {_join_names(sharing)} share the subnet {subnet}, so traffic may use the wrong one"
            remedy = "give each interface its own subnet, or configure source-based routing"
            yield make_warning("OverlappingSubnets", message, remedy)
            return


# --- Measures the TCP throughput between two agents. The client sends the server's boot ID and receives a short stream
# ---

TIMEOUT_SECONDS = 3.0
STREAM_SECONDS = 0.5
CHUNK_BYTES = 1024**2
PROBE_LIMITS = Limits(connections=16, connections_per_source=8)


def start_probe_server(boot: str) -> int:
    """Serve probes on all interfaces until the agent exits, and return the port."""
    return ThreadedListener(partial(_serve, boot.encode()), PROBE_LIMITS, PROBE_LIMITS.connections).start(0)


def _serve(boot: bytes, connection: socket.socket, trust: Callable[[], bool]) -> None:
    connection.settimeout(TIMEOUT_SECONDS)
    if connection.recv(len(boot)) == boot and trust():
        chunk = bytes(CHUNK_BYTES)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            connection.sendall(chunk)


def run_probe(target: ProbeTarget) -> Probe:
    """Measure the throughput from another agent. This blocks, and reports 0 if that agent is unreachable."""
    try:
        return Probe(target=target, megabits_per_second=_receive_stream(target))
    except OSError:
        return Probe(target=target, megabits_per_second=0.0)


def _receive_stream(target: ProbeTarget) -> float:
    with socket.socket(socket.AF_INET6 if ":" in target.host else socket.AF_INET) as connection:
        # Without this, the default route could carry the probe. Kernels before 5.7 require CAP_NET_RAW for it.
        with suppress(PermissionError):
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, target.interface.encode())
        connection.settimeout(TIMEOUT_SECONDS)
        connection.connect((target.host, target.port))
        connection.sendall(target.boot.encode())
        if connection.recv(1) != b"\0":
            return 0.0
        buffer = bytearray(CHUNK_BYTES)
        total_bytes = 1
        started_at = time.monotonic()
        while time.monotonic() - started_at < STREAM_SECONDS and (count := connection.recv_into(buffer)):
            total_bytes += count
        return total_bytes * 8 / 1e6 / (time.monotonic() - started_at)
