"""The record that each Python process of a custom command keeps about itself, and the requests that it makes through
it.

A record is one JSON file in the attempt's directory, and only its own process writes it. It has a section for each part
of the startup hook. To report something new, add a field with a default, and pass it to `publish`; see `files.py` for
the types. The agent deletes the record of a process that has ended, unless it still matters.

A process that must wait for the agent calls `ask`, which puts a numbered `Request` into its record and wakes the agent.
The agent answers with a `Reply` instruction. A request stays open until the reply has its number, so the agent needs no
memory of what it has answered.
"""

from __future__ import annotations

import enum
import os
import re
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from ciuic.protocol.lazy_dataclasses import dataclass, field, replace
from ciuic.protocol.records import AdapterState, AdapterUse, Divergence, ShellEffect, merge_adapter_uses

from .attempt_directory import read_instruction, write_instruction
from .checkpoint_directory import Observations
from .files import list_names, read_json, write_json
from .ray_cluster import RayProcess
from .save_requests import SaverState

MAX_RECORDS = 2048
REPLY_POLL_SECONDS = 0.01
_RECORD_NAME = re.compile(r"process-(\d+)\.json")


class ProcessRole(enum.IntEnum):
    """The part that a Python process plays in the command, which decides whether its failure fails the job."""

    NONE = 0
    """Another process is responsible for this one, such as the program that has started it."""
    TOOL = 1
    """The process runs `python -c` or pip, or it belongs to a service that the command has left in the background."""
    PROGRAM = 2
    """A script or module that is not known to be a worker, such as a download, or a worker during its imports."""
    WORKER = 3
    """The process has joined the job's process group or has trained, or its `multiprocessing` children have trained."""
    LAUNCHER = 4


@dataclass(frozen=True)
class Program:
    """The facts that decide what the exit of a process means."""

    role: ProcessRole = ProcessRole.NONE
    local_rank: int = 0
    started_at: float = 0.0
    is_background: bool = False
    shell_effect: ShellEffect = ShellEffect.PASSES_ON


class Evidence(enum.IntEnum):
    """The evidence that a process is a worker. A process with stronger evidence replaces one with weaker evidence."""

    NONE = 0
    STARTED = 1
    """The process was started with LOCAL_RANK set."""
    JOINED = 2
    """The process has initialized the default process group."""
    TRAINING = 3


@dataclass(frozen=True)
class Worker:
    """A registration for one rank.

    The latest one holds, and one with `Evidence.NONE` leaves the rank without a worker.
    """

    evidence: Evidence = Evidence.NONE
    local_rank: int = 0
    rank: int = 0
    world_size: int = 0
    """The size of the process group, or WORLD_SIZE before there is a group, or 0 if neither is known."""
    registered_at: float = 0.0


@dataclass(frozen=True)
class ForkPoint:
    """The result of reaching a fork point."""

    parent_pid: int = 0
    """The process that stays there, or 0 if there is an obstacle."""
    obstacle: str = ""
    """Completes the sentence "Rank 0 has no fork point because"."""
    arguments: tuple[str, ...] = ()


@dataclass(frozen=True)
class Request:
    """Asks the agent to act on the record's checkpoint observations, or else to fetch `ranges` or to check `copy`."""

    number: int = 0
    is_waiting: bool = False
    ranges: dict[str, tuple[tuple[int, int], ...]] = field(default_factory=dict)
    """The offsets and lengths that are needed of files that are only in the store, by absolute path."""
    copy: str = ""
    """One of the `Copies` that the process is about to load."""


@dataclass(frozen=True)
class Reply:
    number: int
    """The number of the request."""
    error: str = ""
    files: dict[str, str] = field(default_factory=dict)
    """For each path in `Request.ranges`, a local file that has these ranges at the same offsets."""
    is_outdated: bool = False
    """Whether the original of `Request.copy` has changed, so that the agent is about to remove the copy."""


@dataclass(frozen=True)
class FatalError:
    """The uncaught exception of a main thread. All fields are empty if there was none."""

    error_type: str = ""
    message: str = ""
    """The class and the message, as a traceback prints them."""
    root: str = ""
    """The same for the first exception of the chain, if that is another one."""
    traceback: str = ""


@dataclass(frozen=True)
class ProcessRecord:
    """Everything that one process has published in the current attempt.

    Times are monotonic, and texts are not redacted.
    """

    pid: int = 0
    program: Program = field(default_factory=Program)
    worker: Worker = field(default_factory=Worker)
    trains_for: int = 0
    """The PID of the program that has started this worker as a child process. Only it knows whether the work has
    failed."""
    is_tolerated: bool = False
    """Whether a shell or a program above the process handles its failure, as with `|| echo skipped`."""
    group_timeout_seconds: float = 0.0
    """The longest process group timeout that the script has raised above its framework's default, or 0."""
    gpus: tuple[str, ...] = ()
    """The GPUs on which the worker trains, as entries of CUDA_VISIBLE_DEVICES. It is empty until they are known."""
    fork_point: ForkPoint | None = None
    ray: RayProcess = field(default_factory=RayProcess)
    adapters: tuple[AdapterUse, ...] = ()
    checkpoints: Observations = field(default_factory=Observations)
    saver: SaverState = field(default_factory=SaverState)
    divergence: Divergence | None = None
    request: Request = field(default_factory=Request)
    is_in_debugger: bool = False
    has_ended: bool = False
    """Whether the main thread has ended by itself. Other threads may keep the process alive."""
    error: FatalError = field(default_factory=FatalError)

    @property
    def awaits_acknowledgment(self) -> bool:
        """Whether the process writes nothing until the agent has acted on `checkpoints`."""
        return self.request.is_waiting and not self.request.ranges and not self.request.copy


