"""Decides whether this process is the worker of a rank, and keeps its registration up to date.

A command that runs once per pod has RANK and WORLD_SIZE as PyTorchJob sets them, and no LOCAL_RANK. A Python program in
it may prepare data, or it may be a worker without a launcher. It shows that it is a worker by connecting to the job's
rendezvous address, by beginning to train, or by crashing for lack of LOCAL_RANK. The operator then starts the command
once per rank.
"""

from __future__ import annotations

import atexit
import fcntl
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ciuic.ipc import flight_recorder, launchers, processes
from ciuic.ipc.attempt_directory import Fact
from ciuic.ipc.processes import Evidence, ProcessRecord, ProcessRole, Program, Worker
from ciuic.ipc.rank_env import PROGRESS_FILE
from ciuic.system import procfs, ptrace

from . import exits, shell_scripts
from .launcher_support import (
    check_world_size,
    count_job_ranks,
    hold_worker,
    is_attached,
    is_per_node,
    read_rank_environs,
    read_topology,
    redirect_output,
)
from .patching import after_fork, guarded, log

if TYPE_CHECKING:
    from .activity import ActivitySampler

SAMPLE_SECONDS = 1.0
EXIT_TIMEOUT_SECONDS = 30.0
"""After an uncaught exception, other threads and exit handlers have this long to finish."""
MAX_THREAD_NAMES = 8
SPAWN_LAUNCHER = "multiprocessing"
_NEEDS_RANK = r"(?i)local_rank|GROUP_RANK|TORCHELASTIC_|mpi_discovery"
"""Matches the traceback of a program that lacks a worker's variables. Without them, some libraries try MPI."""
_DEBUGGER_WAITS = frozenset({("pdb", "interaction"), ("bdb", "trace_dispatch"), ("pydevd", "do_wait_suspend")})

Position = tuple[int, int]
"""A rank and a world size."""

_current: Registration
_create: Callable[[], Registration]


def initialize(directory: Path, create: Callable[[Path, Position | None], Registration]) -> None:
    """Create this process's registration. Forked children, such as data loader workers, start unregistered."""
    global _create
    position = _read_position()  # A script may change the variables before it forks.
    _create = partial(create, directory, position)
    _reset()
    after_fork(_reset)


def restart(directory: Path) -> None:
    """Give a worker from the fork point a new registration, in the directory of its attempt."""
    global _create
    _create = partial(Registration, directory, _read_position() or _current._position)
    _reset()


def _reset() -> None:
    global _current
    _current = _create()


def get() -> Registration:
    """Return the registration of this process. `initialize` must have been called."""
    return _current


