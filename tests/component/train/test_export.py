"""Tests exporting a checkpoint to Hugging Face files. tests/e2e/test_export.py covers the complete command."""

import json
import os
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.model import Model
from ciuic_api.training.spec import ExportDtype, Training
from ciuic_store.manifest import Manifest, RunMetadata
from ciuic_store.snapshots.shard_format import parse_shard
from ciuic_trainer.commands.export import list_weights, read_model
from ciuic_trainer.data.dataset import read_manifest
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.export.completion import CompletionExport
from ciuic_trainer.export.description import describe_model
from ciuic_trainer.export.source_tensors import Weight
from ciuic_trainer.export.writer import write_model
from ciuic_trainer.model.build import build_transformers_config
from ciuic_trainer.model.weight_files import INDEX, LocalWeightFiles
from ciuic_trainer.storage import LocalFolder
from tests.support import environments
from tests.support.processes.ranks import single_rank_env
from tests.support.shards import BIAS, DOWN, EXPERTS, GATE_UP, NORM, SHAPES, full_tensor, shard

SIZES = {"vocab_size": 16, "hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 2}
PUBLISHED = {"model_type": "qwen2", **SIZES, "eos_token_id": 2, "rope_theta": 100000, "torch_dtype": "float16"}
"""A config.json in the format of transformers 4, which most published models have."""


def as_weights(tensors: dict[str, torch.Tensor]) -> list[Weight]:
    return [Weight(name, tuple(tensor.shape), tensor.dtype, tensor.clone) for name, tensor in tensors.items()]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_parameters_get_hugging_face_names(tmp_path: Path, dtype: torch.dtype) -> None:
    weights = list(list_weights(parse_shard(memoryview(bytearray(shard(CheckpointId(60, 1), 0, 1)))), dtype))
    write_model(LocalFolder(tmp_path), describe_model(Model(), 64, None, None), weights, {})
    tensors = load_file(tmp_path / "model.safetensors")

    def expected_tensor(name: str) -> torch.Tensor:
        return torch.from_numpy(full_tensor("parameters", name, SHAPES[name])).to(dtype)

    assert torch.equal(tensors[NORM], expected_tensor(NORM))
    assert tensors[BIAS].tolist() == [0.5, -0.5]
    prefix = "model.layers.1.mlp.experts"
    for expert in range(EXPERTS):
        gate = tensors[f"{prefix}.{expert}.gate_proj.weight"]
        up = tensors[f"{prefix}.{expert}.up_proj.weight"]
        assert torch.equal(torch.cat([gate, up]), expected_tensor(GATE_UP)[expert])
        assert torch.equal(tensors[f"{prefix}.{expert}.down_proj.weight"], expected_tensor(DOWN)[expert])
    assert len(tensors) == 2 + 3 * EXPERTS


@pytest.mark.parametrize("model_type", ["qwen3_moe", "mixtral", "granitemoe", "gpt_neox", "llama"])
def test_tensors_are_stored_as_transformers_stores_them(tmp_path: Path, model_type: str) -> None:
    sizes = {"vocab_size": 16, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "head_dim": 4}
    experts = {"moe_intermediate_size": 8, "num_experts": 12, "num_local_experts": 12, "num_key_value_heads": 2}
    fields = {"model_type": model_type, **sizes, **experts, "intermediate_size": 8}
    model = Model.model_validate({"config": fields})
    built = AutoModelForCausalLM.from_config(build_transformers_config(model, 16))
    write_model(
        LocalFolder(tmp_path), describe_model(model, 16, None, ExportDtype.FP32), as_weights(built.state_dict()), {}
    )
    built.save_pretrained(tmp_path / "reference")
    exported, reference = (load_file(path / "model.safetensors") for path in (tmp_path, tmp_path / "reference"))
    torch.testing.assert_close(exported, reference, rtol=0, atol=0)
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path)
    assert all(torch.equal(value, loaded.state_dict()[name]) for name, value in built.state_dict().items())


