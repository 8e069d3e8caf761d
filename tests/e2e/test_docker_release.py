"""Release with real Docker, install the chart, release a change under the same version, and upgrade.

The local cluster's node pulls the images from the registry, and keeps those of the first release. Another test follows
the README from `make release` to a recovery.
"""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.e2e.conftest import RELEASE, RELEASE_NAMESPACE, VALUES, Apply, Operator
from tests.support import CHART, ROOT
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import REPORT_STEPS, S3_BUCKET, S3_ENDPOINT, S3_KEY, S3_SECRET, TrainingJob, script
from tests.support.justified_warnings import list_own_warnings
from tests.support.processes.docker_engine import DockerHost, run_docker
from tools import release
from tools.localcluster import builds, images
from tools.localcluster.layout import Layout
from tools.recipes import EXAMPLES

pytestmark = pytest.mark.suite("host")

VERSION = release.read_version()
OWN_IMAGE = builds.IMAGES["stock"].name
PRINT_BUILD = ("-c", "import ciuic.build_name")


@pytest.fixture
def docker(tmp_path: Path) -> Iterator[DockerHost]:
    """Start Docker with the local cluster's base image, so that no public registry is needed."""
    layout = Layout.from_environment()
    archive = tmp_path / "base.tar"
    images.ctr(layout, "images", "export", str(archive), images.ensure_base(layout))
    with run_docker(tmp_path / "docker.log") as started:
        started.run("docker", "load", "--input", archive)
        archive.unlink()
        yield started


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Copy the working tree with the permissions that umask 077 gives."""
    copy = tmp_path / "checkout"
    for name in release.run("git", "ls-files", "--cached", "--others", "--exclude-standard", capture=True).splitlines():
        if (ROOT / name).is_file():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, copy / name)
    subprocess.run(["chmod", "-R", "go=", copy], check=True)
    return copy


@pytest.fixture
def without_installation(helm: Command, operator: Operator) -> Iterator[None]:
    """Remove the chart of the other tests for the duration of the test."""
    helm("uninstall", RELEASE, "-n", RELEASE_NAMESPACE, "--wait")
    yield
    helm("uninstall", RELEASE, "-n", RELEASE_NAMESPACE, "--wait", check=False)
    helm("install", RELEASE, str(CHART), "-n", RELEASE_NAMESPACE, "--set", VALUES)
    operator.wait()


def release_build(docker: DockerHost, checkout: Path, build: str) -> None:
    """Release code that knows the name of its build."""
    (checkout / "rank/ciuic/build_name.py").write_text(f"print({build!r})\n")
    variables = (f"REGISTRY={docker.registry}/ml", "TRAINER=0", f"BASE={images.base_name()}")
    docker.run("make", "-C", checkout, "release", *variables)


def read_pod_build(job: TrainingJob, slot: int) -> str:
    return job.execute(slot, "/ciuic/bin/python", *PRINT_BUILD).strip()


def read_image_build(docker: DockerHost, agent_image: str) -> str:
    return docker.run("docker", "run", "--rm", "--entrypoint=/ciuic/bin/python", agent_image, *PRINT_BUILD)


@pytest.mark.usefixtures("without_installation")
def test_rebuild_reaches_new_jobs_and_leaves_old_ones(
    docker: DockerHost, checkout: Path, helm: Command, kubectl: Command, operator: Operator, apply: Apply
) -> None:
    address = f"oci://{docker.registry}/ml/charts/deepseekjob"
    chart = (RELEASE, address, "--plain-http", "--version", VERSION, "-n", RELEASE_NAMESPACE, "--wait")
    release_build(docker, checkout, "first")
    helm("install", *chart)
    old = apply(script("old", REPORT_STEPS, image=OWN_IMAGE))
    old.wait_step(1)
    assert read_pod_build(old, 0) == "first"
    old_uids = old.uids()

    release_build(docker, checkout, "second")
    helm("upgrade", *chart, "--reuse-values")
    operator.wait()
    new = apply(script("new", REPORT_STEPS))
    new.wait("the missing image is explained", lambda status: "TRAINER=0" in status.get("message", ""))
    new.patch({"image": OWN_IMAGE})
    new.wait_step(1)
    assert read_pod_build(new, 0) == "second"
    in_operator = ("exec", f"deployment/{RELEASE}", "-n", RELEASE_NAMESPACE, "--")
    assert kubectl(*in_operator, "python", *PRINT_BUILD).stdout.strip() == "second"
    old.assert_untouched(old_uids)

    old.delete_pod(1)
    old.wait("it trains again", lambda status: status["state"] == "Running" and status["attempt"] == 2)
    assert read_pod_build(old, 1) == "first"

    # The old image still has a tag, which protects it from the registry's cleanup.
    name, _, digest = old.status()["agentImage"].partition("@sha256:")
    assert read_image_build(docker, f"{name}-{digest[:12]}") == "first"

    # The guide's way into a network without internet access keeps the digest.
    oras = release.find_program(release.ORAS)
    carried = f"{checkout.parent}/images:deepseekjob-agent"
    docker.run(oras, "cp", "--from-plain-http", "--to-oci-layout", name, carried)
    docker.run(oras, "cp", "--to-plain-http", "--from-oci-layout", carried, name.replace("/ml/", "/internal/") + ",1")
    assert read_image_build(docker, new.status()["agentImage"].replace("/ml/", "/internal/")) == "second"


def shrink_to_cpus(job: dict[str, Any]) -> dict[str, Any]:
    """Keep the labels and the ZeRO-3 settings of the README's larger job, with a tiny model on four CPU ranks."""
    training = job["spec"]["training"]
    del training["model"], training["data"], job["spec"]["network"]["rdma"]
    training |= {"steps": 10**6, "checkpointEverySteps": 5, "accumulation": {"steps": 1}}
    training["deepspeed"]["zero_optimization"]["zero_hpz_partition_size"] = 2
    job["spec"] |= {"accelerator": "cpu", "ranksPerNode": 2, "resources": {"limits": {"memory": "4Gi"}}}
    return job


