"""Files in an attempt's directory with which the processes of a Ray cluster register with their pod's agent.

They are not ranks: several roles may use the same RANK, and actors come and go. Each process therefore has a record and a
progress file of its own. Any process in the pod can write these files, so readers ignore invalid content.
"""

from __future__ import annotations

import enum
from dataclasses import asdict, dataclass
from pathlib import Path

from .checkpoint_directory import write_json
from .workers import clean_text, read_json

MEMBER_ENV = "CIUIC_IN_RAY"
"""This variable is set in every process that belongs to the job's Ray cluster and is therefore not a rank."""
NODE, COMMAND = "node", "command"
"""The value tells whether a Ray node has started the process, or whether it is part of a command whose result counts."""
JOB_SUPERVISOR = "JobSupervisor"
"""This actor runs the command of `ray job submit`."""
MAX_NAME_CHARACTERS = 64


class Role(str, enum.Enum):
    DRIVER = "driver"
    """The process has called `ray.init`."""
    ACTOR = "actor"
    CHILD = "child"
    """An actor or a task has started the process, such as the engine of an inference server."""
    WORKER = "worker"
    """The process waits for tasks or runs them."""


@dataclass(frozen=True)
class RayProcess:
    """The registration of one process. Its texts are not redacted."""

    pid: int
    role: Role
    name: str = ""
    """The class of an actor."""
    group: str = ""
    """Identifies the default process group. It is empty if the process has joined none."""
    rank: int = 0
    """The rank in that group."""
    has_ended: bool = False
    """Whether the process has begun to exit by itself."""


def get_directory(attempt_dir: Path) -> Path:
    """Return the directory of the records. It exists once the job's Ray cluster has a node in this pod."""
    return attempt_dir / "ray-processes"


def get_detached_marker(attempt_dir: Path) -> Path:
    """Return the file that exists once the command has submitted a driver without waiting for it."""
    return get_directory(attempt_dir) / "detached"


def get_record_file(attempt_dir: Path, pid: int) -> Path:
    return get_directory(attempt_dir) / f"{pid}.json"


def get_progress_file(attempt_dir: Path, pid: int) -> Path:
    return get_directory(attempt_dir) / f"{pid}.progress"


def get_collectives_file(attempt_dir: Path, pid: int) -> Path:
    return get_directory(attempt_dir) / f"{pid}.collectives"


def write_process(attempt_dir: Path, process: RayProcess) -> None:
    write_json(get_record_file(attempt_dir, process.pid), asdict(process))


def list_pids(attempt_dir: Path) -> list[int]:
    names = (path.stem for path in get_directory(attempt_dir).glob("*.json"))
    return [int(name) for name in names if name.isdecimal() and 0 < int(name) < 2**31]


def read_process(attempt_dir: Path, pid: int) -> RayProcess | None:
    """Return the registration of a process, or None if it is missing or invalid."""
    fields = read_json(get_record_file(attempt_dir, pid))
    try:
        return RayProcess(
            pid=pid,
            role=Role(fields["role"]),
            name=clean_text(fields["name"])[:MAX_NAME_CHARACTERS],
            group=clean_text(fields["group"])[:MAX_NAME_CHARACTERS],
            rank=int(fields["rank"]) % 2**31,
            has_ended=bool(fields["has_ended"]),
        )
    except (KeyError, TypeError, ValueError, OverflowError, RecursionError):
        return None


def remove_process(attempt_dir: Path, pid: int) -> None:
    for path in get_directory(attempt_dir).glob(f"{pid}.*"):
        path.unlink(missing_ok=True)
