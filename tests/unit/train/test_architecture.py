"""Tests the sizes of model presets and their overrides."""

import pytest

from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.model import PRESETS, Model, Preset, ScoringFunc
from ciuic_api.training.spec import Training


def test_deepseek_v3_has_its_published_size() -> None:
    assert Model(preset=Preset.DEEPSEEK_V3).dimensions().parameters == pytest.approx(671e9, rel=0.001)


def test_explicit_fields_override_the_preset() -> None:
    architecture = Model(
        preset=Preset.DEEPSEEK_V2_LITE, num_hidden_layers=4, scoring_func=ScoringFunc.SIGMOID
    ).architecture()
    assert (architecture.num_hidden_layers, architecture.scoring_func, architecture.hidden_size) == (
        4,
        ScoringFunc.SIGMOID,
        2048,
    )
    assert Model().architecture() == PRESETS[Preset.TINY]


def test_equivalent_model_specs_have_the_same_compatibility_key() -> None:
    def build_key(**model: object) -> str:
        return build_compatibility_key(Training.model_validate({"steps": 1, "model": model}))

    assert build_key(preset="Tiny") == build_key() == build_key(num_hidden_layers=3) != build_key(num_hidden_layers=4)
