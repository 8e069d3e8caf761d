"""Tests that each DeepSpeed key is mapped to a training field, passed through or rejected by name."""

from typing import Any

import pydantic
import pytest

from ciuic_api.training.deepspeed_config import UNSUPPORTED_KEYS, UNSUPPORTED_ZERO_KEYS, DeepSpeed
from ciuic_api.training.spec import Training
from tests.support.deepspeed_configs import FP8_BLOCK, FP16_BLOCK


def resolved(block: dict[str, Any], **fields: Any) -> Training:
    return Training.model_validate({"steps": 5, "deepspeed": block, **fields}).with_deepspeed_overrides()


@pytest.mark.parametrize(
    ("block", "field", "value"),
    [
        ({"train_micro_batch_size_per_gpu": 7}, "micro_batch_size", 7),
        ({"gradient_accumulation_steps": 3}, "gradient_accumulation", 3),
        ({"gradient_clipping": 0.0}, "gradient_clipping", 0.0),
        ({"gradient_clipping": 0.5}, "gradient_clipping", 0.5),
        ({"bf16": {"enabled": True}}, "precision", "bf16"),
        ({"fp16": {"enabled": True}}, "precision", "fp16"),
        ({"fp16": {"enabled": False}, "bf16": {"enabled": False}}, "precision", "fp32"),
        ({}, "micro_batch_size", 9),
    ],
)
def test_keys_replace_fields(block: dict[str, Any], field: str, value: Any) -> None:
    assert getattr(resolved(block, microBatchSize=9, precision="fp32"), field) == value


def test_without_the_block_nothing_changes() -> None:
    training = Training.model_validate({"steps": 5})
    assert training.with_deepspeed_overrides() is training


def test_passthrough_keys() -> None:
    assert DeepSpeed.model_validate(FP8_BLOCK).passthrough_config() == {
        "zero_optimization": {"stage": 3, "offload_param": {"device": "cpu", "pin_memory": False}}
    }
    zero = FP16_BLOCK["zero_optimization"]
    passed = DeepSpeed.model_validate(FP16_BLOCK).passthrough_config()
    assert passed == {"zero_optimization": zero, "steps_per_print": 2000, "wall_clock_breakdown": False}
    assert isinstance(passed["zero_optimization"]["reduce_bucket_size"], int), "DeepSpeed requires integers"


@pytest.mark.parametrize("key", UNSUPPORTED_KEYS)
def test_unsupported_keys_are_rejected_with_a_remedy(key: str) -> None:
    value: Any = {"train_batch_size": 32, "communication_data_type": "fp32"}.get(key, {"type": "x"})
    with pytest.raises(
        pydantic.ValidationError, match=f"training.deepspeed.{key} is not supported: .*(remove it|enable)"
    ):
        DeepSpeed.model_validate({key: value})


@pytest.mark.parametrize("key", UNSUPPORTED_ZERO_KEYS)
def test_unsupported_zero_keys_are_rejected_with_a_remedy(key: str) -> None:
    with pytest.raises(pydantic.ValidationError, match=rf"zero_optimization.{key} is not supported: .*remove it"):
        DeepSpeed.model_validate({"zero_optimization": {key: True}})


def test_min_loss_scale_must_be_an_integer() -> None:
    """Otherwise DeepSpeed would reject it only after the ranks have started."""
    assert DeepSpeed.model_validate({"fp16": {"min_loss_scale": 2.0}}).fp16 is not None
    with pytest.raises(pydantic.ValidationError, match="min_loss_scale"):
        DeepSpeed.model_validate({"fp16": {"min_loss_scale": 1.5}})


@pytest.mark.parametrize(
    "key",
    [
        "prescale_gradients",
        "sequence_parallel_size",
        "seq_parallel_communication_data_type",
        "checkpoint",
        "datastates_ckpt",
    ],
)
def test_incompatible_features_are_rejected(key: str) -> None:
    """DeepSpeed's sequence parallelism fails on latent attention, and its asynchronous checkpoint engines do not work."""
    with pytest.raises(pydantic.ValidationError, match=key):
        DeepSpeed.model_validate({key: 1})
