"""Test the commands and the network of a running local cluster."""

import errno
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.cluster.commands import localcluster
from tests.support.cluster.faults import get_component_pid
from tests.support.cluster.jobs import wait_until
from tools.localcluster import cgroups, network

pytestmark = pytest.mark.suite("host")
S3 = "http://10.88.0.1:7070/health"


def is_s3_up() -> bool:
    """Return whether S3 responds. A stopped server refuses immediately, so the timeout can be generous."""
    try:
        with urllib.request.urlopen(S3, timeout=60) as answer:
            return bool(answer.status == 200)
    except (urllib.error.URLError, ConnectionError):
        return False


def wait_for_components() -> dict[str, int]:
    """Wait until `status` reports every component as ready, and return their PIDs by name."""

    def read_status() -> list[str]:
        result = localcluster("status", check=False)
        return [line for line in result.stdout.splitlines() if " process " in line] if result.returncode == 0 else []

    lines = wait_until("all components are ready", read_status, lambda: localcluster("status", check=False).stdout)
    assert all(line.endswith(" ready") for line in lines)
    return {name: int(process) for name, _, process, _ in map(str.split, lines)}


def test_status_reports_all_components_ready() -> None:
    assert len(wait_for_components()) == 10


def test_removed_cgroup_has_no_processes() -> None:
    """containerd removes the cgroups of exited pods while a node is being stopped."""
    for top in cgroups.parse_hierarchies(Path("/proc/self/mountinfo").read_text()):
        group = top / cgroups.GROUP / "goes"
        group.mkdir()
        with (group / "cgroup.procs").open() as procs:
            group.rmdir()
            assert cgroups.read_pids(procs) == []


def test_cluster_has_increased_cpu_weight() -> None:
    """With the default weight, other processes on the host would starve the pods."""
    groups = [top / cgroups.GROUP for top in cgroups.parse_hierarchies(Path("/proc/self/mountinfo").read_text())]
    files = [(group / name, share) for group in groups for name, share in cgroups.CPU_WEIGHTS.items()]
    found = [(int(file.read_text()), share) for file, share in files if file.exists()]
    assert found and all(actual == share for actual, share in found)
    assert all(list(cgroups.list_processes(group / "system")) for group in groups), (
        "daemons belong to the group everywhere"
    )


def test_up_is_idempotent() -> None:
    before = wait_for_components()
    assert "started" not in localcluster("up").stdout
    assert wait_for_components() == before


def test_up_clears_leftover_faults() -> None:
    """A leftover DROP rule would partition new pods that reuse the addresses."""
    for rule in ("FORWARD -s 10.88.255.1 -d 10.88.255.2", "OUTPUT -d 10.88.255.1 -p tcp"):
        subprocess.run(["iptables", "--wait", "-I", *rule.split(), "-j", "DROP"], check=True)
    os.kill(get_component_pid("s3"), signal.SIGSTOP)
    localcluster("up")
    assert "10.88.255" not in subprocess.run(["iptables", "-S"], capture_output=True, text=True).stdout
    assert is_s3_up()


def test_bridge_mac_address_is_stable() -> None:
    """A pod with a stale ARP entry for its gateway cannot reach the host or S3."""
    address = Path("/sys/class/net/cni0/address")
    before = address.read_text()
    subprocess.run(["ip", "link", "add", "dsj-port", "address", "02:00:00:00:00:01", "type", "veth"], check=True)
    try:
        subprocess.run(["ip", "link", "set", "dsj-port", "master", "cni0"], check=True)
        assert address.read_text() == before
    finally:
        subprocess.run(["ip", "link", "delete", "dsj-port"], check=True)


def test_second_cluster_is_rejected_with_the_path_of_the_first(tmp_path: Path) -> None:
    before = wait_for_components()
    result = localcluster("up", cache=tmp_path / "second", check=False)
    assert result.returncode == 1
    assert "only one cluster per host" in result.stderr
    assert "/run," in result.stderr and "tools/localcluster down" in result.stderr
    assert not (tmp_path / "second" / "run").exists()
    localcluster("down", cache=tmp_path / "second")
    assert wait_for_components() == before, "another cache directory's `down` leaves this cluster alone"


def test_s3_can_be_stopped_and_started() -> None:
    assert is_s3_up()
    localcluster("stop", "s3")
    try:
        assert not is_s3_up()
        assert "s3" in localcluster("stop", "s3").stdout
        status = localcluster("status", check=False)
        assert status.returncode == 1
        assert "is not running" in status.stdout
    finally:
        localcluster("start", "s3")
    assert is_s3_up()


def test_unknown_component_error_lists_valid_names() -> None:
    result = localcluster("stop", "s4", check=False)
    assert result.returncode == 1
    assert "apiserver" in result.stderr and "s3" in result.stderr


FORWARD_DROP_SCRIPT = """
mount -t tmpfs none /run
ip link add cni0 up type bridge
echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables
for n in 1 2; do
    ip netns add pod$n
    ip link add veth$n type veth peer name eth0 netns pod$n
    ip link set veth$n master cni0 up
    ip -n pod$n address add 10.88.1.$n/16 dev eth0
    ip -n pod$n link set eth0 up
done
connect() {
    ip netns exec pod1 "$0" -c "import socket; s = socket.socket(); s.settimeout($1)
print(s.connect_ex(('10.88.1.2', 9)))"
}
iptables -P FORWARD DROP
connect 0.5
"$0" -c 'from tools.localcluster import network; network.allow_pod_traffic(); network.allow_pod_traffic()'
connect 60
iptables -S FORWARD | grep -c cni0
"$0" -c 'from tools.localcluster import network; network.remove_chains()'
iptables -S FORWARD
"""


def test_pods_can_communicate_when_the_forward_policy_is_drop() -> None:
    """The policy is set in a private network namespace. A refused connection proves that packets pass both ways."""
    command = ["unshare", "--net", "--mount", "sh", "-ec", FORWARD_DROP_SCRIPT, sys.executable]
    before, after, rule_count, *remaining = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert (int(before), int(after), int(rule_count)) == (errno.EAGAIN, errno.ECONNREFUSED, 1)
    assert remaining == ["-P FORWARD DROP"]
    assert network.FORWARD_CHAIN in subprocess.check_output(["iptables", "-S", "FORWARD"], text=True), (
        "`up` adds the rule"
    )
