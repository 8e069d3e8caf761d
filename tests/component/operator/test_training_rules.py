"""Tests for the API server's validation and defaulting of `spec.training`."""

import pytest

from ciuic_api.training.spec import Training
from tests.component.operator.job_bodies import Json, applied
from tests.support.deepspeed_configs import AUTO_STAGE_2, AUTO_STAGE_3, FP8_BLOCK
from tools.processes.api_server import ApiServer

LLAMA = {
    "model_type": "llama",
    "vocab_size": 9,
    "hidden_size": 8,
    "num_hidden_layers": 1,
    "rope_parameters": {"rope_theta": 1e4},
}


@pytest.mark.parametrize(
    ("training", "message"),
    [
        ({"model": {"preset": "V3"}}, 'supported values: "Tiny", "DeepSeek-V2-Lite", "DeepSeek-V2", "DeepSeek-V3"'),
        ({"learningRate": {"warmupRatio": 0.1, "warmupSteps": 5}}, "warmupSteps has no effect when warmupRatio is set"),
        ({"eval": {"everyEpochs": 1, "everySteps": 5}}, "everySteps has no effect when everyEpochs is set"),
        ({"eval": {"full": True, "batches": 9}}, "batches has no effect when full is true"),
        ({"eval": {"path": "/validation", "everySteps": 0}}, "turns evaluation off, so its other fields"),
        ({"eval": {"path": "/validation", "split": "test"}}, "split applies only if eval.path is a dataset ID"),
        (
            {"model": {"pretrained": "/model", "revision": "main"}},
            "revision applies only if pretrained is a Hugging Face",
        ),
        ({"model": {"trustRemoteCode": True}}, "trustRemoteCode has no effect without pretrained"),
        ({"model": {"pretrained": "/model"}, "export": {"path": "/model"}}, "would overwrite model.pretrained"),
        (
            {"model": {"config": {"model_type": "llama"}}},
            "training.model.config needs model_type, vocab_size",
        ),
        (
            {"model": {"config": LLAMA}, "auxLossCoefficient": 0.1},
            "training.auxLossCoefficient applies only to model_type deepseek_v2 and deepseek_v3",
        ),
        ({"learningRate": {"multiStep": {}}}, "multiStep has no effect without schedule MultiStep"),
        ({"learningRate": {"decay": {}}}, "decay has no effect without schedule WarmupStableDecay"),
        ({"expertParallel": 2}, "training.expertParallel must divide nodes x ranksPerNode"),
        ({"learningRate": {"peak": 11}}, "training.learningRate.peak in body should be less than or equal to 10"),
        ({"model": {"pretrained": "/models/mine"}}, "training.data is required for this model"),
        ({"model": {"preset": "DeepSeek-V2-Lite"}, "learningRate": {"peak": 0.006}}, "must be at most 0.002"),
        ({"steps": None}, "training needs exactly one of steps and epochs"),
        ({"export": {"format": "Disabled", "dtype": "bf16"}}, "Disabled turns the export off"),
        ({"model": {"pretrained": "/model"}, "guards": {"spikeWindowSteps": 8}}, "without spikeSigma"),
        ({"learningRate": {"schedule": "cosine"}}, 'supported values: "Cosine", "QuarterCosine", "RisingCosine"'),
        ({"learningRate": {"warmup": "PerLayer"}}, 'supported values: "Uniform", "LayerWise"'),
        ({"learningRate": {"schedul": "Cosine"}}, 'unknown field "spec.training.learningRate.schedul"'),
        (
            {"learningRate": {"reduceOnPlateau": {"factor": 0}}},
            "it must not be 0; use at least 0.01",
        ),
        (
            {"learningRate": {"reduceOnPlateau": {"windowSteps": 1}}},
            "training.learningRate.reduceOnPlateau.windowSteps in body should be greater than or equal to 2",
        ),
        (
            {"guards": {"spikeWindowSteps": 1000}},
            "training.guards.spikeWindowSteps in body should be less than or equal to 512",
        ),
        (
            {"guards": {"spikeSigma": -1}},
            "training.guards.spikeSigma in body should be greater than or equal to 0",
        ),
        (
            {"accumulation": {"stages": [{"fromStep": 9, "factor": 2}, {"fromStep": 8, "factor": 3}]}},
            "training.accumulation.stages must be sorted by fromStep; sort them",
        ),
        (
            {"accumulation": {"stages": [{"fromStep": 0, "factor": 2}]}},
            "training.accumulation.stages[0].fromStep in body should be greater than or equal to 1",
        ),
        (
            {
                "accumulation": {
                    "mode": "Dynamic",
                    "prometheus": {"url": "prometheus:9090", "utilization": "x", "freeMemory": "y"},
                }
            },
            "training.accumulation.prometheus.url must begin with http:// or https://; for example, use",
        ),
        (
            {"accumulation": {"mode": "Dynamic"}},
            "training.accumulation.mode Dynamic can read the load of NVIDIA GPUs only",
        ),
        (
            {"accumulation": {"prometheus": {"url": "http://prometheus", "utilization": "x", "freeMemory": "y"}}},
            "training.accumulation.prometheus has no effect without mode Dynamic",
        ),
        (
            {"accumulation": {"stages": [{"fromStep": 1000, "factor": 2}]}},
            "training.accumulation.stages has no effect without mode ByStep; set it, or remove the stages",
        ),
        (
            {"microBatchSize": 1, "rankWeights": {"mode": "Auto"}},
            "training.rankWeights requires a microBatchSize above 1",
        ),
        (
            {"microBatchSize": "Auto", "accumulation": {"steps": 8}, "rankWeights": {"values": [1, 2]}},
            "training.rankWeights requires a microBatchSize above 1",
        ),
        ({"eval": {"everyEpochs": 0}}, "must not be 0; use at least 0.001"),
        ({"sequenceLength": 4}, "training.sequenceLength in body should be greater than or equal to 8"),
        ({"sequenceLength": "long"}, "training.sequenceLength must be a number without quotes, or Auto"),
        ({"microBatchSize": "Auto"}, "requires accumulation.steps above 1; set it to the number of samples"),
        ({"microBatchSize": "all"}, "training.microBatchSize must be a number without quotes, or Auto"),
        ({"microBatchSize": 0}, "training.microBatchSize in body should be greater than or equal to 1"),
        (
            {"microBatchSize": "Auto", "accumulation": {"steps": 8, "mode": "ByStep"}},
            "training.microBatchSize Auto requires a fixed number of samples per step",
        ),
        ({"lora": {}}, "training.lora and training.freeze need a model to start from"),
        ({"export": {"path": "/x", "format": "Adapter"}}, "training.export.format Adapter needs training.lora"),
        (
            {"model": {"biasUpdateRate": 0.001}, "lora": {}, "export": {"path": "/x", "format": "Adapter"}},
            "training.export.format Adapter would lose the updated router biases",
        ),
        ({"profile": {"fromStep": 101}}, "training.profile.fromStep must not exceed steps; lower it"),
        ({"linearPrecision": {"bf16": ["lm_head"]}}, "training.linearPrecision.bf16 requires precision fp8; set that"),
        (
            {"data": {"path": "data/train.jsonl"}},
            "training.data.path must be a directory in the pod, such as /data/x, an S3 URI",
        ),
        ({"data": {"sources": [{"path": "gs://x/y"}]}}, "training.data.sources[].path must be a directory in the pod"),
        (
            {"model": {"pretrained": "https://example.com/deepseek-ai/DeepSeek-V2-Lite"}},
            "training.model.pretrained must be a Hugging Face model ID",
        ),
    ],
)
def test_invalid_training_is_rejected_with_a_message(api: ApiServer, training: Json, message: str) -> None:
    assert message in applied(api, training).error


