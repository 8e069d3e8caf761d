"""The process group of a local command, and its use of the terminal.

In the runner's own group, the command would get Ctrl+C before it could be asked to save. It therefore has a group of
its own in the same session, and the runner does for it what a shell does for a job: it gives it the terminal when it
needs that, and suspends and continues it.

The kernel does not tell a process who else has got a signal. A *witness* in each of the two groups does. If the one in
the runner's group has a signal, it was sent to that whole group. If the one in the command's group has it, so has the
command: it came from the terminal, or it was sent to all processes, as Slurm and systemd do.
"""

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from ciuic_agent.prctl import die_with_parent

from . import signal_witness

WITNESS_SECONDS = 2.0
"""A witness that has not answered after this time counts as having seen nothing."""


class Witness:
    def __init__(self, words: Sequence[str] = (), *, process_group: int | None = None) -> None:
        """Start the process. It has `words` as arguments, so that `pkill -f` finds it whenever it finds the command."""
        script = Path(signal_witness.__file__)
        # Its other words avoid the paths of our installation, because `pkill -f deepseekjob` must not find it.
        self._process = subprocess.Popen(
            [os.path.realpath(sys.executable), "-IS", script.name, *words],
            cwd=script.parent,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            process_group=process_group,
            preexec_fn=_prepare_witness,
        )
        self.pid = self._process.pid
        """The process is reaped only by `close`, so that its group exists even if it is killed."""
        self.is_alive = True

    def fileno(self) -> int:
        assert self._process.stdout is not None
        return self._process.stdout.fileno()

    def take_signals(self) -> dict[int, bool]:
        """Return the signals that others have sent since the last call, and for each whether the terminal has."""
        seen: dict[int, bool] = {}
        os.kill(self.pid, signal_witness.PING)
        deadline = time.monotonic() + WITNESS_SECONDS
        while self.is_alive and select.select([self], [], [], max(0.0, deadline - time.monotonic()))[0]:
            entry = os.read(self.fileno(), 2)
            self.is_alive = bool(entry)
            if not entry or entry[0] == signal_witness.PING:
                break
            seen[entry[0]] = bool(entry[1])
        return seen

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


def _prepare_witness() -> None:
    die_with_parent()
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())


class CommandGroup:
    """Use this only in the main thread, with which the witnesses end."""

    def __init__(self, command: Sequence[str]) -> None:
        self.witness = Witness(command, process_group=0)
        self.runner_witness = Witness()
        self.id = self.witness.pid
        self._terminal: int | None = None
        with suppress(OSError):
            self._terminal = os.open("/dev/tty", os.O_RDWR)

    def send(self, number: int, pids: Iterable[int] = ()) -> None:
        """Signal the group. A program such as `timeout` leaves it, so the groups of `pids` get the signal too."""
        groups = {self.id}
        for pid in pids:
            with suppress(ProcessLookupError):
                groups.add(os.getpgid(pid))
        for group in groups:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(group, number)

    def lend_terminal(self) -> bool:
        """Put the command in the foreground if the runner is there. Returns whether the command is there now."""
        self._move_foreground(os.getpgrp(), self.id)
        return self._read_foreground() == self.id

    def reclaim_terminal(self) -> bool:
        """Undo `lend_terminal`. Returns whether the runner is in the foreground now."""
        self._move_foreground(self.id, os.getpgrp())
        return self._read_foreground() == os.getpgrp()

    def _read_foreground(self) -> int | None:
        if self._terminal is not None:
            with suppress(OSError):
                return os.tcgetpgrp(self._terminal)
        return None

    def _move_foreground(self, source: int, target: int) -> None:
        if self._terminal is not None and self._read_foreground() == source:
            with suppress(OSError), using_terminal():
                os.tcsetpgrp(self._terminal, target)

    def suspend_runner(self, number: int) -> None:
        """Stop this process with a job control signal, and return when the shell continues it."""
        self.reclaim_terminal()
        handler = signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        signal.signal(number, handler)

    def close(self) -> None:
        self.reclaim_terminal()
        self.witness.close()
        self.runner_witness.close()


def signal_callers(number: int) -> None:
    """Signal the other processes of the runner's group, such as a calling shell script and the rest of a pipeline."""
    handler = signal.signal(number, signal.SIG_IGN)
    os.killpg(0, number)
    signal.signal(number, handler)


@contextmanager
def using_terminal() -> Iterator[None]:
    """Let this thread use the terminal while the command is in the foreground."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
