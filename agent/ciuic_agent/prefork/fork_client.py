"""The agent's client for the fork server.

Forking ranks from a process that has already imported torch, DeepSpeed and transformers saves seconds on each restart.
It is only an optimization: whenever forking is not possible, ranks are started by exec.
"""

import asyncio
import enum
import logging
import os
import signal
import socket
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ciuic.prefork.fork_server import MAX_MESSAGE_BYTES, ForkReply, ForkRequest
from ciuic.prefork.script_imports import Preload, find_preload
from ciuic_agent.prefork.interpreter import is_python

logger = logging.getLogger(__name__)

IMPORT_TIMEOUT_SECONDS = 300.0
"""The fork server is killed if its imports take longer. Ranks then start by exec, where the watchdog detects a hang."""
RESPONSE_TIMEOUT_SECONDS = 5.0
SINGLE_THREAD_ENV = dict.fromkeys(
    ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS"), "1"
)
"""Keeps the built-in trainer's imports from starting threads. A custom script's imports see the real values."""
SERVER_CODE = (
    "import sys; sys.version_info >= (3, 9) or sys.exit('the fork server needs Python 3.9 or later');"
    " getattr(sys.flags, 'safe_path', False) or sys.path.pop(0);"
    " from ciuic.prefork.fork_server import main; main(sys.argv[1:])"
)
"""Unlike `python -m`, this keeps the working directory off `sys.path`, as it is for a script."""


class State(enum.StrEnum):
    IMPORTING = "importing"
    READY = "ready"
    ENDED = "ended"


class CannotForkError(Exception):
    """The rank cannot be forked and must be started by exec. The message gives the reason."""


@dataclass(frozen=True)
class Program:
    """The module or script that a Python command runs, with its arguments."""

    module: str
    script: str
    arguments: tuple[str, ...]


def parse_command(command: Sequence[str], path: str) -> Program | None:
    """Parse a command that runs a module or script with Python. Returns None for any other command."""
    if not is_python(command[0], path):
        return None
    rest = list(command[1:])
    while rest and rest[0] == "-u":
        rest.pop(0)
    if len(rest) > 1 and rest[0] == "-m":
        return Program(rest[1], "", tuple(rest[2:]))
    if rest and not rest[0].startswith("-") and os.path.isfile(rest[0]):  # noqa: PTH113 - Path may raise PermissionError
        return Program("", rest[0], tuple(rest[1:]))
    return None


def plan_preload(command: Sequence[str], environ: Mapping[str, str]) -> Preload:
    """Return what a fork server may import for a custom command. Without any names, ranks are started by exec."""
    target = parse_command(command, environ.get("PATH", os.defpath))
    if target is None or not target.script:
        return Preload((), "the command does not run a script file with a Python binary")
    return find_preload(Path(target.script), environ)


def _parse_thread_count(environ: Mapping[str, str]) -> int:
    threads = environ.get("OMP_NUM_THREADS", "1").split(",")[0]
    return max(1, int(threads)) if threads.isdecimal() else 1


