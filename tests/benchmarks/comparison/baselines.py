"""Build JobSet and Kubeflow Trainer from source and install their charts in the local cluster."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import yaml

from localcluster import binaries, builds, go_build, images, locking
from localcluster.layout import Layout
from tests.benchmarks.recovery import CACHE, kubectl
from tests.support import ROOT

JOBSET, TRAINER = ("sigs.k8s.io/jobset", "0.12.0"), ("github.com/kubeflow/trainer/v2", "2.2.0")
PROGRAMS = {
    "jobset": go_build.Target(
        "jobset",
        JOBSET[1],
        (JOBSET[0], f"{JOBSET[0]}/cmd/in-place-restart-agent"),
        local="../../tests/benchmarks/comparison/jobset",
    ),
    "trainer": go_build.Target("trainer", TRAINER[1], (f"{TRAINER[0]}/cmd/trainer-controller-manager",)),
}
CONTROLLER = 'FROM scratch\nCOPY {program} /manager\nUSER 65532:65532\nENTRYPOINT ["/manager"]\n'
IMAGES = {
    "comparison/jobset:dev": ("jobset", CONTROLLER.format(program="jobset")),
    "comparison/trainer:dev": ("trainer", CONTROLLER.format(program="trainer-controller-manager")),
    "comparison/jobset-in-place:dev": (
        "jobset",
        "FROM docker.io/ciuic/deepseek-train:latest\nCOPY in-place-restart-agent /\n"
        'ENTRYPOINT ["/in-place-restart-agent"]\n',
    ),
}
"""Maps each image name to its program and Dockerfile."""


def install() -> None:
    """Install JobSet and Kubeflow Trainer and wait until they are ready. This is idempotent."""
    layout = Layout.from_environment()
    with locking.exclusive(layout):
        binaries.ensure(layout, PROGRAMS.values())
    for image, (program, dockerfile) in IMAGES.items():
        _image(image, layout.store / PROGRAMS[program].key, dockerfile)
    with tempfile.TemporaryDirectory() as directory:
        jobset, trainer = (go_build.download_source(module, Path(directory)) for module in (JOBSET, TRAINER))
        _install("jobset", jobset / "charts/jobset", "image.repository=comparison/jobset", "image.tag=dev")
        registry = ("image.registry=docker.io", "image.repository=comparison/trainer", "image.tag=dev")
        _install("trainer", trainer / "charts/kubeflow-trainer", *registry, "jobset.install=false")
    for name in ("jobset", "trainer"):
        kubectl("rollout", "status", "deployment", "-n", f"baseline-{name}", "--timeout=180s")


def remove() -> None:
    """Uninstall both controllers and delete their images, but keep the compiled binaries."""
    for name in ("trainer", "jobset"):
        kubectl("delete", "-f", str(_manifest(name)), "--ignore-not-found", "--wait=false", check=False)
        kubectl("delete", "namespace", f"baseline-{name}", "--ignore-not-found", "--wait=false", check=False)
    images.ctr(Layout.from_environment(), "images", "rm", *(builds.qualify_name(image) for image in IMAGES))


def _image(name: str, context: Path, dockerfile: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "Dockerfile"
        file.write_text(dockerfile)
        localcluster = [sys.executable, str(ROOT / "deploy/localcluster"), "build-image", name]
        subprocess.run([*localcluster, "--file", str(file), "--context", str(context)], check=True)


def _manifest(name: str) -> Path:
    return CACHE / "run" / f"baseline-{name}.yaml"


def _install(name: str, chart: Path, *values: str) -> None:
    """Render and apply a chart without its dependencies, which would need a registry."""
    copy = chart.parent / "copy"
    shutil.copytree(chart, copy)
    about = yaml.safe_load((copy / "Chart.yaml").read_text())
    about.pop("dependencies", None)
    (copy / "Chart.yaml").write_text(yaml.safe_dump(about))
    settings = [part for value in ("image.pullPolicy=IfNotPresent", *values) for part in ("--set", value)]
    helm = [str(CACHE / "bin/current/helm"), "template", name, str(copy), "--include-crds", "-n", f"baseline-{name}"]
    done = subprocess.run([*helm, *settings], check=True, capture_output=True, text=True)
    objects = [_with_in_place(document) for document in yaml.safe_load_all(done.stdout) if document]
    _manifest(name).write_text(yaml.safe_dump_all(objects))
    kubectl("create", "namespace", f"baseline-{name}", check=False)
    kubectl("apply", "--server-side", "--force-conflicts", "-f", str(_manifest(name)))


def _with_in_place(body: dict[str, Any]) -> dict[str, Any]:
    """Enable JobSet's InPlaceRestart feature gate, which its chart does not expose."""
    settings = body.get("data", {}).get("controller_manager_config.yaml", "")
    if "config.jobset.x-k8s.io" in settings:
        body["data"]["controller_manager_config.yaml"] = settings + "\nfeatureGates:\n  InPlaceRestart: true\n"
    return body
