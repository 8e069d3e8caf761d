"""Tests the translation of `training.model` to a transformers configuration."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM, models
from transformers.models.auto.configuration_auto import model_type_to_module_name
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
from transformers.models.deepseek_v3.configuration_deepseek_v3 import DeepseekV3Config

from ciuic_api.training.model import Model, Preset
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.model.build import build_transformers_config
from tests.component.train import published_configs
from tests.component.train.jobs import LIKE_V2_LITE


@pytest.mark.parametrize(
    ("preset", "billions"), [("DeepSeek-V2-Lite", 15.7), ("DeepSeek-V2", 235.7), ("DeepSeek-V3", 671.0)]
)
def test_parameters_are_counted_as_transformers_builds_them(preset: Preset, billions: float) -> None:
    model = Model(preset=preset)
    with torch.device("meta"):
        built = AutoModelForCausalLM.from_config(build_transformers_config(model, 4096))
    assert model.dimensions().parameters == sum(parameter.numel() for parameter in built.parameters())
    assert model.dimensions().parameters == pytest.approx(billions * 1e9, rel=0.01)


def test_deepseek_v3_matches_the_published_config() -> None:
    """The defaults in transformers equal the published config.json."""
    actual = build_transformers_config(Model(preset=Preset.DEEPSEEK_V3), 4096).to_dict()
    published = DeepseekV3Config().to_dict()
    differing = {name for name in actual if actual[name] != published.get(name)}
    assert differing <= {"use_cache", "num_nextn_predict_layers", "initializer_range"}, differing
    assert actual["initializer_range"] == 0.006, "the preset uses the paper's initialization"


@pytest.mark.parametrize(
    ("model_type", "name"), [("deepseek_v2", "attention_dropout"), ("gemma2", "final_logit_softcapping")]
)
def test_integers_are_converted_for_float_fields(model_type: str, name: str) -> None:
    """The API server serializes 0.0 as 0."""
    sizes = {"vocab_size": 64, "hidden_size": 32, "num_hidden_layers": 1}
    model = Model.model_validate({"config": {"model_type": model_type, **sizes, name: 0}})
    assert isinstance(getattr(build_transformers_config(model, 64), name), float)


@pytest.mark.parametrize(
    ("config", "error_text"),
    [
        (
            {"model_type": "nothing"},
            "training.model.config.model_type is 'nothing', for which transformers has no causal",
        ),
        ({"model_type": "vit"}, "training.model.config.model_type is 'vit', for which transformers has no causal"),
        ({"model_type": "llama", "intermediate_size": "x"}, "training.model.config is rejected by transformers: "),
        (
            {"model_type": "gpt2", "num_attention_heads": 1, "max_position_embeddings": 32},
            "sequenceLength is 64 and the model has 32 positions",
        ),
    ],
)
def test_invalid_config_is_rejected(config: dict[str, object], error_text: str) -> None:
    fields = {"vocab_size": 9, "hidden_size": 8, "num_hidden_layers": 1, **config}
    with pytest.raises(ConfigurationError, match=error_text):
        build_transformers_config(Model.model_validate({"config": fields}), 64)


def test_a_model_without_positions_takes_samples_of_any_length() -> None:
    fields = {"model_type": "jamba", "vocab_size": 9, "hidden_size": 8, "num_hidden_layers": 1}
    model = Model.model_validate({"config": {**fields, "max_position_embeddings": 32}})
    assert build_transformers_config(model, 64).max_position_embeddings == 32


@pytest.mark.suite("components")
def test_no_model_has_a_batch_norm_that_would_differ_between_ranks() -> None:
    """A BatchNorm would need conversion to SyncBatchNorm. Only vision components have one, and they are not built."""
    directory = Path(models.__file__).parent
    candidates = [
        model_type
        for model_type in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
        for file in (directory / model_type_to_module_name(model_type)).glob("modeling_*.py")
        if "BatchNorm" in file.read_text()
    ]
    assert candidates, "the search must find the model sources"
    for model_type in candidates:
        with torch.device("meta"):
            built = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type))
        assert [name for name, module in built.named_modules() if "BatchNorm" in type(module).__name__] == [], (
            model_type
        )


def override_pretrained(directory: Path, model_type: str, overrides: dict[str, Any], *, legacy: bool = False) -> Any:
    """Save a config.json, in the format of transformers 4 if `legacy`, and load it with `overrides`."""
    sizes: dict[str, Any] = {"model_type": model_type, "vocab_size": 64, "hidden_size": 64, "num_hidden_layers": 2}
    stored = sizes | {"num_attention_heads": 4, "num_key_value_heads": 4, "rope_theta": 5000.0}
    if legacy:
        (directory / "config.json").write_text(json.dumps(stored))
    else:
        AutoConfig.for_model(**stored).save_pretrained(directory)
    model = Model.model_validate({"config": sizes | overrides, "pretrained": str(directory)})
    return build_transformers_config(model, 64, directory)


@pytest.mark.parametrize("legacy", [False, True])
def test_rope_overrides_apply_to_a_pretrained_model(tmp_path: Path, legacy: bool) -> None:
    config = override_pretrained(tmp_path, "qwen2", {"rope_theta": 300000}, legacy=legacy)
    assert config.rope_parameters["rope_theta"] == 300000
    scaling = {"rope_type": "linear", "factor": 2.0}
    config = override_pretrained(tmp_path, "qwen2", {"rope_scaling": scaling}, legacy=legacy)
    assert config.rope_parameters == scaling | {"rope_theta": 5000.0}


@pytest.mark.parametrize(
    ("model_type", "overrides"),
    [("qwen2", {"attention_dropout": 0.5}), ("qwen3_moe", {"output_router_logits": True, "router_aux_loss_coef": 1})],
)
def test_overrides_apply_to_a_pretrained_model(tmp_path: Path, model_type: str, overrides: dict[str, Any]) -> None:
    config = override_pretrained(tmp_path, model_type, overrides)
    assert {name: getattr(config, name) for name in overrides} == overrides
    assert config.num_attention_heads == 4, "other fields come from config.json"


def test_sliding_window_override_updates_layer_types(tmp_path: Path) -> None:
    overrides = {"use_sliding_window": True, "sliding_window": 16, "max_window_layers": 1}
    assert override_pretrained(tmp_path, "qwen2", overrides).layer_types == ["full_attention", "sliding_attention"]


@pytest.mark.parametrize(
    ("model_type", "overrides", "message"),
    [
        ("qwen2", {"model_type": "llama"}, "model_type is qwen2 in .* and llama in training.model"),
        ("qwen2", {"atention_dropout": 0.5}, "atention_dropout is 0.5, but qwen2 has no such field"),
        ("qwen2", {"attention_dropout": "x"}, "transformers rejects {'attention_dropout': 'x'}"),
        ("qwen2", {"sliding_window": 16}, "sliding_window is 16, but transformers resets it to None"),
        ("qwen2", {"attention_dropout": 0.5, "intermediate_size": 8}, "intermediate_size is 8, but the pretrained"),
        ("qwen2", {"tie_word_embeddings": True}, "tie_word_embeddings is True, but the pretrained"),
        ("gpt2", {"rope_theta": 9}, "rope_theta is 9, but gpt2 has no configurable rotary"),
        ("gemma3_text", {"rope_theta": 9}, "rope_theta is 9, but gemma3_text configures RoPE per layer type"),
    ],
)
def test_unusable_overrides_are_rejected_by_name(
    tmp_path: Path, model_type: str, overrides: dict[str, Any], message: str
) -> None:
    with pytest.raises(ConfigurationError, match=message):
        override_pretrained(tmp_path, model_type, overrides)


def test_routing_must_match_the_pretrained_model(tmp_path: Path) -> None:
    build_transformers_config(Model.model_validate(LIKE_V2_LITE), 64).save_pretrained(tmp_path)
    model = Model.model_validate({"preset": "Tiny", "pretrained": str(tmp_path)})
    with pytest.raises(ConfigurationError, match=r"model_type is deepseek_v2 in .* and deepseek_v3 in training.model"):
        build_transformers_config(model, 64, tmp_path)


def test_parameters_that_are_counted_from_a_config_match_the_built_model() -> None:
    counted = set()
    for name, published in published_configs.SUPPORTED.items():
        stored = {"routed_scaling_factor": 1.0} | published
        if stored["model_type"] == "qwen3_moe":
            stored |= {"head_dim": 8, "tie_word_embeddings": True}
        model = Model(pretrained="/model").with_stored_config(stored)
        if model.is_described():
            built = published_configs.build_model(stored)
            assert model.dimensions().parameters == sum(weight.numel() for weight in built.parameters()), name
            counted.add(stored["model_type"])
    assert counted == {"deepseek_v2", "deepseek_v3", "llama", "qwen2", "qwen3", "qwen3_moe"}