@pytest.mark.usefixtures("without_installation")
def test_readme_installs_the_operator_and_its_job_recovers(
    docker: DockerHost, checkout: Path, helm: Command, kubectl: Command, namespace: str
) -> None:
    """Unlike in the README, the base image is the local one, the trainer has no CUDA, and the registry has no TLS."""
    variables = (f"REGISTRY={docker.registry}/ml", f"BASE={images.base_name()}", "CUDA=none", "CUDA_OPS=0")
    docker.run("make", "-C", checkout, "release", *variables)
    address = f"oci://{docker.registry}/ml/charts/deepseekjob"
    helm("install", RELEASE, address, "--plain-http", "--version", VERSION, "-n", RELEASE_NAMESPACE, "--wait")
    keys = (f"--from-literal=AWS_ACCESS_KEY_ID={S3_KEY}", f"--from-literal=AWS_SECRET_ACCESS_KEY={S3_SECRET}")
    kubectl("create", "secret", "generic", "s3-credentials", "-n", namespace, *keys)

    replacements = {"my-bucket": S3_BUCKET, "https://s3.example.com": S3_ENDPOINT, "[default]": f"[{namespace}]"}
    text = "---\n".join((EXAMPLES / name).read_text() for name in ("job-class.yaml", "deepseekjob.yaml"))
    for example, actual in replacements.items():
        text = text.replace(example, actual)
    job_class, body = yaml.safe_load_all(text)
    kubectl("apply", "-n", namespace, "-f", "-", stdin=yaml.safe_dump_all([job_class, shrink_to_cpus(body)]))
    try:
        job = TrainingJob(kubectl, namespace, body["metadata"]["name"], {})
        job.wait_committed(10)
        assert not list_own_warnings(job.status()) and f"/deepseek-train:{VERSION}@" in job.status()["image"]
        job.delete_pod(1, grace_seconds=0)
        job.wait("it trains again", lambda status: status["state"] == "Running" and status["attempt"] == 2)

        # Pods keep each other's snapshots, so only the loss of both needs the bucket.
        kubectl("delete", "pods", "--all", "-n", namespace, "--grace-period=0", "--force")
        status = job.wait("it trains again", lambda status: status["state"] == "Running" and status["attempt"] > 2)
        assert status["checkpoints"]["restored"]["step"] >= 10 and status["failureHistory"][-1]["tier"] == "Store"
        assert job.get()["spec"]["checkpoint"]["path"] == f"s3://{S3_BUCKET}/deepseek-ckpts"
    finally:
        kubectl("delete", "dsjc", job_class["metadata"]["name"])
