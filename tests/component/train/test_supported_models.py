"""Generates the table of supported models by training, resuming and exporting a shrunken copy of each one.

To update docs/trainer/supported-models.md, run this module with GOLDEN=write.
"""

import json
import os
import re
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE
from tests.component.train.jobs import commit_snapshot
from tests.component.train.patches import after_build
from tests.component.train.published_configs import SUPPORTED, UNSUPPORTED, build_model, write_model
from tests.support.chat_models import get_template, make_messages, write_tokenizer
from tests.support.processes.ranks import call, job

pytestmark = pytest.mark.suite("components")
PAGE = Path(__file__).parents[3] / "docs/trainer/supported-models.md"


def check_row(name: str, *cells: str) -> None:
    """Compare a model's row with the page, or replace the row."""
    row = f"| {' | '.join((name, *cells))} |"
    page = PAGE.read_text()
    (current,) = re.findall(rf"^\| {re.escape(name)} \|.*$", page, re.MULTILINE)
    if os.environ.get("GOLDEN") == "write":
        PAGE.write_text(page.replace(current, row))
    else:
        assert current == row, "run this test with GOLDEN=write"


def load_reference(directory: Path) -> Any:
    """Load and dequantize a model with transformers alone."""
    import torch
    from transformers import AutoModelForCausalLM

    model, report = AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32, output_loading_info=True)
    assert not report["missing_keys"], report
    return model


def save_reference(source: Path, file: Path) -> None:
    import torch

    torch.save(load_reference(source).state_dict(), file)


def require_same_weights(file: Path) -> None:
    def compare(engine: Any) -> None:
        import torch

        from ciuic_trainer.engine.partition import get_partition

        expected = torch.load(file)
        for name, parameter in engine.module.named_parameters():
            _, start, length, values = get_partition(parameter)
            actual = values[:length]
            assert torch.equal(actual, expected[name].flatten()[start : start + length].to(actual)), name
        for name, buffer in engine.module.named_buffers():
            assert name not in expected or torch.equal(buffer, expected[name]), name

    after_build(compare)


