"""Discovers the workers that a custom command starts, and supervises a command that runs once per pod.

The workers of such a command are reported as the pod's ranks. They are children of the launcher, so the agent gets no
SIGCHLD for them. It cannot wait for the launcher to report a failure either, because a launcher first gives the other
workers up to 30 seconds to exit.
"""

import logging
import os
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path

import psutil

from ciuic.ipc import fork_points, launchers, processes
from ciuic.ipc.attempt_directory import Fact
from ciuic.ipc.processes import Evidence, ProcessRecord, ProcessRole, Worker
from ciuic.system import procfs
from ciuic_agent.ranks import shell
from ciuic_agent.ranks.hidden_failures import ProgramExits, add_error, log_hidden_failure
from ciuic_agent.ranks.launch import RankSpec
from ciuic_agent.ranks.processes import (
    ExitNotifier,
    LineCallback,
    RankProcess,
    RankProcesses,
    Survivors,
    Witness,
    find_exit,
    find_sigterm_targets,
    send_signal,
    start_forwarding,
    start_rank,
)
from ciuic_agent.threads import BackgroundCall
from ciuic_api.launchers import SHELLS, find_launcher
from ciuic_api.wire.messages import Launch

logger = logging.getLogger(__name__)

MIN_SCAN_SECONDS = 0.5
MAX_SCAN_SECONDS = 10.0
"""The interval between scans of the pod's processes grows with the age of the attempt, within these limits."""


@dataclass
class _Scan:
    """The state of a launch, as observed from the pod's processes."""

    launcher: str = ""
    unhooked_pid: int | None = None
    """A process of the command that has loaded PyTorch without the startup hook."""
    workers: dict[int, ProcessRecord] = field(default_factory=dict)


