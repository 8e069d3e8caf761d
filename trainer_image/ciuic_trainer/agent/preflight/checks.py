"""Preflight checks of the pod's network interface and shared memory, run before each attempt."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path

from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.preflight import Finding, Preflight

SHM_WARNING_BYTES = 64 * 1024**2
INTERFACES_DIR = Path("/sys/class/net")

_RECREATE_ADVICE = "delete the job and apply it again with"
"""The settings that preflight checks are immutable, so correcting one means recreating the job."""


def check_basics(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Check that the configured network interface is up and that /dev/shm is large enough."""
    return Preflight(findings=tuple(filter(None, (_check_interface(config.interface, INTERFACES_DIR), _check_shm()))))


CHECKS: tuple[Callable[[AgentConfig, Mapping[str, str]], Preflight], ...] = (check_basics,)


def run_checks(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Run all checks and combine their results. `environ` is the container's environment."""
    results = [check(config, environ) for check in CHECKS]
    return Preflight(
        findings=tuple(finding for result in results for finding in result.findings),
        variables=tuple(variable for result in results for variable in result.variables),
        facts={name: value for result in results for name, value in result.facts.items()},
        interfaces=tuple(interface for result in results for interface in result.interfaces),
    )


def _check_interface(name: str | None, interfaces_dir: Path) -> Finding | None:
    if name is None:
        return None
    # On nodes with bonded interfaces, the directory also contains the regular file `bonding_masters`.
    available = (
        sorted(entry.name for entry in interfaces_dir.iterdir() if entry.is_dir()) if interfaces_dir.is_dir() else []
    )
    if name not in available:
        message = f"network.interface {name} does not exist in the pod"
        advice = (
            f"available interfaces: {', '.join(available) or 'none'}; {_RECREATE_ADVICE} another interface, or with"
            " podTemplate.spec.hostNetwork: true to use an interface of the node"
        )
        return Finding(code="InterfaceMissing", message=message, remedy=advice)
    up = [other for other in available if _is_up(interfaces_dir / other)]
    if name not in up:
        message = f"network.interface {name} is down"
        advice = f"interfaces that are up: {', '.join(up) or 'none'}; {_RECREATE_ADVICE} another interface"
        return Finding(code="InterfaceDown", message=message, remedy=advice)
    return None


def _is_up(interface: Path) -> bool:
    """Return whether a network interface is enabled and has a link. Some, such as `lo`, report an unknown link state."""
    enabled = int((interface / "flags").read_text(), 16) & 1
    return bool(enabled) and (interface / "operstate").read_text().strip() in ("up", "unknown")


def _check_shm() -> Finding | None:
    volume = os.statvfs("/dev/shm")
    size = volume.f_blocks * volume.f_frsize
    if size < SHM_WARNING_BYTES:
        message = f"/dev/shm has {size // 2**20} MiB, but collective operations need at least 64 MiB"
        advice = f"{_RECREATE_ADVICE} a larger memory.shm"
        return Finding(code="SharedMemory", message=message, remedy=advice)
    return None
