"""What is checked in the pod before an attempt may run: the interface, shared memory. Used by `readiness`."""

import os
from pathlib import Path

from ciuic_api.wire.messages import Preflight, PreflightProblem

SHM_WARNING_BYTES = 64 * 1024**2
NETWORK = Path("/sys/class/net")

_AGAIN = "delete the job and apply it again with another"
"""What is checked here is fixed for the life of a job."""


def check(interface: str | None, network: Path = NETWORK) -> Preflight:
    problems = [problem for problem in (_interface_problem(interface, network), _shm_problem()) if problem is not None]
    return Preflight(problems=tuple(problems))


def _interface_problem(name: str | None, network: Path) -> PreflightProblem | None:
    if name is None:
        return None
    # Where the node bonds interfaces, there is a file among them.
    there = sorted(entry.name for entry in network.iterdir() if entry.is_dir()) if network.is_dir() else []
    if name not in there:
        message = f"network.interface {name} does not exist in the pod"
        advice = (
            f"there are {', '.join(there) or 'none'}; {_AGAIN}, or for one"
            " of the node with podTemplate.spec.hostNetwork: true"
        )
        return PreflightProblem(code="InterfaceMissing", message=message, advice=advice)
    up = [other for other in there if _is_up(network / other)]
    if name not in up:
        message = f"network.interface {name} is down"
        advice = f"up are {', '.join(up) or 'none'}; {_AGAIN}"
        return PreflightProblem(code="InterfaceDown", message=message, advice=advice)
    return None


def _is_up(interface: Path) -> bool:
    """Switched on, and with a link; some, as `lo`, do not know whether they have one."""
    switched_on = int((interface / "flags").read_text(), 16) & 1
    return bool(switched_on) and (interface / "operstate").read_text().strip() in ("up", "unknown")


def _shm_problem() -> PreflightProblem | None:
    volume = os.statvfs("/dev/shm")
    size = volume.f_blocks * volume.f_frsize
    if size < SHM_WARNING_BYTES:
        message = f"/dev/shm has {size // 2**20} MiB, collectives need at least 64"
        advice = f"raise memory.shm: {_AGAIN}"
        return PreflightProblem(code="SharedMemory", message=message, advice=advice)
    return None
