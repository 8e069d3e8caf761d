"""Define, start and stop the cluster's daemons."""

from __future__ import annotations

import hashlib
import os
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tools.localcluster import cgroups, probes, processes
from tools.localcluster.layout import (
    API_PORT,
    BRIDGE_IP,
    FIRST_NODE,
    S3_ACCESS_KEY,
    S3_PORT,
    S3_SECRET_KEY,
    SERVICE_CIDR,
    Layout,
    Node,
)
from tools.localcluster.output import Failure, Progress, progress

ETCD = "http://127.0.0.1:2379"
IP_FREEBIND = 15  # This Linux socket option allows binding the bridge address before the bridge exists.


@dataclass(frozen=True)
class Component:
    """A daemon that starts once the components in `needs` are ready. `remedy` is shown if it fails to start."""

    name: str
    command: Callable[[Layout], list[str]]
    probe: Callable[[Layout], str]
    needs: tuple[str, ...] = ()
    ports: tuple[tuple[str, int], ...] = ()
    config: tuple[str, ...] = ()
    environment: tuple[tuple[str, str], ...] = ()
    timeout_seconds: float = 240.0  # Startup can take minutes on a busy host. A crash is reported immediately.
    node: Node = FIRST_NODE
    remedy: str = "Fix the error in the log and run `up` again."

    def record_file(self, layout: Layout) -> Path:
        return layout.records / f"{self.name}.json"

    def log_file(self, layout: Layout) -> Path:
        return layout.log / f"{self.name}.log"

    def fingerprint(self, layout: Layout) -> str:
        """Return a hash of the binary's path, arguments and configuration. `up` restarts the daemon when it changes."""
        command = self.command(layout)
        digest = hashlib.sha256(repr((command, Path(command[0]).resolve(), self.environment)).encode())
        for name in self.config:
            digest.update((layout.config / name).read_bytes())
        return digest.hexdigest()[:16]


def _etcd_command(layout: Layout) -> list[str]:
    return [
        str(layout.bin / "etcd"), "--name=localcluster", f"--data-dir={layout.run / 'etcd'}",
        f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}",
        "--listen-peer-urls=http://127.0.0.1:2380", "--logger=zap", "--log-level=warn",
        "--unsafe-no-fsync",  # The cluster is disposable, so it does not need to survive a power failure.
    ]  # fmt: skip


def _apiserver_command(layout: Layout) -> list[str]:
    pki = layout.pki
    return [
        str(layout.bin / "kube-apiserver"), f"--etcd-servers={ETCD}", f"--secure-port={API_PORT}",
        "--bind-address=0.0.0.0", f"--advertise-address={BRIDGE_IP}", f"--cert-dir={layout.run / 'apiserver'}",
        f"--tls-cert-file={pki / 'apiserver.crt'}", f"--tls-private-key-file={pki / 'apiserver.key'}",
        f"--client-ca-file={pki / 'ca.crt'}", f"--service-account-key-file={pki / 'sa.pub'}",
        f"--service-account-signing-key-file={pki / 'sa.key'}",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-cluster-ip-range={SERVICE_CIDR}", "--authorization-mode=Node,RBAC",
        "--enable-admission-plugins=NodeRestriction",
        f"--kubelet-client-certificate={pki / 'kubelet-client.crt'}",
        f"--kubelet-client-key={pki / 'kubelet-client.key'}",
        "--kubelet-preferred-address-types=InternalIP",  # Node names do not resolve in DNS.
        "--allow-privileged=true", "--endpoint-reconciler-type=lease",
    ]  # fmt: skip


def _controller_manager_command(layout: Layout) -> list[str]:
    return [
        str(layout.bin / "kube-controller-manager"), f"--kubeconfig={layout.run / 'controller-manager.conf'}",
        f"--service-account-private-key-file={layout.pki / 'sa.key'}", f"--root-ca-file={layout.pki / 'ca.crt'}",
        "--use-service-account-credentials", "--leader-elect=false", "--bind-address=127.0.0.1",
    ]  # fmt: skip


