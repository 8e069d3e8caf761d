"""Context managers that inject faults into the local cluster."""

import os
import re
import signal
import subprocess
import threading
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager

from tools.localcluster import builds, images, processes
from tools.localcluster.layout import Layout

LAYOUT = Layout.from_environment()
AGENT_SERVER_PORT = "8443"
SLICE_SECONDS = 0.05
WATCH_IDLE_MILLISECONDS = 10_000
"""A connection that has sent nothing for this long is assumed to be a watch."""


@contextmanager
def frozen(component: str) -> Iterator[None]:
    """Freeze a cluster component so that it keeps its connections open but does not respond."""
    pid = get_component_pid(component)
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextmanager
def throttled(component: str) -> Iterator[None]:
    """Throttle a cluster component so that it runs 5% of the time."""
    pid = get_component_pid(component)
    finished = threading.Event()

    def pause() -> None:
        while not finished.wait(SLICE_SECONDS):
            os.kill(pid, signal.SIGSTOP)
            finished.wait(19 * SLICE_SECONDS)
            os.kill(pid, signal.SIGCONT)

    pauses = threading.Thread(target=pause)
    pauses.start()
    try:
        yield
    finally:
        finished.set()
        pauses.join()


def get_component_pid(component: str) -> int:
    record = processes.read(LAYOUT.records / f"{component}.json")
    assert record is not None, f"{component} is not running"
    return record.pid


@contextmanager
def drop_packets(*packets: str, chain: str = "FORWARD") -> Iterator[None]:
    """Drop the packets that match the iptables arguments in `packets`."""
    subprocess.run(["iptables", "--wait", "-I", chain, *packets, "-j", "DROP"], check=True)
    try:
        yield
    finally:
        subprocess.run(["iptables", "--wait", "-D", chain, *packets, "-j", "DROP"], check=True)


def operator_pid() -> int:
    matches = subprocess.run(["pgrep", "-n", "-f", "^python -m ciuic_operator"], capture_output=True, check=True)
    return int(matches.stdout)


def stall_watches() -> AbstractContextManager[None]:
    """Block events on the operator's watch connections without closing them."""
    command = (
        f"nsenter --target={operator_pid()} --net ss --tcp --numeric --info --no-header state established dport = :443"
    )
    text = subprocess.run(command.split(), check=True, capture_output=True, text=True).stdout
    matches = re.findall(r"(\S+):(\d+)\s+\S+:443\s.*?lastsnd:(\d+)", text, re.DOTALL)
    watches = [(address, port) for address, port, sent in matches if int(sent) > WATCH_IDLE_MILLISECONDS]
    ports = ",".join(port for _, port in watches)
    return drop_packets("-d", watches[0][0], "-p", "tcp", "-m", "multiport", "--dports", ports, chain="OUTPUT")


def disconnect_agent(pod_ip: str) -> AbstractContextManager[None]:
    """Block traffic from a pod to the operator."""
    return drop_packets("-s", pod_ip, "-p", "tcp", "--dport", AGENT_SERVER_PORT)


@contextmanager
def partition_pods(one_ip: str, other_ip: str, *packets: str) -> Iterator[None]:
    """Block traffic between two pods, optionally only packets that match the given iptables arguments."""
    with drop_packets("-s", one_ip, "-d", other_ip, *packets), drop_packets("-s", other_ip, "-d", one_ip, *packets):
        yield


def exclude_ports(ports: Iterable[int]) -> tuple[str, ...]:
    """Return iptables arguments that match all TCP ports except the given ones."""
    return ("-p", "tcp", "-m", "multiport", "!", "--ports", ",".join(map(str, ports)))


def list_listening_ports(pid: int) -> list[int]:
    """Return the TCP ports on which a process in a pod listens."""
    command = f"nsenter --target={pid} --net ss --listening --tcp --numeric --processes --no-header".split()
    lines = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    return [int(line.split()[3].rpartition(":")[2]) for line in lines if f"pid={pid}," in line]


@contextmanager
def tagged(image: str, name: str) -> Iterator[str]:
    """Temporarily give an image an additional tag that exists only on the node."""
    images.ctr(LAYOUT, "images", "tag", "--force", builds.qualify_name(image), builds.qualify_name(name))
    try:
        yield name
    finally:
        images.ctr(LAYOUT, "images", "rm", builds.qualify_name(name))


@contextmanager
def image_unavailable(name: str) -> Iterator[None]:
    """Temporarily remove an image tag from the node. Running containers are not affected."""
    backup = f"{builds.qualify_name(name)}-kept"
    images.ctr(LAYOUT, "images", "tag", "--force", builds.qualify_name(name), backup)
    images.ctr(LAYOUT, "images", "rm", builds.qualify_name(name))
    try:
        yield
    finally:
        images.ctr(LAYOUT, "images", "tag", backup, builds.qualify_name(name))
        images.ctr(LAYOUT, "images", "rm", backup)
