"""Preflight checks of the pod's network interface and shared memory, run before each attempt."""

import os
from pathlib import Path

from ciuic_api.wire.messages import Preflight, PreflightProblem

SHM_WARNING_BYTES = 64 * 1024**2
NETWORK = Path("/sys/class/net")

_AGAIN = "delete the job and apply it again with"
"""The settings that preflight checks are immutable, so correcting one means recreating the job."""


def check(interface: str | None, network: Path = NETWORK) -> Preflight:
    """Check that the configured network interface is up and that /dev/shm is large enough."""
    problems = [problem for problem in (_interface_problem(interface, network), _shm_problem()) if problem is not None]
    return Preflight(problems=tuple(problems))


def _interface_problem(name: str | None, network: Path) -> PreflightProblem | None:
    if name is None:
        return None
    # On nodes with bonded interfaces, the directory also contains the regular file `bonding_masters`.
    there = sorted(entry.name for entry in network.iterdir() if entry.is_dir()) if network.is_dir() else []
    if name not in there:
        message = f"network.interface {name} does not exist in the pod"
        advice = (
            f"available interfaces: {', '.join(there) or 'none'}; {_AGAIN} another interface, or with"
            " podTemplate.spec.hostNetwork: true to use an interface of the node"
        )
        return PreflightProblem(code="InterfaceMissing", message=message, advice=advice)
    up = [other for other in there if _is_up(network / other)]
    if name not in up:
        message = f"network.interface {name} is down"
        advice = f"interfaces that are up: {', '.join(up) or 'none'}; {_AGAIN} another interface"
        return PreflightProblem(code="InterfaceDown", message=message, advice=advice)
    return None


def _is_up(interface: Path) -> bool:
    """Return whether a network interface is enabled and has a link. Some, such as `lo`, report an unknown link state."""
    switched_on = int((interface / "flags").read_text(), 16) & 1
    return bool(switched_on) and (interface / "operstate").read_text().strip() in ("up", "unknown")


def _shm_problem() -> PreflightProblem | None:
    volume = os.statvfs("/dev/shm")
    size = volume.f_blocks * volume.f_frsize
    if size < SHM_WARNING_BYTES:
        message = f"/dev/shm has {size // 2**20} MiB, but collective operations need at least 64 MiB"
        advice = f"{_AGAIN} a larger memory.shm"
        return PreflightProblem(code="SharedMemory", message=message, advice=advice)
    return None
