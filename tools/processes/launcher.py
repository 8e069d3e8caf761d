"""Starts operators and agents quickly, by forking them from a server that has already done their imports.

Tests start about 200 of these processes, and the imports take 1 to 2 s of CPU time each. A forked process is a real
child of the test process, with its own environment, directory and log. It is executed instead if its environment has a
variable that takes effect only when Python starts.

Both kinds run this file as their main program, so it imports only the standard library.
"""

import ctypes
import gc
import importlib
import json
import os
import runpy
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

STARTUP_VARIABLES = ("LD_", "PYTHON", "SSL_")
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
COVERAGE_VARIABLE = "COVERAGE_PROCESS_CONFIG"
COVERAGE_SAVE_SECONDS = 0.5
POLL_SECONDS = 0.005
SCALE_VARIABLE = "TIME_SCALE"
LIBRARY_VARIABLE = "TIME_SCALE_LIBRARY"


class Process:
    """A child process, with the part of Popen's interface that tests use."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid != 0:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        started = time.monotonic()
        while (code := self.poll()) is None:
            if timeout is not None and time.monotonic() > started + timeout:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(POLL_SECONDS)
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def add_time_scale(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a new process with the time scale of the running test, if any."""
    if SCALE_VARIABLE not in os.environ:
        return dict(environment)
    libraries = f"{os.environ[LIBRARY_VARIABLE]} {environment.get('LD_PRELOAD', '')}".strip()
    return {**environment, "LD_PRELOAD": libraries, SCALE_VARIABLE: os.environ[SCALE_VARIABLE]}


def start_python(
    arguments: Sequence[str], *, preload: str, environment: Mapping[str, str], directory: Path, log: Path
) -> Process:
    """Start `python ARGUMENTS`, which are `-m MODULE`, `-c CODE` or a script, and append its output to `log`.

    `preload` is the module that the fork server imports. The process is killed when the test process exits.
    """
    environment = dict(environment)
    if COVERAGE_VARIABLE in os.environ:
        environment[COVERAGE_VARIABLE] = os.environ[COVERAGE_VARIABLE]
    log.touch()
    request = json.dumps(
        {"arguments": arguments, "environment": environment, "directory": str(directory), "log": str(log)}
        | {"parent": os.getpid()}
    )
    changed = [name for name, value in environment.items() if os.environ.get(name) != value]
    if any(name.startswith(STARTUP_VARIABLES) for name in changed):
        return Process(os.posix_spawn(sys.executable, [sys.executable, "-P", __file__, "run", request], environment))
    server = _start_server(preload, Path("/proc/thread-self/ns/net").stat().st_ino)
    assert server.stdin is not None and server.stdout is not None
    # The server forks twice. Only for that moment, orphans become children of this process instead of init.
    _prctl(PR_SET_CHILD_SUBREAPER, 1)
    try:
        print(request, file=server.stdin, flush=True)
        pid = int(server.stdout.readline())
        server.stdout.readline()
    finally:
        _prctl(PR_SET_CHILD_SUBREAPER, 0)
    return Process(pid)


@cache
def _start_server(preload: str, network_namespace: int) -> subprocess.Popen[str]:
    """Start a fork server, which ends when its input is closed, and wait for its imports.

    Its children inherit its network namespace, so each namespace has its own server.
    """
    server = subprocess.Popen(
        [sys.executable, "-P", __file__, "serve", preload],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert server.stdout is not None and server.stdout.readline(), f"the fork server cannot import {preload}"
    return server


def _serve(preload: str) -> dict[str, Any]:
    """Fork a process for each request on stdin. Only those processes return, each with its request."""
    importlib.import_module(preload)
    gc.freeze()
    print("ready", flush=True)
    for line in sys.stdin:
        intermediate = os.fork()
        if intermediate == 0:
            pid = os.fork()
            if pid == 0:
                return dict(json.loads(line))
            print(pid, flush=True)
            os._exit(0)
        os.waitpid(intermediate, 0)
        print("adopted", flush=True)
    sys.exit(0)


def _run(request: Mapping[str, Any]) -> None:
    with open(request["log"], "ab") as log, open(os.devnull, "rb") as nothing:  # noqa: PTH123
        os.dup2(nothing.fileno(), 0)
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    while os.getppid() not in (request["parent"], 1):
        time.sleep(POLL_SECONDS)
    _prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    # Outside containers, Linux may divide CPU time by session (autogroup). Each rank has its own, so all agents
    # together would get the share of one rank.
    os.setsid()
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    if COVERAGE_VARIABLE in os.environ:
        threading.Thread(target=_save_coverage, daemon=True).start()
    match request["arguments"]:
        case ["-m", module, *arguments]:
            sys.argv = [module, *arguments]
            sys.modules.pop(f"{module}.__main__", None)  # runpy warns if it is preloaded.
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case ["-c", code, *arguments]:
            sys.argv = ["-c", *arguments]
            exec(code, {"__name__": "__main__"})
        case arguments:
            sys.argv = arguments
            runpy.run_path(arguments[0], run_name="__main__")


def _save_coverage() -> None:
    """Save the coverage data periodically, because most tests end the process with SIGKILL."""
    while measurement := importlib.import_module("coverage").Coverage.current():
        time.sleep(COVERAGE_SAVE_SECONDS)
        measurement.save()


def _prctl(option: int, value: int) -> None:
    ctypes.CDLL(None).prctl(option, int(value), 0, 0, 0)


if __name__ == "__main__":
    _, mode, argument = sys.argv
    _run(_serve(argument) if mode == "serve" else json.loads(argument))
