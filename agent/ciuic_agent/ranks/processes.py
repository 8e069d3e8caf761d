"""Starting, reaping and signaling the rank processes and their descendants.

The agent is PID 1 or a subreaper, so orphaned processes become its children and can always be found. Processes started
by `kubectl exec` are left alone, because their parent is outside the pod.

`RankProcesses.reap` gets the exit code of a child from the kernel. For a worker below a launcher or a parent,
`find_exit` gets it from the best available witness.
"""

import asyncio
import enum
import errno
import logging
import os
import re
import signal
import subprocess
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ciuic.ipc import exits, fork_points, rank_env
from ciuic.ipc.processes import FatalError
from ciuic.system import procfs
from ciuic_agent.log import write_line
from ciuic_agent.ranks.exit_cause import NOT_FOUND_EXIT_CODE, NOT_STARTED_EXIT_CODE, announces_abort
from ciuic_agent.ranks.output import LineJoiner, Piece, RankOutput, render_line
from ciuic_agent.ranks.tracebacks import append_line
from ciuic_agent.threads import Worker
from ciuic_api.launchers import SHELLS
from ciuic_api.names import JSON_RECORD_PREFIX
from ciuic_api.pod_log import UNFINISHED_SUFFIX
from ciuic_api.wire.messages import UNKNOWN_SIGNAL_EXIT_CODE
from ciuic_store.redaction import redact, redact_unfinished

logger = logging.getLogger(__name__)

MAX_RECENT_LINES = 200
CURSOR_MOVEMENT = re.compile(r"\x1b\[\d*[A-K]")
EOF_TIMEOUT_SECONDS = 0.3
"""The time to wait for EOF after a rank exits. A child such as `tee` may still forward output, or never close the
pipe."""
ABORT_GRACE_SECONDS = 1.0
"""After announcing an abort, PyTorch waits 15 s before it exits. It gets only this long to dump its flight recorder."""
LineCallback = Callable[[int, str, bool], None]
"""A callback that receives a rank, its output text, and whether that is a complete line or progress bar update."""
Fork = Callable[[Sequence[int]], int | None]
"""A function that forks a rank with these descriptors and returns its PID, or None if it must be started by exec."""


@dataclass
class RankProcess:
    """The process of one rank, with its recent output and exit status."""

    rank: int
    pid: int | None
    """The process ID, or None if the rank could not be started or its launcher has no worker for it."""
    lines: deque[str] = field(default_factory=lambda: deque(maxlen=MAX_RECENT_LINES))
    started_at: float = field(default_factory=time.monotonic)
    reaped_code: int | None = None
    """The exit code, set as soon as the process is reaped. Some of its output may still be unread."""
    exited_at: float | None = None
    """The monotonic time at which the process was reaped."""
    exit_code: int | None = None
    """The exit code to report. It is set only after the rank's output has been read."""
    aborted_at: float | None = None
    """The monotonic time at which the rank announced that it aborts."""
    terminated: bool = False
    output: RankOutput | None = None
    output_bytes_at_exit: int = 0
    """The number of bytes that the rank had written when it exited. Later output comes from orphaned children."""
    launcher: "RankProcess | None" = None
    """The command that starts this rank, if it runs once per pod. The rank's output pipe then outlives the process."""
    has_parent: bool = False
    """Whether the worker has failed below a parent that stays at its fork point, so that the command does not end."""
    error: FatalError | None = None
    """The end of the rank as the startup hook has seen it, without secrets. It is None if only the output can tell."""

    def reset(self) -> None:
        """Prepare for the next worker of the same command, which writes to the same pipe."""
        self.reaped_code = self.exit_code = self.exited_at = self.aborted_at = self.error = None
        self.has_parent = False
        self.terminated = False
        self.started_at = time.monotonic()
        self.lines.clear()

    def is_aborting(self, now: float) -> bool:
        return self.exit_code is None and self.aborted_at is not None and now - self.aborted_at >= ABORT_GRACE_SECONDS

    def record_exit(self, exit_code: int, now: float) -> None:
        self.reaped_code = exit_code
        self.exited_at = now
        self.output_bytes_at_exit = self.output.count_written_bytes() if self.output is not None else 0

    def is_output_read(self, now: float) -> bool:
        """Return whether everything that the process wrote before its exit has been read."""
        if self.output is None or self.output.at_eof:
            return True
        assert self.exited_at is not None
        skips_eof = self.launcher is not None or self.has_parent or now - self.exited_at > EOF_TIMEOUT_SECONDS
        return skips_eof and self.output.has_processed(self.output_bytes_at_exit)

    @property
    def last_output_at(self) -> float:
        """The monotonic time of the rank's last output, or of its start if it has printed nothing."""
        times = [self.started_at]
        if self.output is not None:
            times.append(self.output.read_at)
        if self.launcher is not None:
            times.append(self.launcher.last_output_at)
        return max(times)

    @property
    def running_pid(self) -> int | None:
        """The process ID, or None once the process has been reaped and its ID may be reused."""
        return self.pid if self.reaped_code is None else None