# --- Reading ---


def list_pids(directory: Path) -> list[int]:
    """Return the processes that have a record. If there are too many, those with the highest PIDs are kept."""
    pids = (int(match[1]) for match in map(_RECORD_NAME.fullmatch, list_names(directory)) if match)
    return sorted(pid for pid in pids if 0 < pid < 2**31)[-MAX_RECORDS:]


def read_record(directory: Path, pid: int) -> ProcessRecord:
    """Return the record of a process. It is empty if the process has none, or an invalid one."""
    record = read_json(_get_record_file(directory, pid), ProcessRecord)
    if record is None or record.pid != pid:
        return ProcessRecord(pid)
    return record


def read_records(directory: Path) -> list[ProcessRecord]:
    return [read_record(directory, pid) for pid in list_pids(directory)]


def select_rank_holders(records: Iterable[ProcessRecord]) -> dict[int, ProcessRecord]:
    """Return the record with the latest registration for each local rank."""
    holders = {}
    for record in sorted(records, key=lambda record: record.worker.registered_at):
        if record.worker.registered_at:
            holders[record.worker.local_rank] = record
    return holders


def read_workers(directory: Path) -> dict[int, ProcessRecord]:
    """Return the latest worker of each local rank, including workers that have exited."""
    holders = select_rank_holders(read_records(directory))
    return {local_rank: record for local_rank, record in holders.items() if record.worker.evidence}


def read_used_gpus(directory: Path) -> list[str]:
    """Return the GPUs that the workers have reported, in the order of their ranks."""
    # The ranks of the built-in trainer do not register, because the agent starts them itself.
    workers = read_workers(directory) or {
        record.worker.local_rank: record for record in read_records(directory) if record.gpus
    }
    return list(dict.fromkeys(gpu for rank in sorted(workers) for gpu in workers[rank].gpus))


def read_adapters(directory: Path) -> tuple[AdapterUse, ...]:
    """Return the pod's adapters.

    Only a worker can show that one is unknown, since a tool may run in another environment.
    """
    uses: list[AdapterUse] = []
    for record in read_records(directory):
        uses += [use for use in record.adapters if record.worker.evidence or use.state is not AdapterState.UNKNOWN]
    return merge_adapter_uses(uses)


def list_files(directory: Path, pid: int) -> list[Path]:
    """Return the record of a process and the other files that belong to it."""
    return list(directory.glob(f"process-{pid}.*"))


def remove_record(directory: Path, pid: int) -> None:
    for path in list_files(directory, pid):
        with suppress(OSError):
            path.unlink()


@lru_cache(MAX_RECORDS)  # The agent polls each record many times per second.
def _get_record_file(directory: Path, pid: int) -> Path:
    return directory / f"process-{pid}.json"


# --- The process's side ---


def _create_locks() -> None:
    global _record_lock, _request_lock
    _record_lock = threading.RLock()
    _request_lock = threading.RLock()


_record_lock: threading.RLock
_request_lock: threading.RLock
_create_locks()
os.register_at_fork(after_in_child=_create_locks)  # Another thread may hold them during the fork.


def publish(directory: Path, **sections: Any) -> None:
    """Replace fields of this process's record. Any thread may call this. Raises OSError if it cannot be written."""
    with _record_lock:
        record = replace(read_record(directory, os.getpid()), **sections)
        write_json(_get_record_file(directory, record.pid), record)


def ask(directory: Path, timeout_seconds: float, **details: Any) -> Reply | None:
    """Make a `Request` with these fields and wait for its reply, or return None after the timeout.

    Threads take turns.
    """
    with _request_lock:
        number = read_record(directory, os.getpid()).request.number + 1
        deadline = time.monotonic() + timeout_seconds
        publish(directory, request=Request(number, is_waiting=True, **details))
        try:
            _notify_agent(directory)
            while True:
                reply = _find_reply(directory, os.getpid(), number)
                if reply is not None or time.monotonic() >= deadline:
                    return reply
                time.sleep(REPLY_POLL_SECONDS)
        finally:
            publish(directory, request=Request(number))


def _notify_agent(directory: Path) -> None:
    from . import messages  # Its imports would slow down the start of every Python process.

    with suppress(OSError), closing(messages.Sender(directory.parent / messages.SOCKET_NAME)) as sender:
        sender.send(messages.RequestMade())


def _find_reply(directory: Path, pid: int, number: int) -> Reply | None:
    reply = read_instruction(directory, Reply, pid)
    if reply is None or reply.number < number:
        return None
    return reply


# --- The agent's side ---


def select_waiting(directory: Path, records: Sequence[ProcessRecord]) -> list[ProcessRecord]:
    """Return the records whose request has yet to be answered."""
    waiting = (record for record in records if record.request.is_waiting)
    return [record for record in waiting if _find_reply(directory, record.pid, record.request.number) is None]


def answer(directory: Path, record: ProcessRecord, **results: Any) -> None:
    """Answer the request in a record with a `Reply` that has these fields."""
    write_instruction(directory, Reply(record.request.number, **results), record.pid)
