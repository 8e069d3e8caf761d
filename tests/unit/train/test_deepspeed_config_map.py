"""Tests that a DeepSpeed configuration from a ConfigMap is applied and validated like an inline one."""

import json
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.training.deepspeed_config import Precision
from ciuic_api.training.spec import Training
from ciuic_trainer.ipc.rank_env import RankEnv
from ciuic_trainer.train.__main__ import read_training
from ciuic_trainer.train.base.errors import ConfigurationError
from tests.support.deepspeed_configs import FP8_BLOCK, FP16_BLOCK

ENV: Any = RankEnv.__new__(RankEnv)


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
            '{"prescale_gradients": true}',
            "not a valid DeepSpeed configuration: prescale_gradients: Extra inputs are not permitted",
        ),
        (
            '{"optimizer": {"type": "Adam"}}',
            "training.deepspeed.optimizer is not supported: the trainer always uses AdamW",
        ),
        (
            '{"gradient_clipping": -1}',
            "training.deepspeed.gradient_clipping must be from 0 to 1000000.0; 1.0 is common",
        ),
        (
            '{"zero_optimization": {"offload_param": {"device": "nvme"}}}',
            "nvme_path must be set if and only if the offload device is nvme",
        ),
        ('{"zero_optimization": {"stage": 0}}', "zero_optimization.stage must be from 1 to 3"),
        ('{"zero_optimization": {"stage": 2, "offload_param": {"device": "cpu"}}}', "offload_param needs stage 3"),
        ('{"zero_optimization": {"sub_group_size": -5}}', "zero_optimization.sub_group_size must be from 0"),
        ('{"fp8": {"enabled": true}}', "fp8.enabled needs bf16.enabled"),
        ('{"fp16": {"enabled": true}, "bf16": {"enabled": true}}', "must not both be true"),
    ],
)
def test_invalid_configuration_is_reported(tmp_path: Path, text: str | None, error_text: str) -> None:
    with pytest.raises(ConfigurationError) as raised:
        read(tmp_path, text)
    assert error_text in str(raised.value)
