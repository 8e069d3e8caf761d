"""A private kube-apiserver on a loopback port, and its etcd.

There are no controllers or kubelets, so only the caller changes pods. It can run alongside the local cluster.
"""

import ctypes
import json
import os
import secrets
import signal
import socket
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tools.crd import (
    class_resource_definition,
    custom_resource_definition,
    node_record_resource_definition,
    record_resource_definition,
)
from tools.localcluster.binaries import install_api_server
from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure, tail
from tools.processes.waiting import GUARD_SECONDS, until

TOKEN = secrets.token_hex()
"""Whoever can create a pod can run commands as this user, so other users of the host must not know the token."""
ESTABLISHED = ("get", "crd/deepseekjobs.ciuic.io", "-o", "jsonpath={.status.conditions[?(@.status=='True')].type}")
"""These kubectl arguments list the CRD's true conditions. `kubectl wait` fails if there are none yet."""
_OPENER = urllib.request.build_opener(
    urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
)


class Response(NamedTuple):
    body: dict[str, Any]
    error: str
    """Why the request was refused, or an empty string."""
    warning: str


@dataclass(frozen=True)
class ApiServer:
    url: str
    kubeconfig: Path
    kubectl_path: str
    helm_path: str
    process_id: int
    server_path: str

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Freeze the API server so that requests and watches block on open connections."""
        os.kill(self.process_id, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.process_id, signal.SIGCONT)

    def run(self, *args: str, stdin: dict[str, Any] | None = None) -> subprocess.CompletedProcess[str]:
        command = [self.kubectl_path, "--kubeconfig", str(self.kubeconfig), *args]
        return run_command(command, input=json.dumps(stdin) if stdin else None)

    def kubectl(self, *args: str, stdin: dict[str, Any] | None = None) -> str:
        result = self.run(*args, stdin=stdin)
        assert result.returncode == 0, f"kubectl {' '.join(args)}: {result.stderr}"
        return result.stdout

    def get(self, *args: str) -> dict[str, Any]:
        result: dict[str, Any] = json.loads(self.kubectl("get", *args, "-o", "json"))
        return result

    def send(self, method: str, path: str, body: dict[str, Any], *, dry_run: bool = False) -> Response:
        """Write an object without the cost of starting kubectl. As with kubectl, unknown fields are refused."""
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": f"application/{kind}"}
        url = f"{self.url}{path}?fieldValidation=Strict{'&dryRun=All' if dry_run else ''}"
        request = urllib.request.Request(url, json.dumps(body).encode(), headers, method=method)
        try:
            with _OPENER.open(request, timeout=GUARD_SECONDS) as response:
                return Response(json.load(response), "", response.headers.get("Warning", ""))
        except urllib.error.HTTPError as refusal:
            return Response({}, json.loads(refusal.read())["message"], "")

    def write(self, method: str, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Send a request that must succeed, and return the resulting object."""
        response = self.send(method, path, body)
        assert not response.error, f"{method} {path}: {response.error}"
        return response.body

    def create_namespace(self, name: str) -> None:
        """Create a namespace with the default service account, which pods need and no controller creates here."""
        self.write("POST", "/api/v1/namespaces", {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
        account = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}}
        self.write("POST", f"/api/v1/namespaces/{name}/serviceaccounts", account)

    def dry_run_job(self, job: dict[str, Any]) -> Response:
        return self.send("POST", get_jobs_path("default"), job, dry_run=True)


def get_jobs_path(namespace: str) -> str:
    return f"/apis/ciuic.io/v1alpha1/namespaces/{namespace}/deepseekjobs"


