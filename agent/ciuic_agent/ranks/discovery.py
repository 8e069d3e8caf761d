"""Discovery of the launcher and the workers that a custom command has started."""

import os
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

import psutil

from ciuic.ipc import launchers, workers
from ciuic.ipc.workers import Stage, Worker
from ciuic_api.launchers import find_launcher
from ciuic_api.wire.messages import Launch

from .processes import list_descendants, read_executable_name, read_proc_file

MIN_SCAN_SECONDS, MAX_SCAN_SECONDS = 0.5, 10.0
"""The interval between scans of the pod's processes grows with the age of the attempt, within these limits."""


class WorkerDiscovery:
    """Reads the records of the startup hook, and scans the pod's processes for as long as there are none."""

    def __init__(self, attempt_dir: Path, per_node: bool, now: float) -> None:
        self.attempt_dir = attempt_dir
        self._per_node = per_node
        self._started_at = now
        self._next_scan_at = now + MIN_SCAN_SECONDS
        self._scanned: dict[int, Worker] = {}
        self._launcher = ""
        self._world_size = 0
        self._has_trained = False
        self.is_hook_missing = False
        """Whether a worker has loaded PyTorch although none has registered."""

    def find_workers(self, now: float) -> dict[int, Worker]:
        """Return the latest worker of each local rank. It may have exited."""
        registered = workers.read_workers(self.attempt_dir)
        if now >= self._next_scan_at and not any(workers.is_running(worker.pid) for worker in registered.values()):
            self._next_scan_at = now + min(MAX_SCAN_SECONDS, max(MIN_SCAN_SECONDS, (now - self._started_at) / 10))
            self._scan_processes()
        if registered or (self._launcher and not self._per_node):  # A launcher does not register as a worker.
            self.is_hook_missing = False
        return self._scanned | registered

    def describe_launch(self, now: float) -> Launch | None:
        """Describe the first launch of the attempt. A later one, such as an evaluation, may have any size."""
        if not self._has_trained:
            found = self.find_workers(now).values()
            self._launcher = self._launcher or workers.read_launcher(self.attempt_dir) or ""
            self._has_trained = any(worker.stage is Stage.TRAINING for worker in found)
            self._world_size = self._world_size or launchers.read_world_size(self.attempt_dir)
            if self._per_node and not self._world_size:
                self._world_size = max((worker.world_size for worker in found), default=0)
                if self._has_trained and not self._world_size:  # The command trains without a process group.
                    self._world_size = 1
        if self._launcher or self._world_size:
            return Launch(launcher=self._launcher, world_size=self._world_size)
        return None

    def _scan_processes(self) -> None:
        for pid in list_descendants(os.getpid()):
            with suppress(psutil.Error, KeyError, ValueError):
                process = psutil.Process(pid)
                if not self._launcher and (name := find_launcher(process.cmdline())) and not _has_python_ancestor(pid):
                    self._launcher = name
                if not self.is_hook_missing and "LOCAL_RANK" in process.environ():
                    self.is_hook_missing = b"libtorch_python" in read_proc_file(pid, "maps")
                parent = process.ppid()
                if self._per_node and parent != os.getpid() and "LOCAL_RANK" not in psutil.Process(parent).environ():
                    environ = process.environ()
                    local_rank, rank, size = (int(environ[name]) for name in ("LOCAL_RANK", "RANK", "WORLD_SIZE"))
                    self._scanned[local_rank] = Worker(pid, local_rank, rank, size, Stage.STARTED)


def _has_python_ancestor(pid: int) -> bool:
    """Return whether a Python program has started this process. It may be a training rank that launches an evaluation."""
    ancestors = takewhile(lambda ancestor: ancestor != os.getpid(), workers.list_ancestors(pid))
    return any(read_executable_name(ancestor).startswith("python") for ancestor in ancestors)