class ForkServer:
    """A handle to one fork server process, which starts importing immediately and cannot be restarted."""

    def __init__(self, python: str, modules: Sequence[str], environ: Mapping[str, str], now: float) -> None:
        """Start the server with `python`, the interpreter of the ranks. Raises OSError if it cannot be executed."""
        agent_socket, server_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with server_socket:
            command = [python, "-c", SERVER_CODE, str(server_socket.fileno())]
            process = subprocess.Popen(
                [*command, *modules],
                env=environ,
                stdin=subprocess.DEVNULL,
                pass_fds=(server_socket.fileno(),),
                start_new_session=True,
            )
        process.returncode = 0  # the agent reaps all children centrally
        self.pid: int | None = process.pid
        self._modules = tuple(modules)
        self._environ = dict(environ)
        self.was_ready = False
        self._import_error = ""
        self.state = State.IMPORTING
        self._channel: socket.socket | None = agent_socket
        self._deadline = now + IMPORT_TIMEOUT_SECONDS
        self._event_loop: asyncio.AbstractEventLoop | None = None

    def watch(self, loop: asyncio.AbstractEventLoop, on_change: Callable[[], None]) -> None:
        """Call `on_change` on the event loop when the fork server becomes ready or exits."""

        def read() -> None:
            self._read()
            on_change()

        if self._event_loop is None and self._channel is not None:
            self._event_loop = loop
            loop.add_reader(self._channel, read)

    def unwatch(self) -> None:
        """Hand the fork server over to a worker thread, whose replies the event loop must not consume."""
        if self._event_loop is not None and self._channel is not None:
            self._event_loop.remove_reader(self._channel)
        self._event_loop = None

    def is_importing(self, now: float) -> bool:
        """Return whether the fork server is still importing modules. It is killed if the import timeout has expired."""
        if self.state is State.IMPORTING and now > self._deadline:
            self._shut_down(f"its imports took longer than {IMPORT_TIMEOUT_SECONDS:.0f} s")
        return self.state is State.IMPORTING

    def _read(self) -> None:
        """Check without blocking whether the fork server has become ready or has exited."""
        if self._channel is None:
            return
        try:
            message = self._channel.recv(MAX_MESSAGE_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except OSError as error:
            self._shut_down(str(error))
            return
        if not message:
            self._shut_down("its process exited")
        elif reason := msgspec.json.decode(message, type=ForkReply).error:
            self._import_error = reason
            self._shut_down(reason)
        else:
            self.state, self.was_ready = State.READY, True

    def fork(
        self, name: str, command: Sequence[str], environ: Mapping[str, str], output_fd: int, listener_fd: int | None
    ) -> int:
        """Fork a rank as a child of the agent and return its PID. Raises CannotForkError if exec must be used instead.

        `output_fd` becomes the rank's stdout and stderr. `listener_fd` is the rendezvous socket for rank 0.
        """
        target = parse_command(command, environ.get("PATH", os.defpath))
        if target is None:
            raise CannotForkError(f"{command[0]} does not run a module or script with Python")
        if self.state is not State.READY or self._channel is None:
            raise CannotForkError(self._import_error or f"the fork server is not ready (state: {self.state})")
        if target.script and find_preload(Path(target.script), environ).names != self._modules:
            self._shut_down("the script's imports have changed")
            raise CannotForkError("the script's imports have changed")
        request = ForkRequest(
            name=name,
            module=target.module,
            script=target.script,
            arguments=target.arguments,
            command=tuple(command),
            environ_changes={key: environ.get(key) for key, _ in environ.items() ^ self._environ.items()},
            threads=None if target.script else _parse_thread_count(environ),
        )
        permit_reader, permit_writer = os.pipe()
        try:
            self._channel.settimeout(RESPONSE_TIMEOUT_SECONDS)
            descriptors = [output_fd, permit_reader] if listener_fd is None else [output_fd, permit_reader, listener_fd]
            socket.send_fds(self._channel, [msgspec.json.encode(request)], descriptors)
            data = self._channel.recv(MAX_MESSAGE_BYTES)
            if data:
                reply = msgspec.json.decode(data, type=ForkReply)
                if reply.error:
                    raise CannotForkError(reply.error)
                os.write(permit_writer, b".")
                return reply.pid
            self._shut_down("its process exited")
        except OSError as error:  # includes timeouts
            self._shut_down(f"no response: {error}")
        finally:
            os.close(permit_reader)
            os.close(permit_writer)
        raise CannotForkError("the fork server did not respond")

    def mark_reaped(self) -> None:
        """Record that the fork server has been reaped. Its PID may be reused and must not be signaled again."""
        if self.state is State.IMPORTING:
            self._read()  # It may have sent the reason for its exit.
        if self.state is not State.ENDED:
            self._shut_down("its process exited")
        self.pid = None

    def _shut_down(self, reason: str) -> None:
        """Kill the fork server and close its socket, so that a delayed fork cannot create a duplicate rank."""
        logger.warning("stopped using the fork server (%s); ranks are started by exec", reason)
        self.state = State.ENDED
        if self.pid is not None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        if self._channel is not None:
            if self._event_loop is not None:
                self._event_loop.remove_reader(self._channel)
            self._channel.close()
            self._channel = None
