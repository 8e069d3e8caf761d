"""The report of a missing startup hook follows the processes that run now."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ciuic.ipc import fork_points, launchers, processes
from ciuic_agent.ranks.per_node import WorkerDiscovery
from tools.processes.waiting import eventually

PROGRAM = """
import mmap, os, pathlib, sys
pathlib.Path("/proc/self/comm").write_text(sys.argv[1])
library = mmap.mmap(os.open("libtorch_python.so", os.O_RDWR), 0)
print(flush=True)
sys.stdin.read()
"""


@contextmanager
def run_pytorch(directory: Path, name: str) -> Iterator[None]:
    (directory / "libtorch_python.so").write_text("library")
    command = [sys.executable, "-IS", "-c", PROGRAM, name]
    environ = {launchers.TOPOLOGY: ""}
    with subprocess.Popen(command, cwd=directory, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdout.readline()
        yield


async def test_report_ends_with_a_registration_or_an_exit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    discovery = WorkerDiscovery(tmp_path, per_node=False, nodes=1, now=0)
    with run_pytorch(tmp_path, "python"):
        await eventually("it is found", lambda: not discovery.find_workers(1) and discovery.is_hook_missing)
        with monkeypatch.context() as patch:
            patch.setattr(processes, "read_workers", lambda _: {0: processes.ProcessRecord(1)})
            assert not discovery.is_hook_missing
    assert not discovery.is_hook_missing


def test_processes_that_are_kept_for_a_warm_restart_have_the_hook(tmp_path: Path) -> None:
    with run_pytorch(tmp_path, "launcher"), run_pytorch(tmp_path, fork_points.PROCESS_NAME):
        assert WorkerDiscovery(tmp_path, per_node=True, nodes=1, now=0)._scan_processes().unhooked_pid is None
