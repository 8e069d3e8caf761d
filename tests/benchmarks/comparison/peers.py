"""Builds JobSet and Kubeflow Trainer from source and installs them into the local cluster by their own charts.

Called by `make rivals`. Their images hold nothing but their program; charts and CRDs are those of the module that was built.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import yaml

from tests.benchmarks.bench import CACHE, kubectl
from tests.support import ROOT

sys.path.append(str(ROOT / "deploy"))

from localcluster import binaries, builds, go_build, images, locking
from localcluster.layout import Layout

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
    "rivals/jobset:dev": ("jobset", CONTROLLER.format(program="jobset")),
    "rivals/trainer:dev": ("trainer", CONTROLLER.format(program="trainer-controller-manager")),
    "rivals/jobset-in-place:dev": (
        "jobset",
        "FROM docker.io/ciuic/deepseek-train:latest\nCOPY in-place-restart-agent /\n"
        'ENTRYPOINT ["/in-place-restart-agent"]\n',
    ),
}
"""Each with the program that it holds, and how."""


def install() -> None:
    """Both, ready to be used; again and again is fine."""
    layout = Layout.from_environment()
    with locking.exclusive(layout):
        binaries.ensure(layout, PROGRAMS.values())
    for image, (program, dockerfile) in IMAGES.items():
        _image(image, layout.store / PROGRAMS[program].key, dockerfile)
    with tempfile.TemporaryDirectory() as folder:
        jobset, trainer = (source(module, Path(folder)) for module in (JOBSET, TRAINER))
        _install("jobset", jobset / "charts/jobset", "image.repository=rivals/jobset", "image.tag=dev")
        registry = ("image.registry=docker.io", "image.repository=rivals/trainer", "image.tag=dev")
        _install("trainer", trainer / "charts/kubeflow-trainer", *registry, "jobset.install=false")
    for name in ("jobset", "trainer"):
        kubectl("rollout", "status", "deployment", "-n", f"rival-{name}", "--timeout=180s")


def remove() -> None:
    """All of both but their programs: an image that is built on the trainer's keeps its layers on the disk."""
    for name in ("trainer", "jobset"):
        kubectl("delete", "-f", str(_manifest(name)), "--ignore-not-found", "--wait=false", check=False)
        kubectl("delete", "namespace", f"rival-{name}", "--ignore-not-found", "--wait=false", check=False)
    images.ctr(Layout.from_environment(), "images", "rm", *(builds.qualify_name(image) for image in IMAGES))


def _image(name: str, context: Path, dockerfile: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "Dockerfile"
        file.write_text(dockerfile)
        localcluster = [sys.executable, str(ROOT / "deploy/localcluster"), "build-image", name]
        subprocess.run([*localcluster, "--file", str(file), "--context", str(context)], check=True)


def source(module: tuple[str, str], folder: Path) -> Path:
    """The module's files; in a module cache of our own that goes with the folder."""
    environment = os.environ | {"GOMODCACHE": str(folder / "mod"), "GOFLAGS": "-modcacherw"}
    command = ["go", "mod", "download", "-json", f"{module[0]}@v{module[1]}"]
    done = subprocess.run(command, check=True, capture_output=True, text=True, cwd=folder, env=environment)
    return Path(json.loads(done.stdout)["Dir"])


def _manifest(name: str) -> Path:
    return CACHE / "run" / f"rival-{name}.yaml"


def _install(name: str, chart: Path, *values: str) -> None:
    """The chart's objects without Helm's dependencies, which would come from a registry."""
    copy = chart.parent / "copy"
    shutil.copytree(chart, copy)
    about = yaml.safe_load((copy / "Chart.yaml").read_text())
    about.pop("dependencies", None)
    (copy / "Chart.yaml").write_text(yaml.safe_dump(about))
    settings = [part for value in ("image.pullPolicy=IfNotPresent", *values) for part in ("--set", value)]
    helm = [str(CACHE / "bin/current/helm"), "template", name, str(copy), "--include-crds", "-n", f"rival-{name}"]
    done = subprocess.run([*helm, *settings], check=True, capture_output=True, text=True)
    objects = [_with_in_place(one) for one in yaml.safe_load_all(done.stdout) if one]
    _manifest(name).write_text(yaml.safe_dump_all(objects))
    kubectl("create", "namespace", f"rival-{name}", check=False)
    kubectl("apply", "--server-side", "--force-conflicts", "-f", str(_manifest(name)))


def _with_in_place(body: dict[str, Any]) -> dict[str, Any]:
    """JobSet's restart in place stands behind a switch that its chart does not offer."""
    settings = body.get("data", {}).get("controller_manager_config.yaml", "")
    if "config.jobset.x-k8s.io" in settings:
        body["data"]["controller_manager_config.yaml"] = settings + "\nfeatureGates:\n  InPlaceRestart: true\n"
    return body
