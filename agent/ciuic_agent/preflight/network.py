"""Discovers the pod's network interfaces and checks `network.interface` against them."""

import socket
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import psutil

from ciuic.protocol.accelerators import parse_vendor
from ciuic_agent.ranks.launch import find_interface_name, get_pod_address
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.interfaces import AUTO, build_interface_variables, get_subnet, match_interfaces
from ciuic_api.wire.preflight import Finding, Interface, Preflight, Severity

MAX_INTERFACES = 16
UPDATE_ADVICE = "apply the job again with"
"""Network and memory settings are immutable, so correcting one means recreating the job."""
_VIRTUAL_KINDS = ("veth", "bridge", "tun", "vxlan", "netkit")
"""These devices report a link speed that says nothing about their throughput."""
_IFF_RUNNING, _SCOPE_LINK = 0x40, 253


def check_network(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Resolve `network.interface` in this pod. If it is not set, only report the MTU of the pod network."""
    pod_address = get_pod_address(environ)
    if config.interface is not None:
        return resolve_interfaces(config, environ, list_interfaces(pod_address))
    stats = psutil.net_if_stats().get(find_interface_name(pod_address) or "")
    return Preflight(facts={"MTU": str(stats.mtu)} if stats else {})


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
    stats = psutil.net_if_stats() if names else {}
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
    names, reason = [entry.name for entry in usable], f"network.interface is {config.interface}"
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


def _explain_unusable(pattern: str, matched: Sequence[Interface], available: Sequence[Interface]) -> Finding:
    advice = f"{UPDATE_ADVICE} another interface"
    if not matched:
        return Finding(
            code="InterfaceMissing",
            message=f"network.interface {pattern} does not exist in the pod",
            remedy=f"available interfaces: {_join_names(available)}; {advice}, or with"
            " podTemplate.spec.hostNetwork: true to use an interface of the node",
        )
    if any(entry.up for entry in matched):
        return Finding(
            code="InterfaceWithoutAddress",
            message=f"network.interface {pattern} has no IP address",
            remedy=f"assign an address, or {advice}",
        )
    return Finding(
        code="InterfaceDown",
        message=f"network.interface {pattern} is down",
        remedy=f"interfaces that are up: {_join_names([entry for entry in available if entry.up])}; {advice}",
    )


def _find_overrides(variables: Sequence[str], environ: Mapping[str, str]) -> Iterator[Finding]:
    if overrides := [f"{name}={environ[name]}" for name in variables if name in environ]:
        yield Finding(
            code="InterfaceOverridden",
            message=f"network.interface is overridden by {' and '.join(overrides)}",
            remedy="unless this is intended, remove the variable from the pod template or the image",
            severity=Severity.WARNING,
        )


def _find_overlap(usable: Sequence[Interface], available: Sequence[Interface]) -> Iterator[Finding]:
    for subnet in (get_subnet(entry.address) for entry in usable):
        sharing = [entry for entry in available if entry.up and get_subnet(entry.address) == subnet]
        if len(sharing) > 1:
            yield Finding(
                code="OverlappingSubnets",
                message=f"interfaces {_join_names(sharing)} share the subnet {subnet}, so traffic may use the wrong one",
                remedy="give each interface its own subnet, or configure source-based routing",
                severity=Severity.WARNING,
            )
            return
