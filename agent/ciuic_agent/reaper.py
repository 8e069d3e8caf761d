"""The parent of a guest agent: `python -m ciuic_agent.reaper DIRECTORY...`.

It does what the end of a pod would do. When the agent exits or standard input closes, it kills all of its descendants
and deletes the directories. It is a separate process, so that this also happens if the agent hangs or is killed.
"""

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from ciuic.system import procfs, ptrace
from ciuic_agent.prctl import become_subreaper, die_with_parent

ISOLATED_PYTHON = (sys.executable, "-EPs" if sys.flags.no_user_site else "-EP")
"""This ignores PYTHONPATH and the working directory. Unlike -I, it finds what `pip install --user` has installed."""
KILL_TIMEOUT_SECONDS = 60.0


def clean_up(list_processes: Callable[[], list[int]], directories: Iterable[Path]) -> None:
    """Kill processes until none is listed anymore, and then delete the directories."""
    deadline = time.monotonic() + KILL_TIMEOUT_SECONDS
    while (pids := list_processes()) and time.monotonic() < deadline:
        for pid in pids:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.02)
    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)


def main() -> int:
    become_subreaper()
    os.environ[ptrace.TRACER_ENV] = str(os.getpid())
    command = [*ISOLATED_PYTHON, "-m", "ciuic_agent"]
    agent = subprocess.Popen(command, stdin=subprocess.DEVNULL, preexec_fn=die_with_parent)
    signal.signal(signal.SIGTERM, lambda *_: agent.terminate())

    def kill_at_end_of_input() -> None:
        os.read(0, 1)
        agent.kill()

    threading.Thread(target=kill_at_end_of_input, daemon=True).start()
    code = agent.wait()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # PID 1 of a rented container often reaps no zombies.
    clean_up(lambda: procfs.list_descendants(os.getpid()), map(Path, sys.argv[1:]))
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main())
