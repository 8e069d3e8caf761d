"""Runs the commands in the tutorial and the task guides that follow the comment `<!-- run -->`.

The marked blocks of a page run in order, in one shell, in an empty directory and in a new namespace with a default
store. Commands between the lines `<!-- run` and `-->` run too, but readers do not see them. They do what the text asks
the reader to do, such as waiting for a checkpoint.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.cluster import jobs
from tests.support.cluster.commands import bind_command
from tests.support.documentation import TEXTS, extract_script
from tests.support.kube_objects import job_class
from tools.processes.api_server import binary

pytestmark = pytest.mark.suite("pods")
PAGES = [page for page in TEXTS if not page.startswith("docs/zh/") and extract_script(page)]
"""test_docs.py checks that the translations have the same commands."""


def adapt_script(script: str, tmp_path: Path) -> str:
    """Replace the reader's directories with temporary ones, and show a status once instead of until Ctrl+C."""
    project = tmp_path / "your-project"
    project.mkdir()
    (project / "train.py").write_text("print('training')")
    script = script.replace(" /tmp/", f" {tmp_path}/").replace("/path/to/your/project", str(project))
    return script.replace(" --watch", "")


@pytest.mark.usefixtures("operator")
@pytest.mark.parametrize("page", PAGES)
def test_commands_succeed(page: str, kubeconfig: Path, namespace: str, tmp_path: Path) -> None:
    own_kubeconfig = tmp_path / "kubeconfig"
    directory = tmp_path / "work"
    own_kubeconfig.write_text(kubeconfig.read_text())
    kubectl = bind_command(binary("kubectl"), own_kubeconfig)
    kubectl("config", "set-context", "--current", f"--namespace={namespace}")
    for resource in (jobs.SECRET, job_class(namespace, checkpoint=jobs.STORE)):
        kubectl("apply", "-f", "-", stdin=resource)
    directory.mkdir()
    path = os.pathsep.join([str(Path(sys.executable).parent), str(Path(binary("kubectl")).parent), os.environ["PATH"]])
    environment = os.environ | {"KUBECONFIG": str(own_kubeconfig), "PATH": path, "REPO": str(ROOT)}
    command = ["bash", "-eux", "-c", adapt_script(extract_script(page), tmp_path)]
    subprocess.run(command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, check=True, timeout=800)
