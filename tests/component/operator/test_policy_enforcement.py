"""Tests the NetworkPolicies of the chart and of a job under kube-network-policies. Run `make test SUITE=integrations`.

The API server, the operator and the enforcer run in a private network namespace, which routes between one namespace per
pod. This requires root.
"""

import json
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.support.processes.installation import run_helm, run_installed_operator, wait_for_admission
from tests.support.processes.live_job import LiveJob
from tests.support.processes.networks import CURRENT, enter_new_namespace, run
from tools.localcluster import binaries, go_build
from tools.localcluster.layout import Layout
from tools.processes import api_server
from tools.processes.api_server import ApiServer
from tools.processes.operator_process import RELEASE_NAMESPACE
from tools.processes.waiting import until

pytestmark = [pytest.mark.suite("integrations"), pytest.mark.timeout(1800)]

ENFORCER = go_build.Target("kube-network-policies", "0.8.0", ("sigs.k8s.io/kube-network-policies/cmd",))
RENDEZVOUS = 29500
AGENT_SERVER = 8443
METRICS = 8080
WEBHOOK = 10250


@dataclass
class PodNetwork:
    """Gives pods an address, a listener on each port, and unused sockets with which to connect to other pods."""

    api: ApiServer
    cleanup: ExitStack
    addresses: dict[str, str] = field(default_factory=dict)
    clients: dict[str, list[socket.socket]] = field(default_factory=dict)

    def attach(self, namespace: str, name: str) -> None:
        number = len(self.addresses) + 1
        self.addresses[name] = f"10.1.{number}.2"
        gateway = f"10.1.{number}.1"
        router = f"/proc/{os.getpid()}/fd/{self.cleanup.enter_context(CURRENT.open()).fileno()}"
        with enter_new_namespace():
            run(f"ip link add eth0 up type veth peer name pod{number} netns {router}")
            run(f"ip address add {self.addresses[name]}/24 dev eth0")
            run(f"ip route add default via {gateway}")
            for port in (RENDEZVOUS, AGENT_SERVER, METRICS, WEBHOOK):
                self.cleanup.enter_context(socket.create_server(("", port)))
            self.clients[name] = [self.cleanup.enter_context(socket.socket()) for _ in range(100)]
        run(f"ip address add {gateway}/24 dev pod{number}")
        run(f"ip link set pod{number} up")
        status = {
            "status": {"phase": "Running", "podIPs": [{"ip": self.addresses[name]}], "podIP": self.addresses[name]}
        }
        self.api.kubectl("patch", "pod", name, "-n", namespace, "--subresource=status", "-p", json.dumps(status))

    def can_connect(self, source: str, target: str, port: int) -> bool:
        with self.clients[source].pop() as client:
            client.settimeout(4)
            return client.connect_ex((self.addresses[target], port)) == 0


@contextmanager
def run_enforcer(executable: Path, api: ApiServer, directory: Path) -> Iterator[None]:
    """Run the enforcer in a mount namespace in which it finds credentials, as it would in a pod."""
    account = "/var/run/secrets/kubernetes.io/serviceaccount"
    script = (
        f"mount -t tmpfs tmpfs /var/run && mkdir -p {account} && printf {api_server.TOKEN} > {account}/token"
        f" && cp {directory}/certs/apiserver.crt {account}/ca.crt"
        f" && exec {executable} --disable-nri --hostname-override=node"
    )
    address = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": api.url.rpartition(":")[2]}
    # The enforcer's own nftables rule needs CONFIG_NFT_QUEUE. This one sends it the same packets on any kernel.
    run("iptables -A FORWARD -m conntrack --ctstate NEW -j NFQUEUE --queue-num 100")
    with (directory / "enforcer.log").open("wb") as log:
        process = api_server.start(
            ["unshare", "--mount", "sh", "-c", script], log, {"PATH": os.environ["PATH"], **address}
        )
    try:
        yield
    finally:
        process.kill()
        process.wait()


async def test_policies_block_foreign_pods(tmp_path: Path) -> None:
    executable = binaries.install(Layout.from_environment(), ENFORCER) / "cmd"
    binaries.install_api_server(Layout.from_environment())
    with enter_new_namespace(), ExitStack() as cleanup:
        run("ip link set lo up")
        run("sysctl -qw net.ipv4.ip_forward=1")
        api = cleanup.enter_context(
            api_server.running(tmp_path, install_crd=False, flags=("--advertise-address=10.1.0.1",))
        )
        run_helm(
            api,
            "install",
            "--create-namespace",
            "--set=networkPolicy.jobs.enabled=true,networkPolicy.operator.enabled=true",
        )
        wait_for_admission(api)
        job = LiveJob(api, "default")
        network = PodNetwork(api, cleanup)
        with run_installed_operator(api, tmp_path):
            job.apply(image="custom:1")
            await job.wait_for_pods("tiny-0-0", "tiny-1-1")
        for name in job.pods():
            job.bind(name, "node")
            network.attach("default", name)
        copied_labels = job.pods()["tiny-1-1"]["metadata"]["labels"]
        for namespace, name, labels in (
            ("default", "neighbor", {"app": "notebook"}),
            ("other", "impostor", copied_labels),
            ("monitoring", "prometheus", {"app": "prometheus"}),
            (
                RELEASE_NAMESPACE,
                "operator",
                api.get("deployment/deepseekjob", "-n", RELEASE_NAMESPACE)["metadata"]["labels"],
            ),
        ):
            api.run("create", "namespace", namespace)
            api.run("create", "serviceaccount", "default", "-n", namespace)
            selector = ",".join(f"{key}={value}" for key, value in labels.items())
            api.kubectl(
                "run",
                name,
                "-n",
                namespace,
                "--image=none",
                f"--labels={selector}",
                '--overrides={"spec": {"nodeName": "node"}}',
            )
            network.attach(namespace, name)
        expected = {
            ("tiny-1-1", "tiny-0-0", RENDEZVOUS): True,
            ("neighbor", "tiny-0-0", RENDEZVOUS): False,
            ("impostor", "tiny-0-0", RENDEZVOUS): False,
            ("tiny-0-0", "operator", AGENT_SERVER): True,
            ("neighbor", "operator", AGENT_SERVER): False,
            ("prometheus", "operator", METRICS): True,
            ("tiny-0-0", "operator", METRICS): False,
            ("neighbor", "operator", WEBHOOK): True,
        }
        assert all(network.can_connect(*route) for route in expected), "nothing is blocked without the enforcer"
        with run_enforcer(executable, api, tmp_path):
            until(lambda: network.can_connect("tiny-1-1", "tiny-0-0", RENDEZVOUS))
            assert {route: network.can_connect(*route) for route in expected} == expected
