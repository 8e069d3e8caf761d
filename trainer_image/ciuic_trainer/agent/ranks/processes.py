"""Ranks as processes: start, watch, end them with everything they left behind. Used by `local_ranks`.

The agent is the pod's process 1 (and a subreaper where it is not), so whatever a rank leaves behind becomes its child:
left over is every process whose parent chain ends at the agent. What `kubectl exec` starts is not: its chain ends
outside the pod.
"""

import ctypes
import logging
import os
import signal
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ciuic_api.names import JSON_RECORD_PREFIX
from ciuic_trainer.agent.util.log import write_line
from ciuic_trainer.ipc import rank_env
from ciuic_trainer.system.redaction import redact

from .fork_client import CannotFork, ForkServer
from .output import RankOutput, shown

logger = logging.getLogger(__name__)

PR_SET_CHILD_SUBREAPER = 36
PR_SET_THP_DISABLE = 41
LINES_KEPT = 200
OUTPUT_SECONDS = 0.3
"""So long the end of a rank waits for the end of its output. A process that it left behind may pass its last lines on, or hold the
pipe open for ever."""
NOT_FOUND_EXIT_CODE, NOT_STARTED_EXIT_CODE = 127, 126
"""As shells say it."""
SCANS = 5
STATE, PARENT, THREADS = 0, 1, 17
"""Of the fields behind the name in /proc/PID/stat."""
Heard = Callable[[int, str, bool], None]
"""Is given a rank, what it printed, and whether that is a whole line, or a progress bar's as it is shown now."""
SHELLS = frozenset({"sh", "bash", "dash", "busybox", "zsh"})

_libc = ctypes.CDLL(None, use_errno=True)


def prctl(option: int, value: int) -> None:
    if _libc.prctl(option, value, 0, 0, 0) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"prctl({option}): {os.strerror(number)}")


def become_subreaper() -> None:
    prctl(PR_SET_CHILD_SUBREAPER, 1)


def disable_transparent_huge_pages() -> None:
    """For this process and, by inheritance over fork and exec, for every rank."""
    prctl(PR_SET_THP_DISABLE, 1)


@dataclass
class Rank:
    rank: int
    pid: int | None
    """None: it could not be started."""
    lines: deque[str] = field(default_factory=lambda: deque(maxlen=LINES_KEPT))
    started_at: float = field(default_factory=time.monotonic)
    reaped_code: int | None = None
    """The process has ended; its output may still be read."""
    ended_at: float | None = None
    """Of the monotonic clock."""
    exit_code: int | None = None
    """The process has ended, and what it printed has been read: from here on the rank's end is told."""
    terminated: bool = False
    output: RankOutput | None = None
    last_byte: int = 0
    """Of its output, known once it has ended: what comes after that is from a process that it left behind."""

    @property
    def printed_at(self) -> float:
        """For the last time, or its start."""
        return self.output.read_at if self.output is not None else self.started_at

    @property
    def running_pid(self) -> int | None:
        """Its process's id, which cannot be another's as long as it is not reaped."""
        return self.pid if self.reaped_code is None else None


def start_rank(
    rank: int,
    command: Sequence[str],
    environ: Mapping[str, str],
    fork_server: ForkServer | None,
    listener: int | None,
    heard: Heard,
    output_ended: Callable[[], None],
) -> Rank:
    """The one place where a rank comes to life. Its output goes to the agent's, each line with the rank before it.

    `heard`, with each line, and `output_ended` are called from another thread. A command that can not be started is a
    rank that ended at once.
    """
    reader, writer = os.pipe()
    started = Rank(rank=rank, pid=None)
    try:
        started.pid = _forked_or_executed(rank, command, environ, fork_server, writer, listener)
    except (OSError, ValueError) as error:
        os.close(reader)
        started.reaped_code = NOT_FOUND_EXIT_CODE if isinstance(error, FileNotFoundError) else NOT_STARTED_EXIT_CODE
        line = f"{command[0]} can not be started: {error}"
        started.lines.append(redact(line))
        write_line(f"[rank {rank}] {line}".encode(errors="replace"))
        return started
    finally:
        os.close(writer)
    started.output = RankOutput(reader)
    arguments = (started.output, started, heard, output_ended)
    threading.Thread(target=_relay, args=arguments, name=f"rank {rank}", daemon=True).start()
    return started


