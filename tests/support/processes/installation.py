"""Installs the chart into a private API server, and runs its operator as a local process."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import yaml

from tests.support import CHART, ROOT
from tools.processes import api_server
from tools.processes.api_server import ESTABLISHED, ApiServer
from tools.processes.operator_process import RELEASE_NAMESPACE, operator_process, write_account_kubeconfig
from tools.processes.waiting import GUARD_SECONDS, until

EXAMPLES = ROOT / "deploy/examples"
LABEL_EXAMPLE = EXAMPLES / "checkpoint-label.yaml"


def run_helm(server: ApiServer, verb: str, *options: str) -> None:
    command = [server.helm_path, verb, "deepseekjob", str(CHART), *options]
    result = api_server.run_command([*command, "-n", RELEASE_NAMESPACE, "--kubeconfig", str(server.kubeconfig)])
    assert result.returncode == 0, result.stderr


def dry_run_label_example(server: ApiServer) -> subprocess.CompletedProcess[str]:
    return server.run("create", "--dry-run=server", "-f", str(LABEL_EXAMPLE))


def wait_for_admission(server: ApiServer) -> None:
    """Wait until the API server has loaded the CRD, the webhook configuration and the validating policy."""
    until(lambda: "Established" in server.run(*ESTABLISHED).stdout)
    until(lambda: "failed calling webhook" in dry_run_label_example(server).stderr)
    job = yaml.safe_load(LABEL_EXAMPLE.read_text())
    job["metadata"]["labels"] = {"ciuic.io/watchdog": "maybe"}
    until(lambda: "deepseekjob-metadata" in server.run("create", "--dry-run=server", "-f", "-", stdin=job).stderr)


@contextmanager
def run_installed_operator(server: ApiServer, directory: Path, **overrides: str) -> Iterator[None]:
    """Run the operator as the Deployment configures it, and wait until the API server trusts its webhook."""
    pod = server.get("deployment/deepseekjob", "-n", RELEASE_NAMESPACE)["spec"]["template"]["spec"]
    environment = {entry["name"]: entry["value"] for entry in pod["containers"][0]["env"] if "value" in entry}
    del environment["CIUIC_AGENT_SERVER_PORT"], environment["CIUIC_METRICS_PORT"]
    kubeconfig = write_account_kubeconfig(server, pod["serviceAccountName"])
    with operator_process(kubeconfig, directory / "operator") as operator:
        operator.launch(**environment | overrides)
        until(operator.is_ready)
        until(lambda: "failed calling webhook" not in dry_run_label_example(server).stderr)
        yield
        assert operator.process is not None
        operator.process.terminate()
        assert operator.process.wait(GUARD_SECONDS) == 0
        assert operator.logged_errors() == []
