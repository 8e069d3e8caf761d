"""Turns a process into a parent, which forks a worker for each attempt.

`fork_point` decides when. See docs/design/scripts.md. Lifecycle
---------
1. `find_obstacle` checks that a copy of this process would be complete.
2. `Parent.serve` returns only in the workers. The parent records how each of them ends, and passes signals on to it.
3. If a worker that has trained fails or is stopped for a drain, the parent stays, so the launcher and the shell above
   it notice nothing. The agent then requests the next worker or kills them all. Otherwise the parent ends in the same
   way as its worker.

Invariants
----------
- The parent runs none of the script's code: no signal handlers, exit handlers, finalizers or fork handlers.
- An exit is recorded before the worker is reaped, so the agent finds either the zombie or the record.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import json
import os
import resource
import signal
import socket
import stat
import sys
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from ciuic.ipc import fork_points, processes, rank_env
from ciuic.ipc.attempt_directory import Fact
from ciuic.ipc.exits import record_child_exit
from ciuic.ipc.fork_points import Request
from ciuic.ipc.processes import ForkPoint
from ciuic.system import procfs

FORK_SAFE_THREADS = frozenset({"jemalloc_bg_thd"})
"""PyArrow, which datasets imports, starts this allocator thread. jemalloc's fork handlers make the child work without
it."""
THREAD_EXIT_TIMEOUT_SECONDS = 0.5
REQUEST_TIMEOUT_SECONDS = 5.0
POLL_SECONDS = 1
STOP_POLL_SECONDS = 0.02
STOP_SIGNALS = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT})
_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_SIGNAL_SET_BYTES = 128

_libc = ctypes.PyDLL(None, use_errno=True)


def clone_process() -> int:
    """Fork without Python's fork handlers, and return the child's PID, or 0 in the child.

    There must be no other thread. The fork point can be inside any library. Those handlers would wait for a lock that
    the caller holds, as in `ThreadPoolExecutor.submit`, or reset it. The handlers of native libraries still run.
    """
    pid: int = _libc.fork()
    if pid < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return pid


def list_descriptors() -> dict[int, os.stat_result]:
    descriptors = {}
    for name in os.listdir("/proc/self/fd"):  # noqa: PTH208
        with suppress(OSError):  # One of them belonged to the listing.
            descriptors[int(name)] = os.fstat(int(name))
    return descriptors


def find_obstacle(inherited: Collection[int]) -> str | None:
    """Return why a fork of this process would differ from it, or None.

    `inherited` are the descriptors it started with.
    """
    cuda: Any = sys.modules.get("torch.cuda")
    if getattr(cuda, "_initialized", False):
        return "CUDA was already initialized"
    if threading.active_count() > 1:
        return f"the thread {threading.enumerate()[-1].name} was already running"
    if signal.getsignal(signal.SIGCHLD) != signal.SIG_DFL:
        return "it handles SIGCHLD"
    with suppress(ChildProcessError):
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return "it had already started another process"
    for descriptor, status in list_descriptors().items():
        if descriptor not in inherited and (stat.S_ISSOCK(status.st_mode) or stat.S_ISFIFO(status.st_mode)):
            return "a socket or a pipe was already open"
    if threads := _list_lasting_threads():
        return f"native code had already started threads ({', '.join(sorted(set(threads)))})"
    return None


def _list_lasting_threads() -> list[str]:
    """Return the other threads that a fork does not stop. OpenBLAS stops its pool, and restarts it on demand."""
    if not _list_other_threads():
        return []
    child = clone_process()
    if child == 0:
        _libc._exit(0)
    os.waitpid(child, 0)
    deadline = time.monotonic() + THREAD_EXIT_TIMEOUT_SECONDS
    while (threads := _list_other_threads()) and time.monotonic() < deadline:
        time.sleep(0.005)
    return threads


def _list_other_threads() -> list[str]:
    others = (int(task.name) for task in Path("/proc/self/task").iterdir() if int(task.name) != os.getpid())
    names = (procfs.read_file(thread, "comm").decode(errors="replace").strip() for thread in others)
    return [name for name in names if name and name not in FORK_SAFE_THREADS]


def reseed_generators(seeded: Collection[str] = ()) -> None:
    """Seed the global generators from system entropy, as in a new process, except for the modules in `seeded`."""
    for name in ("random", "numpy.random"):
        if name not in seeded and (seed := getattr(sys.modules.get(name), "seed", None)):
            seed()
    if generator := getattr(sys.modules.get("datasets.fingerprint"), "fingerprint_rng", None):
        generator.seed()  # It names cache files, so a worker would otherwise load the results of an earlier one.
    if "torch" not in seeded and (generator := getattr(sys.modules.get("torch"), "default_generator", None)):
        generator.seed()  # Device generators do not exist yet. torch.seed() would give all of them the same seed.


class Parent:
    """The process that stays at the fork point. Creating it raises OSError if its socket cannot be created."""

    def __init__(self, directory: Path, name: object, agent_pid: int) -> None:
        self._directory = directory
        self._agent_pid = agent_pid
        self._is_standby = name == fork_points.STANDBY
        self.fork_point = ForkPoint(os.getpid(), arguments=tuple(sys.argv))
        """Each worker publishes this, so that the agent finds its parent. A parent without a worker does so itself."""
        self._process_name = procfs.read_file(os.getpid(), "comm").strip()
        self._offsets = _read_file_offsets()
        self._children: dict[int, Path] = {}
        """The attempt directory of each running worker."""
        self._exit_code = 0
        self._is_stopping = False
        self._signal_mask: Collection[int] = ()
        path = fork_points.get_socket(directory, name)
        path.unlink(missing_ok=True)
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(str(path))
        self._listener.listen()
        self._listener.setblocking(False)

    def serve(self, attempt_dir: Path, is_interrupted: Callable[[], bool] = bool, *, waits: bool) -> Request | None:
        """Fork a worker for `attempt_dir` unless this parent `waits`, and then one for each request.

        Only the workers return. That first worker returns None, and the others their request. If `is_interrupted()` is
        true when a request arrives, the parent itself accepts and returns it, and is an ordinary process again.
        """
        self._is_interrupted = is_interrupted
        for stream in (sys.stdout, sys.stderr):  # Every worker would print the buffered text again.
            with suppress(Exception):
                stream.flush()
        gc.freeze()  # The collector never touches frozen objects, so their pages stay shared.
        was_collecting = gc.isenabled()
        gc.disable()
        self._signal_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        _libc.prctl(_PR_SET_NAME, fork_points.PROCESS_NAME.encode(), 0, 0, 0)
        # The processes that a killed worker leaves behind stay below its parent, where the agent looks for them.
        _libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            if waits:  # This comes after the signals are blocked, because the agent may now send one.
                processes.publish(attempt_dir, fork_point=self.fork_point)
            is_first_worker = not waits and self._fork(attempt_dir)
            request = None if is_first_worker else self._wait_for_request()
        except BaseException as error:  # noqa: BLE001 - the parent must never return to the script
            os.write(2, f"DeepSeekJob: the parent of this worker has failed with {error!r}\n".encode())
            _libc._exit(1)
        if was_collecting:
            gc.enable()
        atexit.register(gc.unfreeze)  # Otherwise native bindings print dozens of leak warnings.
        signal.pthread_sigmask(signal.SIG_SETMASK, self._signal_mask)
        return request

    def _wait_for_request(self) -> Request:
        """Run the parent's main loop. It returns only in the process that carries out a request."""
        while True:
            number = _wait_for_signal(POLL_SECONDS)
            if number is not None and number not in (signal.SIGCHLD, fork_points.WAKE_SIGNAL):
                self._forward(number)
            self._reap()
            if not self._children and not procfs.is_running(self._agent_pid):
                self._exit()
            with suppress(BlockingIOError):
                while True:
                    if request := self._answer(self._listener.accept()[0]):
                        return request

    def _answer(self, connection: socket.socket) -> Request | None:
        """Fork the requested worker. Returns the request in that worker, and None in the parent."""
        with connection:
            connection.settimeout(REQUEST_TIMEOUT_SECONDS)
            message, descriptors, _, _ = socket.recv_fds(connection, fork_points.MAX_MESSAGE_BYTES, 2)
            request = Request(**json.loads(message))
            if is_interrupted := self._is_interrupted():
                self._stop_serving()
            if is_interrupted or self._fork(Path(request.attempt_dir)):
                connection.send(str(os.getpid()).encode())  # This fails if the agent has given up.
                _use_descriptors(descriptors)
                return request
        for descriptor in descriptors:
            os.close(descriptor)
        return None

    def _fork(self, attempt_dir: Path) -> bool:
        """Start a worker, and return whether this process is that worker."""
        is_leader = os.getpgrp() == os.getpid()
        if child := clone_process():
            self._children[child] = attempt_dir
            return False
        self._stop_serving()
        if not self._is_standby:
            _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if is_leader:
            os.setsid()  # A signal to the parent's group would otherwise arrive twice.
        threading.main_thread()._native_id = os.getpid()  # type: ignore[attr-defined]
        return True

    def _stop_serving(self) -> None:
        self._listener.close()
        _libc.prctl(_PR_SET_NAME, self._process_name, 0, 0, 0)
        for descriptor, offset in self._offsets.items():  # An earlier worker has moved them.
            os.lseek(descriptor, offset, os.SEEK_SET)

    def _forward(self, number: int) -> None:
        self._is_stopping |= number in STOP_SIGNALS
        if self._is_stopping and not self._children:
            self._exit()
        for child in self._children:
            os.kill(child, number)

    def _reap(self) -> None:
        """Record the exit of each worker that has ended, and reap it and any orphans."""
        with suppress(ChildProcessError):
            while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                attempt_dir = self._children.pop(ended.si_pid, None)
                if attempt_dir is None:
                    os.waitpid(ended.si_pid, 0)
                    continue
                self._exit_code = ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status
                self._is_stopping |= bool(Fact.STOPPING.read(attempt_dir))
                record_child_exit(attempt_dir, ended.si_pid, self._exit_code)
                os.waitpid(ended.si_pid, 0)
                if not self._is_standby:
                    self._exit_unless_needed(attempt_dir, ended.si_pid)

    def _exit_unless_needed(self, attempt_dir: Path, child: int) -> None:
        """End like the worker that has just ended, unless the agent may request another one."""
        has_failed_in_training = self._exit_code and fork_points.has_trained(attempt_dir, child)
        if not self._is_stopping and (has_failed_in_training or Fact.KEEPS_PARENTS.read(attempt_dir)):
            return
        # A launcher would kill the workers that are still saving. The agent ends this wait within the grace period.
        while Fact.STOPPING.read(attempt_dir):
            time.sleep(STOP_POLL_SECONDS)
        self._exit()

    def _exit(self) -> NoReturn:
        """End in the same way as the last worker."""
        if self._exit_code < 0:
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            _libc.signal(-self._exit_code, None)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {-self._exit_code})
            os.kill(os.getpid(), -self._exit_code)
        _libc._exit(self._exit_code)
        raise AssertionError


