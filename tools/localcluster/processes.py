"""Start and stop daemons. They are identified by PID and start time, so unrelated processes are never signaled."""

from __future__ import annotations

import ctypes
import json
import os
import select
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from tools.localcluster.output import Failure

TERM_SECONDS = 15.0
KILL_SECONDS = 15.0
PIDFD_SEND_SIGNAL = 424
PIDFD_OPEN = 434
"""The numbers of these system calls on x86-64 and arm64. The Python of conda is built without functions for them."""


@dataclass(frozen=True)
class Record:
    """The identity of a process, which is safe against PID reuse. `fingerprint` is a hash of its configuration."""

    pid: int
    started: int  # The start time is in clock ticks since boot.
    boot: str
    fingerprint: str


def parse_stat(text: str) -> tuple[str, int]:
    """Return (state, start time) from /proc/PID/stat, where the command name may contain spaces and parentheses."""
    fields = text[text.rindex(")") + 2 :].split()
    return fields[0], int(fields[19])


def boot_id() -> str:
    """Return the kernel's identifier of the current boot."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def is_alive(record: Record) -> bool:
    """Return whether the recorded process is running and is not a zombie."""
    try:
        state, started = parse_stat(Path(f"/proc/{record.pid}/stat").read_text())
    except (FileNotFoundError, ProcessLookupError):
        return False
    return state not in "ZX" and started == record.started and record.boot == boot_id()


def read(path: Path) -> Record | None:
    """Read a process record. Return None if the file is missing or incomplete."""
    try:
        return Record(**json.loads(path.read_text()))
    except (FileNotFoundError, ValueError, TypeError):
        return None


def start(
    command: Sequence[str],
    record_file: Path,
    log: Path,
    fingerprint: str,
    procs_files: Sequence[Path],
    environment: Mapping[str, str],
) -> Record:
    """Start a daemon in a new session and the given cgroups. Its record is written before the program runs."""
    for path in (record_file, log):
        path.parent.mkdir(parents=True, exist_ok=True)
    if log.exists():
        log.replace(log.with_suffix(".log.1"))

    def before_exec() -> None:
        # The child writes its own record, so the daemon can be found even if the parent is killed.
        for file in procs_files:
            file.write_text(str(os.getpid()))
        _, started = parse_stat(Path("/proc/self/stat").read_text())
        record = Record(os.getpid(), started, boot_id(), fingerprint)
        temporary = record_file.with_suffix(".new")
        temporary.write_text(json.dumps(asdict(record)))
        temporary.rename(record_file)

    with log.open("wb") as file:
        subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            preexec_fn=before_exec,
            cwd="/",
            env=dict(environment),
        )
    written = read(record_file)
    if written is None:
        raise Failure(f"{command[0]} started, but {record_file} was not written. Check that the disk is not full.")
    return written


def resume(record: Record) -> None:
    """Send SIGCONT to a daemon, in case a killed test left it paused."""
    with _open_pidfd(record) as pidfd:
        if pidfd is not None:
            _call_kernel(PIDFD_SEND_SIGNAL, pidfd, signal.SIGCONT, 0, 0)


def stop(record_file: Path, name: str) -> bool:
    """Stop a daemon with SIGTERM, then SIGKILL, and wait for it to exit. Return False if it was not running."""
    record = read(record_file)
    was_running = record is not None and _stop(record, name)
    record_file.unlink(missing_ok=True)
    return was_running


def _stop(record: Record, name: str) -> bool:
    with _open_pidfd(record) as pidfd:
        if pidfd is None:
            return False
        for number, seconds in ((signal.SIGTERM, TERM_SECONDS), (signal.SIGKILL, KILL_SECONDS)):
            _call_kernel(PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)
            if select.select([pidfd], [], [], seconds)[0]:
                return True
        raise Failure(f"{name} (PID {record.pid}) did not exit after SIGKILL. Inspect /proc/{record.pid}/stack.")


@contextmanager
def _open_pidfd(record: Record) -> Iterator[int | None]:
    """Yield a pidfd for the recorded process, or None if it is not running."""
    try:
        pidfd = _call_kernel(PIDFD_OPEN, record.pid, 0)
    except ProcessLookupError:
        yield None
        return
    try:
        # Check the identity after opening the pidfd, which rules out a race with PID reuse.
        yield pidfd if is_alive(record) else None
    finally:
        os.close(pidfd)


def _call_kernel(*arguments: int) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
