"""Test that the unmodified custom script examples resume after a rank is killed."""

import re
from functools import partial
from typing import Any

import pytest
import yaml

from tests.e2e.conftest import Apply
from tests.support import ROOT
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import STORE, checkpoint, merge, script, wait_until

pytestmark = pytest.mark.suite("pods")

TRAINER_SCRIPT = """
import time
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

model = GPT2LMHeadModel(GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=1))
model.register_forward_hook(lambda *_: time.sleep(0.2))
data = [{"input_ids": torch.arange(8), "labels": torch.arange(8)}] * 8
arguments = TrainingArguments("/tmp/out", max_steps=10**5, save_steps=10, save_total_limit=2, use_cpu=True)
Trainer(model, arguments, train_dataset=data).train()
"""


def example(name: str, kubectl: Command, namespace: str) -> dict[str, Any]:
    """Apply an example's ConfigMap, and return its job manifest with a store."""
    config, job = yaml.safe_load_all((ROOT / f"deploy/examples/{name}.yaml").read_text())
    kubectl("apply", "-n", namespace, "-f", "-", stdin=config)
    return merge(job, {"spec": {"checkpoint": STORE}})


def test_torchrun_example_resumes(apply: Apply, kubectl: Command, namespace: str) -> None:
    body = example("custom-script", kubectl, namespace)
    body["spec"]["env"][0] = {"name": "STEPS", "value": "300"}
    job = apply(body)
    job.wait_state("Running")
    job.wait_committed(50)
    job.signal_ranks(1)
    status = job.wait_state("Complete")
    assert (status["attempt"], status["restarts"]["total"]) == (2, 1)
    wait_until("its last line", lambda: "step 300 loss" in job.log(), job.describe)
    first, second = map(int, re.findall(r"starting at step (\d+)", job.log()))
    assert first == 0 and second >= 50


@pytest.mark.suite("soak")
@pytest.mark.parametrize("name", ["accelerate", "hf-trainer"])
def test_library_example_resumes(apply: Apply, kubectl: Command, namespace: str, name: str) -> None:
    job = apply(example(name, kubectl, namespace))
    job.wait_committed(50)
    job.signal_ranks(1)
    status = job.wait_state("Complete")
    assert (status["attempt"], status["restarts"]["total"]) == (2, 1)


def has_saved(status: dict[str, Any], attempt: int) -> bool:
    return bool(status.get("checkpoints", {}).get("lastCommitted", {}).get("attempt") == attempt)


@pytest.mark.parametrize(("hook", "first_lines"), [({}, 3), ({"prefork": "Enabled"}, 1)], ids=["default", "prefork"])
def test_shell_script_runs_from_its_first_line_unless_forks_are_requested(
    apply: Apply, hook: dict[str, str], first_lines: int, run_name: str
) -> None:
    shell = f"echo first line; cat > /tmp/train.py <<'END'\n{TRAINER_SCRIPT}\nEND\npython /tmp/train.py"
    spec = {"command": ["sh", "-c", shell], "launchMode": "PerRank", "hook": hook, "checkpoint": checkpoint(run_name)}
    job = apply(script("shell", "", nodes=1, **spec))
    for attempt in (1, 2, 3):
        status = job.wait("a new save", partial(has_saved, attempt=attempt))
        if attempt < 3:
            job.signal_ranks(0)
    assert job.log().count("first line") == first_lines, job.log()
    starts = [entry.get("start", {}).get("kind") for entry in status["failureHistory"]]
    assert starts == ["Warm" if hook else None] * 2