def test_large_models_are_written_in_files_with_an_index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    weights = as_weights({f"t{number}": torch.full((10,), float(number)) for number in range(5)})
    with monkeypatch.context() as patch:
        patch.setattr("ciuic_trainer.export.writer.MAX_FILE_BYTES", 80)
        assert write_model(LocalFolder(tmp_path), describe_model(Model(), 64, None, None), weights, {}) == 200
    index = json.loads((tmp_path / INDEX).read_text())
    assert sorted(set(index["weight_map"].values())) == [f"model-0000{n}-of-00003.safetensors" for n in (1, 2, 3)]
    assert {p.name for p in tmp_path.glob("model*")} == {INDEX, *index["weight_map"].values()}
    for name, file in index["weight_map"].items():
        assert load_file(tmp_path / file)[name].tolist() == [float(name[1:])] * 10
    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o644}

    write_model(LocalFolder(tmp_path), describe_model(Model(), 64, None, None), weights, {})
    assert {path.name for path in tmp_path.glob("model*")} == {"model.safetensors"}, "the old weights are removed"


def test_model_is_read_from_the_manifest() -> None:
    fields = {
        "steps": 9,
        "sequenceLength": 32,
        "model": {"preset": "Tiny", "config": {"num_hidden_layers": 2}},
        "data": {"sources": [{"path": "/a"}, {"path": "/b"}]},
    }
    training = Training.model_validate(fields)
    manifest = Manifest(
        checkpoint=CheckpointId(9, 1), world_size=1, compatibility_key=build_compatibility_key(training), shards=()
    )
    assert read_model(manifest).architecture() == training.model.architecture()


