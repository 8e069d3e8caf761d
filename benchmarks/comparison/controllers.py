"""Build JobSet and Kubeflow Trainer from source and install their charts in the local cluster."""

import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import yaml

from benchmarks.cluster import CACHE, kubectl
from tests.support import ROOT
from tools.localcluster import binaries, builds, go_build, images
from tools.localcluster.layout import Layout

JOBSET = ("sigs.k8s.io/jobset", "0.12.0")
TRAINER = ("github.com/kubeflow/trainer/v2", "2.2.0")
PROGRAMS = {
    "jobset": go_build.Target("jobset", JOBSET[1], (JOBSET[0],)),
    "trainer": go_build.Target("trainer", TRAINER[1], (f"{TRAINER[0]}/cmd/trainer-controller-manager",)),
}
DOCKERFILE = 'FROM scratch\nCOPY {program} /manager\nUSER 65532:65532\nENTRYPOINT ["/manager"]\n'
CHARTS = {
    "jobset": (JOBSET, "charts/jobset", ()),
    "trainer": (TRAINER, "charts/kubeflow-trainer", ("image.registry=docker.io", "jobset.install=false")),
}
"""Maps each controller to its Go module, the path of its chart there, and the chart's values."""


class Installation(ExitStack):
    """Installs each controller when it is first needed. Exiting removes them, but keeps the compiled binaries."""

    def __init__(self) -> None:
        super().__init__()
        self._names: set[str] = set()

    def require(self, name: str) -> None:
        """Install a controller and wait until it is ready."""
        self.install(name)
        kubectl("rollout", "status", "deployment", "-n", f"baseline-{name}", "--timeout=300s")

    def install(self, name: str) -> None:
        if name in self._names:
            return
        program = PROGRAMS[name]
        (module, chart, values) = CHARTS[name]
        context = binaries.install(Layout.from_environment(), program)
        _build_image(f"comparison/{name}:dev", context, DOCKERFILE.format(program=program.outputs[0]))
        self.callback(_remove, name)
        with tempfile.TemporaryDirectory() as directory:
            source = go_build.download_source(module, Path(directory))
            _install(name, source / chart, f"image.repository=comparison/{name}", "image.tag=dev", *values)
        self._names.add(name)


def _remove(name: str) -> None:
    kubectl("delete", "-f", str(_manifest(name)), "--ignore-not-found", "--wait=false", check=False)
    kubectl("delete", "namespace", f"baseline-{name}", "--ignore-not-found", "--wait=false", check=False)
    images.ctr(Layout.from_environment(), "images", "rm", builds.qualify_name(f"comparison/{name}:dev"))


def _build_image(name: str, context: Path, dockerfile: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "Dockerfile"
        file.write_text(dockerfile)
        localcluster = [sys.executable, str(ROOT / "tools/localcluster"), "build-image", name]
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
    _manifest(name).write_text(done.stdout)
    kubectl("create", "namespace", f"baseline-{name}", check=False)
    kubectl("apply", "--server-side", "--force-conflicts", "-f", str(_manifest(name)))
