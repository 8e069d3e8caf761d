"""Tests the sizes of model presets and their overrides."""

import pytest

from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.model import PRESETS, Model, Preset, ScoringFunc
from ciuic_api.training.spec import Training


def test_deepseek_v3_has_its_published_size() -> None:
    assert Model(preset=Preset.DEEPSEEK_V3).dimensions().parameters == pytest.approx(671e9, rel=0.001)


def test_explicit_fields_override_the_preset() -> None:
    config = {"num_hidden_layers": 4, "scoring_func": "sigmoid"}
    architecture = Model.model_validate({"preset": "DeepSeek-V2-Lite", "config": config}).architecture()
    assert (architecture.num_hidden_layers, architecture.scoring_func, architecture.hidden_size) == (
        4,
        ScoringFunc.SIGMOID,
        2048,
    )
    assert Model().architecture() == PRESETS[Preset.TINY]


def test_equivalent_model_specs_have_the_same_compatibility_key() -> None:
    def build_key(**model: object) -> str:
        return build_compatibility_key(Training.model_validate({"steps": 1, "model": model}))

    same, deeper = (build_key(preset="Tiny", config={"num_hidden_layers": layers}) for layers in (3, 4))
    assert build_key(preset="Tiny") == build_key() == same != deeper


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("n_routed_experts", 9),
        ("n_routed_experts", 2),
        ("n_group", 0),
        ("n_group", [2]),
        ("topk_group", 3),
        ("num_experts_per_tok", 5),
        ("first_k_dense_replace", 4),
        ("qk_rope_head_dim", 7),
        ("scoring_func", {}),
        ("routed_scaling_factor", "2"),
        ("hiddenSize", 8),
    ],
)
def test_invalid_change_of_a_preset_is_named(name: str, value: object) -> None:
    with pytest.raises(ValueError, match=f"config.{name} "):
        Model.model_validate({"preset": "Tiny", "config": {name: value}})