def list_unchanged_parts(source: Path, export: Path) -> list[str]:
    """Check that exactly the tensors for which transformers computes a gradient have changed, and name the others."""
    import torch
    from safetensors.torch import load_file

    stored, exported = (load_file(path / "model.safetensors") for path in (source, export))
    assert exported.keys() == {name for name in stored if not name.endswith((".scale", "_scale_inv"))}
    assert all(torch.equal(values, exported[name]) for name, values in stored.items() if "enorm" in name), "MTP"
    before = load_reference(source)
    after = load_reference(export).state_dict()
    tokens = torch.randint(264, (1, 160))
    before(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
    tensors = before.state_dict(keep_vars=True)
    unchanged = {name for name, values in tensors.items() if torch.equal(values, after[name])}
    untrainable = {name for name, values in tensors.items() if values.grad is None}
    assert unchanged == untrainable, unchanged ^ untrainable
    parts = {"indexer": "indexer", "e_score_correction_bias": "router biases", "tid2eid": "routing tables"}
    return [label for part, label in parts.items() if any(part in name for name in unchanged)]


def compare_with_export_command(run: Path, export: Path) -> None:
    from ciuic_trainer.commands.export import main

    main([str(run), str(run.with_name("offline"))])
    assert (run.with_name("offline") / "model.safetensors").read_bytes() == (export / "model.safetensors").read_bytes()


def build_training(directory: Path) -> dict[str, Any]:
    write_tokenizer(directory / "model", get_template("llama3"))
    # Only one record fills a 128-token window of DeepSeek-V4, so one rank has a gradient for its compressor and one has
    # none.
    questions = (f"Double {n}." * (1 if n else 14) for n in range(20))
    lines = (json.dumps({"messages": make_messages(question, "Done.")}) for question in questions)
    (directory / "chat.jsonl").write_text("\n".join(lines))
    return {
        "steps": 3,
        "model": {"pretrained": str(directory / "model")},
        "data": {"path": str(directory / "chat.jsonl"), "heldOutEvery": 0},
        "sequenceLength": 160,
        "microBatchSize": 2,
        "accumulation": {"steps": 3},
        "precision": "bf16",
        "learningRate": {"peak": 1e-3, "warmupSteps": 0},
        "export": {"path": str(directory / "export")},
    }


@pytest.mark.parametrize("name", SUPPORTED)
def test_model_trains_resumes_and_exports(context: ForkServerContext, tmp_path: Path, name: str) -> None:
    config = SUPPORTED[name]
    source = tmp_path / "model"
    reference = tmp_path / "reference.pt"
    has_experts = "moe_intermediate_size" in config
    call(context, write_model, source, config)
    call(context, save_reference, source, reference)
    ranks = 2 if has_experts else 1
    fields = build_training(tmp_path) | {"expertParallel": ranks}
    with job(context, tmp_path / "job", fields, world_size=ranks, memory_every=2) as running:
        first = running.start(1, patch=partial(require_same_weights, reference))
        assert not any(first.wait()), first.outputs()
        resumed = running.start(2, restore=CheckpointId(2, 1))
        assert not any(resumed.wait()), resumed.outputs()
        if has_experts:
            commit_snapshot(running, CheckpointId(3, 2), tmp_path / "run")
            call(context, compare_with_export_command, tmp_path / "run", tmp_path / "export")
    assert resumed.losses() == {3: first.losses()[3]}
    assert ("busiest_expert" in first.records("step")[0]) == has_experts
    unchanged = call(context, list_unchanged_parts, source, tmp_path / "export")
    assert ("can get no gradient" in first.output(0)) == ("indexer" in unchanged)
    weights = "FP8" if "quantization_config" in config else "Unquantized"
    check_row(
        name,
        f"`{config['model_type']}`",
        weights + (" and FP4" if "expert_dtype" in config else ""),
        "Yes" if has_experts else "No experts",
        ", ".join(unchanged).capitalize() or "None",
    )


def compare_packed_documents(config: dict[str, Any]) -> None:
    import torch

    from ciuic_trainer.model.document_mask import isolate_documents

    # With few heads, many scores of the indexer are exactly 0, and the sequence length decides which of them are
    # selected.
    reference, model = (build_model(config | {"index_n_heads": 32}) for _ in range(2))
    isolate_documents(model, end_token=0)
    rows = [[torch.randint(1, 264, (length,)) for length in lengths] for lengths in ((5, 1, 150, 30), (141, 45))]
    documents = [document for row in rows for document in row]
    for document in documents:
        document[-1] = 0
    packed = model(input_ids=torch.stack([torch.cat(row) for row in rows]), use_cache=False).logits.flatten(0, 1)
    alone = torch.cat([reference(input_ids=document[None], use_cache=False).logits[0] for document in documents])
    torch.testing.assert_close(packed, alone)
    for logits in (packed, alone):
        logits.square().mean().backward()
    for actual, expected in zip(model.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(actual.grad, expected.grad)


@pytest.mark.parametrize("name", ["DeepSeek-V3.2", "DeepSeek-V4"])
def test_sparse_attention_treats_packed_documents_as_separate_ones(context: ForkServerContext, name: str) -> None:
    call(context, compare_packed_documents, SUPPORTED[name])


def count_adapter_parameters(config: dict[str, Any]) -> tuple[int, list[str]]:
    from ciuic_api.training.spec import Lora, Training
    from ciuic_trainer.model.trainable import plan_trainable_parameters, select_adapted_layers

    model = build_model(config)
    lora = Lora(rank=1, target_modules=("q_b_proj",))
    return plan_trainable_parameters(model, Training.model_construct(lora=lora)), select_adapted_layers(model, lora)


def test_indexers_get_no_adapters(context: ForkServerContext) -> None:
    count, layers = call(context, count_adapter_parameters, SUPPORTED["DeepSeek-V4"])
    assert layers == [f"model.layers.{index}.self_attn.q_b_proj" for index in range(3)]
    assert count == 3 * (16 + 4 * 32)


def compare_formats(source: Path, export: Path) -> None:
    import torch
    from safetensors.torch import load_file

    before, after = (
        {name: (values.dtype, values.shape) for name, values in load_file(path / "model.safetensors").items()}
        for path in (source, export)
    )
    assert before == after
    trained = load_reference(export).state_dict()
    for name, values in load_reference(source).state_dict().items():
        torch.testing.assert_close(trained[name], values, atol=1e-3, rtol=0, msg=partial("{}: {}".format, name))


@pytest.mark.parametrize("lora", [None, {"rank": 2}], ids=["full", "LoRA"])
def test_export_keeps_the_names_and_formats_of_v4(context: ForkServerContext, tmp_path: Path, lora: object) -> None:
    call(context, write_model, tmp_path / "model", SUPPORTED["DeepSeek-V4"])
    fields = build_training(tmp_path) | {"steps": 1, "lora": lora, "precision": "fp32"}
    fields["learningRate"]["peak"] = 1e-7
    fields["export"]["dtype"] = "fp8"
    with job(context, tmp_path / "job", fields, world_size=1) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0,), attempt.outputs()
    call(context, compare_formats, tmp_path / "model", tmp_path / "export")


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_unsupported_model_gets_a_reason(context: ForkServerContext, tmp_path: Path, name: str) -> None:
    fields = build_training(tmp_path)
    (tmp_path / "model/config.json").write_text(json.dumps(UNSUPPORTED[name]))
    with job(context, tmp_path / "job", fields, world_size=1) as running:
        attempt = running.start(1)
        assert attempt.wait() == (CONFIGURATION_EXIT_CODE,), attempt.outputs()
    reasons = re.findall(rf"training.model.pretrained: {re.escape(str(tmp_path))}/model (.*)", attempt.output(0))
    assert reasons, attempt.outputs()
    check_row(name, f"It {reasons[-1]}.")