class WorkerDiscovery:
    """Reads the records of the startup hook, and scans the pod's processes for as long as there are none."""

    def __init__(self, attempt_dir: Path, per_node: bool, nodes: int, now: float) -> None:
        self.attempt_dir = attempt_dir
        self._per_node = per_node
        self._nodes = nodes
        self._started_at = now
        self._next_scan_at = now + MIN_SCAN_SECONDS
        self._scanner = BackgroundCall[_Scan]()
        self._scanned: dict[int, ProcessRecord] = {}
        self._launcher = ""
        self._world_size = 0
        self._unhooked_pid: int | None = None

    @property
    def is_hook_missing(self) -> bool:
        """Whether a process runs PyTorch without the hook now, and no worker has registered."""
        if self._unhooked_pid is None or (self._launcher and not self._per_node):  # A launcher does not register.
            return False
        return procfs.is_running(self._unhooked_pid) and not processes.read_workers(self.attempt_dir)

    def find_workers(self, now: float) -> dict[int, ProcessRecord]:
        """Return the latest worker of each local rank. It may have exited."""
        registered = processes.read_workers(self.attempt_dir)
        if now >= self._next_scan_at and not any(procfs.is_running(worker.pid) for worker in registered.values()):
            self._next_scan_at = now + min(MAX_SCAN_SECONDS, max(MIN_SCAN_SECONDS, (now - self._started_at) / 10))
            self._scanner.start(self._scan_processes)
        if (scan := self._scanner.take_result()) is not None:
            self._launcher = self._launcher or scan.launcher
            self._unhooked_pid = scan.unhooked_pid
            self._scanned |= scan.workers
        return self._scanned | registered

    def describe_launch(self, now: float, has_succeeded: bool) -> Launch | None:
        """Describe the first launch of the attempt. A later one, such as an evaluation, may have any size."""
        found: list[ProcessRecord] = []
        if not self._world_size:
            found += self.find_workers(now).values()
        # The facts are read in the opposite order of that in which the hook changes them.
        other_world_size = Fact.OTHER_WORLD_SIZE.read_number(self.attempt_dir)
        self._world_size = self._world_size or Fact.WORLD_SIZE.read_number(self.attempt_dir)
        self._launcher = Fact.LAUNCHER.read(self.attempt_dir) or self._launcher
        may_be_smoke_test = other_world_size or Fact.SEVERAL_LAUNCHERS.read(self.attempt_dir)
        if self._per_node and not self._world_size and not may_be_smoke_test:
            self._world_size = self._infer_world_size(found, has_succeeded)
        launch = Launch(
            launcher=self._launcher,
            world_size=self._world_size,
            other_world_size=other_world_size,
            needs_rank=bool(Fact.NEEDS_RANK.read(self.attempt_dir)),
            needs_pods=bool(Fact.NEEDS_PODS.read(self.attempt_dir)),
        )
        return launch if launch != Launch() else None

    def _infer_world_size(self, found: Sequence[ProcessRecord], has_succeeded: bool) -> int:
        """Return the number of workers in the job, as far as processes that have not joined or trained show it."""
        registered = processes.read_workers(self.attempt_dir)
        if registered and not self._launcher:  # A shell starts the workers, and may not have started all of them yet.
            return len(registered) * self._nodes if has_succeeded else 0
        sizes = {record.worker.world_size for record in found}
        if not self._launcher:
            sizes.discard(self._nodes)  # Any program inherits this value from the command.
        return max(sizes, default=0)

    def _scan_processes(self) -> _Scan:
        """Inspect the pod's processes. This can block, so it runs in a thread and changes no attribute."""
        scan = _Scan(self._launcher)
        pids = procfs.list_descendants(os.getpid())
        # Only the hook makes fork parents. They and their launcher have their records in an earlier attempt.
        is_warm = any(procfs.read_file(pid, "comm").strip() == fork_points.PROCESS_NAME.encode() for pid in pids)
        for pid in pids:
            with suppress(psutil.Error, KeyError, ValueError):
                process = psutil.Process(pid)
                environ = _read_rank_environ(process)
                if shell.MARKER in environ:
                    continue
                if not scan.launcher and (name := find_launcher(process.cmdline())) and not _has_python_ancestor(pid):
                    scan.launcher = name
                if not (is_warm or scan.unhooked_pid) and launchers.TOPOLOGY in environ and self._lacks_hook(pid):
                    scan.unhooked_pid = pid
                if self._per_node and (record := self._describe_worker(process, environ)):
                    scan.workers[record.worker.local_rank] = record
        return scan

    def _describe_worker(self, process: psutil.Process, environ: dict[str, str]) -> ProcessRecord | None:
        """Return a record for the first process below the command that has a rank. Raises KeyError if it has none."""
        parent = process.parent()
        if parent is None or parent.pid == os.getpid() or "LOCAL_RANK" in _read_rank_environ(parent):
            return None
        local_rank, rank, size = (int(environ[name]) for name in ("LOCAL_RANK", "RANK", "WORLD_SIZE"))
        is_tolerated = processes.read_record(self.attempt_dir, parent.pid).is_tolerated
        return ProcessRecord(
            process.pid, worker=Worker(Evidence.STARTED, local_rank, rank, size), is_tolerated=is_tolerated
        )

    def _lacks_hook(self, pid: int) -> bool:
        lineage = (pid, *procfs.list_ancestors(pid))
        has_hook = any(processes.read_record(self.attempt_dir, other).program.role for other in lineage)
        return not has_hook and b"libtorch_python" in procfs.read_file(pid, "maps")


def _read_rank_environ(process: psutil.Process) -> dict[str, str]:
    environ: dict[str, str] = process.environ()
    if "LOCAL_RANK" in environ:
        return environ
    return environ | launchers.translate_mpi_variables(environ)


def _has_python_ancestor(pid: int) -> bool:
    """Return whether a Python program has started this process.

    It may be a training rank that launches an evaluation.
    """
    ancestors = takewhile(lambda ancestor: ancestor != os.getpid(), procfs.list_ancestors(pid))
    return any(procfs.read_executable_name(ancestor).startswith("python") for ancestor in ancestors)


