"""Inject a fault into a rank of this pod: `python -m ciuic_agent.chaos FAULT RANK`."""

import os
import sys
from collections.abc import Mapping, Sequence

from ciuic.ipc import fault_injection
from ciuic.protocol.chaos import Chaos
from ciuic_agent.ranks.cleanup import find_latest_attempt
from ciuic_api.wire import agent_config


def main(arguments: Sequence[str], environ: Mapping[str, str]) -> str:
    """Inject the fault and return a description of the affected process. Exits with an error message on failure."""
    fault = Chaos(arguments[0])
    rank = int(arguments[1])
    config = agent_config.decode(environ[agent_config.ENV])
    if not config.chaos:
        sys.exit("fault injection is disabled in this pod, which was created without the chart value chaos.allowed")
    if fault is Chaos.DISK and config.shm_limit is not agent_config.ShmLimit.FIELD:
        sys.exit("the fault disk fills /dev/shm, which could take the node's memory; set memory.shm in the job first")
    attempt_dir = find_latest_attempt(environ)
    try:
        if attempt_dir is None:
            raise fault_injection.InjectionError("no attempt has been started in this pod")
        pid = fault_injection.inject_fault(fault_injection.get_pid_file(attempt_dir, rank), fault)
    except fault_injection.InjectionError as error:
        sys.exit(f"cannot inject a fault into rank {rank}: {error}")
    return f"process {pid}"


if __name__ == "__main__":
    print(main(sys.argv[1:], os.environ))
