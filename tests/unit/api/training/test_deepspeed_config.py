"""Tests that each DeepSpeed key is applied, ignored with a note, or reported as an error."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.validation import find_setting_errors
from ciuic_api.training.deepspeed_config import Settings
from ciuic_api.training.deepspeed_conflicts import find_deepspeed_error
from ciuic_api.training.deepspeed_keys import IGNORED_KEYS, UNSUPPORTED_KEYS
from ciuic_api.training.deepspeed_schema import SPELLINGS
from ciuic_api.training.spec import Training
from tests.support.deepspeed_configs import AUTO_SIZES, AUTO_STAGE_2, AUTO_STAGE_3, FP8_BLOCK, FP16_BLOCK, SHORT_NAMES
from tests.support.schema_strategies import ANY_JSON

RANKS = 8


def parse(config: dict[str, Any], **fields: Any) -> Training:
    return Training.model_validate({"steps": 100, "deepspeed": config, **fields})


def resolve(config: dict[str, Any], **fields: Any) -> Training:
    training = parse(config, **fields)
    assert find_deepspeed_error(training, RANKS) is None
    return training.resolve(RANKS)


@pytest.mark.parametrize("config", [AUTO_STAGE_2, AUTO_STAGE_3, FP8_BLOCK, FP16_BLOCK, SHORT_NAMES, AUTO_SIZES])
def test_common_configurations_are_accepted_and_stored_unchanged(config: dict[str, Any]) -> None:
    assert resolve(config).to_json()["deepspeed"] == config


def test_auto_takes_the_values_of_the_job() -> None:
    fields = {
        "microBatchSize": 3,
        "accumulation": {"steps": 5},
        "gradientClipping": 0.3,
        "precision": "fp16",
        "weightDecay": 0.02,
        "adam": {"beta2": 0.99},
        "learningRate": {"peak": 1e-5, "warmupSteps": 7, "schedule": "Constant", "minRatio": 0},
    }
    assert resolve(AUTO_STAGE_3, **fields).to_json() | {"deepspeed": {}} == resolve({}, **fields).to_json()


def test_auto_sizes_follow_the_hidden_size() -> None:
    zero = resolve(AUTO_STAGE_3).deepspeed_config().resolve_zero(3584)
    sizes = zero.reduce_bucket_size, zero.stage3_prefetch_bucket_size, zero.stage3_param_persistence_threshold
    assert sizes == (12_845_056, 11_560_550, 35_840)


def test_short_names_are_applied() -> None:
    zero = resolve(SHORT_NAMES).deepspeed_config().resolve_zero(100)
    assert (zero.stage3_max_live_parameters, zero.stage3_prefetch_bucket_size) == (0, 9000)


def test_every_spelling_of_deepspeed_accepts_auto_as_the_default() -> None:
    for block, spellings in SPELLINGS.items():
        for spelling in spellings:
            config: Any = "auto"
            for key in reversed([*block.split("."), spelling]):
                config = {key: config}
            assert resolve(config).deepspeed_config().settings == Settings(), config


def test_explicit_values_come_before_the_defaults() -> None:
    params = {"lr": 2e-5, "betas": [0.8, 0.999], "eps": 1e-6, "weight_decay": 0}
    scheduler = {"type": "WarmupDecayLR", "params": {"warmup_num_steps": 20, "warmup_max_lr": "auto"}}
    training = resolve(
        {"optimizer": {"type": "adam", "params": params}, "scheduler": scheduler, "gradient_clipping": 0}
    )
    assert (training.adam.beta1, training.adam.beta2, training.adam.epsilon) == (0.8, 0.999, 1e-6)
    assert (training.weight_decay, training.gradient_clipping) == (0, 0)
    assert (training.learning_rate.peak, training.learning_rate.warmup_steps) == (2e-5, 20)
    assert training.compute_learning_rate(62, 20) == pytest.approx(1e-5)


@pytest.mark.parametrize(
    ("config", "path", "same", "other"),
    [
        ({"optimizer": {"params": {"lr": 0.001}}}, "learningRate.peak", 0.001, 1e-5),
        ({"optimizer": {"params": {"betas": [0.9, 0.99]}}}, "adam.beta2", 0.99, 0.95),
        ({"optimizer": {"params": {"weight_decay": 0}}}, "weightDecay", 0, 0.1),
        ({"train_micro_batch_size_per_gpu": 2}, "microBatchSize", 2, 4),
        ({"gradient_accumulation_steps": 2}, "accumulation.steps", 2, 1),
        ({"gradient_clipping": 1}, "gradientClipping", 1, 0),
        ({"scheduler": {"type": "WarmupLR"}}, "learningRate.schedule", "Constant", "Cosine"),
        ({"scheduler": {"type": "WarmupDecayLR"}}, "learningRate.minRatio", 0, 0.1),
        ({"bf16": {"enabled": True}}, "precision", "bf16", "fp32"),
    ],
)
def test_two_values_for_one_setting_are_refused(config: dict[str, Any], path: str, same: Any, other: Any) -> None:
    def find_error(value: Any) -> str:
        for key in reversed(path.split(".")):
            value = {key: value}
        return find_deepspeed_error(parse(config, **value), RANKS) or ""

    assert not find_error(same)
    assert next(iter(config)) in find_error(other) and f"but training.{path} is {other}" in find_error(other)


@pytest.mark.parametrize(
    ("config", "fields", "expected"),
    [
        ({"train_micro_batch_size_per_gpu": 7, "gradient_accumulation_steps": 3}, {}, (7, 3)),
        ({"train_batch_size": 64, "train_micro_batch_size_per_gpu": 2}, {}, (2, 4)),
        ({"train_batch_size": 64, "gradient_accumulation_steps": 8}, {}, (1, 8)),
        ({"train_batch_size": 64}, {}, (4, 2)),
        ({"train_batch_size": 48}, {}, (6, 1)),
        ({"train_batch_size": 64, "gradient_accumulation_steps": "auto"}, {"microBatchSize": "Auto"}, ("Auto", 8)),
    ],
)
def test_batch_sizes_are_derived_from_each_other(config: dict[str, Any], fields: dict[str, Any], expected: Any) -> None:
    training = resolve(config, **fields)
    assert (training.micro_batch_size, training.accumulation.steps) == expected


@pytest.mark.parametrize(
    ("config", "requested", "expected"),
    [
        ({"bfloat16": {"enabled": True}}, "Auto", "bf16"),
        ({"bf16": {"enabled": True}}, "fp8", "fp8"),
        ({"fp16": {"enabled": True}}, "Auto", "fp16"),
        ({"fp16": {"enabled": False}, "bf16": {"enabled": "auto"}}, "Auto", "Auto"),
        ({"fp16": {"enabled": False}, "bf16": {"enabled": False}}, "Auto", "fp32"),
        (FP8_BLOCK, "Auto", "fp8"),
    ],
)
def test_precision(config: dict[str, Any], requested: str, expected: str) -> None:
    assert resolve(config, precision=requested).precision == expected


def test_keys_without_effect_are_noted() -> None:
    zero = {"offload_param": {"device": "cpu"}, "offload_optimizer": {"device": "cpu", "nvme_path": "/local"}}
    training = resolve(AUTO_STAGE_2 | {"my_tool": 1, "zero_optimization": AUTO_STAGE_2["zero_optimization"] | zero})
    notes = " ".join(training.deepspeed_config().notes)
    for key in ("my_tool", "monitor_config", "round_robin_gradients", "offload_param", "offload_optimizer.nvme_path"):
        assert key in notes
    assert (training.zero().offload_param.device, training.zero().offload_optimizer.nvme_path) == ("none", None)
    assert resolve(AUTO_STAGE_2).zero().offload_optimizer.device == "cpu", "cpu_offload is the deprecated spelling"


@pytest.mark.parametrize(
    ("config", "fields", "message"),
    [
        ({"train_batch_size": 60}, {}, "train_batch_size is 60, but 7 samples x 1 micro-steps x 8 ranks is 56"),
        (
            AUTO_STAGE_3 | {"train_batch_size": 64},
            {"microBatchSize": 4, "accumulation": {"steps": 4}},
            "train_batch_size is 64, but 4 samples x 4",
        ),
        ({"gradient_cliping": 1}, {}, "gradient_cliping is unknown (did you mean gradient_clipping?)"),
        ({"fp16": {"turbo": 1}}, {}, "fp16.turbo is unknown (correct or remove it)"),
        ({"fp16": True}, {}, "fp16 is true (write an object"),
        ({"gradient_clipping": -1}, {}, "gradient_clipping is -1 (it must be greater than or equal to 0)"),
        ({"fp16": {"min_loss_scale": 1.5}}, {}, "fp16.min_loss_scale is 1.5 (it must be a valid integer"),
        ({"zero_optimization": {"stage": "all"}}, {}, 'zero_optimization.stage is "all" (it must be a valid integer'),
        ({"zero_optimization": {"max_live_parameters": 1, "stage3_max_live_parameters": 2}}, {}, "two values"),
        ({"zero_optimization": {"offload_param": {"device": "nvme"}}}, {}, "offload_param.nvme_path is missing"),
        ({"zero_optimization": {"stage": 2}}, {"expertParallel": 2}, "training.expertParallel needs stage 3"),
        (
            {"zero_optimization": {"zero_hpz_partition_size": 2}},
            {"expertParallel": 2},
            "cannot combine with training.expert",
        ),
        ({"zero_optimization": {"zero_hpz_partition_size": 3}}, {}, "is 3, which does not divide the 8 ranks"),
        ({"fp16": {"enabled": True}, "bf16": {"enabled": True}}, {}, "fp16.enabled cannot be combined with bf16"),
        ({"bf16": {"enabled": False}}, {"precision": "bf16"}, "bf16.enabled is false, but the precision bf16 needs it"),
        ({"optimizer": {"type": "Adam", "params": {"adam_w_mode": False}}}, {}, "adam_w_mode is false"),
        ({"scheduler": {"params": {"warmup_num_steps": 5}}}, {}, "scheduler.type is missing"),
        ({"scheduler": {"type": "WarmupLR", "params": {"cos_min_ratio": 0.1}}}, {}, "is not a parameter of WarmupLR"),
        ({}, {"microBatchSize": "Auto"}, "microBatchSize Auto requires accumulation.steps above 1"),
        ({"train_micro_batch_size_per_gpu": 1}, {"rankWeights": {"mode": "Auto"}}, "requires a microBatchSize above 1"),
        ({}, {"linearPrecision": {"bf16": ["*.o_proj"]}}, "linearPrecision.bf16 requires precision fp8"),
    ],
)
def test_errors_name_the_key_and_the_value(config: dict[str, Any], fields: dict[str, Any], message: str) -> None:
    assert message in (find_deepspeed_error(parse(config, **fields), RANKS) or "")


def test_all_unsupported_keys_are_listed_at_once() -> None:
    config = AUTO_STAGE_2 | {
        "tensor_parallel": {"autotp_size": 2},
        "optimizer": {"type": "Lamb"},
        "scheduler": {"type": "OneCycle"},
        "zero_optimization": {"zero_quantized_gradients": True, "zero_quantized_weights": False},
    }
    spec = JobSpec.model_validate({"nodes": 1, "training": {"steps": 1, "deepspeed": config}})
    (message,) = find_setting_errors(spec)
    keys = [problem.split()[0] for problem in message.removeprefix("training.deepspeed: ").split("; ")]
    assert sorted(keys) == [
        "optimizer.type",
        "scheduler.type",
        "tensor_parallel.autotp_size",
        "zero_optimization.zero_quantized_gradients",
    ]


def list_paths(model: Any, prefix: str = "") -> list[str]:
    paths = []
    for name, field in model.model_fields.items():
        paths.append(prefix + name)
        if hasattr(type(field.default), "model_fields"):
            paths += list_paths(type(field.default), f"{prefix}{name}.")
    return paths


@given(st.sampled_from([*list_paths(Settings), *IGNORED_KEYS, *UNSUPPORTED_KEYS]), ANY_JSON)
def test_no_value_crashes_the_validation(path: str, value: Any) -> None:
    for key in reversed(path.split(".")):
        value = {key: value}
    find_deepspeed_error(parse(value), RANKS)
