"""Test that the second stage of the pipelines guide always reads the model of the first stage beside it."""

import re
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml

from benchmarks.compatibility.inputs import write_model
from tests.support import ROOT
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import TrainingJob
from tests.support.fakes.hub import serve_mirror
from tests.support.kube_objects import job_class

pytestmark = pytest.mark.suite("pods")
MODEL_ID = "HuggingFaceTB/SmolLM2-135M-Instruct"
EVALUATE = """
import json, torch, transformers
model = transformers.AutoModelForCausalLM.from_pretrained("/data/model")
loss = model(input_ids=torch.arange(8)[None], labels=torch.arange(8)[None]).loss
print("evaluated", json.load(open("/data/model/ciuic_export.json"))["step"], float(loss))
"""


def read_stages(namespace: str, run_name: str, steps: int) -> list[dict]:
    """Return the guide's two jobs with the test's store, a short training and a script."""
    (text,) = re.findall(r"```yaml\n(apiVersion.*?)```", (ROOT / "docs/guides/pipelines.md").read_text(), re.DOTALL)
    text = text.replace("s3://my-bucket/runs", jobs.STORE["path"]).replace("team-a/", f"{namespace}/")
    first, second = yaml.safe_load_all(text)
    training = {"steps": steps, "data": {"path": f"{jobs.STORE['path']}/{run_name}/chat.jsonl"}}
    first = jobs.merge(first, {"spec": {"accelerator": "cpu", "training": training}})
    return [first, jobs.merge(second, {"spec": {"accelerator": "cpu", "command": ["python", "-c", EVALUATE]}})]


@pytest.mark.usefixtures("operator")
def test_second_stage_reads_the_new_model_in_either_order(
    kubectl: Command, s3: S3, namespace: str, run_name: str, tmp_path: Path
) -> None:
    write_model(tmp_path / "model")
    s3.write(f"e2e/{run_name}/chat.jsonl", (ROOT / "deploy/examples/chat.jsonl").read_bytes())
    losses = []
    with serve_mirror(MODEL_ID, host=str(urlsplit(jobs.S3_ENDPOINT).hostname)) as mirror:
        mirror.publish(tmp_path / "model")
        defaults = job_class(namespace, checkpoint=jobs.STORE, env=[{"name": "HF_ENDPOINT", "value": mirror.url}])
        for resource in (jobs.SECRET, defaults):
            kubectl("apply", "-n", namespace, "-f", "-", stdin=resource)
        for steps, order in ((3, 1), (6, -1)):
            stages = read_stages(namespace, run_name, steps)
            first, second = (TrainingJob(kubectl, namespace, stage["metadata"]["name"], {}) for stage in stages)
            kubectl("apply", "-n", namespace, "-f", "-", stdin=yaml.safe_dump_all(stages[::order]))
            first.wait_state("Running")
            assert f"job {first.name}" in second.wait_reason("WaitingForJob")["message"] and not second.pods()
            (record,) = second.wait_state("Complete")["earlierJobs"]
            assert (record["name"], record["outcome"]) == (first.name, "Succeeded")
            ((step, loss),) = re.findall(r"evaluated (\S+) (\S+)", second.log())
            assert int(step) == steps
            losses.append(loss)
            kubectl("delete", "-n", namespace, "-f", "-", stdin=yaml.safe_dump_all(stages))
    assert losses[0] != losses[1]
