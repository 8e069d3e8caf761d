"""Manage the /deepseekjob cgroup, which contains every process of the cluster so that `down` can find them all.

Its children are `system` (daemons), `kubepods` (pods), `buildkit` (image builds) and one cgroup per additional node.
"""

from __future__ import annotations

import errno
import os
import signal
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TextIO

from tools.localcluster.layout import FIRST_NODE, Node
from tools.localcluster.output import Failure

GROUP = "deepseekjob"
BUILDKIT = f"{GROUP}/buildkit"
V2_CONTROLLERS = ("cpuset", "cpu", "io", "memory", "hugetlb", "pids")
TIMEOUT_SECONDS = 15.0
CPU_WEIGHTS = {"cpu.shares": 4096, "cpu.weight": 400}
"""The cluster gets 4 times the default CPU weight (cgroup v1 and v2). With the default, all of its pods, daemons and
builds together would get only as much CPU as one competing process."""


def parse_hierarchies(mountinfo: str) -> list[Path]:
    """Return the mount points of all cgroup hierarchies in the contents of /proc/self/mountinfo."""
    points = []
    for line in mountinfo.splitlines():
        fields, _, rest = line.partition(" - ")
        if rest.split(" ", 1)[0] in ("cgroup", "cgroup2"):
            points.append(Path(fields.split(" ")[4]))
    return points


def is_v2() -> bool:
    """Return whether the host uses only cgroup v2. A hybrid host keeps its controllers in v1."""
    return Path("/sys/fs/cgroup/cgroup.controllers").exists()


def node_cgroup(node: Node) -> str:
    """Return the root cgroup of a node."""
    return GROUP if node == FIRST_NODE else f"{GROUP}/{node.name}"


def system_cgroup(node: Node) -> str:
    """Return the cgroup of a node's daemons and container shims."""
    return f"{node_cgroup(node)}/system"


def pods_cgroup(node: Node) -> str:
    """Return the cgroup of a node's pods."""
    return f"{node_cgroup(node)}/kubepods"


def create(nodes: Sequence[Node]) -> None:
    """Create the cluster's cgroups in every hierarchy if they are missing."""
    for root in _find_hierarchies():
        if (root / "cgroup.controllers").exists():
            _create_v2(root, nodes)
        else:
            _create_v1(root, nodes)
        for file, share in CPU_WEIGHTS.items():
            if (root / GROUP / file).exists():
                (root / GROUP / file).write_text(str(share))


def _list_groups(nodes: Sequence[Node]) -> list[str]:
    return [
        GROUP,
        *(name for node in nodes for name in dict.fromkeys((node_cgroup(node), system_cgroup(node)))),
        BUILDKIT,
    ]


def _create_v1(root: Path, nodes: Sequence[Node]) -> None:
    for name in _list_groups(nodes):
        group = root / name
        group.mkdir(exist_ok=True)
        for file in ("cpuset.cpus", "cpuset.mems"):  # These start empty, which prevents processes from joining.
            setting = group / file
            if setting.exists() and not setting.read_text().strip():
                setting.write_text((group.parent / file).read_text())


def _create_v2(root: Path, nodes: Sequence[Node]) -> None:
    for name in _list_groups(nodes):
        (root / name).mkdir(exist_ok=True)
    for group in (root, *(root / node_cgroup(node) for node in nodes)):
        available = (group / "cgroup.controllers").read_text().split()
        enabled = (group / "cgroup.subtree_control").read_text().split()
        missing = [name for name in V2_CONTROLLERS if name in available and name not in enabled]
        if not missing:
            continue
        try:
            (group / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in missing))
        except OSError as error:
            raise Failure(
                f"Cannot enable {', '.join(missing)} in {group}/cgroup.subtree_control ({error.strerror}). "
                "Move the processes of that cgroup into a child cgroup and try again."
            ) from error


def system_procs_files(node: Node) -> list[Path]:
    """Return the cgroup.procs files that a daemon writes its PID to in order to join the node's cgroups."""
    return [root / system_cgroup(node) / "cgroup.procs" for root in _find_hierarchies()]


def kill(names: Iterable[str]) -> int:
    """Kill every process in the named cgroups and return the number of processes killed."""
    groups = [root / name for root in _find_hierarchies() for name in names]
    killed: set[int] = set()
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while pids := {pid for group in groups for pid in list_processes(group)}:
        for number in (signal.SIGSTOP, signal.SIGKILL):  # Stop all first, so that none can report another's exit.
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
        killed |= pids
        if time.monotonic() > deadline:
            raise Failure(f"Processes {sorted(pids)} did not exit after SIGKILL. Inspect them with `ps`.")
        time.sleep(0.02)
    return len(killed)


def list_processes(group: Path) -> Iterator[int]:
    """Yield the PIDs in a cgroup and its descendants. A missing cgroup yields nothing."""
    for directory, _, files in os.walk(group):
        if "cgroup.procs" in files:
            with suppress(FileNotFoundError), (Path(directory) / "cgroup.procs").open() as file:
                yield from read_pids(file)


def read_pids(procs: TextIO) -> list[int]:
    """Read the PIDs from an open cgroup.procs file. Return an empty list if the cgroup has been removed."""
    try:
        return [int(line) for line in procs if line != "0\n"]
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise
        return []


def remove(name: str = GROUP) -> None:
    """Remove a cgroup and its descendants, which must contain no processes."""
    for root in _find_hierarchies():
        for directory, _, _ in os.walk(root / name, topdown=False):
            _remove_one(Path(directory))


def _remove_one(group: Path) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:  # A cgroup stays busy briefly after its last process exits.
        try:
            group.rmdir()
            return
        except FileNotFoundError:
            return
        except OSError as error:
            if time.monotonic() > deadline:
                raise Failure(f"Cannot remove cgroup {group} ({error.strerror}). Stop its processes.") from error
            time.sleep(0.02)


def _find_hierarchies() -> list[Path]:
    points = parse_hierarchies(Path("/proc/self/mountinfo").read_text())
    if not points:
        raise Failure("No cgroup hierarchy is mounted. Mount one at /sys/fs/cgroup.")
    return points
