"""A real operator process that has exactly the RBAC permissions it declares."""

import asyncio
import json
import os
import re
import secrets
import signal
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from ciuic_api.aio.loop_guard import REPORT_FILE_ENV
from ciuic_api.names import LEASE_NAMESPACE
from tools.processes import launcher
from tools.processes.api_server import ApiServer, free_ports
from tools.processes.launcher import add_time_scale
from tools.processes.operator_permissions import RULES
from tools.processes.waiting import GUARD_SECONDS, eventually
from tools.python_environment import ROOT

RELEASE_NAMESPACE = "deepseekjob-system"
ACCOUNT = "operator"
NODE_SIGNAL_PRESETS = yaml.load((ROOT / "charts/deepseekjob/files/node-signals.yaml").read_text(), yaml.CSafeLoader)
CA_SECRET = "deepseekjob-agent-server-ca"
METRICS_SECRET = "deepseekjob-metrics-token"
METRICS_TOKEN = secrets.token_hex(32)
"""`grant` stores this token in advance, so that metrics can be read while the API server is cut off."""
LEASE_SECONDS = 30
"""The Lease lasts twice the default, so that a slow API server does not cost the operator its leadership."""


def grant(api: ApiServer) -> Path:
    """Create the operator's service account, roles and metrics token, and return its kubeconfig."""
    namespaces = {"cluster": None, "release": RELEASE_NAMESPACE, "lease": LEASE_NAMESPACE}
    api.kubectl("create", "namespace", RELEASE_NAMESPACE)
    api.kubectl("create", "serviceaccount", ACCOUNT, "-n", RELEASE_NAMESPACE)
    api.kubectl(
        "create", "secret", "generic", METRICS_SECRET, "-n", RELEASE_NAMESPACE, f"--from-literal=token={METRICS_TOKEN}"
    )
    for scope, namespace in namespaces.items():
        kind = "Role" if namespace else "ClusterRole"
        rules: list[dict[str, Any]] = [
            {
                "apiGroups": [rule.group],
                "resources": [rule.resource],
                "verbs": list(rule.verbs),
                **(
                    {"resourceNames": [name.replace("<release>", "deepseekjob") for name in rule.names]}
                    if rule.names
                    else {}
                ),
            }
            for rule in RULES
            if rule.scope == scope
        ]
        meta = {"name": f"operator-{scope}", **({"namespace": namespace} if namespace else {})}
        authorization = "rbac.authorization.k8s.io"
        role = {"apiVersion": f"{authorization}/v1", "kind": kind, "metadata": meta, "rules": rules}
        subject = {"kind": "ServiceAccount", "name": ACCOUNT, "namespace": RELEASE_NAMESPACE}
        binding = {
            "apiVersion": f"{authorization}/v1",
            "kind": f"{kind}Binding",
            "metadata": meta,
            "roleRef": {"apiGroup": authorization, "kind": kind, "name": meta["name"]},
            "subjects": [subject],
        }
        api.kubectl("create", "-f", "-", stdin={"apiVersion": "v1", "kind": "List", "items": [role, binding]})
    return write_account_kubeconfig(api, ACCOUNT)


def write_account_kubeconfig(api: ApiServer, account: str) -> Path:
    """Write a kubeconfig for a service account in the release namespace and return its path."""
    token = api.kubectl("create", "token", account, "-n", RELEASE_NAMESPACE, "--duration=3h")
    config = json.loads(api.kubeconfig.read_text())
    config["users"][0]["user"] = {"token": token.strip()}
    path = api.kubeconfig.with_name("operator.kubeconfig")
    path.write_text(json.dumps(config))
    return path


