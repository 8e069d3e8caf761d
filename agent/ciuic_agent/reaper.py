"""The parent of a guest agent: `python -m ciuic_agent.reaper DIRECTORY...`.

It does what the end of a pod would do. When the agent exits or standard input closes, it kills the job's processes
and deletes the directories. It is a separate process, so that this also happens if the agent hangs or is killed. The
first directory is the agent's scratch directory.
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
from ciuic_agent import command_state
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
    command_state.survive_forwarded_signals()
    environ = procfs.undo_locale_coercion(os.environ)
    agent = subprocess.Popen(
        command, env=environ, stdin=subprocess.DEVNULL, close_fds=False, preexec_fn=die_with_parent
    )

    def follow_input() -> None:
        while request := os.read(0, 1):  # Each byte is a signal for the agent.
            agent.send_signal(request[0])
        agent.kill()

    threading.Thread(target=follow_input, daemon=True).start()
    code = agent.wait()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # PID 1 of a rented container often reaps no zombies.
    state = command_state.read_state(Path(sys.argv[1]))
    clean_up(
        lambda: command_state.select_processes_to_kill(procfs.list_descendants(os.getpid()), state),
        map(Path, sys.argv[1:]),
    )
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main())
