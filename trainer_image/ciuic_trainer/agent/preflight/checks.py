"""The checks that each pod runs on its own. A check returns findings, variables for the ranks and facts to compare."""

import os
from collections.abc import Callable, Mapping

from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.preflight import Finding, Preflight
from ciuic_trainer.agent.rdma.check import check_rdma

from .network import RECREATE_ADVICE, check_network
from .software import check_software

MIN_SHM_BYTES = 64 * 1024**2


def check_shared_memory(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Check that /dev/shm is large enough for collective operations."""
    volume = os.statvfs("/dev/shm")
    size = volume.f_blocks * volume.f_frsize
    if size >= MIN_SHM_BYTES:
        return Preflight()
    message = f"/dev/shm has {size // 2**20} MiB, but collective operations need at least 64 MiB"
    return Preflight(
        findings=(Finding(code="SharedMemory", message=message, remedy=f"{RECREATE_ADVICE} a larger memory.shm"),)
    )


CHECKS: tuple[Callable[[AgentConfig, Mapping[str, str]], Preflight], ...] = (
    check_network,
    check_rdma,
    check_shared_memory,
    check_software,
)


def run_checks(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Run all checks and combine their results. `environ` is the container's environment."""
    results = [check(config, environ) for check in CHECKS]
    return Preflight(
        findings=tuple(finding for result in results for finding in result.findings),
        variables=tuple(variable for result in results for variable in result.variables),
        facts={name: value for result in results for name, value in result.facts.items()},
        interfaces=tuple(interface for result in results for interface in result.interfaces),
    )