def test_pretrained_model_is_read_from_the_manifest(tmp_path: Path) -> None:
    config = {
        "model_type": "llama",
        "vocab_size": 64,
        "hidden_size": 16,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    model = {"config": config, "pretrained": str(tmp_path)}
    training = Training.model_validate({"steps": 9, "sequenceLength": 32, "model": model})
    build_transformers_config(Model.model_validate({"config": config}), 32).save_pretrained(tmp_path)
    manifest = Manifest(
        checkpoint=CheckpointId(9, 1), world_size=1, compatibility_key=build_compatibility_key(training), shards=()
    )
    assert build_transformers_config(read_model(manifest), 32, tmp_path).hidden_size == 16


def test_new_model_has_the_fields_that_other_loaders_need(tmp_path: Path, data: Path) -> None:
    description = describe_model(Model(), 64, None, None)
    description.set_tokenizer((data / "tokenizer.json").read_bytes(), read_manifest(data).end_token)
    write_model(LocalFolder(tmp_path), description, [], {})
    config = json.loads((tmp_path / "config.json").read_text())
    assert (config["topk_method"], config["scoring_func"]) == ("noaux_tc", "sigmoid"), "vLLM needs these for the router"
    assert (config["rope_theta"], config["torch_dtype"]) == (10000, "bfloat16"), "transformers 4 reads only these"
    assert AutoTokenizer.from_pretrained(tmp_path).eos_token_id == config["eos_token_id"]


def test_interrupted_export_keeps_its_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ciuic_trainer.export.writer.MAX_FILE_BYTES", 40)
    description = describe_model(Model(), 64, None, None)

    def export(digest: str, fail_at: int | None = None) -> list[int]:
        loaded = []

        def load(number: int) -> torch.Tensor:
            if number == fail_at:
                raise OSError("lost")
            loaded.append(number)
            return torch.zeros(10)

        weights = [Weight(f"t{number}", (10,), torch.float32, partial(load, number)) for number in range(4)]
        write_model(LocalFolder(tmp_path), description, weights, {"digest": digest})
        return loaded

    with pytest.raises(OSError, match="lost"):
        export("a", fail_at=2)
    assert not (tmp_path / "config.json").exists()
    assert export("a") == [2, 3]
    assert export("b") == [0, 1, 2, 3]


@pytest.mark.parametrize("dtype", [None, ExportDtype.FP8])
@pytest.mark.parametrize("scale_format", [None, "ue8m0"])
def test_export_is_the_source_with_the_trained_tensors_replaced(
    tmp_path: Path, dtype: ExportDtype | None, scale_format: str | None
) -> None:
    trained = "model.layers.0.self_attn.q_proj.weight"
    frozen = "model.norm.weight"
    mtp = "model.layers.2.eh_proj.weight"
    quantization = {"quant_method": "fp8", "weight_block_size": [3, 5], "scale_fmt": scale_format}
    config = PUBLISHED | {"num_nextn_predict_layers": 1, "tie_word_embeddings": True}
    (tmp_path / "config.json").write_text(json.dumps(config | {"quantization_config": quantization}))
    stored = {frozen: torch.rand(8), "table": torch.arange(3), "lm_head.weight": torch.zeros(16, 8)}
    for name in (trained, mtp):
        stored |= {name: torch.ones(8, 8).to(torch.float8_e4m3fn), f"{name}_scale_inv": torch.full((3, 2), 2.0)}
    save_file(stored, tmp_path / "model.safetensors")
    values = ((torch.rand(8, 8) + 1) * torch.tensor([0.01] * 5 + [100.0] * 3)).half()
    description = describe_model(Model(pretrained=str(tmp_path)), 64, tmp_path, dtype)
    assert description.needs_source({trained: (8, 8)})
    source = LocalWeightFiles("source", tmp_path)
    out = tmp_path / "out"
    size_bytes = write_model(LocalFolder(out), description, as_weights({trained: values}), {}, source)

    exported = load_file(out / "model.safetensors")
    assert size_bytes == sum(tensor.nbytes for tensor in exported.values())
    expected = {frozen: stored[frozen], "table": stored["table"], trained: values, mtp: torch.full((8, 8), 2.0).half()}
    if dtype:
        config["quantization_config"] = quantization
        expected |= {name: stored[name] for name in (mtp, f"{mtp}_scale_inv")}
        scales = exported.pop(f"{trained}_scale_inv")
        assert exported[trained].dtype == torch.float8_e4m3fn
        assert torch.equal(scales.log2(), scales.log2().round()) == bool(scale_format)
        restored = exported.pop(trained).float() * torch.kron(scales, torch.ones(3, 5))[:8, :8]
        torch.testing.assert_close(restored, expected.pop(trained).float(), rtol=1 / 16, atol=0)
    torch.testing.assert_close(exported, expected, rtol=0, atol=0)
    assert json.loads((out / "config.json").read_text()) == config


def test_only_an_fp8_model_is_exported_in_fp8() -> None:
    with pytest.raises(ConfigurationError, match="did not start from one; use bf16"):
        describe_model(Model(), 64, None, ExportDtype.FP8)


LOAD_WITH_TRANSFORMERS_4 = """
import pathlib, sys, torch, transformers
assert transformers.__version__.startswith("4.57.")
for directory in pathlib.Path(sys.argv[1]).iterdir():
    assert transformers.AutoTokenizer.from_pretrained(directory).eos_token == "<|endoftext|>"
    logits = transformers.AutoModelForCausalLM.from_pretrained(directory)(torch.arange(16)[None]).logits
    torch.testing.assert_close(logits, torch.load(directory / "logits.pt"), msg=lambda text: f"{directory}: {text}")
"""


@pytest.mark.suite("frameworks")
def test_transformers_4_computes_the_same_logits(tmp_path: Path, data: Path) -> None:
    rope = {"rope_parameters": {"rope_type": "yarn", "factor": 4.0, "rope_theta": 50.0}}
    models = {
        "deepseek_v3": Model(),
        "deepseek_v2": Model.model_validate({"preset": "Tiny", "config": {"scoring_func": "softmax"}}),
    }
    for name in ("llama", "mixtral", "qwen3_moe"):
        config = {
            "model_type": name,
            **SIZES,
            **rope,
            "intermediate_size": 8,
            "initializer_range": 0.5,
            "head_dim": 4,
            "moe_intermediate_size": 8,
        }
        models[name] = Model.model_validate({"config": config})
    for name, model in models.items():
        built = AutoModelForCausalLM.from_config(build_transformers_config(model, 16)).eval()
        description = describe_model(model, 16, None, ExportDtype.FP32)
        description.set_tokenizer((data / "tokenizer.json").read_bytes(), read_manifest(data).end_token)
        write_model(LocalFolder(tmp_path / name), description, as_weights(built.state_dict()), {})
        torch.save(built(torch.arange(16)[None]).logits.detach(), tmp_path / name / "logits.pt")
    (packages,) = environments.install("transformers4", sys.executable).glob("lib/*/site-packages")
    command = [sys.executable, "-c", LOAD_WITH_TRANSFORMERS_4, str(tmp_path)]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(packages)}, check=True)


