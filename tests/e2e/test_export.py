"""Test that Transformers loads an exported model and reproduces the trainer's evaluation loss."""

from typing import Any

import pytest
import yaml

from ciuic_api.training.spec import Training
from tests.support import ROOT
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import S3_BUCKET, S3_ENDPOINT, SECRET, STEPS, Reference, wait_until

pytestmark = pytest.mark.suite("pods")
EXAMPLE = ROOT / "deploy/examples/export.yaml"
WORLD_SIZE = 2

HELD_OUT_LOSS = f"""
import torch, transformers
from pathlib import Path
from ciuic_api.training.spec import Training
from ciuic_trainer.data.dataset import Split, TokenSplit
from ciuic_trainer.data.batch import compute_position_ids
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.sampler import build_sample_order
from ciuic_trainer.data.sources import LocalFiles
training = Training.model_validate({{"steps": {STEPS}, "eval": {{"everySteps": 20, "batches": 2}}}})
model = transformers.AutoModelForCausalLM.from_pretrained("/models/tiny", dtype="auto").eval()
files = LocalFiles(Path(training.data.path))
split = TokenSplit([files], Split.HELD_OUT, training.get_sequence_length())
samples = training.eval.get_batches() * training.get_micro_batch_size() * {WORLD_SIZE}
order = build_sample_order(split.sizes, training.seed, Mixture())
tokens = torch.from_numpy(split.read([[order.sample(position)] for position in range(samples)], split.length))
with torch.no_grad():
    places = compute_position_ids(tokens, files.manifest.end_token)
    loss = model(input_ids=tokens, position_ids=places, labels=tokens).loss
print("dtype", model.lm_head.weight.dtype, "loss", float(loss))
tokenizer = transformers.AutoTokenizer.from_pretrained("/models/tiny")
print("text", tokenizer.decode(tokenizer("In the beginning God created")["input_ids"]), tokenizer.eos_token)
"""


def export_job(run_name: str, *arguments: str) -> dict[str, Any]:
    """Adapt the example Job to export this run to an emptyDir and evaluate the result."""
    body: dict[str, Any] = yaml.safe_load(EXAMPLE.read_text())
    spec = body["spec"]["template"]["spec"]
    spec["volumes"] = [{"name": "models", "emptyDir": {}}]
    (container,) = spec["containers"]
    container["image"] = "ciuic/deepseek-train:dev"
    container["envFrom"] = [{"secretRef": {"name": "s3"}}]
    run = f"s3://{S3_BUCKET}/e2e/{run_name}"
    options = [run, "/models/tiny", f"--endpoint={S3_ENDPOINT}", "--path-style", *arguments]
    script = f"ciuic-export \"$@\" && python -c '{HELD_OUT_LOSS}'"
    container["command"] = ["bash", "-c", script, "export"]
    container["args"] = options
    return body


def test_exported_model_reproduces_evaluation_loss(uninterrupted: Reference, kubectl: Command, namespace: str) -> None:
    kubectl("apply", "-n", namespace, "-f", "-", stdin=SECRET)
    kubectl("apply", "-n", namespace, "-f", "-", stdin=export_job(uninterrupted.run_name, "--dtype=fp32"))
    log = _wait_for_log(kubectl, namespace)
    parameters = Training(steps=1).model.dimensions().parameters
    assert f"/models/tiny: checkpoint {STEPS}.a1, {parameters:,} parameters, " in log
    lines = log.split("dtype torch.float32 loss ")[1].splitlines()
    assert float(lines[0]) == pytest.approx(float(uninterrupted.status["progress"]["evalLoss"]), abs=2e-4)
    assert "text In the beginning God created <|endoftext|>" in log


def _wait_for_log(kubectl: Command, namespace: str) -> str:
    def has_finished() -> bool:
        result = kubectl("get", "job", "export", "-n", namespace, "-o", "jsonpath={.status.succeeded} {.status.failed}")
        return bool(result.stdout.strip())

    wait_until(
        "the export ended",
        has_finished,
        lambda: kubectl("describe", "pods", "-n", namespace, "-l", "job-name=export").stdout,
    )
    return kubectl("logs", "job/export", "-n", namespace).stdout
