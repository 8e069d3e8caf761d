"""Tests which facts a stage gets. test_requested_saves.py compares those of two real ranks."""

import pytest

from ciuic.hook.training_facts import agree_on_training, to_model_name
from ciuic.ipc.attempt_directory import ATTEMPT_DIR
from ciuic.ipc.checkpoint_directory import TrainingFacts

torch = pytest.importorskip("torch")


@pytest.fixture(autouse=True)
def attempt(monkeypatch, tmp_path):
    monkeypatch.setenv(ATTEMPT_DIR, str(tmp_path))
    monkeypatch.delenv("WORLD_SIZE", raising=False)


def observe(name="org/base", width=4, read_data=lambda: "rows"):
    pretrained = torch.nn.Linear(2, width)
    pretrained.name_or_path = name
    return agree_on_training(torch.nn.Sequential(pretrained, torch.nn.LazyLinear(1)), read_data, 1).facts


def test_model_is_its_name_and_its_shapes_but_not_its_values():
    facts = observe()
    assert facts == observe() == TrainingFacts("org/base", facts.model_shapes, "rows")
    assert observe(name="org/other") == TrainingFacts("org/other", facts.model_shapes, "rows")
    assert observe(width=5).model_shapes not in ("", facts.model_shapes)


def test_shapes_that_fsdp_has_flattened_are_unknown():
    from torch.distributed.fsdp._common_utils import _set_fsdp_flattened

    model = torch.nn.Linear(2, 4)
    _set_fsdp_flattened(model.weight)
    assert agree_on_training(model, lambda: "rows", 1).facts == TrainingFacts(data_digest="rows")


def test_error_in_the_data_leaves_only_the_data_unknown():
    assert observe(read_data=lambda: 1 / 0) == TrainingFacts("org/base", observe().model_shapes, "")


def test_processes_that_train_apart_have_no_facts(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert observe() == TrainingFacts()


def test_path_that_is_new_after_each_start_is_no_name(tmp_path):
    (dated := tmp_path / "sft-2027-01-05_06-30-00").mkdir()
    assert to_model_name(dated) == to_model_name("/tmp/tmpa1b2_3d4/model") == ""
    assert to_model_name("org/model-2024-08-06") == "org/model-2024-08-06"
