"""The parent of a guest agent.

It does what the end of a pod would do. When the agent exits or the runner's socket closes, it kills the job's processes
and deletes the directories. It is a separate process, so that this also happens if the agent hangs or is killed.

It forks the agent when it gets an `Assignment`. So it can import the agent while the runner still checks the job.
"""

import gc
import importlib
import json
import os
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from ciuic.system import procfs, ptrace
from ciuic_agent import command_state
from ciuic_agent.prctl import become_subreaper, die_with_parent
from ciuic_api.wire import agent_config

ISOLATED_PYTHON = (sys.executable, "-EPs" if sys.flags.no_user_site else "-EP")
"""This ignores PYTHONPATH and the working directory. Unlike -I, it finds what `pip install --user` has installed."""
KILL_TIMEOUT_SECONDS = 60.0
MAX_DESCRIPTORS = 4


class Assignment(NamedTuple):
    environ: dict[str, str]
    directories: list[str]
    """The agent's private directories. The first is its scratch directory."""


class Reaper:
    """The runner's end of a reaper process, which inherits the descriptors of the runner's caller."""

    def __init__(self, *, imports_agent: bool = False) -> None:
        self._socket, theirs = socket.socketpair()
        with theirs:
            self.process = subprocess.Popen(
                [*ISOLATED_PYTHON, "-m", __name__, *(["ciuic_agent.main_loop"] if imports_agent else [])],
                env={**os.environ, "CIUIC_TERMINATION_PATH": os.devnull},
                stdin=theirs.fileno(),
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                close_fds=False,
                process_group=0,  # The command needs this session's terminal, but the agent must not get its signals.
            )

    def start_agent(self, assignment: Assignment, lock_fd: int, streams: Sequence[int]) -> None:
        """The reaper holds `lock_fd` until it exits. `streams` are those of the configuration's `Attachment`."""
        with suppress(ConnectionError):  # The runner finds the exit of the process.
            socket.send_fds(self._socket, [b"\0"], [lock_fd, *streams])
            self._socket.sendall(f"{json.dumps(assignment)}\n".encode())

    def signal_agent(self, number: int) -> None:
        with suppress(OSError):
            self._socket.send(bytes([number]))

    def close(self) -> None:
        """Make the process kill the job and exit. This does not wait."""
        self._socket.close()


def clean_up(list_processes: Callable[[], list[int]], directories: Iterable[Path]) -> None:
    """Kill processes until none is listed anymore, and then delete the directories."""
    deadline = time.monotonic() + KILL_TIMEOUT_SECONDS
    while (pids := list_processes()) and time.monotonic() < deadline:
        for pid in pids:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.02)
    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)


def _run_agent(environ: dict[str, str], streams: list[int]) -> None:
    die_with_parent()
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    config = agent_config.decode(environ[agent_config.ENV])
    if config.attachment is not None:  # The descriptors have other numbers in this process.
        config = replace(config, attachment=replace(config.attachment, streams=tuple(streams)))
    os.environ.clear()
    os.environ.update(environ | {agent_config.ENV: agent_config.encode(config), ptrace.TRACER_ENV: str(os.getppid())})
    runpy.run_module("ciuic_agent", run_name="__main__")


def main() -> int:
    become_subreaper()
    command_state.survive_forwarded_signals()
    gc.disable()  # The agent turns it on after its imports.
    for module in sys.argv[1:]:
        importlib.import_module(module)
    runner = socket.socket(fileno=0)
    _, descriptors, _, _ = socket.recv_fds(runner, 1, MAX_DESCRIPTORS)
    if not descriptors:
        return 0
    _lock_fd, *streams = descriptors
    requests = runner.makefile("rb")
    assignment = Assignment(*json.loads(requests.readline()))
    agent = os.fork()
    if agent == 0:
        _run_agent(assignment.environ, streams)
        return 1

    def follow_runner() -> None:
        while request := requests.read(1):  # Each byte is a signal.
            os.kill(agent, request[0])
        os.kill(agent, signal.SIGKILL)

    threading.Thread(target=follow_runner, daemon=True).start()
    os.waitid(os.P_PID, agent, os.WEXITED | os.WNOWAIT)  # Its PID must stay taken while the thread may signal it.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # PID 1 of a rented container often reaps no zombies.
    directories = list(map(Path, assignment.directories))
    state = command_state.read_state(directories[0])
    clean_up(lambda: command_state.select_processes_to_kill(procfs.list_descendants(os.getpid()), state), directories)
    code = os.waitstatus_to_exitcode(os.waitpid(agent, 0)[1])
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    os._exit(main())
