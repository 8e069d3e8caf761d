"""The chart, install.yaml and every example apply on the oldest supported Kubernetes version.

Other tests use a newer one. Each test starts a real API server. The operator runs as a local process with the service
account and the environment of the installed Deployment. Set DEEPSEEKJOB_KUBERNETES to test a single version, for
example `newest`.
"""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from ciuic_api import API_VERSION, KIND
from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH as LABEL
from ciuic_operator.connections.kube.client import LABEL_WEBHOOK_NAME
from deepseekjob import Task
from deepseekjob.project.datasets import plan_datasets
from tests.support import ROOT
from tests.support.documentation import SAMPLES, complete_spec
from tests.support.processes.installation import (
    EXAMPLES,
    LABEL_EXAMPLE,
    run_helm,
    run_installed_operator,
    wait_for_admission,
)
from tests.support.processes.live_job import LiveJob
from tools.processes import api_server
from tools.processes.api_server import ApiServer, free_ports
from tools.processes.operator_process import RELEASE_NAMESPACE
from tools.processes.waiting import eventually, until

pytestmark = pytest.mark.suite("slow", "integrations")

WEBHOOK = f"mutatingwebhookconfiguration/{LABEL_WEBHOOK_NAME}"
VERSIONS = (os.environ.get("DEEPSEEKJOB_KUBERNETES") or "1.31 1.34").split()


@pytest.fixture
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ApiServer]:
    with api_server.running(tmp_path, request.param, install_crd=False) as started:
        version = json.loads(started.kubectl("get", "--raw", "/version"))
        assert request.param in ("newest", f"{version['major']}.{version['minor']}")
        yield started


@pytest.mark.parametrize("server", VERSIONS[:1], indirect=True)
def test_chart_and_examples_apply(server: ApiServer, tmp_path: Path) -> None:
    run_helm(server, "install", "--create-namespace", f"--set=webhook.port={free_ports(1)[0]}")
    wait_for_admission(server)

    # The operator is not running yet. Only the examples with the label need it.
    files = [
        f"--filename={file}" for file in copy_examples(tmp_path).iterdir() if "checkpoint-path" not in file.read_text()
    ]
    result = server.run("apply", *files)
    assert (result.returncode, result.stderr) == (0, "")

    with run_installed_operator(server, tmp_path):
        assert_documented_jobs_are_accepted(server)
        for namespace, commands in {
            "create": ["create", "apply"],
            "client-side": ["apply", "apply"],
            "server-side": ["apply --server-side", "apply --server-side"],
        }.items():
            server.kubectl("create", "namespace", namespace)
            assert_label_moves_to_spec(server, namespace, commands)

        ca_bundle = read_ca_bundle(server)

    # With the operator stopped, nothing can repair the CA bundle or answer the webhook.
    run_helm(server, "upgrade", "--reuse-values", f"--set=webhook.port={free_ports(1)[0]}")
    assert read_ca_bundle(server) == ca_bundle
    server.kubectl("label", "dsj/checkpoint-label", "-n", "create", "team=a")


@pytest.mark.suite("components", "integrations")
@pytest.mark.parametrize("server", VERSIONS[:1], indirect=True)
def test_install_yaml_and_examples_apply(server: ApiServer, tmp_path: Path) -> None:
    # The local cluster's kubelet may be using the default webhook port.
    manifest = tmp_path / "install.yaml"
    manifest.write_text((ROOT / "deploy/install.yaml").read_text().replace("10250", str(free_ports(1)[0])))
    server.kubectl("apply", "-f", str(manifest))
    wait_for_admission(server)

    with run_installed_operator(server, tmp_path):
        server.kubectl("apply", "--server-side", "-f", str(copy_examples(tmp_path)))
        ca_bundle = read_ca_bundle(server)

    server.kubectl("apply", "-f", str(manifest))
    assert read_ca_bundle(server) == ca_bundle


def copy_examples(tmp_path: Path) -> Path:
    """Return a directory with the examples as `run -f` sends them, which replaces the local files that they name."""
    (directory := tmp_path / "examples").mkdir()
    for file in EXAMPLES.glob("*.yaml"):
        documents = list(yaml.safe_load_all(file.read_text()))
        for job in (document for document in documents if document["kind"] == KIND):
            plan_datasets(job, Task(file=file), has_code=False)
        (directory / file.name).write_text(yaml.safe_dump_all(documents))
    return directory