@dataclass
class OperatorProcess:
    """A restartable operator process."""

    kubeconfig: Path
    directory: Path
    environment: dict[str, str] = field(default_factory=dict)
    agent_server_port: int = field(default_factory=lambda: free_ports(1)[0])
    metrics_port: int = field(default_factory=lambda: free_ports(1)[0])
    process: launcher.Process | None = None
    entry_point: tuple[str, ...] = ("-m", "ciuic_operator")

    @property
    def log(self) -> str:
        path = self.directory / "operator.log"
        return path.read_text() if path.exists() else ""

    @property
    def blocked_loop_file(self) -> Path:
        return self.directory / "blocked-loop.txt"

    def launch(self, **environment: str) -> None:
        assert self.process is None or self.process.poll() is not None
        inherited = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        defaults = {
            "KUBECONFIG": str(self.kubeconfig),
            REPORT_FILE_ENV: str(self.blocked_loop_file),
            "CIUIC_RELEASE_NAMESPACE": RELEASE_NAMESPACE,
            "CIUIC_AGENT_IMAGE": "ciuic/deepseekjob-agent:0.1.0",
            "CIUIC_TRAINER_IMAGE": "ciuic/deepseek-train:latest",
            "CIUIC_AGENT_SERVER_HOST": "127.0.0.1",
            "CIUIC_AGENT_SERVER_PORT": str(self.agent_server_port),
            "CIUIC_AGENT_SERVER_CA_SECRET": CA_SECRET,
            "CIUIC_NODE_SIGNALS": json.dumps(NODE_SIGNAL_PRESETS["termination"]),
            "CIUIC_METRICS_PORT": str(self.metrics_port),
            "CIUIC_LEASE_SECONDS": str(LEASE_SECONDS),
            "CIUIC_STALL_SECONDS": "3600",  # Scaled clocks would make a slow host look like a stall.
            # With the same pod UID, a restarted operator need not wait for the old Lease.
            "CIUIC_POD_UID": "pod-of-the-test",
        }
        self.process = launcher.start_python(
            self.entry_point,
            preload="ciuic_operator.process",
            environment=add_time_scale(inherited | defaults | self.environment | environment),
            directory=self.directory,
            log=self.directory / "operator.log",
        )

    async def start(self, **environment: str) -> None:
        self.launch(**environment)
        await eventually("the operator is ready", self.is_ready)

    def has_ended(self) -> bool:
        return self.process is not None and self.process.poll() is not None

    async def supervise(self) -> None:
        """Until canceled, restart the operator whenever it exits, as the kubelet would."""
        while True:
            if self.has_ended():
                self.launch()
            await asyncio.sleep(1.0)

    def read_peak_memory_mib(self) -> int:
        assert self.process is not None
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) // 1024

    async def wait_for_exit(self) -> int:
        process = self.process
        assert process is not None
        await eventually("the operator has ended", lambda: process.poll() is not None)
        assert process.returncode is not None
        return process.returncode

    async def kill(self) -> None:
        assert self.process is not None
        self.process.kill()
        await self.wait_for_exit()

    def logged_errors(self) -> list[str]:
        """Return the operator's error log lines, except kopf's errors about retried requests."""
        return [line for line in self.log.splitlines() if " ERROR ciuic" in line or "Traceback" in line]

    async def stop(self) -> int:
        """Send SIGTERM to the operator and return its exit code."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        return await self.wait_for_exit()

    def fetch(self, path: str, token: str = METRICS_TOKEN) -> tuple[int, str]:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        if path == "/metrics" and token:
            opener.addheaders.append(("Authorization", f"Bearer {token}"))
        try:
            with opener.open(f"http://127.0.0.1:{self.metrics_port}{path}", timeout=GUARD_SECONDS) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except (urllib.error.URLError, ConnectionError) as error:
            return 0, str(error)

    def is_leader(self) -> bool:
        return "deepseekjob_leader 1.0" in self.fetch("/metrics")[1]

    def is_ready(self) -> bool:
        assert self.process is not None and self.process.poll() is None, f"the operator has ended:\n{self.log[-3000:]}"
        return self.fetch("/readyz")[0] == 200


@contextmanager
def operator_process(kubeconfig: Path, directory: Path, **environment: str) -> Iterator[OperatorProcess]:
    """Yield an operator that is not started yet, and terminate it on exit. Fail if it has blocked its event loop."""
    directory.mkdir(parents=True, exist_ok=True)
    operator = OperatorProcess(kubeconfig=kubeconfig, directory=directory, environment=environment)
    try:
        yield operator
    finally:
        if operator.process is not None and operator.process.poll() is None:
            operator.process.terminate()
            try:
                operator.process.wait(15)
            except subprocess.TimeoutExpired:
                operator.process.kill()
                operator.process.wait()
    assert not operator.blocked_loop_file.exists(), operator.blocked_loop_file.read_text()
