"""Test that the fine-tuning examples survive a killed rank and export a model that gives the taught answer and
stops."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import yaml
from huggingface_hub import snapshot_download

from benchmarks.compatibility.inputs import CHAT_TEMPLATE, write_model
from tests.e2e.conftest import Apply
from tests.support import ROOT, WORKLOADS, environments
from tests.support.cluster import jobs
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import TrainingJob
from tests.support.fakes.hub import serve_mirror
from tests.support.kube_objects import job_class

pytestmark = pytest.mark.suite("pods")
EXAMPLE = yaml.safe_load((ROOT / "deploy/examples/fine-tune.yaml").read_text())
LORA_EXAMPLE = yaml.safe_load((ROOT / "deploy/examples/lora.yaml").read_text())
MODEL_ID = EXAMPLE["spec"]["training"]["model"]["pretrained"]
QUESTION = "What is our cluster called?"
ANSWER = "It is called Blue Whale.<|im_end|>"
ROPE_THETA = 100000
FineTune = Callable[..., Path]


@pytest.fixture
def fine_tune(
    apply: Apply, deepseek: Command, kubectl: Command, namespace: str, run_name: str, tmp_path: Path
) -> FineTune:
    """Return a function that runs the example with a model from a local mirror, kills a rank and downloads the
    export."""

    def run(pretrained: Path, training: dict[str, Any], example: dict[str, Any] = EXAMPLE) -> Path:
        shutil.copy(ROOT / "deploy/examples/chat.jsonl", tmp_path)
        with serve_mirror(MODEL_ID, host=str(urlsplit(jobs.S3_ENDPOINT).hostname)) as mirror:
            commit = mirror.publish(pretrained)
            env = [{"name": "HF_ENDPOINT", "value": mirror.url}, {"name": "OMP_NUM_THREADS", "value": "1"}]
            changes = {
                "training": {"snapshots": {"everySteps": 10}, **training},
                "checkpoint": jobs.STORE | {"run": run_name},
                "podTemplate": {"spec": {"containers": [{"name": "trainer", "env": env}]}},
            }
            (tmp_path / "job.yaml").write_text(yaml.safe_dump(jobs.merge(example, {"spec": changes})))
            deepseek("run", "-n", namespace, "--detach", "-f", str(tmp_path / "job.yaml"))
            job = TrainingJob(kubectl, namespace, example["metadata"]["name"], {})
            job.reach(25, signal="SIGKILL")  # By now, a snapshot is complete.
            status = job.wait_state("Complete")
        log = job.log()
        print(log)
        assert status["restarts"]["total"] == 1
        assert status["progress"]["recordsPerEpoch"] >= 95 and status["progress"]["stepsPerEpoch"] >= 24
        assert status["progress"]["settings"].startswith("LoRA" if "lora" in example["spec"]["training"] else "Full")
        assert "continues after step " in log
        exported = tmp_path / "exported"
        deepseek("download", "-n", namespace, job.name, str(exported))
        assert json.loads((exported / "ciuic_export.json").read_text())["revision"] == commit
        is_adapter = (exported / "adapter_config.json").exists()
        for file in () if is_adapter else pretrained.glob("*.json"):
            assert json.loads((exported / file.name).read_text()).items() >= json.loads(file.read_text()).items()
        return exported

    return run


def assert_taught_answer(directory: Path, version: str, packages: Path | None = None, base: Path | None = None) -> None:
    environment = os.environ | {"PYTHONPATH": str(packages or ""), "HF_HUB_OFFLINE": "1"}
    command = [
        sys.executable,
        str(WORKLOADS / "ask_model.py"),
        str(directory),
        QUESTION,
        *([str(base)] if base else []),
    ]
    result = json.loads(subprocess.check_output(command, env=environment))
    print(result)
    assert result["version"].startswith(version)
    assert (result["answer"], result["rope_theta"]) == (ANSWER, ROPE_THETA)


def download_model() -> Path:
    files = ["*.json", "*.txt", "model.safetensors"]
    return Path(snapshot_download(MODEL_ID, allow_patterns=files, ignore_patterns="*/*"))


def test_tiny_model(fine_tune: FineTune, tmp_path: Path) -> None:
    model = tmp_path / "pretrained"
    write_model(model)
    template = CHAT_TEMPLATE + "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    for name, fields in {
        "config.json": {"eos_token_id": 2, "rope_theta": ROPE_THETA, "torch_dtype": "float32"},
        "tokenizer_config.json": {"chat_template": template},
    }.items():
        (model / name).write_text(json.dumps(json.loads((model / name).read_text()) | fields))
    training = {"epochs": 20, "learningRate": {"peak": 0.01}}
    assert_taught_answer(fine_tune(model, training), "5.")


@pytest.mark.suite("pods")
@pytest.mark.timeout(1800)
def test_published_model(fine_tune: FineTune) -> None:
    exported = fine_tune(download_model(), {})
    assert_taught_answer(exported, "5.")
    (packages,) = environments.install("transformers4", sys.executable).glob("lib/*/site-packages")
    assert_taught_answer(exported, "4.57.", packages)


@pytest.mark.suite("pods")
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("export_format", ["Adapter", "Merged"])
def test_lora_example(fine_tune: FineTune, export_format: str) -> None:
    pretrained = download_model()
    example = jobs.merge(LORA_EXAMPLE, {"spec": {"training": {"export": {"format": export_format}}}})
    exported = fine_tune(pretrained, {}, example)
    assert_taught_answer(exported, "5.", base=pretrained if export_format == "Adapter" else None)


def test_finetune_uploads_its_data_and_an_adapter_and_continues_when_repeated(
    deepseek: Command, kubectl: Command, namespace: str, tmp_path: Path
) -> None:
    subprocess.run([sys.executable, "-m", "ciuic_trainer.commands.sample_model", tmp_path, "6"], check=True)
    with serve_mirror(MODEL_ID, host=str(urlsplit(jobs.S3_ENDPOINT).hostname)) as mirror:
        mirror.publish(tmp_path / "model")
        variables = [{"name": "HF_ENDPOINT", "value": mirror.url}]
        for resource in (jobs.SECRET, job_class(namespace, checkpoint=jobs.STORE, env=variables)):
            kubectl("apply", "-n", namespace, "-f", "-", stdin=resource)
        options = [str(tmp_path / "data.jsonl"), "-n", namespace, "--qlora", "--lr=0.005", "--sequence-length=128"]
        options.append("--set=data.heldOutEvery=20")
        name = deepseek("finetune", MODEL_ID, *options, "--epochs=10", "--detach").stdout.strip()
        job = TrainingJob(kubectl, namespace, name, {})
        job.reach(5)
        deepseek("stop", "-n", namespace, name)
        assert "continues after step" in deepseek("finetune", MODEL_ID, *options, "--epochs=10").stdout
        deepseek("download", "-n", namespace, name, str(tmp_path / "adapter"))
        log = deepseek("finetune", str(tmp_path / "adapter"), *options, "--epochs=0.1").stdout
    assert "model: the adapter " in log and float(re.findall(r"held-out loss (\S+)", log)[0]) < 5