def start_rank(
    rank: int,
    command: Sequence[str],
    environ: Mapping[str, str],
    on_line: LineCallback,
    on_eof: Callable[[], None],
    *,
    fork: Fork | None = None,
    listener_fd: int | None = None,
    pipe: tuple[int, int] | None = None,
) -> RankProcess:
    """Start a rank and forward its output to the pod's log, with the rank as a prefix on each line.

    `on_line` and `on_eof` are called from another thread. A command that cannot be started is returned as a rank that
    has already exited with code 126 or 127. The output uses `pipe` if one is given.
    """
    reader, writer = pipe or os.pipe()
    process = RankProcess(rank=rank, pid=None)
    try:
        process.pid = _fork_or_exec(command, environ, fork, writer, listener_fd)
    except (OSError, ValueError) as error:
        os.close(reader)
        record_start_error(process, command, error)
        return process
    finally:
        os.close(writer)
    start_forwarding(process, reader, on_line, on_eof)
    return process


def record_start_error(process: RankProcess, command: Sequence[str], error: Exception) -> None:
    """Give a process that could not be started the exit code that a shell would."""
    process.reaped_code = NOT_FOUND_EXIT_CODE if isinstance(error, FileNotFoundError) else NOT_STARTED_EXIT_CODE
    if isinstance(error, OSError) and error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ENOEXEC):
        process.error = FatalError(type(error).__name__)  # The command may exist, as on a stale mount.
    line = f"the command {command[0]} cannot be started: {error}"
    process.lines.append(redact(line))
    write_line(f"[rank {process.rank}] {line}".encode(errors="replace"))


def start_forwarding(process: RankProcess, reader: int, on_line: LineCallback, on_eof: Callable[[], None]) -> None:
    """Start a thread that copies a rank's output from the pipe `reader` to the pod's log."""
    process.output = RankOutput(reader)
    joiner = LineJoiner()
    # The iterator outlives an error in the thread, because closing the pipe would kill the rank with SIGPIPE.
    lines = process.output.read_lines(
        lambda text: on_line(process.rank, render_line(text), b"\r" in text),
        partial(_log_unfinished_line, process, joiner),
    )
    Worker(f"rank {process.rank}", partial(_forward_output, lines, joiner, process, on_line, on_eof)).start()


def _log_unfinished_line(rank: RankProcess, joiner: LineJoiner, line: bytes) -> None:
    if joiner.held:  # Repeating all of a long line every few seconds would flood the log.
        line = "… ".encode() + line
    # Nested progress bars move the cursor, which would overwrite other lines of a log.
    text = redact_unfinished(CURSOR_MOVEMENT.sub("", render_line(line))).rstrip()
    if text:
        write_line(f"[rank {rank.rank}] {text}{UNFINISHED_SUFFIX}".encode())


def _fork_or_exec(
    command: Sequence[str], environ: Mapping[str, str], fork: Fork | None, output: int, listener_fd: int | None
) -> int:
    inherited_fds = []
    if listener_fd is not None:
        inherited_fds.append(listener_fd)
        environ = {**environ, rank_env.RENDEZVOUS_FD: str(listener_fd)}
    if fork is not None and (pid := fork([output, *inherited_fds])):
        return pid
    process = subprocess.Popen(
        command,
        env=environ,
        pass_fds=inherited_fds,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )
    # `RankProcesses.reap` reaps all children, so the Popen object must not wait for this one.
    process.returncode = 0
    return process.pid


def _forward_output(
    lines: Iterator[Piece], joiner: LineJoiner, rank: RankProcess, on_line: LineCallback, on_eof: Callable[[], None]
) -> None:
    for piece in lines:
        text = render_line(piece.data)
        # NCCL logs many lines while it shuts down, which would displace the error that caused the exit.
        if not JSON_RECORD_PREFIX.match(text) and " NCCL INFO " not in text:
            append_line(rank.lines, redact(text))
        if rank.aborted_at is None and announces_abort(text, rank.rank, time.time()):
            rank.aborted_at = time.monotonic()
        for line in joiner.add(piece):
            write_line(b"[rank %d] %b" % (rank.rank, line))
        on_line(rank.rank, text, True)
    on_eof()


