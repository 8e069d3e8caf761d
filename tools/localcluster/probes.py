"""Check the readiness of components. Each probe returns an empty string if ready, or else a short reason."""

from __future__ import annotations

import json
import socket
import ssl
import struct
import subprocess
import urllib.error
import urllib.request
from pathlib import Path

from tools.localcluster.layout import API_PORT, BRIDGE_IP, DNS_IP, KUBERNETES_IP, S3_PORT, Layout, Node

TIMEOUT_SECONDS = 2.0


def http(url: str, context: ssl.SSLContext | None = None) -> tuple[str, bytes]:
    """Send a GET request and return (error, body). The error is empty on success."""
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS, context=context) as response:
            return "", response.read()
    except urllib.error.HTTPError as error:
        return f"returned HTTP {error.code}", b""
    except (OSError, ValueError) as error:
        return f"is not responding: {getattr(error, 'reason', error)}", b""


def api(layout: Layout, path: str) -> tuple[str, bytes]:
    """Send a GET request to the API server as the administrator and return (error, body)."""
    try:
        context = ssl.create_default_context(cafile=str(layout.pki / "ca.crt"))
        context.load_cert_chain(layout.pki / "admin.crt", layout.pki / "admin.key")
    except OSError as error:
        return f"no certificates in {layout.pki}: {error.strerror}", b""
    return http(f"https://127.0.0.1:{API_PORT}{path}", context)


def etcd(_: Layout) -> str:
    return http("http://127.0.0.1:2379/health")[0]


def apiserver(layout: Layout) -> str:
    return api(layout, "/readyz")[0]


def controller_manager(_: Layout) -> str:
    return http("https://127.0.0.1:10257/healthz", _create_unverified_context())[0]


def scheduler(_: Layout) -> str:
    return http("https://127.0.0.1:10259/healthz", _create_unverified_context())[0]


def kubelet(layout: Layout, node: Node) -> str:
    reason, _ = http(f"http://127.0.0.1:{node.health_port}/healthz")
    if reason:
        return reason
    reason, body = api(layout, f"/api/v1/nodes/{node.name}")
    if reason:
        return f"node {node.name}: API server {reason}"
    for condition in json.loads(body)["status"].get("conditions", []):
        if condition["type"] == "Ready":
            return "" if condition["status"] == "True" else f"node {node.name} is not ready: {condition['message']}"
    return f"node {node.name} has no conditions yet"


def proxy(_: Layout) -> str:
    return http("http://127.0.0.1:10256/healthz")[0]


def containerd(layout: Layout, node: Node) -> str:
    return _check_command([str(layout.bin / "ctr"), "--address", str(layout.containerd_socket(node)), "version"])


def buildkitd(layout: Layout) -> str:
    return _check_command(
        [str(layout.bin / "buildctl"), "--addr", f"unix://{layout.buildkit_socket}", "debug", "workers"]
    )


def s3(_: Layout) -> str:
    return http(f"http://{BRIDGE_IP}:{S3_PORT}/health")[0]


def coredns(_: Layout) -> str:
    name = "kubernetes.default.svc.cluster.local"
    found = resolve(name, BRIDGE_IP)
    return "" if found == KUBERNETES_IP else f"{name} resolves to {found or 'nothing'} instead of {KUBERNETES_IP}"


def service_dns(_: Layout) -> str:
    """Query DNS through its Service address, which also verifies kube-proxy."""
    found = resolve("kubernetes.default.svc.cluster.local", DNS_IP)
    return "" if found == KUBERNETES_IP else f"the Service address {DNS_IP} returned {found or 'nothing'}"


def resolve(name: str, server: str) -> str:
    """Query a DNS server for a name's IPv4 address. Return an empty string if there is no answer."""
    question = b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0"
    query = struct.pack(">HHHHHH", 0x4444, 0x0100, 1, 0, 0, 0) + question + struct.pack(">HH", 1, 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.settimeout(TIMEOUT_SECONDS)
        try:
            udp.connect((server, 53))
            udp.send(query)
            response = udp.recv(2048)
        except OSError:
            return ""
    answers = struct.unpack(">H", response[6:8])[0]
    return socket.inet_ntoa(response[-4:]) if answers and len(response) > len(query) else ""


def _create_unverified_context() -> ssl.SSLContext:
    """Return a TLS context without verification, for loopback probes of daemons with self-signed certificates."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _check_command(command: list[str]) -> str:
    if not Path(command[0]).exists():
        return f"{command[0]} does not exist"
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=10)
    except subprocess.TimeoutExpired:
        return "is not responding"
    return "" if result.returncode == 0 else (result.stderr.strip().splitlines() or ["failed"])[-1]
