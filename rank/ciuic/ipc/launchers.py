"""The variables and files that the agent shares with a launcher, such as torchrun, and with its workers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from . import processes
from .attempt_directory import Fact

TOPOLOGY = "CIUIC_TOPOLOGY"
"""This variable holds a `Topology` as a JSON list. Shell scripts often overwrite the standard ones, such as NNODES."""
OUTPUT_INODE = "CIUIC_OUTPUT_INODE"
"""This variable identifies the pipe from which the agent reads the output of a command that runs once per pod."""
ATTACHED = "CIUIC_ATTACHED"
"""This variable is set if a local command runs as its user has typed it. The hook then changes no launch."""
WARM_UP_ENV = "CIUIC_WARM_UP"
"""With this variable, a custom command runs before its attempt. No worker may pass its fork point without a
`fork_points.Request`."""
MPI_LAUNCHER = "mpirun"
_MPI_VARIABLES = (("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"), ("PMI_RANK", "PMI_SIZE"))
"""The rank and the world size, as Open MPI and MPICH name them."""


class Topology(NamedTuple):
    """The size of the job, this pod's position in it and its rendezvous address."""

    nodes: int
    ranks_per_node: int
    node_rank: int
    master_addr: str
    master_port: int

    @property
    def world_size(self) -> int:
        return self.nodes * self.ranks_per_node


def translate_mpi_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the standard rank variables of a process that MPI has started. All ranks of its world are in one pod."""
    for rank, size in _MPI_VARIABLES:
        if environ.get(rank, "").isdecimal() and environ.get(size, "").isdecimal():
            return {"RANK": environ[rank], "LOCAL_RANK": environ[rank], "WORLD_SIZE": environ[size]}
    return {}


def get_hostfile(attempt_dir: Path) -> Path:
    return attempt_dir / "hostfile"


def get_output_pipe(attempt_dir: Path, local_rank: int) -> Path:
    """Return the named pipe that keeps a worker's output apart from that of the other workers."""
    return attempt_dir / f"output-{local_rank}"


def list_command_files(attempt_dir: Path, pids: Iterable[int]) -> list[Path]:
    """Return the files that belong to a command and its running processes, and therefore outlive an attempt with
    them."""
    shared = {Fact.LAUNCHER.value, Fact.WORLD_SIZE.value, Fact.SEVERAL_LAUNCHERS.value}
    paths = [path for path in attempt_dir.iterdir() if path.name in shared or path.name.startswith("output-")]
    for pid in pids:
        paths += processes.list_files(attempt_dir, pid)
    return paths
