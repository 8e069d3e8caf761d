"""Shares the state of a local command with the runner and the reaper, and finds the processes that belong to it.

The state is a file in the scratch directory, so the reaper can read it after the agent was killed.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ciuic.ipc import processes
from ciuic.ipc.files import read_json, write_json
from ciuic.system import procfs

FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
"""The runner passes these on to the command. The agent and the reaper survive them."""
_FILE = "command.json"
_RANK_VARIABLES = (b"LOCAL_RANK=", b"CIUIC_SCRATCH_PATH=")
"""A launcher gives its ranks the first one. The agent gives the second to all children but an attached command."""


@dataclass(frozen=True)
class CommandState:
    attempt: int = 0
    """The attempt that was started last, or 0 before the first one."""
    attempt_dir: str = ""
    session: int = 0
    pids: tuple[int, ...] = ()
    """The running processes that the agent has started or, once those have ended, the workers that remain."""
    exit_code: int | None = None
    """The command's own code, once it has ended. A negative value is the number of a signal."""
    has_ended_by_itself: bool = False
    """If so, the processes that it has left keep running, unless it is restarted."""


def read_state(scratch_dir: Path) -> CommandState:
    return read_json(scratch_dir / _FILE, CommandState) or CommandState()


def write_state(scratch_dir: Path, state: CommandState) -> None:
    """Raises OSError if the file cannot be written."""
    write_json(scratch_dir / _FILE, state)


def get_output_copy(scratch_dir: Path) -> Path:
    """Return the named pipe through which the runner gives the agent a copy of an attached command's output."""
    return scratch_dir / "output"


def select_processes_to_kill(pids: list[int], state: CommandState) -> list[int]:
    """Return those of the agent's descendants that must end with an attempt.

    A daemon that the command has detached, such as a tmux server, is spared. It may serve the user in other ways too.
    """
    if not state.attempt_dir:
        return pids
    if state.has_ended_by_itself:
        return []
    workers = {record.pid for record in processes.read_workers(Path(state.attempt_dir)).values()}
    sessions = {state.session, *workers}  # A launcher makes each worker the leader of a session.
    attached = set()
    for pid in pids:
        with suppress(ProcessLookupError):
            if pid in workers or os.getsid(pid) in sessions or _has_rank_variables(pid):
                attached.add(pid)
    return [pid for pid in pids if pid in attached or not attached.isdisjoint(procfs.list_ancestors(pid))]


def _has_rank_variables(pid: int) -> bool:
    return any(entry.startswith(_RANK_VARIABLES) for entry in procfs.read_file(pid, "environ").split(b"\0"))


def signal_command(pids: Iterable[int], number: int) -> None:
    """Send a signal to a command's first processes, and to the children of each one that will die of it.

    The training below a shell script would otherwise go on alone. Parents come first, so that no shell runs its next
    line. A reader such as `tee` is left to end with its input, because the training may still print.
    """
    running = procfs.scan_processes()
    targets = list(pids)
    for pid in targets:
        if not procfs.survives_signal(pid, number):
            targets += [
                child for child, stat in running.items() if stat.parent == pid and not _reads_own_pipe(child, pid)
            ]
    for pid in targets:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _reads_own_pipe(pid: int, parent: int) -> bool:
    source = procfs.read_link(pid, "fd/0") or ""
    is_filter = not procfs.read_executable_name(pid).startswith("python")
    return is_filter and source.startswith("pipe:") and source != procfs.read_link(parent, "fd/0")


def survive_forwarded_signals() -> None:
    """Unlike an ignored signal, a handler is not inherited by the command."""
    for number in FORWARDED_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
