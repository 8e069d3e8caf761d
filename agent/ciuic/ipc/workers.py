"""Files in an attempt's directory with which a custom command's training processes register with the agent.

A worker is the Python process that does the work of one rank. It can be any descendant of the command, for example below a
shell and a launcher. There is also a record of each Python program whose exit may matter, which the agent removes when that
program has ended. Any process in the pod can write these files, so readers ignore invalid content.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from .checkpoint_directory import write_json

ATTEMPT_DIR = "CIUIC_ATTEMPT_DIR"
"""This variable names the attempt's directory. The startup hook does nothing without it."""
SITE_DIR = Path(__file__).parent.parent / "hook" / "site"
"""With this directory on PYTHONPATH, Python runs the startup hook."""
MAX_FILE_BYTES = 1 << 20
_LAUNCHER_FILE, _ENVIRONS_FILE = "launcher.json", "rank-environs.json"


class Stage(enum.IntEnum):
    """The evidence that a process is a worker. A process at a later stage replaces one at an earlier stage."""

    STARTED = 1
    """The process was started with LOCAL_RANK set."""
    JOINED = 2
    """The process has initialized the default process group."""
    TRAINING = 3


@dataclass(frozen=True)
class Worker:
    """The registration of one worker. Its texts are not redacted."""

    pid: int
    local_rank: int
    rank: int
    world_size: int
    """The size of the process group, or WORLD_SIZE before there is a group, or 0 if neither is known."""
    stage: Stage = Stage.STARTED
    ended_at: float | None = None
    """The monotonic time at which the main thread ended, or None if it is running or was killed."""
    exception: str = ""
    """The type and message of the main thread's uncaught exception."""
    traceback: str = ""
    blocking_threads: tuple[str, ...] = ()
    """The names of the non-daemon threads that were alive when the main thread ended."""


class Role(enum.IntEnum):
    """The part that a Python process plays in the command, which decides whether its failure fails the job."""

    TOOL = 1
    """The process runs `python -c` or pip, or it belongs to a service that the command has left in the background."""
    PROGRAM = 2
    """A script or module that is not known to be a worker, such as a download, or a worker during its imports."""
    WORKER = 3
    """The process has joined the job's process group or has trained, or its `multiprocessing` children have trained."""
    LAUNCHER = 4


@dataclass(frozen=True)
class Program:
    """The record of one Python process. Its traceback is not redacted."""

    pid: int
    local_rank: int
    role: Role
    started_at: float
    is_background: bool = False
    traceback: str = ""


def write_program(directory: Path, program: Program) -> None:
    write_json(directory / f"program-{program.pid}.json", asdict(program))


def read_program(directory: Path, pid: int) -> Program | None:
    fields = read_json(directory / f"program-{pid}.json")
    try:
        return Program(
            pid=pid,
            local_rank=int(fields["local_rank"]),
            role=Role(fields["role"]),
            started_at=float(fields["started_at"]),
            is_background=bool(fields["is_background"]),
            traceback=clean_text(fields["traceback"]),
        )
    except (KeyError, TypeError, ValueError, OverflowError):
        return None


def list_program_pids(directory: Path) -> list[int]:
    numbers = (path.stem.partition("-")[2] for path in directory.glob("program-*.json"))
    return [int(number) for number in numbers if number.isdecimal()]


def remove_program(directory: Path, pid: int) -> None:
    for path in (directory / f"program-{pid}.json", get_exit_code_file(directory, pid)):
        with suppress(OSError):
            path.unlink()


def get_exit_code_file(directory: Path, pid: int) -> Path:
    """Return the file whose last byte is the code with which a program has exited."""
    return directory / f"program-{pid}.code"


def read_exit_code(directory: Path, pid: int) -> int | None:
    """Return the exit code that a program has recorded, or None if it is still running or was killed."""
    codes = read_file(get_exit_code_file(directory, pid))
    return codes[-1] if codes else None


def write_worker(directory: Path, worker: Worker) -> None:
    write_json(_get_worker_file(directory, worker), asdict(worker))


def remove_worker(directory: Path, worker: Worker) -> None:
    _get_worker_file(directory, worker).unlink(missing_ok=True)


def read_workers(directory: Path) -> dict[int, Worker]:
    """Return the latest worker of each local rank, including workers that have exited."""
    parsed = (_parse_worker(read_json(path)) for path in sorted(directory.glob("worker-*.json")))
    return {worker.local_rank: worker for worker in parsed if worker is not None}


def write_launcher(directory: Path, name: str) -> None:
    write_json(directory / _LAUNCHER_FILE, name)


def read_launcher(directory: Path) -> str | None:
    """Return the name of the launcher that the command has started, or None if it has started none."""
    name = read_json(directory / _LAUNCHER_FILE)
    return clean_text(name)[:64] if isinstance(name, str) else None


def get_megatron_marker(directory: Path) -> Path:
    """Return the file that exists once a worker has entered Megatron's training loop, whose exit codes have a meaning."""
    return directory / "megatron"


def write_rank_environs(directory: Path, environs: Sequence[Mapping[str, str]]) -> None:
    """Publish the CIUIC_ variables of each local rank, because a launcher gives all workers the same ones."""
    selected = [{name: value for name, value in environ.items() if name.startswith("CIUIC_")} for environ in environs]
    write_json(directory / _ENVIRONS_FILE, selected)


def read_rank_environs(directory: Path) -> list[dict[str, str]]:
    return read_json(directory / _ENVIRONS_FILE) or []


def _get_worker_file(directory: Path, worker: Worker) -> Path:
    return directory / f"worker-{worker.local_rank:05d}.json"


def _parse_worker(fields: Any) -> Worker | None:
    try:
        worker = Worker(
            pid=int(fields["pid"]),
            local_rank=int(fields["local_rank"]),
            rank=int(fields["rank"]),
            world_size=int(fields["world_size"]),
            stage=Stage(fields["stage"]),
            ended_at=None if fields["ended_at"] is None else float(fields["ended_at"]),
            exception=clean_text(fields["exception"]),
            traceback=clean_text(fields["traceback"]),
            blocking_threads=tuple(map(clean_text, fields["blocking_threads"])),
        )
    except (KeyError, TypeError, ValueError, OverflowError):
        return None
    numbers = (worker.pid, worker.local_rank, worker.rank, worker.world_size, worker.ended_at or 0)
    return worker if worker.pid > 0 and all(0 <= number < 2**31 for number in numbers) else None


def clean_text(value: object) -> str:
    """Replace lone surrogates, which cannot be encoded in a report."""
    return str(value).encode(errors="replace").decode()


def read_file(path: Path, max_bytes: int = MAX_FILE_BYTES) -> bytes:
    try:
        if not path.is_file():  # Opening a named pipe would block.
            return b""
        with path.open("rb") as file:
            return file.read(max_bytes)
    except OSError:
        return b""


def read_json(path: Path) -> Any:
    """Return the content of a file that any process may have written, or None if it is missing or invalid."""
    try:
        return json.loads(read_file(path))
    except (ValueError, RecursionError):
        return None
