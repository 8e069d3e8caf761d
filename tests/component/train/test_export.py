"""Tests exporting a checkpoint to Hugging Face files. tests/e2e/test_export.py covers the complete command."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.model import Model
from ciuic_api.training.spec import Training
from ciuic_api.wire.lineage import CheckpointId
from ciuic_trainer.checkpointing.manifest import Manifest
from ciuic_trainer.checkpointing.shard_format import parse_shard
from ciuic_trainer.commands.consolidate import NamedTensor, Weights, _split_experts
from ciuic_trainer.commands.export import read_model
from ciuic_trainer.commands.hf_writer import INDEX, has_separate_experts, write_config, write_weights
from ciuic_trainer.train.model.build import build_transformers_config
from tests.support.shards import BIAS, DOWN, EXPERTS, GATE_UP, NORM, SHAPES, full_tensor, shard

pytestmark = pytest.mark.component


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_parameters_get_hugging_face_names(dtype: torch.dtype) -> None:
    weights = Weights(parse_shard(memoryview(bytearray(shard(CheckpointId(60, 1), 0, 1)))))
    assert weights.count_parameters() == 3 + 60 + 30
    tensors = dict(weights.iter_tensors(dtype, separate_experts=True))

    def expected_tensor(name: str) -> torch.Tensor:
        return torch.from_numpy(full_tensor("parameters", name, SHAPES[name])).to(dtype)

    assert torch.equal(tensors[NORM], expected_tensor(NORM))
    assert tensors[BIAS].tolist() == [0.5, -0.5]
    prefix = "model.layers.1.mlp.experts"
    for expert in range(EXPERTS):
        gate, up = tensors[f"{prefix}.{expert}.gate_proj.weight"], tensors[f"{prefix}.{expert}.up_proj.weight"]
        assert torch.equal(torch.cat([gate, up]), expected_tensor(GATE_UP)[expert])
        assert torch.equal(tensors[f"{prefix}.{expert}.down_proj.weight"], expected_tensor(DOWN)[expert])
    assert len(tensors) == 2 + 3 * EXPERTS
    assert torch.equal(dict(weights.iter_tensors(dtype, separate_experts=False))[GATE_UP], expected_tensor(GATE_UP))


@pytest.mark.parametrize(("model_type", "single"), [("qwen3_moe", True), ("mixtral", False), ("llama", False)])
def test_transformers_loads_the_exported_experts(tmp_path: Path, model_type: str, single: bool) -> None:
    sizes = {"vocab_size": 16, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "head_dim": 4}
    experts = {"moe_intermediate_size": 8, "num_experts": 2, "num_local_experts": 2, "num_key_value_heads": 2}
    fields = {"model_type": model_type, **sizes, **experts, "intermediate_size": 8}
    model = Model.model_validate({"config": fields, "parameters": 9999})
    assert has_separate_experts(model) is single
    built = AutoModelForCausalLM.from_config(build_transformers_config(model, 16))
    tensors = [
        tensor
        for name, value in built.state_dict().items()
        for tensor in (_split_experts(name, value) if single else [NamedTensor(name, value)])
    ]
    write_weights(tmp_path, tensors, lambda size: None)
    built.config.save_pretrained(tmp_path)
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path)
    assert all(torch.equal(value, loaded.state_dict()[name]) for name, value in built.state_dict().items())


def test_large_models_are_written_in_files_with_an_index(tmp_path: Path) -> None:
    tensors = [NamedTensor(f"t{number}", torch.full((10,), float(number))) for number in range(5)]
    assert write_weights(tmp_path, tensors, lambda size: None, max_file_bytes=80) == 200
    index = json.loads((tmp_path / INDEX).read_text())
    assert sorted(set(index["weight_map"].values())) == [f"model-0000{n}-of-00003.safetensors" for n in (1, 2, 3)]
    assert {p.name for p in tmp_path.iterdir()} == {INDEX, *index["weight_map"].values()}
    for name, file in index["weight_map"].items():
        assert load_file(tmp_path / file)[name].tolist() == [float(name[1:])] * 10


def test_a_small_model_is_one_file(tmp_path: Path) -> None:
    write_weights(tmp_path, [NamedTensor("a", torch.zeros(3))], lambda size: None)
    assert [p.name for p in tmp_path.iterdir()] == ["model.safetensors"]


def test_exported_files_are_world_readable(tmp_path: Path) -> None:
    write_weights(
        tmp_path, [NamedTensor(f"t{n}", torch.zeros(10)) for n in range(3)], lambda size: None, max_file_bytes=80
    )
    assert {path.stat().st_mode & 0o777 for path in tmp_path.glob("*.safetensors")} == {0o644}


def test_model_is_read_from_the_manifest() -> None:
    fields = {
        "steps": 9,
        "sequenceLength": 32,
        "model": {"numHiddenLayers": 2},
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
    model = {"config": config, "parameters": 99999, "pretrained": str(tmp_path)}
    training = Training.model_validate({"steps": 9, "sequenceLength": 32, "model": model})
    build_transformers_config(Model.model_validate({"config": config, "parameters": 9}), 32).save_pretrained(tmp_path)
    manifest = Manifest(
        checkpoint=CheckpointId(9, 1), world_size=1, compatibility_key=build_compatibility_key(training), shards=()
    )
    assert build_transformers_config(read_model(manifest), 32, tmp_path).hidden_size == 16


def test_config_includes_routing_fields_for_vllm(tmp_path: Path) -> None:
    """Without them, vLLM would ignore the routing bias and use softmax scoring."""
    write_config(tmp_path, Model(), 64, None, torch.bfloat16, 0)
    config = json.loads((tmp_path / "config.json").read_text())
    assert (config["topk_method"], config["scoring_func"]) == ("noaux_tc", "sigmoid")
