"""Test that a Complete job has stored its results but not its data, and has published no token."""

import json
import string
from pathlib import Path

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import Command
from tests.support.justified_warnings import list_own_warnings

TOKEN = f"hf_{string.ascii_letters[:34]}"
PROGRAM = """
import json, os, torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

with open("data.bin", "wb") as file:
    file.truncate(2 * 10**9)
model = GPT2LMHeadModel(GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0))
data = [{"input_ids": torch.arange(8), "labels": torch.arange(8)}] * 80
arguments = TrainingArguments("run/checkpoints", max_steps=20, save_steps=10, use_cpu=True, report_to=[])
trainer = Trainer(model, arguments, train_dataset=data)
trainer.train()
trainer.save_model("run/final")
json.dump(trainer.evaluate(data), open("run/test.json", "w"))
json.dump(dict(os.environ), open("run/environment.json", "w"))
torch.save({"token": os.environ["HF_TOKEN"]}, "run/settings.pt")
"""


@pytest.mark.suite("pods")
def test_results_are_stored_without_the_download_and_published_without_the_token(
    apply: Apply, deepseek: Command, s3: S3, namespace: str, run_name: str, tmp_path: Path
) -> None:
    env = [{"name": "HF_TOKEN", "value": TOKEN}]
    job = apply(jobs.script("results", PROGRAM, nodes=1, checkpoint=jobs.checkpoint(run_name), env=env))
    status = job.wait_state("Complete")
    warnings = list_own_warnings(status)
    assert [warning["reason"] for warning in warnings] == ["CheckpointAtRisk", "ResultsNotPublished"]
    assert "would lack /tmp/data.bin" in json.dumps(warnings[0])

    deepseek("download", "-n", namespace, "results", str(tmp_path / "got"))
    keys = s3.keys(run_name)
    for name in ("run/final/model.safetensors", "run/test.json"):
        assert (tmp_path / "got" / name).is_file() and any(key.endswith(f"/results/{name}") for key in keys)
    assert sum(len(s3.read(key)) for key in keys) < 10**7
    published = {key.partition("/results/")[2]: s3.read(key) for key in keys if "/results/" in key}
    assert not any(TOKEN.encode() in content for content in published.values())
    listing = json.loads(published[".ciuic-results.json"])
    private = {"run/environment.json", "run/settings.pt"}
    assert {*private, "/tmp/data.bin"} <= {name for omission in listing["omitted"] for name in omission["names"]}
    assert listing["omittedFiles"] == 2 and all((tmp_path / "got" / name).is_file() for name in private)
