"""Trains LoRA adapters and partly frozen models with real ranks, and compares them with a plain peft loop."""

import shutil
from collections.abc import Iterator
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load_file, save_file

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints import snapshots
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.spec import Training
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.repository import CheckpointRepository
from ciuic_trainer.commands.export import main as export_checkpoint
from tests.component.train.jobs import commit_snapshot
from tests.component.train.lora_settings import LORA, STEPS, describe_training, write_model
from tests.component.train.patches import with_logits_limit
from tests.component.train.peft_reference import MIDDLE, compare_exports, run, train_with_peft
from tests.support.processes.ranks import Attempt, Job, call, job


@pytest.fixture(scope="module")
def model(context: ForkServerContext, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("pretrained")
    call(context, write_model, directory)
    return directory


@pytest.fixture(scope="module")
def finished(
    context: ForkServerContext, model: Path, data: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Job, Attempt]]:
    directory = tmp_path_factory.mktemp("lora")
    export = {"path": str(directory / "adapter"), "format": "Adapter"}
    with job(context, directory / "job", describe_training(model, data, export=export), memory_every=2) as running:
        attempt = run(running)
        commit_snapshot(running, CheckpointId(STEPS, 1), directory / "last")
        commit_snapshot(running, MIDDLE, directory / "run")
        yield running, attempt


def test_losses_match_a_plain_peft_loop(context: ForkServerContext, finished: tuple[Job, Attempt]) -> None:
    running, attempt = finished
    losses, trained = call(context, train_with_peft, running.resolved)
    assert list(attempt.losses().values()) == pytest.approx(losses, abs=1e-5)
    (start,) = attempt.records("start")
    assert start["trainable_parameters"] == trained <= running.training.count_trainable_parameters(start["parameters"])
    assert attempt.records("checkpoint")[0]["bytes"] < 12 * start["parameters"] / 2 / 4, "only adapters are saved"


def test_resumes_with_another_world_size_and_merges(
    context: ForkServerContext, model: Path, finished: tuple[Job, Attempt], tmp_path: Path
) -> None:
    written, first = finished
    config = parse_url(str(written.directory.parent / "run"))
    key = build_compatibility_key(written.training)
    store = CheckpointRepository(open_store(config), config.prefix, compatibility_key=key, job_uid="job")
    fields = written.training.to_json() | {
        "microBatchSize": 4,
        "export": {"path": str(tmp_path / "merged"), "format": "Merged"},
    }
    with job(context, tmp_path, fields, world_size=1, memory_every=2) as running:
        snapshots.fetch_checkpoint({0: running.tier(0)}, MIDDLE, store, lambda: True)
        losses = run(running, 2, MIDDLE).losses()
    assert losses == pytest.approx({step: first.losses()[step] for step in (3, 4)}, abs=1e-5)
    error, change = call(context, compare_exports, model, written.directory.parent / "adapter", tmp_path / "merged")
    assert error < 1e-3 < 0.05 < change


def test_checkpoint_exports_as_adapter_and_merged(
    context: ForkServerContext, model: Path, finished: tuple[Job, Attempt], tmp_path: Path
) -> None:
    directory = finished[0].directory.parent
    for name, options in (("adapter", ["--adapter"]), ("merged", [])):
        call(context, export_checkpoint, [str(directory / "last"), str(tmp_path / name), *options])
    for name in ("adapter_model.safetensors", "adapter_config.json"):
        assert (tmp_path / "adapter" / name).read_bytes() == (directory / "adapter" / name).read_bytes()
    error, change = call(context, compare_exports, model, tmp_path / "adapter", tmp_path / "merged")
    assert error < 1e-5 < 0.05 < change


def test_checkpoint_is_not_merged_into_other_weights(
    context: ForkServerContext, model: Path, finished: tuple[Job, Attempt], tmp_path: Path
) -> None:
    changed = shutil.copytree(model, tmp_path / "changed")
    tensors = load_file(model / "model.safetensors")
    tensors["model.layers.2.mlp.experts.1.up_proj.weight"][-1, -1] += 1
    save_file(tensors, changed / "model.safetensors")
    arguments = [str(finished[0].directory.parent / "last"), str(tmp_path / "merged"), f"--pretrained={changed}"]
    with pytest.raises(AssertionError, match=f"the weights in {changed} are not those that the run was trained with"):
        call(context, export_checkpoint, arguments)
    assert list(tmp_path.iterdir()) == [changed]


