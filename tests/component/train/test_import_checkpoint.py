"""Tests importing a native DeepSpeed checkpoint as the start of a run."""

import json
import os
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.snapshots.shard_format import parse_shard
from ciuic_agent.checkpoints import snapshots
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.spec import Training
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.backends.s3 import S3Store
from ciuic_store.repository import CheckpointRepository
from tests.component.train.jobs import training
from tests.component.train.published_configs import SUPPORTED
from tests.support.processes.ranks import call, job
from tests.support.processes.s3_server import S3Server

STEPS = 3
RUN = "runs/team/imported"
MOMENTS = ("exp_avg", "exp_avg_sq")


def save_with_deepspeed(directory: Path) -> None:
    """Patch a rank to write a native DeepSpeed checkpoint whenever the trainer saves."""
    from ciuic_trainer.checkpoints.manager import CheckpointManager

    original = CheckpointManager.save

    def save(self: CheckpointManager, *arguments: object, **options: object) -> None:
        original(self, *arguments, **options)  # type: ignore[arg-type]
        self._engine.wrapped.save_checkpoint(str(directory))

    CheckpointManager.save = save  # type: ignore[method-assign]


def train_with_deepspeed(directory: Path, settings: dict[str, Any]) -> None:
    """Patch a rank to train and save a separate DeepSpeed engine instead of the trainer's checkpoint."""
    import deepspeed
    import torch
    from deepspeed.utils import safe_get_full_fp32_param, safe_get_full_optimizer_state

    from ciuic_trainer.checkpoints.manager import CheckpointManager

    def train(self: CheckpointManager, *_: object, **__: object) -> None:
        trainer_model = self._engine.wrapped.module
        model = type(trainer_model)(trainer_model.config)
        sizes = {"train_micro_batch_size_per_gpu": 1, "gradient_clipping": 1.0}
        adamw = {"optimizer": {"type": "AdamW", "params": {"lr": 1e-3, "torch_adam": True}}}
        decays = [[p for p in model.parameters() if (p.ndim > 1) is matrix] for matrix in (True, False)]
        groups = [{"params": group, "weight_decay": 0.1 * (number == 0)} for number, group in enumerate(decays)]
        engine, *_ = deepspeed.initialize(model=model, model_parameters=groups, config=sizes | adamw | settings)
        for _step in range(STEPS):
            tokens = torch.randint(trainer_model.config.vocab_size, (1, 16))
            engine.backward(engine(input_ids=tokens, labels=tokens).loss)
            engine.step()
        engine.save_checkpoint(str(directory))
        optimizer = engine.optimizer
        if "round_robin_gradients" in settings["zero_optimization"]:  # DeepSpeed's lookup ignores this reordering.
            optimizer.bit16_groups = optimizer.round_robin_bit16_groups
            optimizer._link_all_hp_params()
        optimizer._hp_optimizer_states_linked = False  # Linking ran when only the first group had moments.
        optimizer._lazy_init_hp_params_optimizer_state()
        full_tensors = {
            name: [safe_get_full_fp32_param(p), *(safe_get_full_optimizer_state(p, moment) for moment in MOMENTS)]
            for name, p in model.named_parameters()
        }
        if os.environ["RANK"] == "0":
            torch.save(full_tensors, directory / "whole.pt")

    CheckpointManager.save = train  # type: ignore[method-assign]


def find_mismatches(directory: Path, shards: list[bytes]) -> list[str]:
    """Return the tensors that differ between the shards and `whole.pt`. This must run in a process with torch."""
    import torch

    from ciuic.snapshots.resharding import iter_partitions

    full_tensors = torch.load(directory / "whole.pt")
    ranks = [parse_shard(memoryview(shard)) for shard in shards]
    mismatches = []
    for partition in iter_partitions(ranks[0].state["layout"], len(ranks)):
        expected = full_tensors.pop(partition.parameter)
        for kind, values in zip(("parameters", *MOMENTS), expected, strict=True):
            flat = [
                torch.frombuffer(bytearray(r.data(f"{kind}.{partition.group}")), dtype=torch.float32) for r in ranks
            ]
            parts = [f[partition.offset :][: len(partition.element_range(rank))] for rank, f in enumerate(flat)]
            if not torch.equal(torch.cat(parts), values.float().flatten()):
                mismatches.append(f"{kind} of {partition.parameter}")
    return mismatches + list(full_tensors)


def run_import(environment: dict[str, str], arguments: tuple[str, ...]) -> str | None:
    """Run the import and return its error message, or None on success. This must run in a process with torch."""
    os.environ |= environment
    from ciuic_trainer.commands.import_checkpoint import main

    try:
        main(arguments)
    except SystemExit as error:
        return str(error.code)
    return None


def describe_imported_run(directory: Path) -> tuple[int, float, bool]:
    """Return the MoE version, the bias update rate and `saves_best` of an imported run with a pretrained model."""
    import torch

    from ciuic_trainer.commands.import_checkpoint import build_run_metadata
    from ciuic_trainer.model.build import build_model, build_transformers_config
    from ciuic_trainer.model.moe_balance import choose_bias_update_rate

    fields = {"steps": 1, "sequenceLength": 64, "model": {"pretrained": str(directory)}, "eval": {"everySteps": 1}}
    settings = Training.model_validate(fields)
    with torch.device("meta"):
        model = build_model(build_transformers_config(settings.model, 64, directory))
    run = build_run_metadata(settings, model, [], None)
    rate = choose_bias_update_rate(settings.model, model.config.model_type, legacy=run.moe_version == 1)
    return run.moe_version, rate, run.saves_best


