"""The agent's side of the fork server: start it, know how it is, have a rank forked. Used by `launch` and
`local_ranks`.

A process that has imported torch, DeepSpeed and transformers once saves each later rank those seconds. It is never
needed: what it can not do, or is not there to do, is done by exec.
"""

import ast
import asyncio
import enum
import logging
import math
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ciuic_trainer.shared.deepspeed_modules import IMPORTED_ON_FIRST_USE

from .fork_server import MAX_MESSAGE_BYTES, Fork, Forked

logger = logging.getLogger(__name__)

IMPORT_SECONDS = 300.0
"""What takes longer has got stuck, and is given up: ranks that are started by exec get stuck under the watchdog's eyes."""
ANSWER_SECONDS = 5.0
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS"), "1")
"""Of these libraries some start their threads when they are imported, and a process with threads can not be forked."""
TRAINER_MODULES = ("ciuic_trainer.train.preload",)
HEAVY_MODULES = ("torch", "deepspeed", "transformers", "accelerate", "numpy")
"""Of what a researcher's script imports, these are worth it, and known to start no thread and open no device."""
READ_BY_IMPORTS = ("os.environ", "environ", "sys.path")
SETTERS = ("setdefault", "update", "insert")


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


def heavy_imports(text: str) -> tuple[str, ...]:
    """What a script imports of heavy packages, wherever in it: `transformers.LlamaConfig`, whose module transformers loads when
    it is asked for. None for what is no Python, as its rank will say, nor for one that sets before them what they read when they
    are imported.
    """
    try:
        tree = ast.parse(text)
    except (SyntaxError, ValueError):
        return ()
    heavy = [(node.lineno, name) for node, name in _imported(tree) if name.partition(".")[0] in HEAVY_MODULES]
    has_set = (node.lineno for node in ast.walk(tree) if isinstance(node, ast.expr) and _sets_what_imports_read(node))
    if min(has_set, default=math.inf) < max((line for line, _ in heavy), default=0):
        return ()
    names = [name for _, name in heavy]
    if any(name.partition(".")[0] == "deepspeed" for name in names):
        names += IMPORTED_ON_FIRST_USE
    return tuple(dict.fromkeys(names))


def _imported(tree: ast.Module) -> Iterator[tuple[ast.stmt, str]]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((node, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level == 0 and node.module:
            yield from ((node, f"{node.module}.{alias.name}".removesuffix(".*")) for alias in node.names)


def _sets_what_imports_read(node: ast.expr) -> bool:
    """`os.environ["HF_HOME"] = ...`, `sys.path.insert(0, ...)` and the like."""
    if isinstance(node, ast.Call):
        place, _, called = _dotted(node.func).rpartition(".")
        return called == "load_dotenv" or (called in SETTERS and place in READ_BY_IMPORTS)
    place = _dotted(node.value if isinstance(node, ast.Subscript) else node)
    return isinstance(getattr(node, "ctx", None), ast.Store) and place in READ_BY_IMPORTS


def _dotted(node: ast.expr) -> str:
    """`os.environ.update`; empty for what is no such name. `ast.unparse` fails on some f-strings, and on long sums."""
    if isinstance(node, ast.Attribute):
        return f"{_dotted(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def modules_for(command: Sequence[str], path: str) -> tuple[str, ...]:
    """What the fork server imports for a job's command; empty: no fork server is worth it."""
    if not command:
        return TRAINER_MODULES
    target = program(command, path)
    if target is None or not target.script:
        return ()
    try:
        return heavy_imports(Path(target.script).read_text(errors="replace"))
    except OSError:
        return ()


class ForkServer:
    """One process, which imports from the start on. An ended one is not started again: make another."""

    def __init__(self, modules: Sequence[str], environ: Mapping[str, str], now: float) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-m", "ciuic_trainer.agent.fork_server", str(theirs.fileno())]
            process = subprocess.Popen(
                [*command, *modules],
                env={**environ, **ONE_THREAD},
                stdin=subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
                start_new_session=True,
            )
        process.returncode = 0  # reaped where all children are
        self.pid: int | None = process.pid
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
        threads = environ.get("OMP_NUM_THREADS", "1").split(",")[0]
        fork = Fork(
            name=name,
            module=target.module,
            script=target.script,
            arguments=target.arguments,
            environ=dict(environ),
            threads=int(threads) if threads.isdecimal() and int(threads) else 1,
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
