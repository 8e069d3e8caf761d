"""Presets have the published sizes, and fields given beside them win."""

import pytest

from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.model import PRESETS, Model, Preset, ScoringFunc
from ciuic_api.training.spec import Training


def test_the_largest_has_its_published_size() -> None:
    assert Model(preset=Preset.DEEPSEEK_V3).dimensions().parameters == pytest.approx(671e9, rel=0.001)


def test_what_is_given_wins_and_the_rest_is_the_presets() -> None:
    architecture = Model(
        preset=Preset.DEEPSEEK_V2_LITE, num_hidden_layers=4, scoring_func=ScoringFunc.SIGMOID
    ).architecture()
    assert (architecture.num_hidden_layers, architecture.scoring_func, architecture.hidden_size) == (
        4,
        ScoringFunc.SIGMOID,
        2048,
    )
    assert Model().architecture() == PRESETS[Preset.TINY]


def test_checkpoints_fit_a_model_that_is_written_in_another_way() -> None:
    def of(**model: object) -> str:
        return build_compatibility_key(Training.model_validate({"steps": 1, "model": model}))

    assert of(preset="Tiny") == of() == of(num_hidden_layers=3) != of(num_hidden_layers=4)
