"""Tests the settings of a job that gives only a model and data."""

from typing import Any

import pytest

from ciuic_api.training.defaults import BATCH_SIZE, fit_batch_size
from ciuic_api.training.spec import Training
from ciuic_trainer.data.epochs import Epoch, count_total_steps


def fine_tune(**fields: Any) -> Training:
    return Training.model_validate({"model": {"pretrained": "org/model"}, "data": {"path": "/data"}} | fields)


def count_steps(training: Training, records: int, ranks: int) -> int:
    resolved = training.resolve(ranks, fit_batch_size(training.get_defaults(), records, ranks))
    samples = resolved.get_micro_batch_size() * ranks
    epoch = Epoch(records, has_records=True)
    return count_total_steps(resolved, epoch, micro_step_samples=samples, completed_steps=0, trained_samples=0)


@pytest.mark.parametrize(
    ("fields", "rate", "spike_sigma", "exports"),
    [
        ({}, 2e-5, 0, True),
        ({"lora": {"rank": 8}}, 2e-4, 0, True),
        ({"guards": {"spikeSigma": 5}, "export": {"format": "Disabled"}}, 2e-5, 5, False),
        ({"model": {"preset": "DeepSeek-V2-Lite"}}, 2.4e-4, 6, False),
        ({"model": {}}, 6e-3, 6, False),
    ],
)
def test_defaults_follow_the_kind(fields: dict[str, Any], rate: float, spike_sigma: int, exports: bool) -> None:
    resolved = fine_tune(**fields).resolve(8)
    assert (resolved.learning_rate.peak, resolved.guards.spike_sigma) == (rate, spike_sigma)
    assert (resolved.get_export() is not None) == exports
    assert resolved.resolve(8) == resolved


@pytest.mark.parametrize(("records", "steps"), [(100, 75), (1000, 189), (128_000, 3000)])
def test_default_batch_follows_the_data_and_not_the_ranks(records: int, steps: int) -> None:
    assert {count_steps(fine_tune(), records, ranks) for ranks in (1, 2, 3, 8, 24)} == {steps}


def test_given_values_come_before_the_defaults() -> None:
    assert count_steps(fine_tune(microBatchSize=5, accumulation={"steps": 1}), 100, 2) == 30
    assert count_steps(fine_tune(deepspeed={"train_micro_batch_size_per_gpu": 5}), 100, 2) == 30
    assert count_steps(fine_tune(deepspeed={"train_batch_size": 50}), 100, 2) == 6
    assert count_steps(fine_tune(steps=7), 100, 2) == 7
    assert fine_tune(learningRate={"warmupSteps": 0}).resolve(1).with_steps(100).learning_rate.warmup_steps == 0


def test_default_length_fits_the_model() -> None:
    model = {"pretrained": "org/model", "config": {"max_position_embeddings": 1024}}
    assert fine_tune(model=model).resolve(1).sequence_length == 1024


@pytest.mark.parametrize("size", [1, 3, 16, 256, "Auto"])
def test_micro_batch_size_alone_keeps_the_batch(size: int | str) -> None:
    assert count_steps(fine_tune(microBatchSize=size), 128_000, 2) == count_steps(fine_tune(), 128_000, 2)


@pytest.mark.parametrize("kind", [{}, {"lora": {}}, {"model": {"preset": "DeepSeek-V2-Lite"}}, {"model": {}}], ids=str)
def test_writing_a_default_changes_nothing(kind: dict[str, Any]) -> None:
    plain = fine_tune(**kind)
    defaults = fit_batch_size(plain.get_defaults(), 20_000, 2)
    for path, value in defaults.items():
        if path != BATCH_SIZE and value is not None:
            block, _, name = path.rpartition(".")
            others = {"path": "/data"} if block == "data" else {}
            written = fine_tune(**kind, **({block: others | {name: value}} if block else {name: value}))
            assert written.resolve(2, defaults) == plain.resolve(2, defaults), path


@pytest.mark.parametrize(("fields", "interval"), [({}, 250), ({"eval": {"everySteps": 20}}, 20), ({"model": {}}, 20)])
def test_fine_tune_evaluates_ten_times(fields: dict[str, Any], interval: int) -> None:
    assert fine_tune(**fields).resolve(1).with_steps(2500).eval.every_steps == interval


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"lora": {}}, "Adapter"),
        ({"lora": {}, "export": {"checkpoint": "Best"}}, "Adapter"),
        ({"lora": {}, "export": {"dtype": "fp8"}}, "Merged"),
        ({"lora": {}, "model": {"pretrained": "org/model", "config": {"rope_theta": 1e6}}}, "Merged"),
        ({"lora": {}, "model": {"pretrained": "org/model", "biasUpdateRate": 0.1}}, "Merged"),
        ({}, "Merged"),
    ],
)
def test_adapter_is_exported_if_it_has_all_that_was_trained(fields: dict[str, Any], expected: str) -> None:
    export = fine_tune(**fields).get_export()
    assert export is not None and export.format == expected