def assert_documented_jobs_are_accepted(server: ApiServer) -> None:
    """Dry-run every job sample in the documentation, the main recipe, and the examples in subdirectories."""
    jobs = [
        {"apiVersion": API_VERSION, "kind": KIND, "spec": complete_spec(sample)}
        | {"metadata": sample.get("metadata", {}) | {"name": f"{Path(page).stem.lower().replace('.', '-')}-{index}"}}
        for index, (page, sample) in enumerate(SAMPLES)
    ]
    jobs = json.loads(json.dumps(jobs).replace('"path": "./', '"path": "/uploaded/'))  # `run -f` replaces local files.
    files = [f"--filename={file}" for file in (EXAMPLES / "deepseekjob.yaml", *EXAMPLES.glob("*/*.yaml"))]
    server.kubectl("create", "namespace", "documentation")
    options = ["--dry-run=server", "--validate=strict", "-n", "documentation", *files, "-f", "-"]
    result = server.run("apply", *options, stdin={"apiVersion": "v1", "kind": "List", "items": jobs})
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.suite("components", "integrations")
@pytest.mark.parametrize("server", VERSIONS[-1:], indirect=True)
async def test_operator_works_with_access_to_watched_namespaces_only(server: ApiServer, tmp_path: Path) -> None:
    for namespace in ("team", "removed"):
        server.create_namespace(namespace)
    server.kubectl("label", "namespace", "team", "pod-security.kubernetes.io/enforce=restricted")
    values = f"webhook.port={free_ports(1)[0]},networkPolicy.jobs.enabled=true,trainerImage=trainer:2"
    run_helm(server, "install", "--create-namespace", f"--set={values},watchNamespaces={{default,removed,team}}")
    wait_for_admission(server)
    server.kubectl("delete", "rolebindings", "--all", "-n", "removed")
    account = f"--as=system:serviceaccount:{RELEASE_NAMESPACE}:deepseekjob"
    assert server.run("auth", "can-i", "create", "pods", "-n", "kube-public", account).stdout.strip() == "no"
    unwatched = ("create", "--dry-run=server", "-n", "kube-public", "-f", str(EXAMPLES / "tiny.yaml"))
    until(lambda: "does not watch namespace kube-public" in server.run(*unwatched).stderr)

    with run_installed_operator(server, tmp_path):
        job = LiveJob(server, "team")
        job.apply(image="custom:1")
        refused = await job.wait_for_status("the pods are refused", reason="PodConfigError")
        assert "set podTemplate.spec.securityContext.runAsUser" in refused["message"]
        job.apply(image="trainer:1")
        await eventually("the corrected job has pods", lambda: len(job.pods()) == 2)
        (policy,) = server.get("networkpolicies", "-n", "team")["items"]
        selector = policy["spec"]["podSelector"]["matchLabels"]
        assert all(pod["metadata"]["labels"].items() >= selector.items() for pod in job.pods().values())
        old_pods = set(job.pods())
        job.kubectl("delete", "pod", min(old_pods))
        await eventually("the watch reports the deleted pod", lambda: set(job.pods()) - old_pods)
        queued = LiveJob(server, "default")
        queued.apply(scheduling={"gangScheduler": "Volcano"})
        await eventually("the scheduler is looked up", lambda: queued.status().get("reason"))
        assert "install Volcano" in queued.status()["message"]


def assert_label_moves_to_spec(server: ApiServer, namespace: str, commands: list[str]) -> None:
    job = yaml.safe_load(LABEL_EXAMPLE.read_text())
    for command in commands:
        stored = json.loads(server.kubectl(*command.split(), "-n", namespace, "-f", "-", "-o", "json", stdin=job))
        assert stored["spec"]["checkpoint"]["path"] == job["metadata"]["labels"][LABEL]
        assert stored["metadata"]["labels"] == {"ciuic.io/watchdog": "true"}
        assert stored["metadata"]["generation"] == 1
    job["metadata"]["labels"][LABEL] = "s3://my-bucket/other"
    changed = json.loads(server.kubectl(*commands[-1].split(), "-n", namespace, "-f", "-", "-o", "json", stdin=job))
    assert changed["spec"]["checkpoint"]["path"] == "s3://my-bucket/other", "no checkpoint depends on the path yet"


def read_ca_bundle(server: ApiServer) -> str:
    return str(server.get(WEBHOOK)["webhooks"][0]["clientConfig"]["caBundle"])