def _wait_for_signal(timeout_seconds: int) -> int | None:
    """Take a blocked signal and return its number, or return None after the timeout or a pause.

    Python's `signal.sigtimedwait` returns uninitialized memory if the process was stopped for longer than the timeout.
    """
    signals = ctypes.create_string_buffer(_SIGNAL_SET_BYTES)
    _libc.sigfillset(signals)
    timeout = (ctypes.c_long * 2)(timeout_seconds, 0)
    number: int = _libc.sigtimedwait(signals, None, timeout)
    return number if number > 0 else None


def _read_file_offsets() -> dict[int, int]:
    offsets = {}
    for descriptor, status in list_descriptors().items():
        if stat.S_ISREG(status.st_mode) and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            with suppress(OSError):
                offsets[descriptor] = os.lseek(descriptor, 0, os.SEEK_CUR)
    return offsets


def _use_descriptors(descriptors: Sequence[int]) -> None:
    if descriptors:
        os.dup2(descriptors[0], 1)
        os.dup2(descriptors[0], 2)
        os.close(descriptors[0])
    if len(descriptors) > 1:
        os.environ[rank_env.RENDEZVOUS_FD] = str(descriptors[1])


def apply_variables(request: Request) -> None:
    """Update the environment for the new attempt. A value that a shell or the script has replaced stays."""
    for name, (old, new) in request.variables.items():
        if os.environ.get(name) != old:
            continue
        if new is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = new


def stand_by(directory: Path) -> None:
    """Become the parent of all ranks of this pod, and return in each of them.

    Exits if this process cannot be forked.
    """
    if obstacle := find_obstacle(inherited=(0, 1, 2)):
        processes.publish(directory, fork_point=ForkPoint(obstacle=obstacle))
        os._exit(0)
    request = Parent(directory, fork_points.STANDBY, os.getppid()).serve(directory, waits=True)
    assert request is not None
    apply_variables(request)
    # All ranks have the command line and the environment of the parent in /proc, so only a name tells them apart in
    # `ps`.
    _libc.prctl(_PR_SET_NAME, f"rank-{os.environ.get('RANK', ''):0>5}".encode(), 0, 0, 0)
    reseed_generators()
