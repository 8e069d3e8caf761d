"""Pure matching of network interfaces, by name or by network."""

import functools
import ipaddress
from collections.abc import Iterable, Sequence

from .preflight import Interface, Variable

AUTO = "Auto"


def match_interfaces(pattern: str, interfaces: Sequence[Interface]) -> list[Interface]:
    """Return the interfaces that a value in the syntax of NCCL_SOCKET_IFNAME selects.

    Unlike in NCCL, a complete name selects only itself (`ib1`, but not `ib10`), and an exclusion never selects `lo`.
    """
    excludes = pattern.startswith("^")
    exact = pattern.removeprefix("^").startswith("=")
    by_name = {interface.name: interface for interface in interfaces}
    matched: dict[str, Interface] = {}
    for word in pattern.lstrip("^=").split(","):
        is_prefix = not exact and (excludes or word not in by_name)
        matched |= {
            name: entry for name, entry in by_name.items() if name == word or (is_prefix and name.startswith(word))
        }
    if excludes:
        return [entry for name, entry in by_name.items() if name not in matched and name != "lo"]
    return list(matched.values())


@functools.lru_cache(maxsize=32768)
def get_subnet(address: str) -> str:
    """Return the subnet of an address with a prefix length, or an empty string if the address is invalid."""
    try:
        return str(ipaddress.ip_interface(address).network)
    except ValueError:
        return ""


def find_counterpart(reference: Interface, interfaces: Sequence[Interface]) -> Interface | None:
    """Return the interface that is most likely on the same network as `reference`, which belongs to another pod.

    Names can differ between nodes, and subnets differ in routed networks, so either one is enough.
    """
    if reference.has_pod_ip:
        return next((entry for entry in interfaces if entry.has_pod_ip), None)

    def compare(entry: Interface) -> tuple[bool, bool]:
        return get_subnet(entry.address) == get_subnet(reference.address), entry.name == reference.name

    return max((entry for entry in interfaces if any(compare(entry))), key=compare, default=None)


def build_interface_variables(
    interface_env: Iterable[tuple[str, str]], names: Sequence[str], reason: str
) -> tuple[Variable, ...]:
    """Return the variables that bind collectives to interfaces.

    Libraries without NCCL's `=` syntax get only the first name. Gloo fails unless all ranks list equally many.
    """
    return tuple(
        Variable(name=variable, value=prefix + ",".join(names) if prefix else names[0], reason=reason)
        for variable, prefix in interface_env
    )
