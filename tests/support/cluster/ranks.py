"""Inspection and signaling of a pod's ranks through the host's /proc.

This avoids the API server, whose latency can exceed the duration of a test job.
"""

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from signal import Signals

from ciuic.ipc.fork_points import PROCESS_NAME
from ciuic.ipc.progress import Progress, ProgressReader
from tools.localcluster import cgroups
from tools.processes.waiting import GUARD_SECONDS, until

TICK_SECONDS = 0.005
SLOW_TICK_SECONDS = 0.1
NEAR_STEPS = 4
"""A poll takes milliseconds, so ranks are polled slowly until they are this close to the awaited step."""
WORK_DIR = "/tmp/ciuic"
"""The agent and its ranks exchange files in this directory."""


@dataclass(frozen=True)
class Ranks:
    pod: str
    """The UID of the pod, which may not have started yet."""
    describe: Callable[[], str] = str
    """Returns the job's state for timeout messages."""

    def pids(self) -> list[int]:
        return [pid for pid in self._list_pod_pids() if _is_rank(Path(f"/proc/{pid}"))]

    def agent(self) -> int:
        """Return the host PID of the agent, which is PID 1 in the trainer container."""
        return next(
            pid
            for pid in self._list_pod_pids()
            if _get_container_pid(pid) == 1 and Path(f"/proc/{pid}/root{WORK_DIR}").exists()
        )

    def _list_pod_pids(self) -> list[int]:
        top = cgroups.parse_hierarchies(Path("/proc/self/mountinfo").read_text())[0]
        groups = [
            directory for directory, _, _ in os.walk(top / cgroups.GROUP) if directory.endswith(f"/pod{self.pod}")
        ]
        return [pid for group in groups for pid in cgroups.list_processes(Path(group))]

    def send(self, signal: str) -> None:
        send([self], signal)

    def reach(self, step: int, signal: str | None = None, attempt: int = 1) -> int:
        """Wait until a rank completes `step` in `attempt` or later, optionally signal it, and return its step."""
        deadline = time.monotonic() + GUARD_SECONDS
        while time.monotonic() < deadline:
            is_near = False
            for pid, progress in self._progress():
                is_near |= progress.attempt >= attempt and progress.step >= step - NEAR_STEPS
                if progress.attempt >= attempt and progress.step >= step:
                    if signal is not None:
                        os.kill(pid, Signals[signal])
                    return progress.step
            time.sleep(TICK_SECONDS if is_near else SLOW_TICK_SECONDS)
        raise AssertionError(
            f"step {step} of attempt {attempt} was not reached: {[*self._progress()]}\n{self.describe()}"
        )

    def wait_stopped(self, step: int) -> int:
        """Wait until a rank has stopped itself after `step` and return its current step."""
        at = self.reach(step)
        until(lambda: any(_is_stopped(Path(f"/proc/{pid}")) for pid in self.pids()))
        return at

    def _progress(self) -> Iterator[tuple[int, Progress]]:
        for pid in self.pids():
            with suppress(OSError):  # The process has exited.
                container_pid = _get_container_pid(pid)
                for path in Path(f"/proc/{pid}/root{WORK_DIR}").glob("attempt-*/progress-*"):
                    progress = ProgressReader(path).read()
                    if progress is not None and progress.pid == container_pid:
                        yield pid, progress


def send(pods: list[Ranks], signal: str) -> None:
    """Send a signal to all ranks of the given pods."""
    pids = [pid for pod in pods for pid in pod.pids()]
    assert len(pids) >= len(pods)
    for pid in pids:
        with suppress(ProcessLookupError):  # The agent kills the other ranks when one exits.
            os.kill(pid, Signals[signal])


def _get_container_pid(pid: int) -> int:
    """Translate a host PID to the PID inside its container."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(re.findall(r"^NSpid:.*\s(\d+)$", status, re.MULTILINE)[0])


def _is_stopped(process: Path) -> bool:
    try:
        return (process / "stat").read_text().rpartition(")")[2].split()[0] == "T"
    except OSError:  # The process has exited.
        return False


def _is_rank(process: Path) -> bool:
    """Return whether a process is a rank.

    The built-in trainer's ranks are identified by name, others by environment.
    """
    try:
        name, environment = (process / "comm").read_text(), (process / "environ").read_bytes()
    except OSError:  # The process has exited.
        return False
    return name.startswith("rank-") or (b"\0CIUIC_ATTEMPT=" in environment and name.strip() != PROCESS_NAME)
