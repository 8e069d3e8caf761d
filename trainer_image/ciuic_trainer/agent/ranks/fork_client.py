"""The agent's side of the fork server: start it, know how it is, have a rank forked. Used by `launch` and
`local_ranks`.

A process that has imported torch, DeepSpeed and transformers once saves each later rank those seconds. It is never
needed: what it can not do, or is not there to do, is done by exec.
"""

import asyncio
import enum
import logging
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from .fork_server import MAX_MESSAGE_BYTES, Fork, Forked
from .script_imports import Preload, find_preload

logger = logging.getLogger(__name__)

IMPORT_SECONDS = 300.0
"""What takes longer has got stuck, and is given up: ranks that are started by exec get stuck under the watchdog's eyes."""
ANSWER_SECONDS = 5.0
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS"), "1")
"""Keeps the built-in trainer's imports from starting threads. A custom script's imports see the real values."""
TRAINER_MODULES = ("ciuic_trainer.train.warm_imports",)
SERVER_CODE = (
    "import sys; sys.flags.safe_path or sys.path.pop(0);"
    " from ciuic_trainer.agent.ranks.fork_server import main; main(sys.argv[1:])"
)
"""Unlike `python -m`, this keeps the working directory off `sys.path`, as it is for a script."""


class State(enum.StrEnum):
    IMPORTING = "importing"
    READY = "ready"
    ENDED = "ended"


class CannotFork(Exception):
    """Says why; the rank is to be started by exec."""


@dataclass(frozen=True)
class Program:
    """What a Python runs: a module or a script."""

    module: str
    script: str
    arguments: tuple[str, ...]


def program(command: Sequence[str], path: str) -> Program | None:
    """Of a command that this very Python would run; None for any other."""
    found = shutil.which(command[0], path=path)
    ours = Path(sys.executable)
    if found is None or Path(found).parent.absolute() != ours.parent.absolute() or not ours.samefile(found):
        return None
    rest = list(command[1:])
    while rest and rest[0] == "-u":
        rest.pop(0)
    if len(rest) > 1 and rest[0] == "-m":
        return Program(rest[1], "", tuple(rest[2:]))
    if rest and not rest[0].startswith("-") and os.path.isfile(rest[0]):  # noqa: PTH113 - which raises where it may not look
        return Program("", rest[0], tuple(rest[1:]))
    return None


def plan_preload(command: Sequence[str], environ: Mapping[str, str]) -> Preload:
    """Return what a fork server may import for a custom command. Without any names, ranks are started by exec."""
    target = program(command, environ.get("PATH", os.defpath))
    if target is None or not target.script:
        return Preload((), "the command does not run a script file with the image's Python")
    return find_preload(Path(target.script), environ)


def _parse_thread_count(environ: Mapping[str, str]) -> int:
    threads = environ.get("OMP_NUM_THREADS", "1").split(",")[0]
    return max(1, int(threads)) if threads.isdecimal() else 1


class ForkServer:
    """One process, which imports from the start on. An ended one is not started again: make another."""

    def __init__(self, modules: Sequence[str], environ: Mapping[str, str], now: float) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-c", SERVER_CODE, str(theirs.fileno())]
            process = subprocess.Popen(
                [*command, *modules],
                env=environ,
                stdin=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
                start_new_session=True,
            )
        process.returncode = 0  # reaped where all children are
        self.pid: int | None = process.pid
        self._modules = tuple(modules)
        self._environ = dict(environ)
        self.was_ready = False
        self.state = State.IMPORTING
        self._channel: socket.socket | None = ours
        self._deadline = now + IMPORT_SECONDS
        self._watching: asyncio.AbstractEventLoop | None = None

    def watch(self, loop: asyncio.AbstractEventLoop, told: Callable[[], None]) -> None:
        """`told` is called there when it has said something, or has ended."""

        def read() -> None:
            self._read()
            told()

        if self._watching is None and self._channel is not None:
            self._watching = loop
            loop.add_reader(self._channel, read)

    def is_importing(self, now: float) -> bool:
        """Ranks wait for it: they would import the same."""
        if self.state is State.IMPORTING and now > self._deadline:
            self._end(f"its imports take longer than {IMPORT_SECONDS:.0f} s")
        return self.state is State.IMPORTING

    def _read(self) -> None:
        """What it says unasked: that it is ready; or that it has ended."""
        if self._channel is None:
            return
        try:
            message = self._channel.recv(MAX_MESSAGE_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return
        except OSError as error:
            self._end(str(error))
            return
        if message:
            self.state, self.was_ready = State.READY, True
        else:
            self._end("its process ended")

    def fork(
        self, name: str, command: Sequence[str], environ: Mapping[str, str], output: int, listener: int | None
    ) -> int:
        """The process id of a rank, a child of the agent. `output` is the descriptor for what it writes."""
        target = program(command, environ.get("PATH", os.defpath))
        if target is None:
            raise CannotFork(f"{command[0]} runs another program than this Python")
        if self.state is not State.READY or self._channel is None:
            raise CannotFork(f"the fork server is {self.state}")
        if target.script and find_preload(Path(target.script), environ).names != self._modules:
            self._end("the script's imports have changed")
            raise CannotFork("the script's imports have changed")
        fork = Fork(
            name=name,
            module=target.module,
            script=target.script,
            arguments=target.arguments,
            command=tuple(command),
            environ_changes={key: environ.get(key) for key, _ in environ.items() ^ self._environ.items()},
            threads=None if target.script else _parse_thread_count(environ),
        )
        leave, leave_giver = os.pipe()
        try:
            self._channel.settimeout(ANSWER_SECONDS)
            given = [output, leave] if listener is None else [output, leave, listener]
            socket.send_fds(self._channel, [msgspec.json.encode(fork)], given)
            answer = self._channel.recv(MAX_MESSAGE_BYTES)
            if answer:
                forked = msgspec.json.decode(answer, type=Forked)
                if forked.refused:
                    raise CannotFork(forked.refused)
                os.write(leave_giver, b".")
                return forked.pid
            self._end("its process ended")
        except OSError as error:  # a timeout is one
            self._end(f"no answer: {error}")
        finally:
            os.close(leave)
            os.close(leave_giver)
        raise CannotFork("the fork server did not answer")

    def reaped(self) -> None:
        """Its process is gone, and its number may be another's."""
        if self.state is not State.ENDED:
            self._end("its process ended")
        self.pid = None

    def _end(self, why: str) -> None:
        """Whatever it is doing, nobody asks it any more: a late fork would be a second rank."""
        logger.warning("the fork server is given up (%s): ranks are started by exec", why)
        self.state = State.ENDED
        if self.pid is not None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        if self._channel is not None:
            if self._watching is not None:
                self._watching.remove_reader(self._channel)
            self._channel.close()
            self._channel = None
