"""Fixtures for end-to-end tests: command-line tools, the installed chart and namespaces."""

import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

import pytest

from tests.suites import SLOW
from tests.support import CHART
from tests.support.cluster import cleanup, jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.cleanup import fresh_namespace
from tests.support.cluster.commands import Command, bind_command
from tests.support.cluster.governance import RESTRICTED, GovernedNamespace, governed_namespace
from tests.support.cluster.jobs import TrainingJob
from tests.support.cluster.pod_events import record_pod_transitions
from tests.support.needs import require
from tests.support.plugins.selection import list_suites
from tests.support.recorded_traces import PodTransitions
from tools.host import Need
from tools.localcluster.builds import list_chart_values
from tools.processes.api_client import reader
from tools.processes.api_server import ESTABLISHED, binary

RELEASE = "deepseekjob"
RELEASE_NAMESPACE = "deepseekjob-system"
VALUES = ",".join([*list_chart_values(), "chaos.allowed=true", "resources.requests.cpu=100m"])
SELECTOR = f"app.kubernetes.io/instance={RELEASE}"


@pytest.fixture(scope="session", autouse=True)
def real_pods() -> None:
    require(Need.PODS)


@pytest.fixture(scope="session")
def kubeconfig() -> Path:
    path = jobs.kubeconfig()
    if not path.exists():
        pytest.fail(f"{path} does not exist. Run `make images` to start the local cluster.")
    return path


@pytest.fixture(scope="session")
def kubectl(kubeconfig: Path) -> Command:
    return bind_command(binary("kubectl"), kubeconfig)


@pytest.fixture(scope="session")
def helm(kubeconfig: Path) -> Command:
    return bind_command(binary("helm"), kubeconfig)