@dataclass
class Survivors:
    """The processes that are not killed when an attempt ends. See `parents.py`."""

    standby: int | None = None
    """The parent of the built-in trainer's ranks, until it has been reaped."""
    parents: tuple[int, ...] = ()
    """The parents of a custom command's workers. While there are any, only their descendants are killed."""
    is_warming_up: bool = False
    """Whether a custom command is on its way to its fork points. It has no workers yet, so nothing is killed."""
    select_others: Callable[[list[int]], list[int]] = list
    """Returns those of the agent's descendants that may be killed. In a pod, these are all."""


@dataclass
class RankProcesses:
    """The processes of one attempt in this pod, if each rank is a child of the agent.

    Subclasses cover the other ways to start ranks: `ForkedRanks` for the built-in trainer's parent, `PerRankProcesses`
    and `LauncherProcesses` for a custom command, and `RayCluster`.
    """

    members: dict[int, RankProcess] = field(default_factory=dict)
    """The rank processes, keyed by global rank."""
    survivors: Survivors = field(default_factory=Survivors)

    def list_tracked(self) -> list[RankProcess]:
        """Return the processes that must exit before the attempt is over in this pod."""
        return list(self.members.values())

    def continue_with(self, ranks: Sequence[int]) -> None:
        """Prepare for the next workers of the same command. The command of a spare gets its real ranks here."""
        self.members = dict(zip(ranks, self.members.values(), strict=True))
        for number, rank in self.members.items():
            rank.rank = number
            rank.reset()

    def close_pipes(self) -> None:
        """Release the output pipes that the agent holds open for workers."""

    @property
    def has_failed_rank(self) -> bool:
        return any(rank.reaped_code for rank in self.members.values())

    def count_alive(self) -> int:
        return sum(rank.exit_code is None for rank in self.list_tracked())

    def is_reading_final_output(self) -> bool:
        """Return whether the output of an exited rank is still being read."""
        return any(rank.exit_code is None and rank.reaped_code is not None for rank in self.list_tracked())

    def reap(self, now: float) -> list[RankProcess]:
        """Reap all exited children, and return the ranks whose exit has just become ready to report.

        An exit is ready once the rank's last lines have been read, because they explain it. Until then the rank has
        only a `reaped_code`, and counts as alive.
        """
        by_pid = self._index_running()
        for pid, exit_code in _wait_for_children():
            if pid in by_pid:
                by_pid[pid].record_exit(exit_code, now)
            elif pid == self.survivors.standby:
                self.survivors.standby = None
        reaped = [rank for rank in self.list_tracked() if rank.exit_code is None and rank.reaped_code is not None]
        for rank in reaped:
            if rank.exited_at is None:  # The rank could not be started.
                rank.exited_at = now
        exited = []
        for rank in sorted(reaped, key=lambda rank: rank.exited_at or 0.0):
            if not rank.is_output_read(now):
                break  # Exits are reported in order, or a rank that failed because of this one would be blamed.
            rank.exit_code = rank.reaped_code
            exited.append(rank)
        return exited

    def _index_running(self) -> dict[int, RankProcess]:
        return {rank.running_pid: rank for rank in self.list_tracked() if rank.running_pid is not None}

    def list_leftovers(self) -> list[int]:
        """Return the PIDs of the agent's descendants, except running ranks and the survivors."""
        if self.survivors.is_warming_up:
            return []
        if self.survivors.parents:
            return procfs.list_descendants(*self.survivors.parents)
        known = {rank.running_pid for rank in self.list_tracked()} | {self.survivors.standby}
        return [pid for pid in self.survivors.select_others(procfs.list_descendants(os.getpid())) if pid not in known]

    def list_pids(self) -> list[int]:
        """Return the PIDs of the running ranks and of all processes that ranks have started."""
        if self.survivors.parents:
            return self.list_leftovers()
        return [*self._index_running(), *self.list_leftovers()]

    def terminate(self) -> None:
        """Send SIGTERM to each running rank only once, because many programs abort on a second signal."""
        for rank in self.list_tracked():
            if rank.running_pid is not None and not rank.terminated:
                rank.terminated = True
                for pid in find_sigterm_targets(rank.running_pid):
                    send_signal(pid, signal.SIGTERM)

    def kill(self) -> None:
        """Execute `Kill`: send SIGKILL to all ranks and their descendants, including those in other sessions.

        Kept parents and the command above them are spared. The supervisor repeats the call until nothing else is left.
        """
        for rank in self.list_tracked():
            if rank.running_pid is not None and not self.survivors.parents:
                signal_group(rank.running_pid, signal.SIGKILL)
        for pid in self.list_leftovers():
            send_signal(pid, signal.SIGKILL)


