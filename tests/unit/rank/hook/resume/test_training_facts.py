"""Tests which facts a stage gets. test_requested_saves.py compares those of two real ranks."""

from dataclasses import replace

import pytest

from ciuic.hook.resume.training_facts import agree_on_training
from ciuic.ipc.attempt_directory import ATTEMPT_DIR
from ciuic.ipc.checkpoint_directory import TrainingFacts

torch = pytest.importorskip("torch")


@pytest.fixture(autouse=True)
def attempt(monkeypatch, tmp_path):
    monkeypatch.setenv(ATTEMPT_DIR, str(tmp_path))
    monkeypatch.delenv("WORLD_SIZE", raising=False)


def observe(name="org/base", width=4, read_data=lambda: "rows"):
    torch.manual_seed(0)
    pretrained = torch.nn.Linear(2, width)
    pretrained.name_or_path = name
    return agree_on_training(torch.nn.Sequential(pretrained, torch.nn.LazyLinear(1)), read_data, 1).facts


def test_model_is_its_name_and_its_shapes():
    facts = observe()
    assert facts == observe() == TrainingFacts("org/base", facts.model_shapes, "rows", facts.model_samples)
    assert observe(name="org/other") == replace(facts, model_name="org/other")
    assert observe(width=5).model_shapes not in ("", facts.model_shapes)


def test_samples_cover_every_loaded_tensor_but_no_new_head_or_token(tmp_path):
    transformers = pytest.importorskip("transformers")
    config = transformers.LlamaConfig(
        vocab_size=32, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2
    )
    base = transformers.LlamaModel(config)

    def sample(name):
        base.save_pretrained(tmp_path / name)
        model = transformers.LlamaForSequenceClassification.from_pretrained(tmp_path / name)
        model.resize_token_embeddings(34, mean_resizing=False)
        return agree_on_training(model, str, 1).facts.model_samples

    first = sample("first")
    assert first and sample("copy") == first
    base.norm.weight.data += 1
    assert sample("tuned") not in ("", first)


def test_model_that_zero_3_has_partitioned_has_no_samples():
    model = torch.nn.Linear(2, 4)
    model.name_or_path = "org/base"
    model.weight.ds_shape = (8, 2)
    facts = agree_on_training(model, str, 1).facts
    assert (facts.model_name, facts.model_samples) == ("org/base", "")


def test_shapes_that_fsdp_has_flattened_are_unknown():
    from torch.distributed.fsdp._common_utils import _set_fsdp_flattened

    model = torch.nn.Linear(2, 4)
    _set_fsdp_flattened(model.weight)
    assert agree_on_training(model, lambda: "rows", 1).facts == TrainingFacts(data_digest="rows")


def test_error_in_the_data_leaves_only_the_data_unknown():
    assert observe(read_data=lambda: 1 / 0) == replace(observe(), data_digest="")


def test_processes_that_train_apart_have_no_facts(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert observe() == TrainingFacts()
