"""Test a researcher's loop with real pods and no YAML: run, edit, run variants, stop, shell and download."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from deepseekjob import Client, Task
from deepseekjob.cluster.store_pod import LABEL_STORE_POD
from tests.e2e.projects import keyless_kubeconfig as keyless_kubeconfig
from tests.e2e.projects import project as project
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import Command
from tests.support.cluster.governance import GovernedNamespace
from tests.support.cluster.jobs import TrainingJob, wait_until
from tests.support.projects import write_files
from tools.processes.waiting import GUARD_SECONDS

TOKEN = "made-up-token-1234567890"


def test_each_step_of_the_loop_takes_one_command(
    project: Path, keyless_kubeconfig: Path, deepseek: Command, kubectl: Command, namespace: str
) -> None:
    def call(*arguments: str) -> str:
        return str(deepseek("-n", namespace, *arguments).stdout)

    first = deepseek("-n", namespace, "run", "--nodes", "2", "--gpus", "0", "--", "python", "train.py", "0.5")
    assert "first code, rate 0.5, localdep 1.2, files ['lab']" in first.stdout
    assert "kubectl deepseek download project-" in first.stderr

    (project / "lab/settings.py").write_text("VERSION = 'edited'")
    detached = ("run", "--detach", "--gpus", "0")
    keyless = ("--kubeconfig", str(keyless_kubeconfig))
    call(*keyless, *detached, "--name", "low", "--", "python", "train.py", "0.1")
    call(*detached, "--name", "medium", "--nodes", "2", "--", "python", "train.py", "0.2", "--endless")
    call(*detached, "--name", "high", "--", "python", "train.py", "0.3", "--endless")
    (project / "lab/settings.py").write_text("VERSION = 'too late'")
    low, medium, high = (TrainingJob(kubectl, namespace, name, {}) for name in ("low", "medium", "high"))

    high.wait_step(1)
    assert "Stopped high" in call("stop", "high")
    assert "edited code, rate 0.3" in call("logs", "high"), "the log outlives the pods"

    medium.wait_step(1)
    check = "echo $RANK $PWD; python -c 'import localdep; print(localdep.VERSION)'"
    assert call("exec", "medium", "--rank", "1", "--", "sh", "-c", check).splitlines() == [
        "1 /workspace",
        "1.2",
    ]
    assert medium.status()["attempt"] == 1
    call("delete", "medium")

    low.wait_state("Complete")
    call("delete", "low")
    call(*keyless, "download", "low")
    assert json.loads((project / "low/result.json").read_text()) == {"version": "edited", "rate": 0.1}
    assert not (project / "low/train.py").exists()
    list_servers = ("get", "pods", "-n", namespace, "-l", LABEL_STORE_POD, "-o", "name")
    wait_until("the temporary pods are gone", lambda: not kubectl(*list_servers).stdout)


def test_token_and_dataset_need_no_yaml_in_the_shell_or_in_python(
    project: Path, governed: GovernedNamespace, deepseek: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    governed.set_quota(pods=2)
    write_files(project.parent / "corpus", {"numbers.txt": "1\n2\n3\n"})
    expected = {"sum": 6, "token": TOKEN[::-1]}

    monkeypatch.setenv("HUB_TOKEN", TOKEN)
    options = (
        "--name shell --nodes 2 --gpus 0 --cpu 100m --no-requirements --secret HUB_TOKEN --data ../corpus -l loop=a"
    )
    deepseek("run", "--detach", "-n", governed.name, *options.split(), "--", "python", "learn.py")
    deepseek("wait", "-n", governed.name, "-l", "loop=a", "--timeout", str(int(GUARD_SECONDS)))
    assert "token ***" in deepseek("logs", "shell", "-n", governed.name).stdout
    assert TOKEN not in deepseek("status", "shell", "-n", governed.name, "-o", "yaml").stdout
    deepseek("download", "shell", "../shell", "-n", governed.name)
    assert json.loads((project.parent / "shell/result.json").read_text()) == expected
    deepseek("delete", "-n", governed.name, "-l", "loop=a")

    monkeypatch.chdir(project.parent)
    client = Client(governed.name, kubeconfig=governed.kubeconfig)
    task = Task(command=["python", "learn.py"], directory=project, nodes=2, gpus=0, no_requirements=True)
    job = client.run(replace(task, secrets={"HUB_TOKEN": TOKEN}, data=["../corpus"]))
    assert "token ***" in [line.text for line in job.logs(follow=True)]
    status = job.wait(GUARD_SECONDS)
    assert (status.restarts.total, status.step, status.loss, status.is_approximate) == (0, 3, "0.3333", True)
    assert (job.metrics()[-1].step, job.metrics()[-1].loss) == (3, 0.3333)
    job.delete()
    assert job.metrics()[-1].step == 3, "the curve outlives the job"
    (result,) = job.download("python").files
    assert json.loads(result.read_text()) == expected
    list_secrets = ("get", "secrets", "-n", governed.name, "-o", "jsonpath={.items[*].data.HUB_TOKEN}")
    wait_until("the tokens are deleted with their jobs", lambda: not governed.user(*list_secrets).stdout.strip())


@pytest.mark.suite("pods")
def test_store_is_usable_while_a_job_fills_its_quota_and_is_then_purged(
    project: Path,
    keyless_kubeconfig: Path,
    deepseek: Command,
    kubectl: Command,
    namespace: str,
    s3: S3,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def call(*arguments: str) -> str:
        return str(deepseek("-n", namespace, "--kubeconfig", str(keyless_kubeconfig), *arguments).stdout)

    amounts = {"min": {"cpu": "50m"}, "defaultRequest": {"cpu": "50m"}, "default": {"cpu": "1", "memory": "1Gi"}}
    body = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "plugin"}}
    kubectl("apply", "-n", namespace, "-f", "-", stdin=body | {"spec": {"limits": [{"type": "Container", **amounts}]}})
    script = "echo result > result.txt; echo started; test $CIUIC_ATTEMPT = 1 && exit 3; exec sleep 600"
    call("run", "--detach", "--gpus", "0", "--no-requirements", "--name", "full", "--", "sh", "-c", script)
    job = TrainingJob(kubectl, namespace, "full", {})
    wait_until("the second attempt runs", lambda: call("logs", "full").count("started") == 2)
    kubectl("create", "quota", "plugin", "-n", namespace, "--hard=pods=1,limits.cpu=8,limits.memory=16Gi")
    used = ("get", "quota", "plugin", "-n", namespace, "-o", "jsonpath={.status.used.pods}")
    wait_until("the quota is full", lambda: kubectl(*used).stdout == "1")
    monkeypatch.setenv("CIUIC_USE_JOB_POD", "1")
    assert "has no checkpoints" in call("checkpoints", "list", "full")
    assert call("logs", "full", "--run", f"{namespace}/full").count("started") >= 1
    assert job.status()["attempt"] == 2 and s3.keys(f"{namespace}/full")
    assert "Purged" in call("delete", "full", "--purge", "--yes")
    assert not s3.keys(f"{namespace}/full")