def _scheduler_command(layout: Layout) -> list[str]:
    return [
        str(layout.bin / "kube-scheduler"), f"--kubeconfig={layout.run / 'scheduler.conf'}",
        "--leader-elect=false", "--bind-address=127.0.0.1",
    ]  # fmt: skip


def _define_containerd(node: Node) -> Component:
    config = _config_path(node, "containerd.toml")
    return Component(
        "containerd" if node == FIRST_NODE else f"containerd-{node.name}",
        lambda layout: [str(layout.bin / "containerd"), "-c", str(layout.config / config)],
        lambda layout: probes.containerd(layout, node), config=(config,), node=node,
        remedy="If the image store is corrupt, reset it with `down --purge` and `up`.",
    )  # fmt: skip


def _define_kubelet(node: Node) -> Component:
    config = _config_path(node, "kubelet.yaml")

    def command(layout: Layout) -> list[str]:
        run = layout.node_run(node)
        return [
            str(layout.bin / "kubelet"), f"--config={layout.config / config}",
            f"--kubeconfig={run / 'node.conf'}", f"--hostname-override={node.name}", f"--node-ip={BRIDGE_IP}",
            f"--root-dir={run / 'kubelet'}", f"--cert-dir={run / 'kubelet-pki'}",
        ]  # fmt: skip

    return Component(
        "kubelet" if node == FIRST_NODE else f"kubelet-{node.name}", command,
        lambda layout: probes.kubelet(layout, node),
        needs=("apiserver", _define_containerd(node).name),
        ports=(("0.0.0.0", node.kubelet_port), ("127.0.0.1", node.health_port)), config=(config,),
        node=node,
    )  # fmt: skip


def _config_path(node: Node, file: str) -> str:
    """Return the path of a node's configuration file, relative to the configuration directory."""
    return file if node == FIRST_NODE else f"{node.name}/{file}"


COMPONENTS = (
    Component(
        "etcd", _etcd_command, probes.etcd, ports=(("127.0.0.1", 2379), ("127.0.0.1", 2380)),
        remedy="If its data is corrupt, reset the cluster with `down` and `up`.",
    ),
    _define_containerd(FIRST_NODE),
    Component(
        "apiserver", _apiserver_command, probes.apiserver, needs=("etcd",), ports=(("0.0.0.0", API_PORT),),
    ),
    Component(
        "s3",
        lambda layout: [str(layout.bin / "versitygw"), "--port", f"{BRIDGE_IP}:{S3_PORT}", "--health", "/health",
                        "--quiet", "posix", str(layout.run / "s3")],
        probes.s3, ports=((BRIDGE_IP, S3_PORT),),
        environment=(("ROOT_ACCESS_KEY", S3_ACCESS_KEY), ("ROOT_SECRET_KEY", S3_SECRET_KEY)),
        remedy="Its data directory must be on a file system with extended attributes.",
    ),
    Component(
        "buildkitd",
        lambda layout: [str(layout.bin / "buildkitd"), "--config", str(layout.config / "buildkitd.toml")],
        probes.buildkitd, needs=("containerd",), config=("buildkitd.toml",),
    ),
    Component(
        "controller-manager", _controller_manager_command, probes.controller_manager, needs=("apiserver",),
        ports=(("127.0.0.1", 10257),),
    ),
    Component(
        "scheduler", _scheduler_command, probes.scheduler, needs=("apiserver",), ports=(("127.0.0.1", 10259),),
    ),
    _define_kubelet(FIRST_NODE),
    Component(
        "proxy",
        lambda layout: [str(layout.bin / "kube-proxy"), f"--config={layout.config / 'proxy.yaml'}"],
        probes.proxy, needs=("apiserver",), ports=(("0.0.0.0", 10256), ("127.0.0.1", 10249)),
        config=("proxy.yaml",), remedy="Check that `iptables-save` works on this host.",
    ),
    Component(
        "coredns",
        lambda layout: [str(layout.bin / "coredns"), "-conf", str(layout.config / "Corefile")],
        probes.coredns, needs=("apiserver",), ports=((BRIDGE_IP, 53),), config=("Corefile",),
    ),
)  # fmt: skip


