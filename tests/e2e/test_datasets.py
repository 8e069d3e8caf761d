"""Test `--data`, `--mount` and `download` with restricted pods, for a user who reaches the store only through a pod."""

from pathlib import Path

import pytest

from deepseekjob import Client, Task
from tests.e2e.projects import keyless_kubeconfig, project
from tests.e2e.volumes import volume
from tests.support import ROOT
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import TrainingJob, wait_until
from tests.support.projects import write_files

__all__ = ["keyless_kubeconfig", "project", "volume"]
pytestmark = pytest.mark.suite("pods")
TRAIN = """
import os, pathlib, time
assert os.getuid() != 0 and os.path.getsize("/data/big.bin") == 9_000_000
texts = [pathlib.Path(name).read_text() for name in ("/data/a.txt", "remote/b.txt", "/shared/c.txt")]
pathlib.Path("metrics.csv").write_text(",".join(texts))
print("written")
time.sleep(600)
"""


def test_running_job_has_its_data_and_gives_its_files(
    project: Path, keyless_kubeconfig: Path, deepseek: Command, kubectl: Command, namespace: str, s3: S3, volume: Path
) -> None:
    def call(*arguments: str) -> str:
        result = deepseek("-n", namespace, "--kubeconfig", str(keyless_kubeconfig), *arguments)
        print(result.stderr, result.stdout)
        return str(result.stderr + result.stdout)

    write_files(project, {"train.py": TRAIN, "corpus/a.txt": "local", "corpus/big.bin": "x" * 9_000_000})
    write_files(volume, {"c.txt": "volume"})
    volume.chmod(0o755)
    s3.write(f"e2e/{namespace}-remote/b.txt", b"bucket")
    run = ("run", "--gpus=0", "--no-requirements", "--data=corpus:/data")
    # A file that the command line names would be a result.
    write_files(project, {"empty.sh": "echo step 1 loss 0.5; echo step 2 loss 0.25; date > /tmp/out"})
    ended = call(*run, "--name=empty", "--", "sh", "empty.sh")
    assert "uploaded 8.583 MiB" in ended and "no file below /workspace" in ended and "deepseek download" not in ended
    empty = Client(namespace, kubeconfig=keyless_kubeconfig).get_job("empty")
    call("delete", "empty")
    wait_until("the job is gone", lambda: kubectl("get", "dsj", "empty", "-n", namespace, check=False).returncode)
    assert [(sample.step, sample.loss) for sample in empty.metrics()] == [(1, 0.5), (2, 0.25)]
    call("delete", "empty", "--purge", "--yes")

    sources = (f"--data=s3://{jobs.S3_BUCKET}/e2e/{namespace}-remote:remote", "--mount=shared:/shared:ro")
    assert "already in the store" in call(*run, *sources, "--detach", "--name=live", "--", "python", "train.py")
    job = TrainingJob(kubectl, namespace, "live", {})
    job.wait_state("Running")
    wait_until("the file is written", lambda: "written" in job.log())
    kubectl("create", "quota", "full", "-n", namespace, "--hard=pods=1")
    call("download", "live")
    assert {path.name: path.read_text() for path in project.glob("live/*")} == {"metrics.csv": "local,bucket,volume"}
    assert job.status()["attempt"] == 1


def test_example_project_has_a_loss_curve(project: Path, kubeconfig: Path, namespace: str) -> None:
    task = Task(command=["torchrun", "train.py"], directory=ROOT / "deploy/examples/project", gpus=0)
    job = Client(namespace, kubeconfig=kubeconfig).run(task)
    job.wait(300)
    steps = {100, 200, 300, 400, 500}
    wait_until("the curve is recorded", lambda: steps <= {each.step for each in job.metrics() if each.loss is not None})
