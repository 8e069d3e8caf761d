"""The files and messages with which the agent and the parents at their fork points work together.

See docs/design/scripts.md. A parent listens on a socket in the pod's parent directory, which outlives the attempts. To
get a worker, the agent connects, sends a `Request` and wakes the parent with a signal. The new worker replies with its
PID, and names its parent in its record.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path

from ciuic.protocol.lazy_dataclasses import dataclass
from ciuic.protocol.variables import RESUME_ENV, RESUME_STEP_ENV

from . import fault_injection, flight_recorder, processes, rank_env

STANDBY_ENV = "CIUIC_STANDBY_DIR"
"""If the built-in trainer finds a parent directory in this variable, it becomes the parent of all ranks of the pod."""
STANDBY = "standby"
"""The name of that parent's files. Any other parent's files are named after its local rank."""
PROCESS_NAME = "fork-parent"
WAKE_SIGNAL = signal.SIGIO
MAX_MESSAGE_BYTES = 1 << 20
RENDEZVOUS_VARIABLES = ("MASTER_ADDR", "MASTER_PORT")
ATTEMPT_VARIABLES = frozenset(
    {
        rank_env.ATTEMPT,
        rank_env.RANK_ENV,
        rank_env.PROGRESS_FILE,
        RESUME_ENV,
        RESUME_STEP_ENV,
        flight_recorder.ENV,
        fault_injection.ENV,
        *RENDEZVOUS_VARIABLES,
        "TORCHELASTIC_RESTART_COUNT",
    }
)
"""The variables that change between attempts, so that a parent must not read them.

The attempt's directory is not among them, because its first path stays a link to the current one.
"""
POSITION_VARIABLES = frozenset(
    {"RANK", "GROUP_RANK", "ROLE_RANK", "NODE_RANK", "PET_NODE_RANK", "CROSS_RANK", rank_env.RUN_ID}
)
"""A parent in a spare pod must not read these either, because they have placeholder values."""


@dataclass(frozen=True)
class ForkPlan:
    """The instruction for the workers of a cold start. Without it, none of them forks."""

    directory: str
    """The pod's parent directory."""
    agent_pid: int
    command: tuple[str, ...] = ()
    volatile_paths: tuple[str, ...] = ()
    """The files and directories that change between attempts, such as the checkpoint directory."""
    is_spare: bool = False


@dataclass(frozen=True)
class Request:
    """Asks a parent for a new worker. It may come with the descriptors of an output pipe and of a rendezvous socket."""

    attempt_dir: str
    variables: Mapping[str, Sequence[str | None]]
    """The old and the new value of each variable that has changed since the command started. None means unset."""
    old_resume_args: Sequence[str] = ()
    resume_args: Sequence[str] = ()
    is_first: bool = False
    """Whether the parent has had no worker yet."""


def describe_file(path: str) -> str:
    """Return a text that changes whenever the file does."""
    try:
        status = os.stat(path)  # noqa: PTH116 - this runs for thousands of modules
    except (OSError, ValueError):
        return "missing"
    return f"{status.st_ino} {status.st_size} {status.st_mtime_ns}"


def get_socket(directory: Path, name: object) -> Path:
    return directory / f"{name}.sock"


def get_inputs_file(directory: Path, name: object) -> Path:
    """Return the file that maps each module and script which a parent has run to its description."""
    return directory / f"{name}.inputs"


def get_imports_file(directory: Path, name: object) -> Path:
    """Return the file in which the first worker of a parent names the modules that it has imported after the fork."""
    return directory / f"{name}.imports"


def has_trained(attempt_dir: Path, pid: int) -> bool:
    """Return whether a process is a worker that has begun to train. Only then does its parent outlive its failure."""
    workers = processes.read_workers(attempt_dir).values()
    return any(record.pid == pid and record.worker.evidence is processes.Evidence.TRAINING for record in workers)
