"""Release with real Docker, install the chart, release a change under the same version, and upgrade.

The API server has no nodes. Docker therefore pulls and runs the images that the Deployment and the pods name.
"""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.needs import require
from tests.support.processes.docker_engine import REGISTRY, DockerHost, run_docker
from tests.support.processes.installation import run_helm, run_installed_operator, wait_for_admission
from tests.support.processes.live_job import LiveJob
from tools import release
from tools.host import Need
from tools.localcluster import images
from tools.localcluster.layout import Layout
from tools.processes import api_server
from tools.processes.operator_process import RELEASE_NAMESPACE
from tools.processes.waiting import until

pytestmark = pytest.mark.suite("host")

VERSION = release.read_version()


@pytest.fixture
def docker(tmp_path: Path) -> Iterator[DockerHost]:
    """Start Docker with the local cluster's base image, so that no public registry is needed."""
    require(Need.PODS)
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


def release_build(docker: DockerHost, checkout: Path, helm: str, build: str) -> Path:
    """Release code that knows the name of its build, and return the chart as the registry serves it."""
    (checkout / "rank/ciuic/build_name.py").write_text(f"print({build!r})\n")
    docker.run("make", "-C", checkout, "release", f"REGISTRY={REGISTRY}/ml", "TRAINER=0", f"BASE={images.base_name()}")
    chart = f"oci://{REGISTRY}/ml/charts/deepseekjob"
    docker.run(helm, "pull", "--plain-http", chart, "--version", VERSION, "--destination", checkout.parent)
    return checkout.parent / f"deepseekjob-{VERSION}.tgz"


def read_build(docker: DockerHost, image: str, python: str = "/ciuic/bin/python") -> str:
    """Run an image and return the name of its build. Like a node, Docker pulls only an image that it lacks."""
    return docker.run("docker", "run", "--rm", f"--entrypoint={python}", image, "-c", "import ciuic.build_name")


def wait_for_agent_image(job: LiveJob) -> str:
    until(lambda: len(job.pods()) == 2)
    (image,) = {pod["spec"]["initContainers"][0]["image"] for pod in job.pods().values()}
    return str(image)


def test_rebuild_reaches_new_jobs_and_leaves_old_ones(docker: DockerHost, checkout: Path, tmp_path: Path) -> None:
    webhook_port, agent_port = api_server.free_ports(2)
    # A test operator would otherwise get a new address on each start, and a default in place of an empty image.
    settings = {"CIUIC_AGENT_SERVER_PORT": str(agent_port), "CIUIC_TRAINER_IMAGE": ""}
    with api_server.running(tmp_path, install_crd=False) as server:
        server.create_namespace("team")
        old, new = LiveJob(server, "team", "old"), LiveJob(server, "team", "new")
        chart = release_build(docker, checkout, server.helm_path, "first")
        run_helm(server, "install", "--create-namespace", f"--set=webhook.port={webhook_port}", chart=chart)
        wait_for_admission(server)
        with run_installed_operator(server, tmp_path, **settings):
            old.apply(image="custom:1")
            assert read_build(docker, wait_for_agent_image(old)) == "first"
            old_pods = set(old.pods())

        run_helm(server, "upgrade", "--reuse-values", chart=release_build(docker, checkout, server.helm_path, "second"))
        pod = server.get("deployment/deepseekjob", "-n", RELEASE_NAMESPACE)["spec"]["template"]["spec"]
        assert read_build(docker, pod["containers"][0]["image"], "python") == "second"
        assert {"name": "CIUIC_TRAINER_IMAGE"} in pod["containers"][0]["env"]
        with run_installed_operator(server, tmp_path, **settings):
            new.apply()
            until(lambda: "TRAINER=0" in new.status().get("message", ""))
            new.apply(image="custom:1")
            new_image = wait_for_agent_image(new)
            assert read_build(docker, new_image) == "second"
            assert set(old.pods()) == old_pods
            old.kubectl("delete", "pod", min(old_pods))
            until(lambda: set(old.pods()) - old_pods)
            old_image = wait_for_agent_image(old)

    # The old image still has a tag, which protects it from the registry's cleanup.
    name, _, digest = old_image.partition("@sha256:")
    assert read_build(docker, f"{name}-{digest[:12]}") == "first"

    # The guide's way into a network without internet access keeps the digest.
    oras = release.find_program(release.ORAS)
    carried = f"{tmp_path}/images:deepseekjob-agent"
    docker.run(oras, "cp", "--from-plain-http", "--to-oci-layout", name, carried)
    docker.run(oras, "cp", "--to-plain-http", "--from-oci-layout", carried, name.replace("/ml/", "/internal/") + ",1")
    assert read_build(docker, new_image.replace("/ml/", "/internal/")) == "second"
