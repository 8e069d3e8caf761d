"""A project directory and the credentials with which the plugin runs it."""

import urllib.parse
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.e2e.conftest import Operator
from tests.support.cluster import jobs
from tests.support.cluster.commands import Command
from tests.support.cluster.governance import SIDECAR_IMAGE, GovernedNamespace
from tests.support.kube_objects import job_class
from tests.support.projects import publish_wheel, serve_index, write_files

TRAIN = """
import json, os, sys, time
import localdep
from ciuic import progress
from lab import settings

rank, rate, is_endless = int(os.environ["RANK"]), float(sys.argv[1]), "--endless" in sys.argv
files = sorted(set(os.listdir()) & {".env", "lab"})
print(f"{settings.VERSION} code, rate {rate}, localdep {localdep.VERSION}, files {files}")
step = 0
while step < 3 or is_endless:
    step += 1
    time.sleep(0.2)
    progress.step(step, loss=rate / step)
if rank == 0:
    with open("result.json", "w") as file:
        json.dump({"version": settings.VERSION, "rate": rate}, file)
"""
LEARN = """
import json, os, pathlib, time

rank, token = int(os.environ["RANK"]), os.environ["HUB_TOKEN"]
numbers = [int(line) for line in open("corpus/numbers.txt")]
print("token", token, flush=True)
for step in range(1, 4):
    time.sleep(0.3)
    print(f"step {step} loss {1 / step:.4f}", flush=True)
if rank == 0:
    pathlib.Path("result.json").write_text(json.dumps({"sum": sum(numbers), "token": token[::-1]}))
"""
PROJECT = {
    "learn.py": LEARN,
    "train.py": TRAIN,
    "lab/__init__.py": "",
    "lab/settings.py": "VERSION = 'first'",
    "requirements.txt": "localdep\n",
    ".env": "TOKEN=private",
}


@pytest.fixture
def project(
    operator: Operator,
    restricted: None,
    governed: GovernedNamespace | None,
    kubectl: Command,
    namespace: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Path]:
    """Give the namespace a class, as an administrator would, and enter a project directory."""
    host = str(urllib.parse.urlsplit(jobs.S3_ENDPOINT).hostname)
    publish_wheel(tmp_path / "index", "localdep", "1.2")
    with serve_index(tmp_path / "index", host) as url:
        spec = {"checkpoint": jobs.STORE, "packageIndex": {"url": url, "trustedHosts": [host]}}
        kubectl("apply", "-n", namespace, "-f", "-", stdin=jobs.SECRET)
        if governed is None:
            kubectl("apply", "-f", "-", stdin=job_class(namespace, **spec))
        else:
            governed.set_class(SIDECAR_IMAGE, **spec)
            governed.set_quota(pods=6)  # The test's four jobs have six pods.
        write_files(tmp_path / "project", PROJECT)
        monkeypatch.chdir(tmp_path / "project")
        yield tmp_path / "project"


@pytest.fixture
def keyless_kubeconfig(kubectl: Command, kubeconfig: Path, namespace: str, tmp_path: Path) -> Path:
    """Return the kubeconfig of a user who can read neither Secrets nor nodes, and so reaches the store through a
    pod."""
    resources = "pods,pods/exec,pods/log,deepseekjobs"
    kubectl("create", "role", "keyless", "-n", namespace, "--verb=get,list,create,delete", f"--resource={resources}")
    kubectl("create", "rolebinding", "keyless", "-n", namespace, "--role=keyless", f"--serviceaccount={namespace}:user")
    kubectl("create", "serviceaccount", "user", "-n", namespace)
    config = yaml.safe_load(kubeconfig.read_text())
    config["users"][0]["user"] = {"token": kubectl("create", "token", "user", "-n", namespace).stdout.strip()}
    (tmp_path / "keyless.conf").write_text(yaml.safe_dump(config))
    return tmp_path / "keyless.conf"
