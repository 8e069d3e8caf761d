"""Injects faults into ranks for testing, if the chart allows it.

The agent writes each rank's PID to a file, which is enough for faults that are plain signals. For other faults, the
rank installs a signal handler and creates a marker file. The handler reads the fault type from a request file and runs
it in the middle of the rank's own code, like a real bug.
"""

from __future__ import annotations

import ctypes
import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from ciuic.protocol.chaos import Chaos

ENV = "CIUIC_CHAOS_FILE"
SIGNAL = int(signal.SIGRTMAX) - 5
HANDLER_TIMEOUT_SECONDS = 5.0
THROTTLE_SCRIPT = """
import contextlib, os, signal, sys, time
rank = int(sys.argv[1])
with contextlib.suppress(ProcessLookupError):
    while os.getppid() == rank:
        os.kill(rank, signal.SIGSTOP)
        time.sleep(0.004)
        os.kill(rank, signal.SIGCONT)
        time.sleep(0.001)
"""
"""This script slows a rank down by stopping it for 4 of every 5 ms. As a separate process, it also delays native
code."""
SIGNAL_FAULTS = {
    Chaos.KILL: signal.SIGKILL,
    Chaos.SEGFAULT: signal.SIGSEGV,
    Chaos.STOP: signal.SIGSTOP,
}


def get_pid_file(attempt: Path, rank: int) -> Path:
    """Return the path of a rank's PID file in the agent's directory for an attempt."""
    return attempt / f"chaos-{rank:05d}"


class ChaosError(RuntimeError):
    """The exception that an injected fault raises inside a rank."""


class InjectionError(RuntimeError):
    """The fault cannot be injected, for example because the rank is not running in this pod."""


def write_pid_file(environ: Mapping[str, str], pid: int | None) -> None:
    """Write a rank's PID file if its environment enables fault injection."""
    if ENV in environ and pid is not None:
        Path(environ[ENV]).write_text(str(pid))


def install_handler(environ: Mapping[str, str]) -> None:
    """Install the signal handler that runs injected faults, if fault injection is enabled for this process."""
    if ENV not in environ:
        return
    file = Path(environ[ENV])
    signal.signal(SIGNAL, lambda _signal, _frame: FAULT_HANDLERS[Chaos(_request_path(file).read_text())]())
    _marker_path(file).touch()


def inject_fault(file: Path, fault: Chaos) -> int:
    """Inject a fault into the rank that a PID file identifies, and return the PID. Raises InjectionError on failure."""
    from ciuic.system import cgroup_memory  # The startup hook imports this module in every worker.

    if fault is Chaos.MEMORY and cgroup_memory.read_memory_stats().limit_bytes is None:
        raise InjectionError("its whole node would run out of memory; set limits.memory of the trainer container")
    try:
        pid = int(file.read_text())
        if fault in SIGNAL_FAULTS:
            os.kill(pid, SIGNAL_FAULTS[fault])
        else:
            _wait_for_handler(file, fault)
            _request_path(file).write_text(fault)
            os.kill(pid, SIGNAL)
    except (FileNotFoundError, ProcessLookupError) as error:
        raise InjectionError("it is not running in this pod") from error
    return pid


def _wait_for_handler(file: Path, fault: Chaos) -> None:
    """Wait until the rank has installed its fault handler. The job can be reported as Running slightly before that."""
    deadline = time.monotonic() + HANDLER_TIMEOUT_SECONDS
    while not _marker_path(file).exists():
        if time.monotonic() > deadline:
            signal_faults = ", ".join(SIGNAL_FAULTS)
            raise InjectionError(
                f"{fault} needs the built-in trainer, or a script with hook.prefork: Enabled; {signal_faults} work with"
                " any rank"
            )
        time.sleep(0.05)


def _marker_path(file: Path) -> Path:
    return file.with_name(f"{file.name}.armed")


def _request_path(file: Path) -> Path:
    return file.with_name(f"{file.name}.wanted")


def _raise() -> None:
    raise ChaosError("fault injected by kubectl deepseek chaos")


def _loop() -> None:
    while True:
        pass


def _deadlock() -> None:
    lock = threading.Lock()
    with lock, lock:
        pass


def _deadlock_with_gil() -> None:
    """Deadlock on a native mutex while holding the GIL. Unlike a sleep, this cannot be interrupted by a signal."""
    library = ctypes.PyDLL(None)
    mutex = ctypes.create_string_buffer(64)
    library.pthread_mutex_lock(mutex)
    library.pthread_mutex_lock(mutex)


def _call_unmatched_collective() -> None:
    torch: Any = sys.modules.get("torch")
    if torch is None or not torch.distributed.is_initialized():
        raise ChaosError("cannot inject a mismatched collective: this rank is in no process group")
    torch.distributed.barrier()


def _block_on_read() -> None:
    reads, _writes = os.pipe()
    os.read(reads, 1)


def _throttle() -> None:
    import subprocess

    subprocess.Popen([sys.executable, "-SEc", THROTTLE_SCRIPT, str(os.getpid())])


def _exhaust_memory() -> None:
    allocations = []
    while True:
        allocations.append(b"\1" * 2**24)


def _fill_shared_memory() -> None:
    """Fill /dev/shm with an unnamed file that stays open until the process exits."""
    descriptor = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR)
    size_bytes = 0
    for piece_bytes in (2**24, 2**12):
        with suppress(OSError):
            while True:
                os.posix_fallocate(descriptor, size_bytes, piece_bytes)
                size_bytes += piece_bytes


def _corrupt_moments() -> None:
    """Fill an optimizer moment with NaN, so that the next optimizer step corrupts the weights."""
    torch: Any = sys.modules.get("torch")
    optimizers = [
        candidate
        for candidate in gc.get_objects()
        if torch is not None and issubclass(type(candidate), torch.optim.Optimizer)
    ]
    states = [value for candidate in optimizers for state in candidate.state.values() for value in state.values()]
    moments = [value for value in states if torch.is_tensor(value) and value.is_floating_point() and value.dim() > 0]
    if not moments:
        raise ChaosError("cannot inject NaN: this rank has no optimizer that has taken a step")
    moments[0].fill_(float("nan"))


FAULT_HANDLERS: Mapping[Chaos, Callable[[], object]] = {
    Chaos.EXIT: lambda: os._exit(1),
    Chaos.ERROR: _raise,
    Chaos.LOOP: _loop,
    Chaos.LOCK: _deadlock,
    Chaos.GIL: _deadlock_with_gil,
    Chaos.COLLECTIVE: _call_unmatched_collective,
    Chaos.INPUT: _block_on_read,
    Chaos.SLOW: _throttle,
    Chaos.MEMORY: _exhaust_memory,
    Chaos.DISK: _fill_shared_memory,
    Chaos.NAN: _corrupt_moments,
}
