"""Tests that the number of rows in a pass changes no batch, no evaluation and no excluded sample."""

import importlib
import math
from functools import partial

import pytest

from tests.component.train.patches import after_build, with_logits_limit
from tests.component.train.peft_reference import run
from tests.component.train.plain_loop import LINES
from tests.component.train.published_configs import SUPPORTED, write_model
from tests.support.chat_models import get_template, write_tokenizer
from tests.support.processes.ranks import call, job


def use_passes(rows, poisoned_token):
    """Choose the passes as for a GPU, and make each row with a token overflow."""
    from ciuic_api.training.passes import Passes

    importlib.import_module("ciuic_trainer.auto_size").choose_passes = lambda *_: Passes(rows, min(rows, 2))

    def poison(embedding, inputs, output):
        is_poisoned = (inputs[0] == poisoned_token).any(dim=1) & embedding.training
        return output.masked_fill(is_poisoned.view(-1, 1, 1), math.inf)

    after_build(lambda engine: engine.module.get_input_embeddings().register_forward_hook(poison))


@pytest.mark.parametrize("ranks", [2, pytest.param(1, marks=pytest.mark.suite("components"))])
def test_size_of_a_pass_changes_no_result(context, tmp_path, ranks):
    """The last step of an epoch has one record, so that one of two ranks has nothing to do."""
    from tokenizers import Tokenizer

    call(context, write_model, tmp_path / "model", SUPPORTED["DeepSeek-V2-Lite, Coder-V2-Lite"])
    model = write_tokenizer(tmp_path / "model", get_template("llama3"))
    poisoned_token = Tokenizer.from_file(str(model / "tokenizer.json")).token_to_id("#")
    (tmp_path / "train.jsonl").write_text("".join(LINES.replace("q7", "q#").splitlines(keepends=True)[:29]))
    (tmp_path / "eval.jsonl").write_text(LINES)
    fields = {
        "model": {"pretrained": str(model)},
        "data": {"path": str(tmp_path / "train.jsonl"), "heldOutEvery": 0},
        "eval": {"path": str(tmp_path / "eval.jsonl"), "batches": 1, "everySteps": 4},
        "steps": 4,
        "sequenceLength": 96,
        "accumulation": {"steps": 14 // ranks},
        "learningRate": {"peak": 1e-3, "warmupSteps": 0},
        "auxLossCoefficient": 0.01,
        "export": {"format": "Disabled"},
    }
    attempts = []
    for rows in (1, 3):
        patch = partial(with_logits_limit, 2**13, partial(use_passes, rows, poisoned_token))
        with job(context, tmp_path / str(rows), fields, world_size=ranks, patch=patch) as running:
            attempts.append(run(running))
    small, large = attempts

    def list_figures(attempt):
        steps = [step for step in attempt.records("step") if step["applied"]]
        return [*(step[key] for step in steps for key in ("loss", "gradient_norm")), *attempt.evaluations().values()]

    assert len(large.records("step")[0]["positions"]) < len(small.records("step")[0]["positions"])
    assert list_figures(large) == pytest.approx(list_figures(small), rel=1e-5)
    (excluded,), (expected,) = ([sorted(entry["excluded_samples"]) for entry in a.records("guard")] for a in attempts)
    assert excluded == expected and 0 < len(excluded) <= 2
