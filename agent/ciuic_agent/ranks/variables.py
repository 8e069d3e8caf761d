"""The variables that launchers read, and the expansion of `$(NAME)` in a custom command."""

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from ciuic.ipc import fault_injection, flight_recorder, launchers, rank_env
from ciuic.ipc.launchers import Topology

RANK_VARIABLES = frozenset(
    {
        *("RANK", "LOCAL_RANK", "WORLD_SIZE", "GROUP_RANK", "ROLE_RANK", "ROLE_WORLD_SIZE", "ROLE_NAME"),
        *(f"TORCHELASTIC_{name}" for name in ("RUN_ID", "RESTART_COUNT", "MAX_RESTARTS", "USE_AGENT_STORE")),
        *(rank_env.PROGRESS_FILE, rank_env.MEMORY_TIER_DIR, flight_recorder.ENV, fault_injection.ENV),
    }
)
"""A command that runs once per pod does not get these variables, or a front end would join the process group itself."""

_REFERENCE = re.compile(r"\$\$|\$\(([^)]*)\)")


def expand_command(command: Sequence[str], environ: Mapping[str, str]) -> tuple[str, ...]:
    """Replace `$(NAME)` as Kubernetes does: `$$` becomes `$`, and a reference to an unset variable is left unchanged."""

    def replace(match: re.Match[str]) -> str:
        return "$" if match[1] is None else environ.get(match[1], match[0])

    return tuple(_REFERENCE.sub(replace, word) for word in command)


def prepare_launcher_variables(topology: Topology, pod_address: str, attempt_dir: Path) -> dict[str, str]:
    """Write DeepSpeed's hostfile and return the variables that describe the job to a launcher."""
    # Without SSH, DeepSpeed only counts the hosts and never resolves their names.
    hosts = [f"node-{slot}" for slot in range(topology.nodes)] if topology.nodes > 1 else ["localhost"]
    hostfile = launchers.get_hostfile(attempt_dir)
    hostfile.write_text("".join(f"{host} slots={topology.ranks_per_node}\n" for host in hosts))
    standard = {
        "NNODES": str(topology.nodes),
        "NPROC_PER_NODE": str(topology.ranks_per_node),
        "NODE_RANK": str(topology.node_rank),
        "MASTER_ADDR": topology.master_addr,
        "MASTER_PORT": str(topology.master_port),
    }
    return {
        **standard,
        **{f"PET_{name}": value for name, value in standard.items()},
        "PET_LOCAL_ADDR": pod_address,  # The default is the host name, which other pods cannot resolve.
        "CIUIC_HOSTFILE": str(hostfile),
        launchers.TOPOLOGY: json.dumps(topology),
    }