def test_quoted_number_is_not_taken_for_auto(api: ApiServer) -> None:
    error = applied(api, {"microBatchSize": "4"}).error
    assert "without quotes" in error and "Auto requires" not in error


def test_invalid_size_is_rejected_with_an_example(api: ApiServer) -> None:
    error = applied(api, {}, memory={"shm": "8GB"}).error
    assert "memory.shm" in error and "8GB" in error and "for example 512Mi or 8Gi" in error


def test_pretrained_model_needs_no_sizes(api: ApiServer) -> None:
    model = {"pretrained": "deepseek-ai/DeepSeek-V3", "revision": "main", "config": {"rope_theta": 50000}}
    fields = {"model": model, "data": {"path": "/data"}, "expertParallel": 16, "auxLossCoefficient": 0.001}
    assert not applied(api, fields, nodes=16).error


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"command": ["torchrun", "train.py"], "launchMode": "PerNode"}, ""),
        ({"command": ["python", *["x"] * 500], "args": ["x" * 10000, *["x"] * 500]}, ""),
        ({"args": ["train.py"]}, "args and launchMode: PerNode or Ray require command"),
        ({"command": ["python", "train.py"]}, ""),
        (
            {"command": ["python", "x"], "podTemplate": {"spec": {"containers": [{"name": "trainer", "args": ["x"]}]}}},
            "sets command or args for trainer, which would replace the agent; use spec.command",
        ),
        (
            {
                "command": ["python", "x"],
                "podTemplate": {"spec": {"containers": [{"name": "x", "image": "x", "args": ["x"]}]}},
            },
            "",
        ),
    ],
)
def test_custom_script_command_is_validated(api: ApiServer, fields: Json, message: str) -> None:
    result = applied(api, None, **({"nodes": 2, "checkpoint": None} | fields))
    assert bool(result.error) == bool(message) and message in result.error, result.error


