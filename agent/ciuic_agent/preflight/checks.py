"""The checks that each pod runs on its own. A check returns findings, variables for the ranks and facts to compare."""

import os
from collections.abc import Callable, Mapping

from ciuic_agent.rdma.check import check_rdma
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.preflight import Finding, Preflight

from .network import UPDATE_ADVICE, check_network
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
        findings=(Finding(code="SharedMemory", message=message, remedy=f"{UPDATE_ADVICE} a larger memory.shm"),)
    )


CHECKS: tuple[Callable[[AgentConfig, Mapping[str, str]], Preflight], ...] = (
    check_network,
    check_rdma,
    check_shared_memory,
    check_software,
)


def describe_failed_check(error: Exception) -> Preflight:
    """Return the result of a check that raised an exception."""
    message = f"a preflight check could not run: {error!r}"
    remedy = "set preflight.mode: Warn to start without it"
    return Preflight(findings=(Finding(code="CheckFailed", message=message, remedy=remedy),))


def run_checks(config: AgentConfig, environ: Mapping[str, str]) -> Preflight:
    """Run all checks and combine their results. `environ` is the container's environment."""
    results = []
    for check in CHECKS:
        try:
            results.append(check(config, environ))
        except Exception as error:  # noqa: BLE001 - In mode Warn, ranks need the variables from the other checks.
            results.append(describe_failed_check(error))
    return Preflight(
        findings=tuple(finding for result in results for finding in result.findings),
        variables=tuple(variable for result in results for variable in result.variables),
        facts={name: value for result in results for name, value in result.facts.items()},
        interfaces=tuple(interface for result in results for interface in result.interfaces),
    )