class LauncherProcesses(RankProcesses):
    """The launcher and the workers of one attempt in this pod. A rank has no PID until its worker has started."""

    def __init__(
        self, discovery: WorkerDiscovery, exits: ProgramExits, survivors: Survivors, wake: Callable[[], None]
    ) -> None:
        super().__init__(survivors=survivors)
        self._discovery = discovery
        self.exits = exits
        self._wake = wake
        self._notifier = ExitNotifier(wake)
        self._launcher: RankProcess | None = None
        self._workers: dict[int, ProcessRecord] = {}
        """The latest worker of each global rank."""
        self._pipe_writers: list[int] = []
        """These descriptors keep the ranks' output pipes from reaching EOF while a worker may still open them."""
        self._is_stopping = False

    def start_launcher(self, spec: RankSpec, ranks: Sequence[int], on_line: LineCallback) -> None:
        """Start the command that is expected to start one worker for each of `ranks`. This can block."""
        members = {number: RankProcess(rank=number, pid=None) for number in ranks}
        for local_rank, rank in enumerate(members.values()):
            self._open_output(local_rank, rank, on_line)
        self._launcher = self._start_command(spec, on_line)
        for rank in members.values():
            rank.launcher = self._launcher
        self.members = members

    def _start_command(self, spec: RankSpec, on_line: LineCallback) -> RankProcess:
        pipe = os.pipe()
        environ = {**spec.environ, launchers.OUTPUT_INODE: str(os.fstat(pipe[0]).st_ino)}
        return start_rank(spec.number, spec.command, environ, on_line, self._wake, pipe=pipe)

    def _open_output(self, local_rank: int, rank: RankProcess, on_line: LineCallback) -> None:
        path = launchers.get_output_pipe(self._discovery.attempt_dir, local_rank)
        os.mkfifo(path)
        reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        self._pipe_writers.append(os.open(path, os.O_WRONLY))
        start_forwarding(rank, reader, on_line, self._wake)

    def resize(self, count: int, on_line: LineCallback) -> None:
        """Supervise `count` workers from now on. The pod must be the job's only one."""
        members = {number: rank for number, rank in self.members.items() if number < count}
        for number in range(len(members), count):
            members[number] = RankProcess(rank=number, pid=None, launcher=self._launcher)
            self._open_output(number, members[number], on_line)
        self.members = members
        self.exits.ranks_per_node = count

    def observe_attempt(self, discovery: WorkerDiscovery, exits: ProgramExits) -> None:
        """Supervise the same launcher in a new attempt."""
        self._discovery = discovery
        self.exits = exits
        self._workers = {}
        self._is_stopping = False
        for rank in self.members.values():
            rank.pid = None
        if self._launcher is not None:
            self._launcher.rank = min(self.members)
            self._launcher.lines.clear()

    @property
    def _is_paused(self) -> bool:
        """Whether all workers have ended, and the launcher waits for a parent that stays at its fork point."""
        ranks = self.members.values()
        return any(rank.has_parent for rank in ranks) and all(rank.reaped_code is not None for rank in ranks)

    def list_tracked(self) -> list[RankProcess]:
        if self._is_paused or self._launcher is None:
            return list(self.members.values())
        return [*self.members.values(), self._launcher]

    def reap(self, now: float) -> list[RankProcess]:
        """Find the exits of the workers from their records, and fail the ranks if the command fails or hides a
        failure."""
        self._update_ranks(now)
        exited = super().reap(now)
        launcher = self._launcher
        if launcher is not None and launcher.exit_code is None:
            self._apply_hidden_failures(launcher, now)
        elif launcher is not None and (exited or self.count_alive()):
            self._update_ranks(now)
            self._apply_hidden_failures(launcher, now)
            self._apply_launcher_exit(launcher, now)
            exited += super().reap(now)
        exited = [rank for rank in exited if rank is not launcher]
        for rank in exited:
            self._add_error_lines(rank)
        if not self.count_alive() and not self._is_paused:
            self.close_pipes()
        return exited

    def close_pipes(self) -> None:
        while self._pipe_writers:
            os.close(self._pipe_writers.pop())

    def terminate(self) -> None:
        """Send SIGTERM to the workers.

        The launcher gets it after they have exited, because it would kill them too early.
        """
        self._is_stopping = self.exits.is_stopping = True
        running = {rank.running_pid: rank for rank in self.members.values() if rank.running_pid is not None}
        if not running:
            Fact.STOPPING.clear(self._discovery.attempt_dir)
            super().terminate()
            return
        Fact.STOPPING.record(self._discovery.attempt_dir)
        for pid, rank in running.items():
            if not rank.terminated:
                rank.terminated = True
                is_shell = procfs.read_executable_name(pid) in SHELLS
                targets = find_sigterm_targets(pid) if is_shell else [pid]
                for target in targets:
                    send_signal(target, signal.SIGTERM)

    def kill(self) -> None:
        self._is_stopping = True
        # A shell that outlived its worker for a moment would start its next program, so ancestors are killed first.
        for pid in sorted(self.list_pids(), key=lambda pid: len(procfs.list_ancestors(pid))):
            send_signal(pid, signal.SIGKILL)

    def _update_ranks(self, now: float) -> None:
        found = self._discovery.find_workers(now)
        for local_rank, rank in enumerate(self.members.values()):
            if rank.reaped_code:
                continue  # The failure stands even if the launcher restarts the worker.
            worker = found.get(local_rank)
            previous = self._workers.get(rank.rank)
            if previous is not None:
                self._detect_exit(rank, previous, now)
            if worker is None:
                continue
            self._workers[rank.rank] = worker
            if not rank.reaped_code and (previous is None or previous.pid != worker.pid):
                rank.pid = worker.pid
                rank.terminated = False
                rank.reaped_code = rank.exit_code = rank.exited_at = None
                self._notifier.watch(worker.pid)
                self._detect_exit(rank, worker, now)

    def _detect_exit(self, rank: RankProcess, worker: ProcessRecord, now: float) -> None:
        """Record the exit of a worker.

        If only the worker knows its code, or the shell handles it, the command's applies.
        """
        if rank.reaped_code is not None:
            return
        ended = find_exit(self._discovery.attempt_dir, worker.pid, now)
        if ended is None:
            return
        rank.pid = None
        rank.exited_at = min(ended.seen_at, rank.exited_at or now)
        # A pool ends its idle processes with SIGTERM.
        is_idle = ended.witness is Witness.KERNEL and ended.code == -signal.SIGTERM and not self._is_stopping
        is_tolerated = worker.is_tolerated and not self._is_stopping
        if ended.witness is not Witness.SELF and not is_idle and not is_tolerated:
            rank.record_exit(ended.code, rank.exited_at)

    def _apply_hidden_failures(self, command: RankProcess, now: float) -> None:
        """Fail the ranks whose worker or launcher has failed, if neither they nor the command have shown a failure."""
        self.exits.poll(now, {command.pid})
        if command.reaped_code or (not self._is_stopping and any(rank.reaped_code for rank in self.members.values())):
            return
        has_ended = command.exit_code is not None
        for local_rank, rank in enumerate(self.members.values()):
            failure = self.exits.find_failure(local_rank, has_ended)
            if failure is None or not (has_ended or failure.is_overdue(now)):
                continue
            if self._is_stopping and (rank.reaped_code is not None or rank.pid is not None):
                continue  # The worker's own result counts. A launcher always fails when it gets SIGTERM.
            log_hidden_failure(rank, failure)
            if failure.program.role is not ProcessRole.WORKER:
                self._workers.pop(rank.rank, None)
                rank.lines.clear()
            add_error(rank, failure.error)
            rank.exit_code = None
            rank.record_exit(failure.exit_code, failure.seen_at)

    def _apply_launcher_exit(self, launcher: RankProcess, now: float) -> None:
        """Give the command's exit code to ranks without their own, and make sure that a failed command fails a rank."""
        exit_code = launcher.exit_code or 0
        ranks = list(self.members.values())
        for rank in ranks:
            if rank.pid is None and rank.reaped_code is None:
                rank.record_exit(exit_code, rank.exited_at or now)
        if exit_code and not self._is_stopping and not any(rank.reaped_code for rank in ranks):
            self._log_failed_command(exit_code)
            ranks[0].exit_code = None
            ranks[0].lines.clear()
            ranks[0].record_exit(exit_code, now)

    def _log_failed_command(self, exit_code: int) -> None:
        logger.warning("the command exited with code %s although no worker had failed", exit_code)

    def _add_error_lines(self, rank: RankProcess) -> None:
        """Complete the last lines of a failed rank whose worker never started or wrote its output elsewhere."""
        worker = self._workers.get(rank.rank)
        if not rank.exit_code or self._launcher is None:
            return
        error = rank.error or self.exits.find_error(list(self.members).index(rank.rank), rank.exit_code)
        if worker is not None and not worker.is_tolerated:
            # The worker may have ended just after its record was read.
            record = processes.read_record(self._discovery.attempt_dir, worker.pid)
            if record.error.error_type:
                add_error(rank, record.error)
                return
        if not rank.lines and rank.exit_code != -signal.SIGKILL:
            rank.lines.extend(list(self._launcher.lines))
        add_error(rank, error)