CUSTOM = {"device": "xpu", "backend": "xccl", "resource": "example.com/npu"}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (
            {"accelerator": "Custom"},
            "customAccelerator and accelerator: Custom must be used together; set both or neither",
        ),
        ({"customAccelerator": CUSTOM}, "customAccelerator and accelerator: Custom must be used together"),
        (
            {"accelerator": "Custom", "customAccelerator": CUSTOM | {"resource": "npu"}},
            "customAccelerator.resource must be an extended resource",
        ),
        ({"accelerator": "Custom", "customAccelerator": CUSTOM}, ""),
    ],
)
def test_custom_accelerator_requires_a_valid_definition(api: ApiServer, fields: Json, message: str) -> None:
    result = applied(api, {}, **fields)
    assert bool(result.error) == bool(message) and message in result.error, result.error


@pytest.mark.parametrize(
    "training",
    [
        {},
        {
            "model": {"preset": "DeepSeek-V3", "config": {"num_hidden_layers": 4}},
            "data": {"path": "/data"},
            "learningRate": {"peak": 2e-4},
            "profile": {"fromStep": 9},
        },
        {"model": {"config": LLAMA}, "data": {"sources": [{"path": "/opt/ciuic/data/kjv"}]}},
        {"model": {"preset": "Tiny", "config": {"scoring_func": "softmax"}}, "auxLossCoefficient": 0.003},
        {"model": {"pretrained": "a/b"}, "data": {"path": "s3://a/b.jsonl"}, "steps": None, "sequenceLength": None},
        {
            "model": {"preset": "DeepSeek-V2-Lite"},
            "data": {"path": "/data"},
            "deepspeed": {"optimizer": {"type": "AdamW", "params": {"lr": 4.2e-4}}},
        },
        {"learningRate": {"reduceOnPlateau": {}}},
        {"accumulation": {"mode": "ByStep"}},
        {"deepspeed": FP8_BLOCK},
        {"deepspeed": AUTO_STAGE_2},
        {"deepspeed": AUTO_STAGE_3},
        {"learningRate": {"schedule": "MultiStep", "multiStep": {}}},
        {"microBatchSize": "Auto", "accumulation": {"steps": 16}, "sequenceLength": "Auto"},
        {"deepspeed": {"zero_optimization": {"stage": 1}}},
        {
            "accumulation": {
                "mode": "Dynamic",
                "prometheus": {"url": "http://prometheus:9090", "utilization": "x", "freeMemory": "y"},
            }
        },
        {"precision": "fp8", "linearPrecision": {"bf16": ["*.o_proj"], "fp32": ["lm_head"]}},
        {"accumulation": {"mode": "ByStep", "stages": [{"fromStep": 8, "factor": 2.5}], "rateScaling": "Linear"}},
        {"learningRate": {"schedule": "QuarterCosine", "warmup": "LayerWise", "reduceOnPlateau": {"floor": 0.5}}},
    ],
)
def test_api_server_defaults_match_trainer_defaults(api: ApiServer, training: Json) -> None:
    result = applied(api, training)
    assert not result.error
    assert (
        result.body["spec"]["training"]
        == Training.model_validate({"steps": 100, "sequenceLength": 64, **training}).to_json()
    )


@pytest.mark.parametrize(
    ("checkpoint", "message"),
    [
        ({}, ""),
        ({"directory": "/output"}, ""),
        ({"directory": "output"}, "must be an absolute path"),
    ],
)
def test_checkpoint_directory_must_be_absolute(api: ApiServer, checkpoint: Json, message: str) -> None:
    result = applied(api, None, command=["python", "train.py"], checkpoint={"path": "s3://ckpt/x", **checkpoint})
    assert bool(result.error) == bool(message) and message in result.error, result.error