@pytest.fixture
def deepseek(governed: GovernedNamespace | None, kubeconfig: Path, tmp_path_factory: pytest.TempPathFactory) -> Command:
    """Run `kubectl deepseek` through kubectl's plugin lookup on PATH, as the namespace's user if it has one."""
    kubeconfig = governed.kubeconfig if governed else kubeconfig
    directory = tmp_path_factory.mktemp("plugin")
    plugin = directory / "kubectl-deepseek"
    plugin.write_text(f"#!{sys.executable}\nfrom ciuic_cli.__main__ import run_in_cluster\nrun_in_cluster()\n")
    plugin.chmod(0o755)
    environment = {"PATH": f"{directory}:{os.environ['PATH']}", "KUBECONFIG": str(kubeconfig)}
    environment["CIUIC_TRUSTED_STORES"] = jobs.S3_ENDPOINT  # This saves a temporary pod for each command.

    def run(
        *args: str, stdin: str | dict[str, Any] | None = None, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        command = [binary("kubectl"), "deepseek", *args]
        result = subprocess.run(command, capture_output=True, text=True, env=os.environ | environment)
        if check and result.returncode != 0:
            pytest.fail(f"kubectl deepseek {' '.join(args)} failed:\n{result.stdout}{result.stderr}")
        return result

    return run


@pytest.fixture(scope="session")
def chart(helm: Command, kubectl: Command) -> None:
    """Clean up earlier test runs and install the chart, without waiting for the operator."""
    cleanup.remove_leftovers(kubectl, helm, RELEASE_NAMESPACE)
    helm(
        "install",
        RELEASE,
        str(CHART),
        "--namespace",
        RELEASE_NAMESPACE,
        "--create-namespace",
        "--set",
        VALUES,
        "--take-ownership",
    )
    jobs.wait_until("jobs are served", lambda: "Established" in kubectl(*ESTABLISHED, check=False).stdout)


@pytest.fixture
def governed(
    request: pytest.FixtureRequest, kubectl: Command, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[GovernedNamespace | None]:
    """Give a test of the slow suite a governed namespace for two pods.

    A test that needs root joins another suite.
    """
    if SLOW not in list_suites(request.node):
        yield None
        return
    request.getfixturevalue("chart")
    with governed_namespace(kubectl, tmp_path_factory.mktemp("user")) as created:
        yield created


@pytest.fixture
def namespace(kubectl: Command, governed: GovernedNamespace | None) -> Iterator[str]:
    """Return the governed namespace, or else create one without policies and delete it after the test."""
    if governed is not None:
        yield governed.name
        return
    name = fresh_namespace(kubectl)
    yield name
    kubectl("delete", "dsj", "--all", "-n", name, "--wait=false", check=False)
    kubectl("delete", "namespace", name, "--wait=false")


@pytest.fixture
def restricted(kubectl: Command, namespace: str) -> None:
    """Enforce the `restricted` Pod Security Standard in the test's namespace."""
    kubectl("label", "namespace", namespace, RESTRICTED)


@pytest.fixture
def pod_transitions(namespace: str) -> Iterator[PodTransitions]:
    """Record the state transitions of the pods in the test's namespace."""
    with record_pod_transitions(namespace) as result:
        yield result


class Operator:
    """Controls the operator's Deployment."""

    def __init__(self, kubectl: Command, namespace: str = RELEASE_NAMESPACE) -> None:
        self.kubectl = kubectl
        self.namespace_arguments = ("-n", namespace)

    def wait(self) -> None:
        self.kubectl("rollout", "status", f"deployment/{RELEASE}", *self.namespace_arguments, "--timeout=600s")

    def kill(self) -> None:
        """Force-delete the operator's pod. The Deployment replaces it."""
        self.kubectl("delete", "pod", *self.namespace_arguments, "-l", SELECTOR, "--grace-period=0", "--force")

    def scale(self, replicas: int) -> None:
        self.kubectl("scale", f"deployment/{RELEASE}", *self.namespace_arguments, f"--replicas={replicas}")
        if replicas == 0:
            self.kubectl("wait", "pod", *self.namespace_arguments, "-l", SELECTOR, "--for=delete", "--timeout=600s")
        else:
            self.wait()

    def logs(self, *arguments: str) -> str:
        return self.kubectl("logs", f"deployment/{RELEASE}", *self.namespace_arguments, *arguments, check=False).stdout


@pytest.fixture(scope="session")
def s3() -> S3:
    """Return an S3 client after deleting the checkpoints of earlier test runs."""
    store = S3()
    store.clear()
    return store


@pytest.fixture(scope="session")
def operator(chart: None, kubectl: Command, s3: S3) -> Operator:
    running = Operator(kubectl)
    reader(jobs.kubeconfig())  # Load the client now, or a short job could finish before the first poll.
    running.wait()
    return running


class Apply(Protocol):
    def __call__(self, body: dict[str, Any]) -> TrainingJob: ...


@pytest.fixture
def apply(operator: Operator, kubectl: Command, namespace: str, governed: GovernedNamespace | None) -> Apply:
    """Create the S3 Secret and the scripts ConfigMap, and return a function that applies a job as the namespace's
    user."""
    kubectl = governed.user if governed else kubectl
    for resource in (jobs.SECRET, jobs.SCRIPTS):
        kubectl("apply", "-n", namespace, "-f", "-", stdin=resource)

    def create(body: dict[str, Any]) -> TrainingJob:
        kubectl("apply", "-n", namespace, "-f", "-", stdin=body)
        return TrainingJob(kubectl, namespace, body["metadata"]["name"], {})

    return create


@pytest.fixture
def run_name() -> str:
    return f"run-{uuid.uuid4().hex[:8]}"


@pytest.fixture(scope="session")
def uninterrupted(
    operator: Operator, kubectl: Command, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[jobs.Reference]:
    """Run the tiny job without faults, as the baseline for interrupted jobs."""
    with governed_namespace(kubectl, tmp_path_factory.mktemp("user")) as namespace:
        name = namespace.name
        user = namespace.user
        for body in (jobs.SECRET, jobs.tiny("tiny", f"run-{name}")):
            user("apply", "-n", name, "-f", "-", stdin=body)
        job = TrainingJob(user, name, "tiny", {})
        status = job.wait_state("Complete")
        run = jobs.wait_until("its last line", lambda: run if jobs.STEPS in (run := job.run()).evaluations else None)
        yield jobs.Reference(run, status, f"run-{name}")
