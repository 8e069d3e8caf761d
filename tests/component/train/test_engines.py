"""Tests that both engines train like a plain loop, and that each continues the checkpoints of the other."""

from functools import partial

import numpy as np
import pytest
from safetensors.numpy import load_file

from ciuic_agent.checkpoints import snapshots
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.repository import CheckpointRepository
from tests.component.train.jobs import ENGINES, commit_snapshot, training
from tests.component.train.lora_settings import LORA, STEPS, describe_training, write_model
from tests.component.train.patches import with_fp16
from tests.component.train.peft_reference import MIDDLE, run, train_with_peft
from tests.support.processes.ranks import call, job

METHODS = {"full": None, "lora": LORA, "qlora": LORA | {"quantize": True}}
TOLERANCES = {"fp32": {"abs": 1e-5}, "bf16": {"rel": 2**-8}}
SIZES = {"vocab_size": 1024, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4}
MORE = pytest.mark.suite("components")


@pytest.fixture(scope="module")
def model(context, tmp_path_factory):
    directory = tmp_path_factory.mktemp("pretrained")
    call(context, write_model, directory)
    return directory


def continue_elsewhere(context, directory, written, fields, world_size):
    """Continue the middle checkpoint of a job in new pods."""
    commit_snapshot(written, MIDDLE, directory / "run")
    config = parse_url(str(directory / "run"))
    key = build_compatibility_key(written.training)
    store = CheckpointRepository(open_store(config), config.prefix, compatibility_key=key, job_uid="job")
    fields = fields | {"microBatchSize": 4 // world_size, "export": {"format": "Disabled"}}
    with job(context, directory, fields, world_size=world_size) as running:
        snapshots.fetch_checkpoint(
            {rank: running.tier(rank) for rank in range(world_size)}, MIDDLE, store, lambda: True
        )
        return run(running, 2, MIDDLE)


@pytest.mark.parametrize(
    ("method", "precision"),
    [
        ("full", "fp32"),
        ("qlora", "bf16"),
        pytest.param("full", "bf16", marks=MORE),
        pytest.param("lora", "fp32", marks=MORE),
        pytest.param("lora", "bf16", marks=MORE),
        pytest.param("qlora", "fp32", marks=MORE),
    ],
)
def test_engines_match_a_plain_loop_and_continue_each_other(context, model, data, tmp_path, method, precision):
    fields = describe_training(model, data, lora=METHODS[method], precision=precision, microBatchSize=2)
    fields |= {"accumulation": {"steps": 2}, "learningRate": {"peak": 0.002, "warmupSteps": 1}}
    close = partial(pytest.approx, **TOLERANCES[precision])
    for name, other in (("resident", "zero3"), ("zero3", "resident")):
        export = {"export": {"path": str(tmp_path / f"{name}-export"), "dtype": "fp32"}}
        with job(context, tmp_path / name, fields | export | ENGINES[name], world_size=1, memory_every=2) as running:
            first = run(running)
            moved = fields | {"accumulation": {"steps": 1}}
            continued = [continue_elsewhere(context, tmp_path / f"{name}-1", running, moved | ENGINES[other], 1)]
            if name == "resident":
                continued.append(continue_elsewhere(context, tmp_path / f"{name}-2", running, moved, 2))
            resumed = run(running, 2, MIDDLE)
        expected, _ = call(context, train_with_peft, running.resolved)
        assert list(first.losses().values()) == close(expected)
        assert ("ZeRO-3" in first.records("start")[0]["engine"]) is (name == "zero3")

        later = {step: loss for step, loss in first.losses().items() if step > MIDDLE.step}
        middle, last = (record["parameters_digest"] for record in first.records("checkpoint"))
        assert (resumed.losses(), resumed.records("checkpoint")[-1]["parameters_digest"]) == (later, last)
        for attempt in continued:
            (start,) = attempt.records("start")
            assert start["engine"] != first.records("start")[0]["engine"] and start["parameters_digest"] == middle
            assert attempt.losses() == close(later)

    resident, zero3 = (load_file(next((tmp_path / f"{name}-export").glob("*.safetensors"))) for name in ENGINES)
    assert resident.keys() == zero3.keys()
    distance = max(np.abs(resident[name] - zero3[name]).mean() for name in resident)
    assert distance < 0.002 * STEPS / 100, "a step moves a weight by about the learning rate"


@pytest.mark.parametrize(
    "config",
    [
        None,
        pytest.param({"model_type": "llama", "intermediate_size": 64, "tie_word_embeddings": True}, marks=MORE),
        pytest.param({"model_type": "gemma3_text", "intermediate_size": 64}, marks=MORE),
        pytest.param({"model_type": "gpt_neox", "intermediate_size": 64}, marks=MORE),
    ],
    ids=lambda config: config["model_type"] if config else "tiny",
)
def test_engines_start_from_the_same_random_weights(context, data, tmp_path, config):
    changes = {"model": {"config": SIZES | config}, "documentMasking": False} if config else {}
    results = []
    for name, settings in ENGINES.items():
        fields = training(data, steps=3, eval={"everySteps": 0}, **changes) | settings
        with job(context, tmp_path / name, fields, world_size=1) as running:
            attempt = run(running)
        figures = [step[key] for step in attempt.records("step") for key in ("loss", "gradient_norm")]
        results.append((attempt.records("start")[0]["parameters_digest"], figures))
    assert results[0] == (results[1][0], pytest.approx(results[1][1], rel=1e-5))


@pytest.mark.parametrize(
    ("changes", "env"),
    [({"precision": "fp16"}, {}), ({}, {"elastic_world_sizes": (1, 2)})],
    ids=["fp16", "shrunk elastic job"],
)
def test_one_rank_keeps_zero3_if_it_needs_it(context, data, tmp_path, changes, env):
    fields = training(data, steps=1, eval={"everySteps": 0}, activationCheckpointing="Disabled", **changes)
    with job(context, tmp_path, fields, world_size=1, patch=with_fp16) as running:
        attempt = running.start(1, **env)
        assert attempt.wait() == (0,), attempt.outputs()
    assert "engine: DeepSpeed ZeRO-3" in attempt.output(0) and "keeps all weights gathered" in attempt.output(0)
