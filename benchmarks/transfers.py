"""Measure how fast a pod moves its shards, and update docs/measurements/benchmarks.md. obstore is included if it is installed."""

import argparse
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path

import psutil

from benchmarks import transfer_client
from benchmarks.transfer_client import MIB, SHARDS
from tests.support import ROOT, benchmark_report
from tests.support.cluster.jobs import CACHE
from tests.support.processes.s3_server import S3Server
from tools.localcluster import conda_forge
from tools.localcluster.layout import Layout

RCLONE = conda_forge.Package(
    "rclone-1.73.3-h519d9b9_0.conda", "62d4238a154f04d6c925a80912dc4c7622e7366c8395f6ed819466c99c778dd1", ("rclone",)
)
THROTTLE_MIB = 3
SHARD_MIB = {"throttled": 160, "unthrottled": 480, "peer": 160}
DESCRIPTIONS = {
    "throttled": f"A proxy limits each connection to versitygw to {THROTTLE_MIB} MiB/s.",
    "unthrottled": "versitygw shares the CPUs. Only the agent verifies downloads; rclone skips its whole-file checksums.",
    "peer": "One process sends and receives over TLS, as each agent in the ring does.",
}


@contextmanager
def throttle(port: int) -> Iterator[int]:
    """Run a proxy that limits the speed of each connection, and yield its port."""

    def forward(source: socket.socket, target: socket.socket) -> None:
        due = 0.0
        with suppress(OSError):
            while data := source.recv(MIB // 4):
                due = max(due, time.monotonic() - 0.05) + len(data) / (THROTTLE_MIB * MIB)
                time.sleep(max(0.0, due - time.monotonic()))
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def accept() -> None:
        with suppress(OSError):
            while True:
                pair = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                for ends in (pair, pair[::-1]):
                    threading.Thread(target=forward, args=ends, daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield listener.getsockname()[1]


def measure(case: str, client: str, checkout: Path, shard_mib: int) -> str:
    """Run one client against an empty store and return the cells of its table row."""
    with ExitStack() as stack:
        s3 = S3Server(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        s3.start()
        stack.callback(s3.stop)
        port = stack.enter_context(throttle(s3.port)) if case == "throttled" else s3.port
        memory = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        paths = ":".join(
            str(checkout / name) for name in ("agent", "api", "operator", "rank", "store", "trainer_image", ".")
        )
        process = psutil.Popen(
            [sys.executable, "-BP", transfer_client.__file__, client, memory, str(port), str(shard_mib)],
            env=os.environ | {"PYTHONPATH": paths, "PATH": f"{CACHE / RCLONE.key}:{os.environ['PATH']}"},
            stdout=subprocess.PIPE,
        )
        peak_bytes = 0
        while process.poll() is None:
            with suppress(psutil.NoSuchProcess):
                children = process.children() if client == "rclone" else []
                usage = (children or [process])[0].memory_info()
                peak_bytes = max(peak_bytes, usage.rss - usage.shared)
            time.sleep(0.2)
        results = json.load(process.stdout)
    delay = results.pop("delay")
    speeds = " / ".join(f"{SHARDS * shard_mib * MIB / 1e6 / seconds:.0f}" for seconds in results.values())
    return f"{speeds} | {peak_bytes / MIB:.0f} | {1000 * delay:.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", choices=SHARD_MIB)
    parser.add_argument("--baseline", type=Path, help="a checkout of another commit to compare with")
    parser.add_argument("--shard-mib", type=int)
    options = parser.parse_args()
    case, shard_mib = options.case, options.shard_mib or SHARD_MIB[options.case]
    ours = "peer" if case == "peer" else "agent"
    clients = {"agent": (ours, ROOT)}
    if options.baseline:
        commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=options.baseline, text=True)
        clients[f"agent at {commit.strip()} (`--baseline`)"] = ours, options.baseline
    if case == "unthrottled":
        if not (CACHE / RCLONE.key / "rclone").exists():
            (CACHE / RCLONE.key).mkdir(exist_ok=True)
            conda_forge.download(Layout(CACHE), RCLONE, CACHE / RCLONE.key)
        clients["rclone"] = "rclone", ROOT
        if find_spec("obstore"):
            clients["obstore"] = "obstore", ROOT
    markdown = f"""## Shard transfers: {case}

Measured once with `make bench NAME=transfers ARGS={case}` on {datetime.now(UTC):%Y-%m-%d},
commit {benchmark_report.get_commit()}: {benchmark_report.describe_machine()}, load average {os.getloadavg()[0]:.0f}.
A pod moves {SHARDS} shards of {shard_mib} MiB. {DESCRIPTIONS[case]}

| client | MB/s{"" if case == "peer" else ", upload / download"} | peak private memory, MiB | longest event loop delay, ms |
| --- | --- | --- | --- |
"""
    for name, client in clients.items():
        row = f"| {name} | {measure(case, *client, shard_mib)} |"
        print(row, flush=True)
        markdown += row + "\n"
    benchmark_report.write(markdown)
