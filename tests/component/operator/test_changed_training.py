"""Changes the model or the data of a script, with the real operator, a real agent and a real store."""

import asyncio
import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.support import environments, workloads
from tests.support.cluster.commands import bind_command
from tools.processes.kubelet import Pods
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

SCRIPT = Path(workloads.__path__[0], "changing_training.py")


class Training:
    def __init__(self, job, pods, s3, directory):
        self.job, self.pods, self.s3 = job, pods, s3
        self.has_store = True
        self.output = directory / "output"
        self.data = directory / "data"
        self.data.write_text("split 1")
        keys = (f"--from-literal={name}={value}" for name, value in self.s3.environment().items())
        self.job.kubectl("create", "secret", "generic", "keys", *keys)

    def apply(self, model):
        self.apply_command(sys.executable, SCRIPT, self.output, model, self.data)

    def apply_command(self, *command):
        s3 = {"endpoint": self.s3.endpoint, "region": "us-east-1"}
        store = {"path": f"s3://{self.s3.bucket}/runs", "s3": s3, "secretName": "keys"}
        checkpoint = store if self.has_store else {"directory": str(self.output)}
        self.job.apply(nodes=1, command=list(map(str, command)), checkpoint=checkpoint)

    def run_plugin(self, *arguments):
        bind_command(sys.executable, self.job.api.kubeconfig)("-m", "ciuic_cli", *arguments, "-n", self.job.namespace)

    async def expect(self, weights, first_step):
        """Wait until the job trains these weights, and has stored its second save."""
        line = f"training {weights} from step {first_step}"
        await eventually(line, lambda: any(line in pod.log for pod in self.pods.agents.values()))

        def is_stored():
            status = self.job.status()
            stored = status.get("checkpoints", {}).get("lastCommitted" if self.has_store else "lastCheckpoint", {})
            is_current = stored.get("attempt") == status["attempt"] and status["state"] == "Running"
            return is_current and stored["step"] >= first_step + 2

        await eventually("a stored checkpoint", is_stored)

    async def expect_refusal(self, model):
        await eventually("the refusal", lambda: f"the model {model} instead" in self.job.status()["message"])
        status = self.job.status()
        assert (status["state"], status["reason"]) == ("Failed", "RunHasOtherSettings")
        await eventually(
            "the pods end", lambda: all(pod["status"]["phase"] != "Running" for pod in self.job.pods().values())
        )


@pytest.fixture
async def training(operator, job, tmp_path):
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    pods = Pods(job, tmp_path, s3.environment(), None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    yield Training(job, pods, s3, tmp_path)
    kubelet.cancel()
    pods.stop()
    s3.stop()
    print(job.status(), pods.log())


@pytest.mark.suite("components")
@pytest.mark.parametrize(("has_volume", "has_store"), [(False, True), (True, True), (True, False)])
async def test_refused_edit_is_undone_accepted_or_starts_a_new_run(training, has_volume, has_store):
    training.has_store = has_store
    name = training.job.name
    training.apply("small")
    await training.expect("small on split 1", 0)

    training.apply("large")
    await training.expect_refusal("large")
    training.apply("small")
    await training.expect("small on split 1", 2)

    training.apply("large")
    await training.expect_refusal("large")
    training.run_plugin("restart", name, "--same-run")
    await training.expect("small on split 1", 4)

    training.apply("huge")
    await training.expect_refusal("huge")
    if not has_volume:
        shutil.rmtree(training.output)
    training.run_plugin("restart", name, "--new-run")
    await training.expect("huge on split 1", 0)
    training.run_plugin("restart", name, "--force")
    await training.expect("huge on split 1", 2)
    assert not has_store or list(training.s3.bucket_path.rglob("*6.a*")), "the earlier run is kept"


@pytest.mark.suite("components")
async def test_script_with_other_data_starts_over_and_its_alert_leads_back(training, monkeypatch):
    monkeypatch.setenv("CIUIC_TRUSTED_STORES", training.s3.endpoint)  # No pod could read the store for the plugin.
    training.apply("small")
    await training.expect("small on split 1", 0)
    training.data.write_text("split 2")
    training.run_plugin("restart", training.job.name, "--force")
    await training.expect("small on split 2", 0)

    def find_advice():
        remedies = (warning.get("remedy", "") for warning in training.job.status().get("warnings", []))
        return next((remedy for remedy in remedies if "seed" in remedy), None)

    await eventually("the advice", find_advice)
    await eventually("its last save", lambda: training.job.status()["checkpoints"]["lastCommitted"]["step"] == 4)
    (command,) = re.findall("`kubectl deepseek ([^`]*)`", find_advice())
    training.run_plugin(*command.split())
    await training.expect("small on split 1", 2)


@pytest.mark.suite("frameworks")
@pytest.mark.parametrize("framework", ["lightning", "transformers"])
async def test_framework_resumes_after_a_harmless_edit_but_not_with_another_rate(training, framework):
    python = environments.install("lightning") / "bin" / "python" if framework == "lightning" else sys.executable
    command = (python, SCRIPT.with_name("edited_framework.py"), framework, training.output)

    async def wait_for_save(attempt):
        def is_stored():
            status = training.job.status()
            assert status.get("state") != "Failed"
            return status.get("checkpoints", {}).get("lastCommitted", {}).get("attempt") == attempt

        await eventually("a stored checkpoint", is_stored)

    def read_log(attempt):
        (log,) = (pod.log for pod in training.pods.agents.values() if f"attempt {attempt}: starting" in pod.log)
        return log.partition(f"attempt {attempt}: starting")[2]

    training.apply_command(*command, 0.1)
    await wait_for_save(1)
    training.apply_command(*command, 0.1, "--harmless")
    await wait_for_save(2)
    assert " at rate 0.1." in read_log(2) and "step 1 at" not in read_log(2)

    training.apply_command(*command, 0.001)
    status = await training.job.wait_for_status("the refusal", state="Failed")
    assert status["reason"] == "RunHasOtherSettings" and "learning rate" in status["message"]
    assert " at rate " not in read_log(3)
