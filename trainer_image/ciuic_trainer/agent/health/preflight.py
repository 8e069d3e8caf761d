"""Preflight checks of the pod's network interface and shared memory, run before each attempt."""

import os
from pathlib import Path

from ciuic_api.wire.messages import Preflight, PreflightProblem

SHM_WARNING_BYTES = 64 * 1024**2
INTERFACES_DIR = Path("/sys/class/net")

_RECREATE_ADVICE = "delete the job and apply it again with"
"""The settings that preflight checks are immutable, so correcting one means recreating the job."""


def run_checks(interface: str | None, interfaces_dir: Path = INTERFACES_DIR) -> Preflight:
    """Check that the configured network interface is up and that /dev/shm is large enough."""
    problems = [
        problem for problem in (_check_interface(interface, interfaces_dir), _check_shm()) if problem is not None
    ]
    return Preflight(problems=tuple(problems))


def _check_interface(name: str | None, interfaces_dir: Path) -> PreflightProblem | None:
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
        return PreflightProblem(code="InterfaceMissing", message=message, advice=advice)
    up = [other for other in available if _is_up(interfaces_dir / other)]
    if name not in up:
        message = f"network.interface {name} is down"
        advice = f"interfaces that are up: {', '.join(up) or 'none'}; {_RECREATE_ADVICE} another interface"
        return PreflightProblem(code="InterfaceDown", message=message, advice=advice)
    return None


def _is_up(interface: Path) -> bool:
    """Return whether a network interface is enabled and has a link. Some, such as `lo`, report an unknown link state."""
    enabled = int((interface / "flags").read_text(), 16) & 1
    return bool(enabled) and (interface / "operstate").read_text().strip() in ("up", "unknown")


def _check_shm() -> PreflightProblem | None:
    volume = os.statvfs("/dev/shm")
    size = volume.f_blocks * volume.f_frsize
    if size < SHM_WARNING_BYTES:
        message = f"/dev/shm has {size // 2**20} MiB, but collective operations need at least 64 MiB"
        advice = f"{_RECREATE_ADVICE} a larger memory.shm"
        return PreflightProblem(code="SharedMemory", message=message, advice=advice)
    return None