def list_for_node(node: Node) -> tuple[Component, Component]:
    """Return the containerd and kubelet components of a node, in startup order."""
    return _define_containerd(node), _define_kubelet(node)


def list_all(layout: Layout) -> list[Component]:
    """Return the components of the control plane and all nodes, with dependencies first."""
    return [
        *COMPONENTS,
        *(component for node in layout.nodes() if node != FIRST_NODE for component in list_for_node(node)),
    ]


def get_by_name(layout: Layout, name: str) -> Component:
    """Return the component with the given name, or raise a Failure that lists the valid names."""
    known = list_all(layout)
    for component in known:
        if component.name == name:
            return component
    nodes = [node.name for node in layout.nodes() if node != FIRST_NODE]
    raise Failure(f"Unknown component {name!r}. Use one of: {', '.join([c.name for c in known] + nodes)}.")


def find_process(layout: Layout, component: Component) -> processes.Record | None:
    """Return the component's process record, or None if it is not running."""
    record = processes.read(component.record_file(layout))
    return record if record is not None and processes.is_alive(record) else None


def start(layout: Layout, component: Component) -> bool:
    """Start the component without waiting for readiness. Return False if it is already running and up to date."""
    fingerprint = component.fingerprint(layout)
    record = find_process(layout, component)
    if record is not None and record.fingerprint == fingerprint:
        processes.resume(record)
        return False
    if record is not None:
        stop(layout, component)
    if conflicts := find_port_conflicts(component):
        raise Failure(" ".join(conflicts))
    temporary = layout.run / "tmp"  # `down` finds any mounts that a killed daemon leaves here.
    temporary.mkdir(parents=True, exist_ok=True)
    inherited = {name: value for name, value in os.environ.items() if name not in ("NOTIFY_SOCKET", "KUBECONFIG")}
    processes.start(
        component.command(layout),
        component.record_file(layout),
        component.log_file(layout),
        fingerprint,
        cgroups.system_procs_files(component.node),
        inherited
        | {"PATH": f"{layout.bin}:{os.environ.get('PATH', '/usr/sbin:/usr/bin:/sbin:/bin')}", "TMPDIR": str(temporary)}
        | dict(component.environment),
    )
    return True


def stop(layout: Layout, component: Component) -> bool:
    """Stop the component and wait for it to exit. Return False if it was not running."""
    return processes.stop(component.record_file(layout), component.name)


def wait_ready(layout: Layout, component: Component) -> None:
    """Wait for the component's readiness probe to succeed. Raise Failure on timeout or if the process exits."""

    def probe() -> str:
        if find_process(layout, component) is None:
            raise Failure(f"{component.name} exited during startup. {component.remedy}", component.log_file(layout))
        return component.probe(layout)

    with progress(f"Waiting for {component.name}", quiet=True) as step:
        wait(layout, component.name, probe, step)


def wait(layout: Layout, name: str, probe: Callable[[], str], step: Progress) -> None:
    """Poll until the probe returns an empty string. Raise Failure after the named component's timeout."""
    component = get_by_name(layout, name)
    deadline = time.monotonic() + component.timeout_seconds
    while reason := probe():
        if time.monotonic() > deadline:
            raise Failure(
                f"{name} did not become ready within {component.timeout_seconds:.0f} s ({reason}). {component.remedy}",
                component.log_file(layout),
            )
        step.tick(reason)
        time.sleep(0.1)


def find_port_conflicts(component: Component) -> list[str]:
    """Return an error message for each TCP port that the component needs but cannot bind."""
    conflicts = []
    for host, port in component.ports:
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.setsockopt(socket.SOL_IP, IP_FREEBIND, 1)
            try:
                probe.bind((host, port))
            except OSError as error:
                conflicts.append(
                    f"{component.name} cannot listen on {host}:{port} ({error.strerror}). "
                    f"Find the process with `ss -lntp 'sport = :{port}'` and stop it."
                )
    return conflicts
