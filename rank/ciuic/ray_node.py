"""Starts this pod's Ray node with the image's own Python, and in the first pod runs the job's command afterward.

Usage: `python -m ciuic.ray_node ADDRESS COMMAND...`, where ADDRESS is the pod's IP address. RAY_ADDRESS is the
rendezvous address, at which the first pod announces the head's port. The head opens that port before it can accept
nodes.

This process becomes the command in the first pod and `ray start --block` in the others, so the agent gets their exit
codes.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NoReturn

from ciuic.ipc import ray_cluster
from ciuic.ipc.attempt_directory import ATTEMPT_DIR
from ciuic.system import cgroup_memory

OPTIONS_ENV = "RAY_START_OPTIONS"
HEAD_OPTIONS_ENV = "RAY_HEAD_OPTIONS"
"""The user's options for `ray start`, in all pods and in the first. They follow ours, so they take precedence."""
TIMEOUT_ENV = "RAY_JOIN_TIMEOUT_SECONDS"
DEFAULT_TIMEOUT_SECONDS = 1800
"""Each pod starts its node when it has restored its part of the checkpoint, which takes longer in a new pod."""
POLL_SECONDS = 0.2
LOG_INTERVAL_SECONDS = 30.0
SHM_SHARE = 0.5
MEMORY_SHARE = 0.3
"""The object store gets at most these shares of /dev/shm, which NCCL also needs, and of the container's memory."""
MIN_OBJECT_STORE_BYTES = 80 * 2**20
MAX_OBJECT_STORE_BYTES = 200 * 10**9
NOT_FOUND_EXIT_CODE = 127
WAIT_OPTION = "--wait-for-nodes"


def main(arguments: Sequence[str]) -> None:
    if arguments[0] == WAIT_OPTION:
        wait_for_nodes(int(os.environ["NNODES"]))
        return
    address, *command = arguments
    if importlib.util.find_spec("ray") is None:
        _fail(
            f"launchMode is Ray, but {sys.executable} in the image has no package ray."
            " Install ray[default] in the image, or put the environment that has it first on PATH.",
            NOT_FOUND_EXIT_CODE,
        )
    host, _, port = os.environ["RAY_ADDRESS"].rpartition(":")
    if os.environ["NODE_RANK"] == "0":
        _run_head(address, host, int(port), command)
    _wait_until(lambda: _learn_head_address(host, int(port)))
    # The default port of the dashboard agent is fixed, and pods on a node's network would share it.
    options = [f"--address={os.environ['RAY_ADDRESS']}", "--dashboard-agent-listen-port=0", "--block"]
    _replace_process(build_start_command(address, options))


def _run_head(address: str, host: str, port: int, command: Sequence[str]) -> NoReturn:
    """Start the head, wait until all pods have joined it, and become the job's command."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listener = socket.create_server((address, port), family=family)
    with socket.create_server(("", 0), family=family) as probe:
        head_port = probe.getsockname()[1]
    os.environ["RAY_ADDRESS"] = f"{host}:{head_port}"
    head = build_start_command(address, ["--head", f"--port={head_port}"])
    if exit_code := subprocess.call([*head, *shlex.split(os.environ.get(HEAD_OPTIONS_ENV, ""))]):
        sys.exit(exit_code)
    threading.Thread(target=_announce_port, args=(listener, head_port), daemon=True).start()
    # The check connects as a driver, but its success is not the job's, so it runs without the startup hook.
    environ = {name: value for name, value in os.environ.items() if name != ATTEMPT_DIR}
    if exit_code := subprocess.call([sys.executable, "-m", "ciuic.ray_node", WAIT_OPTION], env=environ):
        sys.exit(exit_code)
    os.environ[ray_cluster.MEMBER_ENV] = ray_cluster.COMMAND
    _replace_process(command)


def build_start_command(address: str, options: Sequence[str]) -> list[str]:
    # Ray's own choice exceeds a small /dev/shm, and it then keeps all objects on the disk.
    memory_bytes = cgroup_memory.measure_capacity_bytes(pod_limit_bytes=0)
    store_bytes = min(
        SHM_SHARE * shutil.disk_usage("/dev/shm").free, MEMORY_SHARE * memory_bytes, MAX_OBJECT_STORE_BYTES
    )
    return [
        sys.executable,
        "-m",
        "ray.scripts.scripts",
        "start",
        "--disable-usage-stats",
        f"--node-ip-address={address}",
        f"--object-store-memory={max(MIN_OBJECT_STORE_BYTES, int(store_bytes))}",
        "--min-worker-port=0",
        "--max-worker-port=0",
        *options,
        *shlex.split(os.environ.get(OPTIONS_ENV, "")),
    ]


def wait_for_nodes(expected: int) -> None:
    ray = importlib.import_module("ray")
    ray.init(logging_level="ERROR", log_to_driver=False)

    def describe_missing_nodes() -> str | None:
        joined = sum(node["Alive"] for node in ray.nodes())
        if joined >= expected:
            return None
        return f"Only {joined} of {expected} pods have joined the Ray cluster"

    _wait_until(describe_missing_nodes)


def _announce_port(listener: socket.socket, port: int) -> None:
    while True:
        with suppress(OSError), listener.accept()[0] as connection:
            connection.sendall(str(port).encode())


def _learn_head_address(host: str, port: int) -> str | None:
    """Set RAY_ADDRESS to the address that the first pod announces, or return why that is not possible yet."""
    try:
        with socket.create_connection((host.strip("[]"), port), timeout=5) as connection:
            os.environ["RAY_ADDRESS"] = f"{host}:{int(connection.recv(16))}"
    except (OSError, ValueError) as error:
        return f"The Ray head at {host}:{port} cannot be reached ({error})"
    return None


def _wait_until(describe_obstacle: Callable[[], str | None]) -> None:
    """Wait until there is no obstacle, and exit with the last one at the deadline."""
    text = os.environ.get(TIMEOUT_ENV, str(DEFAULT_TIMEOUT_SECONDS))
    if not text.isdecimal():
        _fail(f"{TIMEOUT_ENV} is {text!r}. Set it to a whole number of seconds.")
    started_at = logged_at = time.monotonic()
    while (obstacle := describe_obstacle()) is not None:
        now = time.monotonic()
        if now - started_at >= int(text):
            _fail(f"{obstacle} after {text} s. Check that the job's pods may connect to each other on all ports.")
        if now - logged_at >= LOG_INTERVAL_SECONDS:
            logged_at = now
            os.write(2, f"{obstacle}. Waiting.\n".encode())
        time.sleep(POLL_SECONDS)


def _replace_process(command: Sequence[str]) -> NoReturn:
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these signals, and the command would inherit that.
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], list(command))
    except OSError as error:
        _fail(f"{command[0]} cannot be started: {error}", NOT_FOUND_EXIT_CODE)


def _fail(message: str, exit_code: int = 1) -> NoReturn:
    os.write(2, f"RayStartError: {message}\n".encode())
    sys.exit(exit_code)


if __name__ == "__main__":
    main(sys.argv[1:])