def test_files_of_the_pretrained_model_are_carried_over(tmp_path: Path) -> None:
    kept = ["tokenizer.json", "merges.txt", "chat_template.jinja", "generation_config.json", "modeling.py", "LICENSE"]
    kept.append("additional_chat_templates/tools.jinja")
    for name in (*kept, INDEX, "pytorch_model.bin", "trainer_state.json", "README.md", "onnx/config.json"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "config.json").write_text(json.dumps(PUBLISHED))
    (tmp_path / INDEX).write_text('{"weight_map": {}}')
    description = describe_model(Model(pretrained=str(tmp_path)), 64, tmp_path, None)
    assert description.files == {name: name.encode() for name in kept}
    assert (description.config, description.dtype) == (PUBLISHED, torch.float16)


@pytest.mark.parametrize("legacy", [True, False])
@pytest.mark.parametrize(
    ("overrides", "changed"),
    [
        ({"attention_dropout": 0.5}, {"attention_dropout": 0.5}),
        ({"rope_theta": 3}, {"rope_theta": 3, "rope_scaling": None}),
        (
            {"rope_scaling": {"rope_type": "linear", "factor": 2.0}},
            {"rope_theta": 100000, "rope_scaling": {"rope_type": "linear", "type": "linear", "factor": 2.0}},
        ),
    ],
)
def test_overrides_are_exported_for_transformers_4_and_5(
    tmp_path: Path, legacy: bool, overrides: dict[str, Any], changed: dict[str, Any]
) -> None:
    stored = PUBLISHED if legacy else json.loads(AutoConfig.for_model(**PUBLISHED).to_json_string())
    (tmp_path / "config.json").write_text(json.dumps(stored))
    model = Model.model_validate({"pretrained": str(tmp_path), "config": overrides})
    exported = describe_model(model, 64, tmp_path, None).config
    assert exported | {"rope_parameters": None} == stored | changed | {"rope_parameters": None}
    trained = build_transformers_config(model, 64, tmp_path)
    assert AutoConfig.for_model(**exported).rope_parameters.items() >= trained.rope_parameters.items()


def test_destination_is_checked_before_training(tmp_path: Path) -> None:
    def start(job: str, path: Path, restored: RunMetadata | None = None) -> None:
        training = Training.model_validate({"steps": 1, "export": {"path": str(path)}})
        CompletionExport(training, None, Mock(), replace(single_rank_env(tmp_path), job=job)).check_destination(
            restored
        )

    start("team/a", tmp_path / "model")
    start("team/a", tmp_path / "model")
    for path in (tmp_path / "model", tmp_path):
        with pytest.raises(ConfigurationError, match="has files that this job did not export"):
            start("team/b", path)
    with pytest.raises(ConfigurationError, match="cannot be written"):
        start("team/b", tmp_path / "progress" / "model")

    start("team/b", tmp_path, Mock(export_claim=("team/b", str(tmp_path))))
    for claim in (None, ("team/b", "/elsewhere"), ("team/a", str(tmp_path))):
        with pytest.raises(ConfigurationError, match="has files that this job did not export"):
            start("team/b", tmp_path, Mock(export_claim=claim))


def test_source_without_an_index_is_read_for_further_tensors(tmp_path: Path) -> None:
    build_transformers_config(Model(), 64).save_pretrained(tmp_path)
    description = describe_model(Model(pretrained=str(tmp_path)), 64, tmp_path, None)
    description.config = {name: value for name, value in description.config.items() if "layers" not in name}
    shapes = {name: tuple(tensor.shape) for name, tensor in description.model.state_dict().items()}
    assert description.needs_source(shapes)
    description.source_names = {part.name for parts in description.map_tensors(shapes).values() for part in parts}
    assert not description.needs_source(shapes)
