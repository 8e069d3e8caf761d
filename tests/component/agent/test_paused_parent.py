"""A fork parent that was paused, as the fence does, passes on only the signals that it has received."""

import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from ciuic.hook.forks.forking import POLL_SECONDS
from ciuic.ipc.fork_points import STANDBY
from tools.processes.waiting import GUARD_SECONDS, eventually

PARENT = """
import os, pathlib, signal, sys
from ciuic.hook.forks.forking import Parent

class Recorder(Parent):
    def _forward(self, number):
        print(number, flush=True)
        if number == signal.SIGCONT:
            os._exit(0)

Recorder(pathlib.Path(), sys.argv[1], os.getppid()).serve(pathlib.Path(), waits=True)
"""


@pytest.mark.parametrize("name", ["0", STANDBY])
async def test_paused_parent_forwards_no_stray_signal(tmp_path: Path, name: str) -> None:
    with psutil.Popen([sys.executable, "-c", PARENT, name], cwd=tmp_path, stdout=subprocess.PIPE) as parent:
        try:
            await eventually("it waits", lambda: (parent.name(), parent.status()) == ("fork-parent", "sleeping"))
            parent.suspend()
            expires_at = time.monotonic() + 1.2 * POLL_SECONDS
            await eventually("its wait has expired", lambda: time.monotonic() > expires_at)
            parent.resume()
            output, _ = parent.communicate(timeout=GUARD_SECONDS)
        finally:
            if parent.poll() is None:
                parent.kill()
    assert list(map(int, output.split())) == [signal.SIGCONT]
