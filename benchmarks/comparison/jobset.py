"""Builds the JobSet controller from source and installs its chart in the local cluster."""

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.cluster import CACHE, kubectl
from tests.support.cluster.commands import localcluster
from tests.support.cluster.faults import LAYOUT
from tools.localcluster import binaries, builds, go_build, images

MODULE = "sigs.k8s.io/jobset"
VERSION = "0.12.0"
IMAGE = "comparison/jobset"
NAMESPACE = "jobset-system"
DOCKERFILE = 'FROM scratch\nCOPY jobset /manager\nUSER 65532:65532\nENTRYPOINT ["/manager"]\n'


@contextmanager
def install_jobset() -> Iterator[None]:
    """Run the controller until the context exits. The compiled binary stays in the cache."""
    context = binaries.install(LAYOUT, go_build.Target("jobset", VERSION, (MODULE,)))
    with tempfile.TemporaryDirectory() as directory:
        dockerfile = Path(directory, "Dockerfile")
        dockerfile.write_text(DOCKERFILE)
        localcluster("build-image", f"{IMAGE}:dev", "--file", str(dockerfile), "--context", str(context))
        manifest = _render_chart(go_build.download_source((MODULE, VERSION), Path(directory)) / "charts/jobset")
    try:
        kubectl("create", "namespace", NAMESPACE, check=False)
        kubectl("apply", "--server-side", "--force-conflicts", "-f", "-", stdin=manifest)
        kubectl("rollout", "status", "deployment", "-n", NAMESPACE, "--timeout=300s")
        yield
    finally:
        kubectl("delete", "-f", "-", "--ignore-not-found", "--timeout=60s", stdin=manifest, check=False)
        images.ctr(LAYOUT, "images", "rm", builds.qualify_name(f"{IMAGE}:dev"))


def _render_chart(chart: Path) -> str:
    values = f"image.repository={IMAGE},image.tag=dev,image.pullPolicy=IfNotPresent"
    helm = [str(CACHE / "bin/current/helm"), "template", "jobset", str(chart), "--include-crds", "-n", NAMESPACE]
    return subprocess.run([*helm, "--set", values], check=True, capture_output=True, text=True).stdout