def _wait_for_children() -> Iterator[tuple[int, int]]:
    """Yield the PID and exit code of each child of the agent that has exited, without blocking."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if pid == 0:
            return
        yield pid, os.waitstatus_to_exitcode(status)


def find_sigterm_targets(leader: int) -> list[int]:
    """Return the PIDs in a rank's process group that should receive SIGTERM.

    These are excluded, so that the rank can write its final checkpoint:
    - Children of the training program. A data loader raises an error if its workers exit first.
    - Wrapper shells without a SIGTERM trap. They would exit first and lose the program's exit code.
    - Pipe readers such as `tee`, if the program handles SIGTERM and may therefore print more.
    """
    alive = {pid: stat for pid, stat in procfs.scan_processes().items() if stat.is_alive}
    parent_of = {pid: stat.parent for pid, stat in alive.items() if stat.group == leader}
    # Walk down from the top of the group, but only through shells.
    programs = []
    shells = []
    pending = [pid for pid, parent in parent_of.items() if parent not in parent_of]
    for pid in pending:
        children = [child for child, parent in parent_of.items() if parent == pid]
        if children and procfs.read_executable_name(pid) in SHELLS:
            shells.append(pid)
            pending += children
        else:
            programs.append(pid)
    with_handler = [pid for pid in programs if _handles_sigterm(pid, alive)]
    if with_handler:
        programs = [pid for pid in programs if pid in with_handler or not _reads_pipe(pid)]
    return programs + [pid for pid in shells if _has_trap(pid)]


def _handles_sigterm(pid: int, processes: Mapping[int, procfs.Stat]) -> bool:
    """Return whether a program handles SIGTERM. A parent at its fork point passes the signal on to its worker."""
    if procfs.read_file(pid, "comm").strip() != fork_points.PROCESS_NAME.encode():
        return procfs.catches_signal(pid, signal.SIGTERM)
    return any(procfs.catches_signal(child, signal.SIGTERM) for child, stat in processes.items() if stat.parent == pid)


def _has_trap(shell: int) -> bool:
    """Return whether a shell traps SIGTERM.

    With only an EXIT trap, bash catches all fatal signals, including SIGILL.
    """
    return procfs.catches_signal(shell, signal.SIGTERM) and not procfs.catches_signal(shell, signal.SIGILL)


def _reads_pipe(pid: int) -> bool:
    return (procfs.read_link(pid, "fd/0") or "").startswith("pipe:")


def signal_group(leader: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, number)


def send_signal(pid: int, number: int) -> None:
    """Signal a process, unless it has exited or belongs to another user. Survivors are reported later."""
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


# --- The exit of a process that is not a child of the agent ---


class Witness(enum.Enum):
    """The source of an exit code, in the order of preference."""

    PARENT = enum.auto()
    """A launcher or the parent at a fork point has recorded it."""
    KERNEL = enum.auto()
    """The process is a zombie."""
    SELF = enum.auto()
    """The process has recorded its own code, or else it was killed by an unknown signal."""


class ProcessExit(NamedTuple):
    code: int
    """A negative value is the number of a signal."""
    seen_at: float
    """The monotonic time at which the exit was first noticed."""
    witness: Witness


def find_exit(attempt_dir: Path, pid: int, now: float) -> ProcessExit | None:
    """Return how a process has ended, or None while any of its threads runs."""
    stat = procfs.read_stat(pid)
    if stat is not None and stat.is_alive:
        return None
    if recorded := exits.read_child_exit(attempt_dir, pid):
        return ProcessExit(recorded.code, min(recorded.seen_at, now), Witness.PARENT)
    # A shell reaps at once, so using its zombie would make the result depend on a race.
    if stat is not None and procfs.read_executable_name(stat.parent) not in SHELLS:
        return ProcessExit(os.waitstatus_to_exitcode(stat.wait_status), now, Witness.KERNEL)
    own_code = exits.read_own_code(attempt_dir, pid)
    if own_code is None:
        own_code = UNKNOWN_SIGNAL_EXIT_CODE
    return ProcessExit(own_code, now, Witness.SELF)


class ExitNotifier:
    """Calls `wake` as soon as a watched process exits.

    Before Linux 5.3 it does nothing, and the next poll finds the exit.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._watched: set[int] = set()

    def watch(self, pid: int) -> None:
        """Watch a process unless it is already watched.

        Call this in the event loop, and not after the exit was found.
        """
        if pid in self._watched:
            return
        try:
            descriptor = os.pidfd_open(pid)
        except (OSError, AttributeError):
            return
        self._watched.add(pid)
        asyncio.get_running_loop().add_reader(descriptor, self._handle_exit, pid, descriptor)

    def _handle_exit(self, pid: int, descriptor: int) -> None:
        asyncio.get_running_loop().remove_reader(descriptor)
        os.close(descriptor)
        self._watched.discard(pid)
        self._wake()