@pytest.mark.suite("components")
def test_resume_with_dropout_is_exact_and_needs_the_same_weights(
    context: ForkServerContext, model: Path, data: Path, tmp_path: Path
) -> None:
    source = shutil.copytree(model, tmp_path / "model")
    fields = describe_training(source, data, lora=LORA | {"dropout": 0.2})
    with job(context, tmp_path, fields, world_size=1, memory_every=2) as running:
        first = run(running)
        resumed = run(running, 2, MIDDLE)
        assert resumed.losses() == {step: first.losses()[step] for step in (3, 4)}
        digests = [attempt.records("checkpoint")[-1]["parameters_digest"] for attempt in (first, resumed)]
        assert digests[0] == digests[1]

        call(context, write_model, source, 1)
        refused = running.start(3, restore=CheckpointId(STEPS, 2))
        assert refused.wait() == (CONFIGURATION_EXIT_CODE,)
        assert f"the weights in {source} have changed since the checkpoint was written" in refused.output(0)


def set_zero(**settings: Any) -> dict[str, Any]:
    return {"deepspeed": {"zero_optimization": {"stage": 3} | settings}}


VARIANTS: dict[str, dict[str, Any]] = {
    "frozen parts": {"lora": None, "freeze": ["embed_tokens", "lm_head", "layers.0", "mlp.experts"]},
    "expert parallelism": {"expertParallel": 2},
    "stage 1": set_zero(stage=1) | {"microBatchSize": 1, "accumulation": {"steps": 2}},
    "hpZ": set_zero(zero_hpz_partition_size=2),
    "offload": set_zero(offload_param={"device": "nvme", "nvme_path": "/tmp"}, offload_optimizer={"device": "cpu"}),
}


@pytest.mark.suite("components")
@pytest.mark.parametrize("variant", VARIANTS)
def test_variant_matches_a_plain_loop_and_resumes(
    context: ForkServerContext, model: Path, data: Path, tmp_path: Path, variant: str
) -> None:
    fields = describe_training(
        model, data, export={"path": str(tmp_path / "export"), "format": "Merged"}, **VARIANTS[variant]
    )
    with job(context, tmp_path, fields, memory_every=2, patch=partial(with_logits_limit, 8 * 1024)) as running:
        first = run(running)
        resumed = run(running, 2, MIDDLE)
    assert "chunked loss" in first.records("start")[0]["kernels"]
    losses, trained = call(context, train_with_peft, running.resolved)
    assert list(first.losses().values()) == pytest.approx(losses, abs=1e-4)
    assert first.records("start")[0]["trainable_parameters"] == trained
    assert resumed.losses() == {step: first.losses()[step] for step in (3, 4)}
    before, after = (load_file(path / "model.safetensors") for path in (model, tmp_path / "export"))
    changed = sum(values.size for name, values in before.items() if (values != after[name]).any())
    assert before.keys() == after.keys() and (changed == trained or running.training.lora)


def plan(cases: list[dict[str, Any]]) -> list[int | str]:
    """Return the number of trained parameters in the Tiny model, or the error, for each set of training fields."""
    from transformers import AutoModelForCausalLM

    from ciuic_trainer.errors import ConfigurationError
    from ciuic_trainer.model.build import build_transformers_config
    from ciuic_trainer.model.trainable import plan_trainable_parameters

    results: list[int | str] = []
    for training in map(Training.model_validate, cases):
        built = AutoModelForCausalLM.from_config(build_transformers_config(training.model, 64))
        try:
            results.append(plan_trainable_parameters(built, training))
        except ConfigurationError as error:
            results.append(str(error))
    return results


def test_patterns_select_whole_name_components(context: ForkServerContext) -> None:
    output_projection = {"rank": 2, "targetModules": ["o_proj"]}
    cases = [
        {"lora": output_projection},
        {"lora": output_projection, "freeze": ["layers.[01]"]},
        {"freeze": ["model"]},
        {"freeze": ["embed"]},
        {"freeze": ["*"]},
        {"lora": {"targetModules": ["experts"]}},
        {"lora": output_projection, "freeze": ["self_attn"]},
        {"lora": {"targetModules": ["all-linear"]}},
        {"lora": {}},
    ]
    adapted, partly_adapted, head, typo, everything, experts, frozen, all_linear, default = call(context, plan, cases)
    assert all_linear == default
    assert (adapted, partly_adapted, head) == (3 * 2 * 128, 2 * 128, 1024 * 64)
    assert "'embed' matches no parameter" in typo and "model.layers.*.self_attn.o_proj.weight" in typo
    assert "nothing is trained" in everything
    assert "'experts' matches no linear layer that can have an adapter" in experts
    assert "matches only frozen layers" in frozen


@pytest.mark.suite("components")
def test_adapters_train_equally_without_activation_checkpointing(
    context: ForkServerContext, model: Path, data: Path, tmp_path: Path, finished: tuple[Job, Attempt]
) -> None:
    with job(context, tmp_path, describe_training(model, data, activationCheckpointing="Disabled")) as running:
        assert run(running).losses() == finished[1].losses()
