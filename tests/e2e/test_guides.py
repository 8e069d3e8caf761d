"""Runs the commands in the tutorial and the task guides that follow the comment `<!-- run -->`.

The marked blocks of a page run in order, in one shell, in an empty directory and in a new namespace with a default store.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ciuic_api import API_VERSION
from ciuic_api.spec.defaults import DEFAULTS_KIND, DEFAULTS_NAME
from tests.support import ROOT
from tests.support.cluster import jobs
from tests.support.cluster.commands import bind_command
from tests.support.documentation import TEXTS
from tests.support.processes.api_server import binary

pytestmark = pytest.mark.suite("guides")
DEFAULTS = {"apiVersion": API_VERSION, "kind": DEFAULTS_KIND, "metadata": {"name": DEFAULTS_NAME}}
MARKED_BLOCK = re.compile(r"^<!-- run -->\n+```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
SCRIPTS = {
    page: "".join(blocks)
    for page, text in TEXTS.items()
    if not page.startswith("docs/zh/") and (blocks := MARKED_BLOCK.findall(text))  # Translations have the same blocks.
}


@pytest.mark.usefixtures("operator")
@pytest.mark.parametrize("page", SCRIPTS)
def test_commands_succeed(page: str, kubeconfig: Path, namespace: str, tmp_path: Path) -> None:
    own_kubeconfig, directory = tmp_path / "kubeconfig", tmp_path / "work"
    own_kubeconfig.write_text(kubeconfig.read_text())
    kubectl = bind_command(binary("kubectl"), own_kubeconfig)
    kubectl("config", "set-context", "--current", f"--namespace={namespace}")
    for resource in (jobs.SECRET, DEFAULTS | {"spec": {"checkpoint": jobs.STORE}}):
        kubectl("apply", "-f", "-", stdin=resource)
    directory.mkdir()
    path = os.pathsep.join([str(Path(sys.executable).parent), str(Path(binary("kubectl")).parent), os.environ["PATH"]])
    environment = os.environ | {"KUBECONFIG": str(own_kubeconfig), "PATH": path, "REPO": str(ROOT)}
    command = ["bash", "-eux", "-c", SCRIPTS[page]]
    subprocess.run(command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, check=True, timeout=600)