def run_command(command: list[str], **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a command, repeating it after kubectl's fixed TLS handshake timeout, when nothing was sent yet."""
    while True:
        done = subprocess.run(command, capture_output=True, text=True, **options)
        if done.returncode == 0 or "TLS handshake timeout" not in done.stderr:
            return done


@contextmanager
def running(
    directory: Path, version: str | None = None, *, install_crd: bool = True, flags: tuple[str, ...] = ()
) -> Iterator[ApiServer]:
    """Run an API server of the given Kubernetes version, by default that of the local cluster.

    Services get loopback addresses, so the API server reaches a local webhook through its Service without kube-proxy.
    """
    binaries = {name: str(path) for name, path in install_api_server(Layout.from_environment(), version).items()}
    (port,) = free_ports(1)
    url = f"https://127.0.0.1:{port}"
    # etcd has no authentication, so its sockets are files in this directory. Their names must look like addresses.
    directory.chmod(0o700)
    etcd_url = "unix://localhost:1"
    peer_url = "unix://localhost:2"
    (directory / "tokens.csv").write_text(f"{TOKEN},admin,admin,system:masters\n")
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    (directory / "sa.key").write_bytes(
        key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    )
    etcd = [
        binaries["etcd"], "--data-dir", str(directory / "etcd"), "--unsafe-no-fsync", "--log-level=error",
        "--listen-client-urls", etcd_url, "--advertise-client-urls", etcd_url,
        "--listen-peer-urls", peer_url,
    ]  # fmt: skip
    server = [
        binaries["kube-apiserver"], f"--etcd-servers={etcd_url}", f"--secure-port={port}", "--bind-address=127.0.0.1",
        f"--cert-dir={directory / 'certs'}", f"--token-auth-file={directory / 'tokens.csv'}",
        "--authorization-mode=RBAC", f"--service-account-key-file={directory / 'sa.key'}",
        f"--service-account-signing-key-file={directory / 'sa.key'}",
        "--service-account-issuer=https://kubernetes.default.svc", "--service-cluster-ip-range=127.97.0.0/24",
        "--endpoint-reconciler-type=none", *flags,
    ]  # fmt: skip
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    environment["GOGC"] = "400"  # Trades memory for CPU time, which is scarcer.
    with (directory / "etcd.log").open("wb") as etcd_log, (directory / "apiserver.log").open("wb") as server_log:
        processes = [start(etcd, etcd_log, environment, directory)]
        try:
            processes.append(start(server, server_log, environment, directory))
            wait_ready(url, processes, directory / "apiserver.log")
            kubeconfig = write_kubeconfig(directory, url)
            api = ApiServer(url, kubeconfig, binaries["kubectl"], binaries["helm"], processes[-1].pid, server[0])
            if install_crd:
                definitions = [
                    node_record_resource_definition(),
                    class_resource_definition(),
                    record_resource_definition(),
                    custom_resource_definition(),
                ]
                api.kubectl(
                    "apply",
                    "--server-side",
                    "-f",
                    "-",
                    stdin={"apiVersion": "v1", "kind": "List", "items": definitions},
                )
                until(lambda: "Established" in api.run(*ESTABLISHED).stdout)
            # No controller is running to create this account.
            api.kubectl("create", "serviceaccount", "default")
            yield api
        finally:
            for process in reversed(processes):
                process.kill()
                process.wait()


def start(
    command: list[str], log: BinaryIO, environment: dict[str, str], cwd: Path | None = None
) -> subprocess.Popen[bytes]:
    """Start a process that is killed when this process exits."""
    return subprocess.Popen(command, stdout=log, stderr=log, env=environment, cwd=cwd, preexec_fn=die_with_parent)


def die_with_parent() -> None:
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG


@cache
def binary(name: str) -> str:
    """Return the path of kubectl or helm: that of the local cluster, or else one that is installed on first use."""
    layout = Layout.from_environment()
    linked = layout.bin / name
    return str(linked if linked.exists() else install_api_server(layout)[name])


_reserved_sockets: list[socket.socket] = []


def free_ports(count: int) -> list[int]:
    """Reserve ports for servers that start later.

    They stay bound with SO_REUSEADDR, so the kernel does not assign them again but a server can still listen on them.
    """
    ports = []
    for _ in range(count):
        reservation = socket.socket()
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("", 0))  # some servers listen on all addresses
        _reserved_sockets.append(reservation)
        ports.append(reservation.getsockname()[1])
    return ports


def wait_ready(url: str, processes: list[subprocess.Popen[bytes]], log: Path) -> None:
    """Wait until the API server is ready. Fail if one of the processes exits."""
    request = urllib.request.Request(f"{url}/readyz", headers={"Authorization": f"Bearer {TOKEN}"})
    while True:
        try:
            with _OPENER.open(request, timeout=5):
                return
        except (urllib.error.URLError, ConnectionError, TimeoutError) as error:
            if any(process.poll() is not None for process in processes):
                raise Failure(f"The API server or etcd has exited ({error}):\n{tail(log)}") from error
            time.sleep(0.1)


def write_kubeconfig(directory: Path, url: str) -> Path:
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "clusters": [{"name": "test", "cluster": {"server": url, "insecure-skip-tls-verify": True}}],
        "users": [{"name": "admin", "user": {"token": TOKEN}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin", "namespace": "default"}}],
    }
    path = directory / "kubeconfig"
    path.write_text(json.dumps(config))
    return path
