"""Tests that architectures other than DeepSeek-V3 train under ZeRO-3 and resume bitwise exactly."""

import re
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc.progress import ProgressReader
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE
from tests.component.train.jobs import LIKE_V2_LITE, MIDDLE, SHORT_RUN, STEPS, training
from tests.component.train.patches import compare_with_pretrained, print_bytes_read
from tests.support.processes.ranks import call, job
from tools.processes.s3_server import S3Server

MORE = pytest.mark.suite("components")
SIZES = {
    "vocab_size": 1024,
    "hidden_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "intermediate_size": 128,
}
MODELS: dict[str, dict[str, Any]] = {
    "softmax": {"preset": "Tiny", "config": {"scoring_func": "softmax"}},
    "softmax as in V2-Lite": LIKE_V2_LITE,
    "llama": {"config": {"model_type": "llama", "tie_word_embeddings": True, **SIZES}},
    "gemma3": {"config": {"model_type": "gemma3_text", **SIZES}},
    "gpt2": {"config": {"model_type": "gpt2", **SIZES}},
    "qwen3_moe": {
        "config": {"model_type": "qwen3_moe", "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
        | SIZES,
    },
}


@MORE
@pytest.mark.parametrize("name", MODELS)
def test_model_trains_and_resumes_exactly(context: ForkServerContext, data: Path, tmp_path: Path, name: str) -> None:
    balance = 0.003 if "preset" in MODELS[name] else None
    fields = training(data, model=MODELS[name], precision="bf16", auxLossCoefficient=balance, **SHORT_RUN)
    with job(context, tmp_path, fields, memory_every=MIDDLE) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0, 0), attempt.outputs()
        resumed = running.start(2, restore=CheckpointId(MIDDLE, 1))
        assert resumed.wait() == (0, 0), resumed.outputs()
    losses = attempt.losses()
    assert losses[1] - losses[STEPS] > 0.1
    assert resumed.losses() == {step: loss for step, loss in losses.items() if step > MIDDLE}


def save_pretrained(directory: Path, fields: dict[str, Any]) -> None:
    """Save a small model in Hugging Face format, using only transformers."""
    import torch
    from transformers import AutoModelForCausalLM

    from ciuic_api.training.model import Model
    from ciuic_trainer.model.build import build_transformers_config
    from ciuic_trainer.model.parts import find_biased_routers

    model = AutoModelForCausalLM.from_config(build_transformers_config(Model.model_validate(fields), 64))
    if not fields:
        for router in find_biased_routers(model).values():
            torch.nn.init.normal_(router.e_score_correction_bias)
    with_head = fields is not MODELS["gpt2"]  # GPT-2 is published without its head.
    (model if with_head else model.base_model).save_pretrained(directory, max_shard_size="200KB")


def inspect_weight_loading(directory: Path) -> None:
    print_bytes_read()
    compare_with_pretrained(directory)


@pytest.mark.parametrize(
    ("storage", "model"),
    [
        ("S3", {}),
        pytest.param("directory", MODELS["softmax"], marks=MORE),
        pytest.param(
            "directory",
            {"config": {"model_type": "mixtral", "num_local_experts": 4, **SIZES}},
            marks=MORE,
        ),
        pytest.param("directory", MODELS["llama"], marks=MORE),
        pytest.param("directory", MODELS["gpt2"], marks=MORE),
    ],
    ids=["DeepSeek-V3 from S3", "DeepSeek-V2", "Mixtral", "tied embeddings", "GPT-2"],
)
def test_training_starts_from_pretrained_weights(
    context: ForkServerContext, data: Path, tmp_path: Path, s3: S3Server, storage: str, model: dict[str, Any]
) -> None:
    """Each rank must read only its own half of the weights."""
    directory = s3.bucket_path / "models" / "tiny"
    call(context, save_pretrained, directory, model)
    sizes = [file.stat().st_size for file in directory.glob("*.safetensors")]
    assert len(sizes) > 1
    path = str(directory) if storage == "directory" else "s3://checkpoints/models/tiny"
    fields = training(data, model={"pretrained": path}, **SHORT_RUN | {"steps": 1})
    with job(context, tmp_path, fields, memory_every=1) as running:
        attempt = running.start(1, patch=partial(inspect_weight_loading, directory), store=s3.rank_store())
        assert attempt.wait() == (0, 0), attempt.outputs()
        assert "\nSAME\n" in attempt.output(0), attempt.outputs()
        for rank in (0, 1):
            (read,) = re.findall(r"^READ (\d+)$", attempt.output(rank), re.MULTILINE)
            assert int(read) == pytest.approx(sum(sizes) / 2, rel=0.02)
        durations = ProgressReader(attempt.envs[0].progress_file).read_phase_durations()
        assert Phase.RESTORE in durations, "loading weights gets the restore timeout"
        for file in directory.glob("*.safetensors"):
            file.unlink()
        resumed = running.start(2, restore=running.newest(), store=s3.rank_store())
        assert resumed.wait() == (0, 0), f"a restored rank does not need the pretrained weights\n{resumed.outputs()}"


def test_oversized_model_is_rejected_before_it_is_built(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    fields = training(
        data, model={"preset": "DeepSeek-V2-Lite", "config": {"vocab_size": 200_000}}, learningRate={}, **SHORT_RUN
    )
    with job(context, tmp_path, fields) as running:
        attempt = running.start(1)
        assert attempt.wait() == (CONFIGURATION_EXIT_CODE, CONFIGURATION_EXIT_CODE), attempt.outputs()
    assert re.search(r"training needs about [\d.]+ [GT]iB per rank .* but each rank has only ", attempt.output(0))
