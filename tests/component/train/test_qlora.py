"""Trains with 4-bit weights and from an existing adapter, and compares both with transformers and peft."""

import json
import shutil
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load_file

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.defaults import FORMER_DEFAULTS
from ciuic_api.training.spec import Training
from ciuic_store.manifest import RunMetadata
from ciuic_trainer.commands.export import main as export_checkpoint
from tests.component.train.jobs import commit_snapshot, install_shards, read_shards
from tests.component.train.lora_settings import LORA, STEPS, describe_training, write_model
from tests.component.train.peft_reference import MIDDLE, compare_exports, run, train_with_peft
from tests.support.processes.ranks import call, job


@pytest.fixture(scope="module")
def model(context: ForkServerContext, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("pretrained")
    call(context, write_model, directory)
    return directory


def test_two_ranks_match_bitsandbytes_resume_exactly_and_export(
    context: ForkServerContext, model: Path, data: Path, tmp_path: Path
) -> None:
    fields = describe_training(model, data, lora=LORA | {"quantize": True}, export={"path": str(tmp_path / "adapter")})
    with job(context, tmp_path / "job", fields, memory_every=2) as running:
        first = run(running)
        commit_snapshot(running, CheckpointId(STEPS, 1), tmp_path / "run")
        resumed = run(running, 2, MIDDLE)
    expected, trained = call(context, train_with_peft, running.resolved)
    unquantized = running.resolved.with_lora(quantize=False)
    assert list(first.losses().values()) == pytest.approx(expected, abs=1e-5)
    assert expected != pytest.approx(call(context, train_with_peft, unquantized)[0], abs=1e-4)
    assert resumed.losses() == {step: first.losses()[step] for step in (3, 4)}
    assert len({attempt.records("checkpoint")[-1]["parameters_digest"] for attempt in (first, resumed)}) == 1
    assert build_compatibility_key(unquantized) != build_compatibility_key(running.resolved)

    (start,) = first.records("start")
    stored = load_file(model / "model.safetensors")
    parameters = sum(values.size for name, values in stored.items() if not name.endswith("correction_bias"))
    assert (start["parameters"], start["trainable_parameters"]) == (parameters, trained)
    assert json.loads((tmp_path / "adapter/ciuic_export.json").read_text())["quantize"]

    # The merge compares the source with the digest of the frozen weights, which must include the quantized ones.
    call(context, export_checkpoint, [str(tmp_path / "run"), str(tmp_path / "merged")])
    error, change = call(context, compare_exports, model, tmp_path / "adapter", tmp_path / "merged")
    assert error < 1e-5 < 0.05 < change


def test_merge_after_qlora_uses_the_original_weights(
    context: ForkServerContext, model: Path, data: Path, tmp_path: Path
) -> None:
    lora = LORA | {"quantize": True, "targetModules": ["o_proj"]}
    export = {"path": str(tmp_path / "merged"), "format": "Merged", "dtype": "fp32"}
    with job(
        context, tmp_path / "job", describe_training(model, data, lora=lora, export=export), memory_every=2
    ) as running:
        run(running)
        commit_snapshot(running, CheckpointId(STEPS, 1), tmp_path / "run")
    call(context, export_checkpoint, [str(tmp_path / "run"), str(tmp_path / "adapter"), "--adapter"])
    error, change = call(context, compare_exports, model, tmp_path / "adapter", tmp_path / "merged")
    assert error < 1e-5 < 0.01 < change
    original, merged = (load_file(directory / "model.safetensors") for directory in (model, tmp_path / "merged"))
    changed = {name for name, values in original.items() if (values != merged[name]).any()}
    assert changed == {name for name in original if name.endswith("o_proj.weight")}


def save_peft_adapter(model: Path, directory: Path, options: dict[str, Any]) -> None:
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    torch.manual_seed(1)
    config = LoraConfig(r=3, lora_alpha=5, target_modules=["o_proj"], init_lora_weights=False, **options)
    get_peft_model(AutoModelForCausalLM.from_pretrained(model), config).save_pretrained(str(directory))


@pytest.mark.suite("components")
def test_adapter_that_peft_wrote_is_continued(
    context: ForkServerContext, model: Path, data: Path, tmp_path: Path
) -> None:
    call(context, save_peft_adapter, model, tmp_path / "first", {})
    shutil.copy(model / "config.json", tmp_path / "first")  # Some trainers add it.
    fields = describe_training(tmp_path / "first", data, lora={}, export={"path": str(tmp_path / "second")})
    with job(context, tmp_path / "job", fields, memory_every=2) as running:
        first = run(running)
        commit_snapshot(running, CheckpointId(STEPS, 1), tmp_path / "run")
        resumed = run(running, 2, MIDDLE)
    expected, trained = call(context, train_with_peft, running.resolved)
    assert list(first.losses().values()) == pytest.approx(expected, abs=1e-5)
    assert first.records("start")[0]["trainable_parameters"] == trained
    assert resumed.losses() == {step: first.losses()[step] for step in (3, 4)}

    config = json.loads((tmp_path / "second/adapter_config.json").read_text())
    assert (config["base_model_name_or_path"], config["r"], config["lora_alpha"]) == (str(model), 3, 5)
    call(context, export_checkpoint, [str(tmp_path / "run"), str(tmp_path / "merged")])
    error, change = call(context, compare_exports, model, tmp_path / "second", tmp_path / "merged")
    assert error < 1e-5 < 0.05 < change


@pytest.mark.suite("components")
def test_continued_adapter_keeps_its_quantization(
    context: ForkServerContext, model: Path, data: Path, tmp_path: Path
) -> None:
    call(context, save_peft_adapter, model, tmp_path / "first", {})
    (tmp_path / "first/ciuic_export.json").write_text('{"quantize": true}')
    fields = describe_training(tmp_path / "first", data, lora={})
    with job(context, tmp_path / "job", fields, memory_every=2) as running:
        first = run(running)
        commit_snapshot(running, CheckpointId(STEPS, 1), tmp_path / "run")
        (tmp_path / "first/ciuic_export.json").unlink()  # From now on, the checkpoint decides.
        resumed = run(running, 2, MIDDLE)
        shards = read_shards(running, MIDDLE)
    filled = fields | {"lora": {"quantize": False}, "data": fields["data"] | {"overlongRecords": "Truncate"}}
    with job(context, tmp_path / "rolled-back", filled) as rolled_back:  # An older CRD has added its defaults.
        install_shards(rolled_back, MIDDLE, shards)
        continued = run(rolled_back, 2, MIDDLE)
    assert continued.losses() == resumed.losses()
    assert "ignores training.data.overlongRecords and training.lora.quantize" in continued.output(0)
    expected, _ = call(context, train_with_peft, running.resolved.with_lora(quantize=True))
    assert list(first.losses().values()) == pytest.approx(expected, abs=1e-5)
    assert resumed.losses() == {step: first.losses()[step] for step in (3, 4)}
    call(context, export_checkpoint, [str(tmp_path / "run"), str(tmp_path / "second"), "--adapter"])
    assert json.loads((tmp_path / "second/ciuic_export.json").read_text())["quantize"]


def resolve_quantization(model: Path, directory: Path, changes: dict[str, Any], is_stored: bool) -> bool | str:
    from ciuic_trainer.errors import ConfigurationError
    from ciuic_trainer.pretrained.source import ModelReader, resolve_model

    save_peft_adapter(model, directory / "adapter", {})
    (directory / "adapter/ciuic_export.json").write_text('{"quantize": true}')
    training = Training.model_validate(describe_training(directory / "adapter", directory, **{"lora": {}} | changes))
    pretrained = ModelReader(directory, lambda url: pytest.fail(url)).open(training.model)
    saved = RunMetadata(
        compatibility_key="", data_digest="", sequence_length=8, data_paths=(), defaults=FORMER_DEFAULTS
    )
    try:
        return resolve_model(training, pretrained, saved if is_stored else None).is_quantized
    except ConfigurationError as error:
        return str(error)


@pytest.mark.suite("components")
def test_job_or_stored_run_can_continue_a_quantized_adapter_without_quantization(
    context: ForkServerContext, model: Path, tmp_path: Path
) -> None:
    assert call(context, resolve_quantization, model, tmp_path, {"lora": {"quantize": False}}, False) is False
    assert call(context, resolve_quantization, model, tmp_path, {}, True) is False
    refusal = call(context, resolve_quantization, model, tmp_path, {"precision": "fp8"}, False)
    assert "cannot be combined with FP8" in str(refusal)


def find_error(model: Path, directory: Path, options: dict[str, Any], changes: dict[str, Any]) -> str:
    from ciuic_trainer.errors import ConfigurationError
    from ciuic_trainer.pretrained.source import ModelReader, resolve_model

    save_peft_adapter(model, directory / "adapter", options)
    training = Training.model_validate(describe_training(directory / "adapter", directory, **{"lora": {}} | changes))
    try:
        resolve_model(training, ModelReader(directory, lambda url: pytest.fail(url)).open(training.model))
    except ConfigurationError as error:
        return str(error)
    return ""


@pytest.mark.parametrize(
    ("options", "changes", "message"),
    [
        ({"use_rslora": True}, {}, "use_rslora: True, which is not plain LoRA"),
        ({"modules_to_save": ["lm_head"]}, {}, "modules_to_save"),
        ({}, {"lora": None}, "add `lora: {}`"),
        ({}, {"lora": {"rank": 16}}, "training.lora.rank is 16, but the adapter"),
        ({}, {"lora": {"targetModules": ["q_b_proj"]}}, "differs from the adapter"),
        ({}, {"lora": {"quantize": True}, "linearPrecision": {"fp32": ["*.o_proj"]}}, "holds in 4 bits"),
    ],
)
def test_what_would_train_something_else_is_refused(
    context: ForkServerContext, model: Path, tmp_path: Path, options: Any, changes: Any, message: str
) -> None:
    assert message in call(context, find_error, model, tmp_path, options, changes)