@pytest.mark.parametrize(("name", "version"), [("DeepSeek-V3, V3.1, R1", 2), ("DeepSeek-V3.2", 1)])
def test_imported_run_has_the_defaults_of_a_new_run(
    context: ForkServerContext, tmp_path: Path, name: str, version: int
) -> None:
    """With version 2, a model with indexers could not restore the checkpoint."""
    (tmp_path / "config.json").write_text(json.dumps(SUPPORTED[name]))
    assert call(context, describe_imported_run, tmp_path) == (version, 0, True)


def test_job_with_frozen_weights_is_refused(context: ForkServerContext, tmp_path: Path) -> None:
    """The job could not restore the imported checkpoint."""
    fields = {"steps": 1, "model": {"pretrained": "/model"}, "freeze": ["lm_head"]}
    (tmp_path / "job.json").write_text(json.dumps({"spec": {"training": fields}}))
    arguments = (str(tmp_path), str(tmp_path / "job.json"), f"s3://bucket/{RUN}")
    assert "training.freeze is set" in call(context, run_import, {}, arguments)


@pytest.mark.suite("components")
def test_training_resumes_from_an_imported_checkpoint(
    context: ForkServerContext, data: Path, tmp_path: Path, s3: S3Server
) -> None:
    saved, file = tmp_path / "deepspeed", tmp_path / "job.json"
    with job(context, tmp_path / "before", training(data, steps=STEPS), memory_every=STEPS) as running:
        attempt = running.start(1, patch=partial(save_with_deepspeed, saved))
        assert attempt.wait() == (0, 0), attempt.outputs()
        fields = running.training.to_json()
        options = ("--endpoint", s3.endpoint, "--region", "us-east-1", "--path-style")
        arguments = (str(saved), str(file), f"s3://{s3.bucket}/{RUN}", *options)
        file.write_text(json.dumps({"spec": {"training": fields | {"sequenceLength": "auto"}}}))
        assert "set it to a number" in call(context, run_import, s3.environment(), arguments)
        file.write_text(json.dumps({"spec": {"training": fields | {"data": {"path": "s3://bucket/tokens"}}}}))
        assert "s3://bucket/tokens; pass --data" in call(context, run_import, s3.environment(), arguments)
        file.write_text(json.dumps({"spec": {"training": fields}}))
        assert call(context, run_import, s3.environment(), arguments) is None
        assert "has checkpoints already" in call(context, run_import, s3.environment(), arguments)

        checkpoint, key = CheckpointId(STEPS, 1), build_compatibility_key(running.training)
        run = CheckpointRepository(S3Store(s3.config()), RUN, compatibility_key=key)
        for rank in (0, 1):
            pinned, payload = running.tier(rank).open_verified(checkpoint)
            with pinned:
                native = parse_shard(payload)
                imported = parse_shard(memoryview(b"".join(run.read_shard(checkpoint, rank, 2).chunks)))
                assert imported.specs == {
                    name: spec for name, spec in native.specs.items() if not name.startswith("rng.")
                }
                assert [name for name in imported.specs if imported.data(name) != native.data(name)] == []
                assert [name for name in native.state if native.state[name] != imported.state[name]] == ["train", "rng"]

    with job(context, tmp_path / "after", training(data, steps=STEPS + 1), world_size=1) as running:
        run = CheckpointRepository(S3Store(s3.config()), RUN, compatibility_key=key)
        snapshots.fetch_checkpoint({0: running.tier(0)}, checkpoint, run, lambda: True)
        resumed = running.start(2, restore=checkpoint)
        assert resumed.wait() == (0,), resumed.outputs()
        assert list(resumed.losses()) == [STEPS + 1]
        assert abs(resumed.losses()[STEPS + 1] - attempt.losses()[STEPS]) < 0.2


@pytest.mark.parametrize(
    "settings",
    [
        {"zero_optimization": {"stage": 2, "round_robin_gradients": True, "elastic_checkpoint": True}},
        {"zero_optimization": {"stage": 2}, "bf16": {"enabled": True}},
        {"zero_optimization": {"stage": 1}, "bf16": {"enabled": True}, "data_types": {"grad_accum_dtype": "fp32"}},
    ],
    ids=["2 with round-robin gradients", "2 in bf16", "1 in bf16"],
)
@pytest.mark.suite("components")
def test_stages_below_3(
    context: ForkServerContext, data: Path, tmp_path: Path, s3: S3Server, settings: dict[str, Any]
) -> None:
    saved, file = tmp_path / "deepspeed", tmp_path / "job.json"
    with job(context, tmp_path / "before", training(data, steps=1), memory_every=1) as running:
        attempt = running.start(1, patch=partial(train_with_deepspeed, saved, settings))
        assert attempt.wait() == (0, 0), attempt.outputs()
        file.write_text(json.dumps({"spec": {"training": running.training.to_json()}}))
    options = ("--endpoint", s3.endpoint, "--region", "us-east-1", "--path-style")
    arguments = (str(saved), str(file), f"s3://{s3.bucket}/{RUN}", *options)
    assert call(context, run_import, s3.environment(), arguments) is None
    run = CheckpointRepository(S3Store(s3.config()), RUN, compatibility_key=build_compatibility_key(running.training))
    shards = [b"".join(run.read_shard(CheckpointId(STEPS, 1), rank, 2).chunks) for rank in (0, 1)]
    assert call(context, find_mismatches, saved, shards) == []