class Registration:
    """The registration of one process for a local rank."""

    def __init__(self, directory: Path, position: Position | None) -> None:
        self._directory = directory
        self._position = position
        """The rank and world size with which the program was started, or None if it had no LOCAL_RANK."""
        self._topology = read_topology()
        self._exit_recorder = exits.ExitRecorder(directory)
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._evidence = 0
        self._group: tuple[int, int] | None = None
        self._worker: Worker | None = None
        self._sampler: ActivitySampler | None = None
        self._monitor: threading.Thread | None = None
        self._monitor_stop = threading.Event()
        self._has_ended = self._has_reported_gpus = False
        self._is_in_debugger = False
        self._crashed_at: float | None = None

    @property
    def local_rank(self) -> int | None:
        """The local rank that this process holds, or None if it is not a worker."""
        return self._worker.local_rank if self._worker is not None else None

    def resign(self) -> None:
        """Give up the rank and the exit record, so that a child can take them as if it were a new process."""
        processes.publish(self._directory, program=Program())
        with self._lock_workers():
            if self._worker is not None:
                self._vacate(self._worker.local_rank)
            self._worker = None

    def _vacate(self, local_rank: int) -> None:
        processes.publish(self._directory, worker=Worker(Evidence.NONE, local_rank, registered_at=time.monotonic()))

    def has_training_ancestor(self) -> bool:
        """Return whether a training worker has started this process, for example to evaluate a checkpoint."""
        return self._has_ancestor_with(Evidence.TRAINING)

    def _has_ancestor_with(self, evidence: Evidence) -> bool:
        ancestors = [processes.read_record(self._directory, pid) for pid in procfs.list_ancestors(self._pid)]
        pids = {record.pid for record in ancestors if record.worker.evidence >= evidence}
        # Most processes have no such ancestor, and need not read the records of all others.
        return bool(pids) and any(record.pid in pids for record in processes.read_workers(self._directory).values())

    def register_program(self, is_tool: bool) -> None:
        """Record a Python program that is neither a launcher nor a child from `multiprocessing`."""
        parent = exits.find_recorded_ancestor(self._directory)
        if parent is None or parent.program.role is ProcessRole.LAUNCHER:
            is_orphan = os.getsid(0) not in (self._pid, *procfs.list_ancestors(self._pid))
            role = ProcessRole.TOOL if is_tool or is_orphan else ProcessRole.PROGRAM
            self._exit_recorder.assume_role(role, self._find_local_rank())
        if self._position is None:
            atexit.register(self._request_rank_after_crash)
            return
        if parent is not None and is_per_node():
            self._name_launcher("a Python program")
        if is_per_node() and Fact.LAUNCHER.read(self._directory):
            self._check_world_size(self._position[1])
        self.advance(Evidence.STARTED)

    def register_launcher(self, name: str) -> None:
        """Record that this process is a launcher, so neither it nor the front ends above it are workers."""
        if self._evidence == Evidence.TRAINING or self.has_training_ancestor():
            return
        if is_per_node() and (shell_scripts.count_launchers() or 0) > 1:
            Fact.SEVERAL_LAUNCHERS.record(self._directory)
        self._name_launcher(name)
        self._exit_recorder.assume_role(ProcessRole.LAUNCHER, self._find_local_rank())
        pids = {self._pid, *procfs.list_ancestors(self._pid)}
        with self._lock_workers() as registered:
            self._worker = None
            for local_rank, holder in registered.items():
                if holder.pid in pids:
                    self._vacate(local_rank)

    def register_mpi_process(self) -> None:
        """Record that MPI has started this process. It cannot reach other pods, so each pod would train alone."""
        if self._topology is not None and self._topology.nodes > 1:
            Fact.LAUNCHER.clear(self._directory)
            Fact.LAUNCHER.record(self._directory, launchers.MPI_LAUNCHER)
            hold_worker("mpirun cannot start processes in other pods")
        self._report_launcher_above(launchers.MPI_LAUNCHER)

    def prepare_to_join(self, host: str, rank: int, world_size: int) -> None:
        """Check a process group before its rendezvous, which may never complete if the command was started
        incorrectly."""
        if self._topology is None:
            return
        if self._is_spawned_worker(rank, world_size):
            self._report_launcher_above(SPAWN_LAUNCHER)
            self._check_world_size(world_size)
        elif is_per_node() and host == self._topology.master_addr and not self._has_ancestor_with(Evidence.JOINED):
            self._check_world_size(world_size)

    def join(self, rank: int, world_size: int) -> None:
        """Record this process's position in the default process group."""
        self.prepare_to_join("", rank, world_size)
        self._group = rank, world_size
        if self._is_job_size(world_size) or self._position is not None or self._worker is not None:
            self._evidence = max(self._evidence, Evidence.JOINED)
            self._take_rank()

    def advance(self, evidence: Evidence) -> bool:
        """Record new evidence about this process, and return whether it is a worker."""
        if evidence > self._evidence:
            self._evidence = evidence
            self._take_rank()
        return self._worker is not None

    def _take_rank(self) -> None:
        """Take the local rank, or register again, whenever there is new evidence that this process is a worker."""
        if self.has_training_ancestor():
            return
        rank, world_size = self._group or _read_position() or (0, 1)
        is_proven = self._evidence == Evidence.TRAINING or (
            self._evidence == Evidence.JOINED and self._is_job_size(world_size)
        )
        if is_proven and (is_per_node() or self._evidence == Evidence.TRAINING):
            self._check_worker_size(world_size)
        environs = read_rank_environs(self._directory)
        local_rank = _read_number("LOCAL_RANK", rank % max(1, len(environs)))
        if self._worker is not None:
            local_rank = self._worker.local_rank  # Some scripts reset LOCAL_RANK after selecting a device.

        with self._lock_workers() as registered:
            worker = Worker(Evidence(self._evidence), local_rank, rank, world_size, registered_at=time.monotonic())
            holder = registered.get(local_rank, ProcessRecord(self._pid))
            is_taken = (
                holder.pid != self._pid and holder.worker.evidence >= worker.evidence and procfs.is_running(holder.pid)
            )
            if is_taken:
                self._worker = None
                return
            processes.publish(self._directory, worker=worker, is_tolerated=bool(shell_scripts.is_failure_tolerated()))
            is_new = self._worker is None or self._sampler is None
            self._worker = worker

        if is_new and local_rank < len(environs):
            self._open_rank_files(environs[local_rank])
            redirect_output(self._directory, local_rank)
        if is_proven:
            self._become_worker(worker)
        if self._group is not None:
            flight_recorder.start_dump_server(os.environ, take_over=True)
        if self._monitor is None:
            self.start_monitor()

    def _become_worker(self, worker: Worker) -> None:
        """Make the job depend on how this process ends, and replace the pod's RANK and WORLD_SIZE with its own."""
        if self._position is None and is_per_node() and not is_attached():
            os.environ.update(
                RANK=str(worker.rank), LOCAL_RANK=str(worker.local_rank), WORLD_SIZE=str(worker.world_size)
            )
        if _get_multiprocessing_target() is None:
            self._exit_recorder.assume_role(ProcessRole.WORKER, self._find_local_rank())
        elif worker.evidence is Evidence.TRAINING and (parent := exits.find_recorded_ancestor(self._directory)):
            # A pool may terminate its processes, so only their parent knows whether the work has failed.
            processes.publish(self._directory, trains_for=parent.pid)

    def _find_local_rank(self) -> int:
        """Return the local rank whose files this process uses. Unlike these, LOCAL_RANK is often changed by scripts."""
        files = [environ[PROGRESS_FILE] for environ in read_rank_environs(self._directory)]
        if os.environ.get(PROGRESS_FILE) in files:
            return files.index(os.environ[PROGRESS_FILE])
        return _read_number("LOCAL_RANK", 0)

    def _is_job_size(self, world_size: int) -> bool:
        return self._topology is None or world_size == count_job_ranks(self._directory, self._topology)

    def _check_world_size(self, world_size: int) -> None:
        if self._topology is not None and world_size:
            check_world_size(self._directory, self._topology, world_size)

    def _check_worker_size(self, world_size: int) -> None:
        if self._topology is None:
            return
        if world_size <= 1 and not is_per_node():
            world_size = self._topology.world_size  # Every rank exists, and works by itself on purpose.
        self._check_world_size(world_size)
        if not self._is_job_size(world_size):
            Fact.OTHER_WORLD_SIZE.record(self._directory, world_size)

    def _is_spawned_worker(self, rank: int, world_size: int) -> bool:
        """Return whether the parent starts the pod's workers. An inference engine inside a rank also spawns a group."""
        target = _get_multiprocessing_target()
        if target is None or self._topology is None or world_size == 1 or self._position == (rank, world_size):
            return False
        is_for_training = target == "torch.multiprocessing.spawn" or world_size % self._topology.world_size == 0
        return is_for_training and not self._has_ancestor_with(Evidence.JOINED)

    def _report_launcher_above(self, name: str) -> None:
        self._name_launcher(name)
        has_copies = self._topology is not None and self._topology.ranks_per_node > 1 and not is_per_node()
        if has_copies and not Fact.WORLD_SIZE.read(self._directory):
            hold_worker(f"every rank of this pod starts its own workers with {name}")

    def _name_launcher(self, name: str) -> None:
        """Record the launcher of the attempt's first workers.

        A later one, such as for an evaluation, changes nothing.
        """
        if not Fact.WORLD_SIZE.read(self._directory):
            Fact.LAUNCHER.record(self._directory, name)

    @guarded
    def _request_rank_after_crash(self) -> None:
        if self._pid != os.getpid() or self._worker is not None:
            return
        if (traceback := exits.format_uncaught_exception()) and re.search(_NEEDS_RANK, traceback):
            Fact.NEEDS_RANK.record(self._directory)

    def _open_rank_files(self, environ: dict[str, str]) -> None:
        from ciuic.ipc import fault_injection

        from .activity import ActivitySampler

        if os.environ.get(PROGRESS_FILE) != environ[PROGRESS_FILE]:
            from ciuic import progress

            os.environ.update(environ)
            progress.set_writer(None)
        ptrace.allow_tracing()
        fault_injection.write_pid_file(environ, self._pid)
        self._sampler = ActivitySampler(Path(environ[PROGRESS_FILE]))

    @contextmanager
    def _lock_workers(self) -> Iterator[dict[int, ProcessRecord]]:
        with self._lock, (self._directory / "workers.lock").open("ab") as file:
            fcntl.lockf(file, fcntl.LOCK_EX)
            yield processes.read_workers(self._directory)

    def start_monitor(self) -> None:
        self._monitor_stop.clear()
        atexit.register(self._record_end)
        self._monitor = threading.Thread(target=self._run_monitor, name="ciuic-monitor", daemon=True)
        self._monitor.start()

    def stop_monitor(self) -> None:
        self._monitor_stop.set()
        if self._monitor is not None:
            self._monitor.join()

    def _run_monitor(self) -> None:
        """Publish the worker's activity each second, and notice when its main thread has ended."""
        may_be_debugged = is_attached()
        while not self._monitor_stop.wait(SAMPLE_SECONDS):
            if self._worker is not None and self._sampler is not None:
                self._sampler.sample()
                self._report_gpus()
                if may_be_debugged:
                    self._report_debugger()
            # The main thread still counts as alive while it waits for thread pools at shutdown.
            if getattr(threading, "_SHUTTING_DOWN", False) or not threading.main_thread().is_alive():
                self._record_end()
                self._exit_if_stuck()

    @guarded
    def _report_debugger(self) -> None:
        is_in_debugger = _is_in_debugger()
        if is_in_debugger != self._is_in_debugger:
            self._is_in_debugger = is_in_debugger
            processes.publish(self._directory, is_in_debugger=is_in_debugger)

    def _report_gpus(self) -> None:
        if self._evidence == Evidence.TRAINING and not self._has_reported_gpus:
            with suppress(Exception):  # Without a real PyTorch, the GPUs stay unknown.
                if gpus := _list_used_gpus(sys.modules["torch"]):
                    processes.publish(self._directory, gpus=gpus)
                    self._has_reported_gpus = True

    @guarded
    def _record_end(self) -> None:
        """Record that the main thread has ended, with its uncaught exception if there is one."""
        if self._pid != os.getpid() or self._has_ended:
            return
        self._has_ended = True
        if exits.record_uncaught_exception(self._directory):
            self._crashed_at = time.monotonic()
        processes.publish(self._directory, has_ended=True)

    def _exit_if_stuck(self) -> None:
        """Exit if the main thread of a worker has crashed and something else keeps the process alive."""
        if self._worker is None or self._crashed_at is None or is_attached():
            return
        if time.monotonic() - self._crashed_at >= EXIT_TIMEOUT_SECONDS:
            main = threading.main_thread()
            names = [thread.name for thread in threading.enumerate() if not thread.daemon and thread is not main]
            blockers = ", ".join(names[:MAX_THREAD_NAMES]) or "an exit handler"
            log(
                f"exiting because the main thread crashed {EXIT_TIMEOUT_SECONDS:.0f} s ago"
                f" and the process is still waiting for {blockers}\n{exits.format_uncaught_exception().rstrip()}"
            )
            os._exit(1)


