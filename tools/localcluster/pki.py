"""Generate the cluster's certificates and kubeconfig files with openssl."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tools.localcluster.layout import API_PORT, BRIDGE_IP, FIRST_NODE, KUBERNETES_IP, Layout, Node
from tools.localcluster.output import Failure

VALIDITY_DAYS = "3650"
CLIENT_EXTENSION = "extendedKeyUsage=clientAuth"
KEY_OPTIONS = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")


@dataclass(frozen=True)
class Client:
    """A client certificate. If `kubeconfig` is set, a kubeconfig of that name is written to the state directory."""

    file: str
    user: str
    group: str = ""
    kubeconfig: str = ""


def _node_client(node: Node) -> Client:
    directory, file = ("", "node") if node == FIRST_NODE else (f"{node.name}/", node.name)
    return Client(file, f"system:node:{node.name}", "system:nodes", f"{directory}node.conf")


CLIENTS = (
    Client("admin", "admin", "system:masters", "admin.conf"),
    Client("controller-manager", "system:kube-controller-manager", kubeconfig="controller-manager.conf"),
    Client("scheduler", "system:kube-scheduler", kubeconfig="scheduler.conf"),
    Client("proxy", "system:kube-proxy", kubeconfig="proxy.conf"),
    _node_client(FIRST_NODE),
    Client("kubelet-client", "apiserver-kubelet", "system:masters"),
)
SERVER_NAMES = (
    "DNS:localhost", "DNS:kubernetes", "DNS:kubernetes.default", "DNS:kubernetes.default.svc",
    "DNS:kubernetes.default.svc.cluster.local", "IP:127.0.0.1", f"IP:{KUBERNETES_IP}", f"IP:{BRIDGE_IP}",
)  # fmt: skip


def ensure(layout: Layout) -> None:
    """Create the missing certificates and kubeconfig files. The initial certificates are created atomically."""
    if not layout.pki.is_dir():
        staging = layout.run / ".pki-staging"
        shutil.rmtree(staging, ignore_errors=True)
        staging.mkdir(parents=True, mode=0o700)
        _openssl(
            staging,
            "req",
            "-x509",
            *KEY_OPTIONS,
            "-keyout",
            "ca.key",
            "-out",
            "ca.crt",
            "-subj",
            "/CN=localcluster",
            "-addext",
            "keyUsage=critical,keyCertSign",  # Python 3.13 rejects a CA without it.
            "-days",
            VALIDITY_DAYS,
        )
        _issue_certificate(staging, "apiserver", "kube-apiserver", "", f"subjectAltName={','.join(SERVER_NAMES)}")
        for client in CLIENTS:
            _issue_certificate(staging, client.file, client.user, client.group, CLIENT_EXTENSION)
        _openssl(staging, "genrsa", "-out", "sa.key", "2048")
        _openssl(staging, "rsa", "-in", "sa.key", "-pubout", "-out", "sa.pub")
        staging.rename(layout.pki)
    nodes = [_node_client(node) for node in layout.nodes()[1:]]
    for client in nodes:
        if not (layout.pki / f"{client.file}.crt").exists():
            _issue_certificate(layout.pki, client.file, client.user, client.group, CLIENT_EXTENSION)
    for client in (*CLIENTS, *nodes):
        if client.kubeconfig:
            _write_kubeconfig(layout, client)


def _issue_certificate(directory: Path, file: str, name: str, group: str, extension: str) -> None:
    subject = f"/CN={name}" + (f"/O={group}" if group else "")
    (directory / f"{file}.ext").write_text(extension)
    _openssl(directory, "req", *KEY_OPTIONS, "-keyout", f"{file}.key", "-out", f"{file}.csr", "-subj", subject)
    _openssl(
        directory, "x509", "-req", "-in", f"{file}.csr", "-CA", "ca.crt", "-CAkey", "ca.key", "-CAcreateserial",
        "-out", f"{file}.crt", "-days", VALIDITY_DAYS, "-extfile", f"{file}.ext",
    )  # fmt: skip


def _openssl(directory: Path, *arguments: str) -> None:
    result = subprocess.run(["openssl", *arguments], cwd=directory, capture_output=True, text=True)
    if result.returncode != 0:
        raise Failure(f"`openssl {' '.join(arguments)}` failed: {result.stderr.strip()}. Check the openssl package.")


def _write_kubeconfig(layout: Layout, client: Client) -> None:
    def encode_file(name: str) -> str:
        return base64.b64encode((layout.pki / name).read_bytes()).decode()

    content = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [
            {
                "name": "localcluster",
                "cluster": {
                    "server": f"https://127.0.0.1:{API_PORT}",
                    "certificate-authority-data": encode_file("ca.crt"),
                },
            }
        ],
        "users": [
            {
                "name": client.user,
                "user": {
                    "client-certificate-data": encode_file(f"{client.file}.crt"),
                    "client-key-data": encode_file(f"{client.file}.key"),
                },
            }
        ],
        "contexts": [{"name": "localcluster", "context": {"cluster": "localcluster", "user": client.user}}],
        "current-context": "localcluster",
    }
    text = json.dumps(content, indent=1)  # JSON is valid YAML.
    path = layout.run / client.kubeconfig
    if not path.exists() or path.read_text() != text:
        temporary = path.with_suffix(".new")
        temporary.touch(mode=0o600)
        temporary.write_text(text)
        temporary.rename(path)
