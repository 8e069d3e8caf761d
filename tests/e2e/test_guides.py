"""Runs the commands in the tutorial and the task guides that follow the comment `<!-- run -->`.

The marked blocks of a page run in order, in one shell, in an empty directory and in a new namespace with a default
store. Commands between the lines `<!-- run` and `-->` run too, but readers do not see them. They do what the text asks
the reader to do, such as waiting for a checkpoint.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.compatibility.inputs import write_model
from tests.support import ROOT
from tests.support.cluster import jobs
from tests.support.cluster.commands import bind_command
from tests.support.documentation import TEXTS, extract_script
from tests.support.fakes.hub import serve_mirror
from tests.support.kube_objects import job_class
from tools.localcluster.layout import BRIDGE_IP
from tools.processes.api_server import binary

pytestmark = pytest.mark.suite("pods")
PAGES = [page for page in TEXTS if not page.startswith("docs/zh/") and extract_script(page)]
"""test_docs.py checks that the translations have the same commands."""


def adapt_script(script: str, tmp_path: Path) -> str:
    """Replace the reader's directories with temporary ones, and show a status once instead of until Ctrl+C."""
    script = script.replace(" /tmp/", f" {tmp_path}/")
    return script.replace(" --watch", "")


@pytest.fixture(scope="module")
def hub_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Serve a tiny model in place of the tutorial's. test_fine_tuning.py has the real one, and test_egress.py the way
    from a pod to a hub."""
    model = tmp_path_factory.mktemp("hub") / "model"
    write_model(model)
    with serve_mirror("HuggingFaceTB/SmolLM2-135M-Instruct", host=BRIDGE_IP) as mirror:
        mirror.publish(model)
        yield mirror.url


@pytest.mark.usefixtures("operator")
@pytest.mark.parametrize("page", PAGES)
def test_commands_succeed(page: str, kubeconfig: Path, namespace: str, hub_url: str, tmp_path: Path) -> None:
    own_kubeconfig = tmp_path / "kubeconfig"
    directory = tmp_path / "work"
    own_kubeconfig.write_text(kubeconfig.read_text())
    kubectl = bind_command(binary("kubectl"), own_kubeconfig)
    kubectl("config", "set-context", "--current", f"--namespace={namespace}")
    variables = [{"name": "HF_ENDPOINT", "value": hub_url}]
    for resource in (jobs.SECRET, job_class(namespace, checkpoint=jobs.STORE, env=variables)):
        kubectl("apply", "-f", "-", stdin=resource)
    directory.mkdir()
    path = os.pathsep.join([str(Path(sys.executable).parent), str(Path(binary("kubectl")).parent), os.environ["PATH"]])
    environment = os.environ | {"KUBECONFIG": str(own_kubeconfig), "PATH": path, "REPO": str(ROOT)}
    environment |= {"HF_ENDPOINT": hub_url, "HF_HOME": str(tmp_path / "hub")}
    command = ["bash", "-eux", "-c", adapt_script(extract_script(page), tmp_path)]
    subprocess.run(command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, check=True, timeout=800)
