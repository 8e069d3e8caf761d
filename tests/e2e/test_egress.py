"""Tests the demo's DNS and egress between three private network namespaces: a host, its pod and another machine."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.needs import require
from tools.host import Need
from tools.localcluster.configs import HOST_DNS
from tools.localcluster.layout import BRIDGE_IP, Layout

SCRIPT = """
python=$1 coredns=$2 files=$3 policy=$4
mount -t tmpfs tmpfs /run
mkdir -p "$(dirname "$(realpath -m /etc/resolv.conf)")"
test -e /etc/resolv.conf || touch /etc/resolv.conf
mount --bind "$files/resolv.conf" /etc/resolv.conf
connect() {
  ip netns add $1; ip link add $2 type veth peer name eth0 netns $1
  ip addr add $3.1/24 dev $2; ip link set $2 up
  ip -n $1 addr add $3.2/24 dev eth0; ip -n $1 link set eth0 up
}
ip link set lo up
connect pod cni0 10.88.0
connect other uplink 192.0.2
ip -n pod route add default via 10.88.0.1
echo 1 > /proc/sys/net/ipv4/ip_forward
iptables -P FORWARD $policy
"$coredns" -quiet -conf "$files/Corefile" &
"$coredns" -quiet -conf "$files/listener" &
ip netns exec pod "$coredns" -quiet -conf "$files/listener" &
ip netns exec other "$coredns" -quiet -conf "$files/upstream" &
can_reach() { ip netns exec $1 timeout 1 bash -c "echo > /dev/tcp/$2/$3"; }
wait_for() { until "$@"; do sleep 0.1; done; }
refuse() { if can_reach "$@"; then exit 1; fi; }
configure() {
  "$python" -c "from tools.localcluster import layout, network
network.configure_egress(layout.Layout.from_environment(), is_enabled=$1)"
}
wait_for can_reach other 192.0.2.1 6443
wait_for bash -c 'echo > /dev/tcp/10.88.0.2/6443'

configure True
configure True
wait_for can_reach pod 192.0.2.2 53  # The other machine has no route to the pod, so this needs masquerading.
wait_for can_reach pod 10.88.0.1 6443
wait_for ip netns exec pod "$python" -c "from tools.localcluster.probes import resolve
assert resolve('hub.example', '10.88.0.1') == '192.0.2.2'"

ip -n other route add default via 192.0.2.1
refuse other 10.88.0.2 6443
refuse other 10.88.0.1 53
refuse other 192.0.2.1 6443

ip -n other route del default
configure False
refuse pod 192.0.2.2 53
"""


@pytest.mark.parametrize("policy", ["ACCEPT", "DROP"])
def test_pods_reach_other_machines_but_cannot_be_reached(policy: str, tmp_path: Path) -> None:
    require(Need.PODS)
    (tmp_path / "resolv.conf").write_text("nameserver 192.0.2.2\n")
    (tmp_path / "Corefile").write_text(HOST_DNS.replace("$BRIDGE_IP", BRIDGE_IP))
    (tmp_path / "listener").write_text(".:6443 {\nwhoami\n}\n")
    (tmp_path / "upstream").write_text(".:53 {\nhosts {\n192.0.2.2 hub.example\n}\n}\n")
    coredns = Layout.from_environment().bin / "coredns"
    isolation = ["unshare", "--net", "--mount", "--pid", "--kill-child"]
    command = ["bash", "-eux", "-c", SCRIPT, "test", sys.executable, str(coredns), str(tmp_path), policy]
    subprocess.run([*isolation, *command], cwd=ROOT, check=True, timeout=120)