def _is_in_debugger() -> bool:
    """Return whether the main thread is inside pdb, a debugger that is built on it, or that of an IDE."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        module = str(frame.f_globals.get("__name__")).partition(".")[0]
        if (module, frame.f_code.co_name) in _DEBUGGER_WAITS:
            return True
        frame = frame.f_back
    return False


def _list_used_gpus(torch: Any) -> tuple[str, ...]:
    """Return the GPUs on which this process has a CUDA context, without creating one."""
    if not torch.cuda.is_initialized():
        return ()
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    gpus = []
    for index in filter(torch._C._cuda_hasPrimaryContext, range(torch.cuda.device_count())):
        entry = visible.split(",")[index].strip() if visible else str(index)
        # CUDA and NVML may number different models differently. Older versions of PyTorch have no UUID.
        uuid = getattr(torch.cuda.get_device_properties(index), "uuid", None)
        gpus.append(f"GPU-{uuid}" if uuid and entry.isdecimal() else entry)
    return tuple(gpus)


def _get_multiprocessing_target() -> str | None:
    """Return the module of the function that `multiprocessing` runs in this process, or None if it has not started
    it."""
    module = sys.modules.get("multiprocessing.process")
    if module is None or module.parent_process() is None:
        return None
    return str(getattr(getattr(module.current_process(), "_target", None), "__module__", ""))


def _read_position() -> Position | None:
    if not os.environ.get("LOCAL_RANK", "").isdecimal():
        return None
    return _read_number("RANK", 0), _read_number("WORLD_SIZE", 0)


def _read_number(name: str, default: int) -> int:
    text = os.environ.get(name, "")
    return int(text) if text.isdecimal() else default