def _forked_or_executed(
    rank: int,
    command: Sequence[str],
    environ: Mapping[str, str],
    fork_server: ForkServer | None,
    output: int,
    listener: int | None,
) -> int:
    if fork_server is not None:
        try:
            return fork_server.fork(f"rank-{rank:05d}", command, environ, output, listener)
        except CannotFork as error:
            logger.info("rank %s is started by exec: %s", rank, error)
    process = subprocess.Popen(
        list(command),
        env={**environ} if listener is None else {**environ, rank_env.RENDEZVOUS_FD: str(listener)},
        pass_fds=() if listener is None else (listener,),
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    # Reaping is done in one place (`Ranks.reap`): the Popen object must not wait for the child itself.
    process.returncode = 0
    return process.pid


def _relay(output: RankOutput, rank: Rank, heard: Heard, output_ended: Callable[[], None]) -> None:
    prefix = f"[rank {rank.rank}] ".encode()
    for line in output.lines(lambda text: heard(rank.rank, shown(text), b"\r" in text)):
        text = shown(line)
        if not JSON_RECORD_PREFIX.match(text):
            rank.lines.append(redact(text))
        write_line(prefix + line)
        heard(rank.rank, text, True)
    output_ended()


@dataclass
class Ranks:
    """The processes of one attempt in this pod."""

    members: dict[int, Rank] = field(default_factory=dict)
    """By rank."""
    fork_server: ForkServer | None = None
    """Below the agent too, but nothing that a rank left behind."""

    def start(
        self,
        rank: int,
        command: Sequence[str],
        environ: Mapping[str, str],
        listener: int | None,
        heard: Heard,
        output_ended: Callable[[], None],
    ) -> None:
        """`listener`: a descriptor that the rank gets as well."""
        self.members[rank] = start_rank(rank, command, environ, self.fork_server, listener, heard, output_ended)

    def alive(self) -> int:
        return sum(rank.exit_code is None for rank in self.members.values())

    def ending(self) -> bool:
        """The output of some rank that has ended is still being read."""
        return any(rank.exit_code is None and rank.reaped_code is not None for rank in self.members.values())

    def reap(self, now: float) -> list[Rank]:
        """Collect every child that has ended; ranks whose end can be told from now on are returned."""
        by_pid = {pid: rank for rank in self.members.values() if (pid := rank.running_pid) is not None}
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                break
            if pid == 0:
                break
            rank = by_pid.get(pid)
            if rank is not None:
                rank.reaped_code, rank.ended_at = os.waitstatus_to_exitcode(status), now
                rank.last_byte = rank.output.printed() if rank.output is not None else 0
            elif self.fork_server is not None and pid == self.fork_server.pid:
                self.fork_server.reaped()
        ended = []
        due = [rank for rank in self.members.values() if rank.exit_code is None and rank.reaped_code is not None]
        for rank in sorted(due, key=lambda rank: now if rank.ended_at is None else rank.ended_at):
            rank.ended_at = now if rank.ended_at is None else rank.ended_at
            held_open = now - rank.ended_at > OUTPUT_SECONDS
            if not (rank.output is None or rank.output.ended or (held_open and rank.output.told(rank.last_byte))):
                break  # who ended after it did so because of it, mostly, and would be blamed
            rank.exit_code = rank.reaped_code
            ended.append(rank)
        return ended

    def left_over(self) -> list[int]:
        """Processes below the agent that are not living ranks."""
        known = {rank.running_pid for rank in self.members.values()}
        if self.fork_server is not None:
            known.add(self.fork_server.pid)
        return [pid for pid in descendants(os.getpid()) if pid not in known]

    def living(self) -> list[int]:
        """Processes of ranks, and all they left behind."""
        ranks = [pid for rank in self.members.values() if (pid := rank.running_pid) is not None]
        return [*ranks, *self.left_over()]

    def terminate(self) -> None:
        """SIGTERM to each living rank and the programs in its process group, once: to many a second one means haste."""
        for rank in self.members.values():
            if rank.running_pid is not None and not rank.terminated:
                rank.terminated = True
                for pid in programs(rank.running_pid):
                    _signal(pid, signal.SIGTERM)

    def kill(self) -> None:
        """SIGKILL to all ranks and all they left behind, whatever session they are in."""
        for rank in self.members.values():
            if rank.running_pid is not None:
                _signal_group(rank.running_pid, signal.SIGKILL)
        for pid in self.left_over():
            _signal(pid, signal.SIGKILL)


def programs(leader: int) -> list[int]:
    """Of the leader's process group, those whom a request to end is for.

    Not what a program has started: a data loader raises an error when a worker or a download ends before it, and there would
    be no last checkpoint. Nor a shell that waits for what it has started, unless it has a trap: it would end first, and take
    the exit code with it. Nor who reads what a program prints while it saves, as `tee` does.
    """
    parents, living = _scan()
    group = [pid for pid in living if _group(pid) == leader]
    started = {parents[pid] for pid in group}
    shells = {pid for pid in started & {*group} if _program(pid) in SHELLS}
    reached: list[int] = []
    beside = [pid for pid in group if parents[pid] not in group]
    while beside:
        reached += beside
        beside = [pid for pid in group if parents[pid] in shells & {*beside}]
    asked = [pid for pid in reached if pid not in shells]
    saving = [pid for pid in asked if _catches(pid, signal.SIGTERM)]
    if saving:
        asked = [pid for pid in asked if pid in saving or not _reads_pipe(pid)]
    return asked + [pid for pid in shells & {*reached} if _has_trap(pid)]


def _program(pid: int) -> str:
    """What executes it: a script's `comm` is its own name."""
    try:
        return Path("/proc", str(pid), "exe").readlink().name
    except OSError:
        return ""


def _has_trap(shell: int) -> bool:
    """For this signal. With one for its exit alone, bash catches all that would end it, and ends."""
    return _catches(shell, signal.SIGTERM) and not _catches(shell, signal.SIGILL)


def _catches(pid: int, number: int) -> bool:
    caught = next((line for line in _read(pid, "status").splitlines() if line.startswith(b"SigCgt:")), b"SigCgt: 0")
    return bool(int(caught.split()[1], 16) >> (number - 1) & 1)


def _reads_pipe(pid: int) -> bool:
    try:
        return str(Path("/proc", str(pid), "fd", "0").readlink()).startswith("pipe:")
    except OSError:
        return False


def _group(pid: int) -> int:
    try:
        return os.getpgid(pid)
    except ProcessLookupError:
        return 0


def _read(pid: int, name: str) -> bytes:
    try:
        return Path("/proc", str(pid), name).read_bytes()
    except OSError:
        return b""


def _signal_group(leader: int, number: int) -> None:
    _quietly(lambda: os.killpg(leader, number))


def _signal(pid: int, number: int) -> None:
    _quietly(lambda: os.kill(pid, number))


def _quietly(kill: Callable[[], None]) -> None:
    """It may have ended by itself in between, or belong to another user: then it remains, and that is reported."""
    try:
        kill()
    except (ProcessLookupError, PermissionError):
        return


def descendants(root: int) -> list[int]:
    """Living processes whose parent chain ends at `root`. Not zombies, unless threads of theirs live."""
    for _ in range(SCANS):
        parents, living = _scan()
        found, torn = _below(root, parents, living)
        if not torn:
            break
    return found


def _scan() -> tuple[dict[int, int], set[int]]:
    """The parent of each process, and which of them live."""
    parents: dict[int, int] = {}
    living: set[int] = set()
    for name in os.listdir("/proc"):  # noqa: PTH208 - called often
        if name.isdecimal():
            try:
                text = Path("/proc", name, "stat").read_text(errors="replace")
            except (FileNotFoundError, ProcessLookupError):
                continue
            fields = text.rsplit(")", 1)[1].split()
            parents[int(name)] = int(fields[PARENT])
            if fields[STATE] not in ("Z", "X") or int(fields[THREADS]) > 1:  # the state is that of its first thread
                living.add(int(name))
    return parents, living


def _below(root: int, parents: Mapping[int, int], living: set[int]) -> tuple[list[int], bool]:
    """Whose chain ends at `root`; and whether some chain ends at a process that vanished while the others were read:
    its children have another parent by now, perhaps `root`, and only another scan tells.
    """
    found, torn = [], False
    for pid in living:
        current = pid
        while current != root and current in parents:
            current = parents[current]
        torn = torn or current not in (root, 0)
        if current == root and pid != root:
            found.append(pid)
    return sorted(found), torn
