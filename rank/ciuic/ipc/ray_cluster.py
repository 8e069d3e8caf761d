"""The section of a record with which a process of a Ray cluster registers with its pod's agent, and its other files.

These processes are not ranks: several roles may use the same RANK, and actors come and go. Each one therefore has a
progress file of its own.
"""

from __future__ import annotations

import enum
from functools import lru_cache
from pathlib import Path

from ciuic.protocol.lazy_dataclasses import dataclass

MEMBER_ENV = "CIUIC_IN_RAY"
"""This variable is set in every process that belongs to the job's Ray cluster and is therefore not a rank."""
NODE = "node"
COMMAND = "command"
"""The value tells whether a Ray node has started the process, or whether it is part of a command whose result
counts."""
JOB_SUPERVISOR = "JobSupervisor"
"""This actor runs the command of `ray job submit`."""
MAX_NAME_CHARACTERS = 64


class RayRole(str, enum.Enum):
    DRIVER = "driver"
    """The process has called `ray.init`."""
    ACTOR = "actor"
    CHILD = "child"
    """An actor or a task has started the process, such as the engine of an inference server."""
    WORKER = "worker"
    """The process waits for tasks or runs them."""
    NONE = "none"


@dataclass(frozen=True)
class RayProcess:
    role: RayRole = RayRole.NONE
    name: str = ""
    """The class of an actor."""
    group: str = ""
    """Identifies the default process group. It is empty if the process has joined none."""
    rank: int = 0
    """The rank in that group."""


@lru_cache  # The agent looks for it several times per second.
def get_directory(attempt_dir: Path) -> Path:
    """Return the directory of the progress files. It exists once the job's Ray cluster has a node in this pod."""
    return attempt_dir / "ray-processes"


def get_progress_file(attempt_dir: Path, pid: int) -> Path:
    return get_directory(attempt_dir) / f"{pid}.progress"


def get_collectives_file(attempt_dir: Path, pid: int) -> Path:
    return get_directory(attempt_dir) / f"{pid}.collectives"


def list_pids(attempt_dir: Path) -> list[int]:
    names = (path.stem for path in get_directory(attempt_dir).glob("*.progress"))
    return [int(name) for name in names if name.isdecimal() and 0 < int(name) < 2**31]


def remove_files(attempt_dir: Path, pid: int) -> None:
    for path in get_directory(attempt_dir).glob(f"{pid}.*"):
        path.unlink(missing_ok=True)
