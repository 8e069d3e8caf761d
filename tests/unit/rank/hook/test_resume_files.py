"""Saves a model and its average in many ways, and checks which file a restart would get."""

import copy
from pathlib import Path

import pytest

from ciuic.hook.checkpoints.saving.resume_files import ResumeFiles
from ciuic.hook.resume.state_digest import StateTracker
from ciuic.ipc.checkpoint_directory import Save, Scope
from ciuic.protocol.variables import RESUME_ENV

torch = pytest.importorskip("torch")


class Loop:
    def __init__(self):
        self.files, self.state, self.optimizers, self.step = ResumeFiles(), StateTracker(), [], 0
        self.begin_training()

    def begin_training(self):
        self.model = torch.nn.Sequential(torch.nn.Conv2d(3, 8, 3), torch.nn.Flatten(), torch.nn.Linear(8, 20))
        self.model.to(memory_format=torch.channels_last)
        self.model.unused = torch.nn.Parameter(torch.ones(5))
        self.average = copy.deepcopy(self.model)
        self.optimizers.append(torch.optim.Adam(self.model.parameters(), lr=0.01))
        self.train()

    def train(self):
        self.model.zero_grad()
        self.model(torch.ones(1, 3, 3, 3)).square().sum().backward()
        self.files.begin_update(self.state)
        self.state.begin_update(self.optimizers[-1])
        self.optimizers[-1].step()
        self.step += 1
        for average, weight in zip(self.average.parameters(), self.model.parameters(), strict=True):
            average.data.lerp_(weight.data, 0.1)

    def save(self, path, content):
        self.files.begin_save(path, content, self.state, self.step, is_background=False)
        Path(path).touch()
        self.files.finish_save(path)

    def run(self, actions, convert=lambda tensor: tensor):
        """Train for each dot, and save a file for each other word. Returns the model's and the unclear files."""
        for word in actions.split():
            if word == ".":
                self.train()
                continue
            trained = copy.deepcopy(self.model.state_dict())
            if word == "swapped":
                self.model.load_state_dict(self.average.state_dict())
            source = self.average if word.startswith("ema") else self.model
            self.save(word, {f"module._orig_mod.{key}": convert(item) for key, item in source.state_dict().items()})
            self.model.load_state_dict(trained)
        save = self.files.describe(Save("", Scope.FILES))
        return " ".join(save.model_files), " ".join(save.unclear_files)


@pytest.fixture
def loop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(RESUME_ENV, raising=False)
    torch.manual_seed(0)
    return Loop()


@pytest.mark.parametrize("convert", [torch.clone, torch.Tensor.contiguous, torch.Tensor.bfloat16, torch.Tensor.double])
@pytest.mark.parametrize(
    ("actions", "model", "unclear"),
    [
        ("model ema", "model", ""),
        ("ema model ema2", "model", ""),
        ("model best ema", "best", ""),
        ("model ema . model ema . model2 ema", "model2", ""),
        ("model . ema . ema2 ema3 .", "model", ""),
        ("ema . ema2", "", "ema2"),
        ("ema . model", "model", ""),
        ("model swapped", "", "model swapped"),
        ("model swapped .", "model", ""),
        ("swapped model .", "model", ""),
        ("model . swapped .", "model", ""),
    ],
)
def test_file_with_the_trained_values_is_chosen(loop, actions, model, unclear, convert):
    assert loop.run(actions, convert) == (model, unclear)


@pytest.mark.parametrize(
    ("actions", "model", "unclear"),
    [
        ("model . model2", "model2", ""),
        ("model best", "best", ""),
        ("model ema .", "", "model ema"),
        ("model ema . ema .", "", "model ema"),
    ],
)
def test_weights_in_another_layout_are_chosen_only_if_they_have_no_rival(loop, actions, model, unclear):
    assert loop.run(actions, lambda tensor: tensor[None]) == (model, unclear)


def test_average_does_not_replace_the_file_from_which_the_process_has_resumed(loop, monkeypatch, tmp_path):
    (tmp_path / "restored").touch()
    monkeypatch.setenv(RESUME_ENV, "restored")
    assert loop.run("ema") == ("", "")
    (tmp_path / "restored").unlink()
    assert loop.run(". ema") == ("", "ema")


def test_next_training_replaces_the_file_of_one_whose_optimizer_still_exists(loop):
    for fold in range(3):
        assert loop.run(f"fold{fold} ema .") == (f"fold{fold}", "")
        loop.begin_training()
