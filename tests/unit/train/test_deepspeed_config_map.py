"""Tests that a DeepSpeed configuration from a ConfigMap is applied and validated like an inline one."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciuic_api.training.deepspeed_config import Precision
from ciuic_api.training.spec import Training
from ciuic_trainer.__main__ import read_training
from ciuic_trainer.errors import ConfigurationError
from tests.support.deepspeed_configs import FP8_BLOCK, FP16_BLOCK

ENV: Any = SimpleNamespace(world_size=2, full_world_size=2, elastic_world_sizes=None)


def read(directory: Path, text: str | None) -> Training:
    (directory / "training.json").write_text('{"steps": 5, "deepspeedConfigMap": {"name": "mine"}}')
    file = directory / "ds_config.json"
    if text is not None:
        file.write_text(text)
    return read_training(ENV, [str(directory / "training.json")], file)


def test_config_map_is_applied_like_inline_configuration(tmp_path: Path) -> None:
    training = read(tmp_path, json.dumps(FP16_BLOCK | {"gradient_clipping": 0.5}))
    assert (training.precision, training.gradient_clipping) == (Precision.FP16, 0.5)
    assert read(tmp_path, json.dumps(FP8_BLOCK)).precision is Precision.FP8


@pytest.mark.parametrize(
    ("text", "error_text"),
    [
        (None, "ds_config.json of ConfigMap mine is not a valid DeepSpeed configuration: "),
        ("{", "ds_config.json of ConfigMap mine is not a valid DeepSpeed configuration: Invalid JSON"),
        (
            '{"optimizer": {"type": "Lion"}, "train_batch_size": 3}',
            "ds_config.json of ConfigMap mine: optimizer.type is \"Lion\" (it must be 'AdamW' or 'Adam'); train_batch_size is 3",
        ),
    ],
)
def test_invalid_configuration_is_reported(tmp_path: Path, text: str | None, error_text: str) -> None:
    with pytest.raises(ConfigurationError) as raised:
        read(tmp_path, text)
    assert error_text in str(raised.value)
