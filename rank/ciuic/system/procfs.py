"""Reads processes from /proc. A process can exit at any time, so a missing one gives an empty result and no error.

psutil is not available in a user's process, and it hides the wait status and the threads of a zombie.

Reading `stat` and `status` does not wait for the process. Reading `cmdline`, `environ`, `maps` or `io` can wait for as
long as the process is blocked in the kernel, so the agent does that only in worker threads.
"""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

MAX_SCANS = 5
_READ_BYTES = 16 * 1024
_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class Stat(NamedTuple):
    """The fields of /proc/PID/stat that are used here. See proc_pid_stat(5)."""

    state: str
    """The state of the main thread: R (running), S (sleeping), D (waiting for I/O), T (stopped), Z (zombie) or X
    (dead)."""
    parent: int
    group: int
    threads: int
    cpu_seconds: float
    """The user and system time of all threads."""
    wait_status: int
    """The status that the parent of a zombie will get from `waitpid`."""

    @property
    def is_alive(self) -> bool:
        """Whether any thread has yet to exit. Until then, the process keeps its memory and devices."""
        return self.state not in ("Z", "X") or self.threads > 1


def read_file(pid: int, name: str) -> bytes:
    """Return the content of /proc/PID/NAME, which is empty if it cannot be read."""
    return read_kernel_file(f"/proc/{pid}/{name}")


def read_kernel_file(path: str) -> bytes:
    """Return the content of a file in /proc or /sys, which is empty if it cannot be read.

    These files are polled, and a `Path` and a file object would cost more than the kernel's work.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            return b"".join(iter(lambda: os.read(descriptor, _READ_BYTES), b""))
        finally:
            os.close(descriptor)
    except OSError:
        return b""


def read_fields(pid: int, name: str) -> dict[str, str]:
    """Parse a file of `key: value` lines, such as `status` or `io`."""
    lines = read_file(pid, name).decode(errors="replace").splitlines()
    return {key: value.strip() for key, _, value in (line.partition(":") for line in lines)}


def read_link(pid: int, name: str) -> str | None:
    """Return the target of a link such as `exe` or `fd/0`."""
    try:
        return os.readlink(f"/proc/{pid}/{name}")  # noqa: PTH115 - called for each descriptor
    except OSError:
        return None


def read_stat(pid: int) -> Stat | None:
    """Return the state of a process or thread, or None if it does not exist."""
    fields = read_file(pid, "stat").rpartition(b")")[2].split()  # The name before them can contain any character.
    if not fields:
        return None
    return Stat(
        state=fields[0].decode(),
        parent=int(fields[1]),
        group=int(fields[2]),
        threads=int(fields[17]),
        cpu_seconds=(int(fields[11]) + int(fields[12])) / _TICKS_PER_SECOND,
        wait_status=int(fields[49]) if len(fields) > 49 else 0,
    )


def read_executable_name(pid: int) -> str:
    """Return the file name of a process's executable.

    For a script this is the interpreter, unlike in /proc/PID/comm.
    """
    return Path(read_link(pid, "exe") or "").name


def list_open_files(pid: int) -> list[str] | None:
    """Return the targets of a process's descriptors, or None if access is denied."""
    targets = []
    try:
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                targets.append(str(descriptor.readlink()))
    except (FileNotFoundError, ProcessLookupError):
        return []
    except OSError:
        return None
    return targets


def is_running(pid: int) -> bool:
    """Return whether a process exists and its main thread has not exited."""
    stat = read_stat(pid)
    return stat is not None and stat.state not in ("Z", "X")


def catches_signal(pid: int, number: int) -> bool:
    return _has_signal(pid, "SigCgt", number)


def survives_signal(pid: int, number: int) -> bool:
    """Return whether a process ignores a signal or has a handler for it.

    With only an EXIT trap, bash catches all fatal signals, including SIGILL, and then dies of them.
    """
    has_only_exit_trap = read_executable_name(pid) == "bash" and catches_signal(pid, signal.SIGILL)
    return _has_signal(pid, "SigIgn", number) or (catches_signal(pid, number) and not has_only_exit_trap)


def _has_signal(pid: int, mask: str, number: int) -> bool:
    return bool(int(read_fields(pid, "status").get(mask, "0"), 16) >> (number - 1) & 1)


def list_ancestors(pid: int) -> list[int]:
    """Return the PIDs of a process's ancestors, starting with its parent."""
    ancestors = []
    while stat := read_stat(pid):
        pid = stat.parent
        ancestors.append(pid)
    return ancestors


def scan_processes() -> dict[int, Stat]:
    """Return the state of every visible process by PID."""
    pids = [int(name) for name in os.listdir("/proc") if name.isdecimal()]  # noqa: PTH208 - called often
    return {pid: stat for pid in pids if (stat := read_stat(pid)) is not None}


def list_descendants(*roots: int) -> list[int]:
    """Return the PIDs of the live descendants of `roots`, in ascending order."""
    for _ in range(MAX_SCANS):
        processes = scan_processes()
        descendants = []
        is_consistent = True
        for pid, stat in processes.items():
            if pid in roots or not stat.is_alive:
                continue
            ancestor = stat.parent
            while ancestor not in roots and ancestor in processes:
                ancestor = processes[ancestor].parent
            if ancestor in roots:
                descendants.append(pid)
            elif ancestor != 0:
                is_consistent = False  # A parent exited during the scan, so its children may now belong to a root.
        if is_consistent:
            break
    return sorted(descendants)
