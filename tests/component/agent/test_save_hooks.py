"""Tests with the real frameworks that automatic saves call none of a script's own save hooks, and that stock code gets
them."""

import json
import sys
from pathlib import Path

import pytest

from tests.support import environments
from tests.support.processes.hooked import HookedAttempt

pytestmark = pytest.mark.suite("frameworks")

PRELUDE = """
import functools, json, os, pathlib, shutil, torch
from ciuic.hook.requested_saves.save_requests import save_requests
from ciuic.ipc import checkpoint_directory, processes, save_requests as records
from ciuic.ipc.attempt_directory import write_instruction

here, calls, results = pathlib.Path.cwd(), [], {}
write_instruction(here, checkpoint_directory.Briefing("uid"))
write_instruction(here, processes.Reply(10**6), os.getpid())

def spy(original=lambda *args, **kwargs: None):
    @functools.wraps(original)
    def hook(*args, **kwargs):
        calls.append(1)
        return original(*args, **kwargs)
    return hook

def derive(base, name, original=None):
    return type("Own", (base,), {name: spy(original or getattr(base, name))})

def measure(train, **options):
    shutil.rmtree("automatic", ignore_errors=True)
    write_instruction(here, records.Orders(automatic_directory=str(here / "automatic"), **options))
    (here / "stages-0.json").unlink(missing_ok=True)  # Each case is the only stage of its script.
    calls.clear()
    train()
    return len(calls), any(here.glob("automatic/*/*"))

def check(**cases):
    for name, train in cases.items():
        plain, default = measure(train), measure(train, overhead_fraction=0.02)
        obstacle = processes.read_record(here, os.getpid()).saver.automatic_obstacle
        allowed = measure(train, overhead_fraction=0.02, runs_user_hooks=True)
        results[name] = dict(
            extra_calls=default[0] - plain[0], saves=default[1], is_explained=obstacle is not None,
            is_called_if_allowed=allowed[1] and allowed[0] > plain[0],
        )
    pathlib.Path("results.json").write_text(json.dumps(results))
"""
TRANSFORMERS = """
import transformers
from transformers import Trainer, TrainerCallback
from transformers.trainer_callback import ExportableState

class Model(torch.nn.Linear):
    def forward(self, x, labels=None):
        return {"loss": super().forward(x).square().mean()}

def train(trainer=Trainer, model=Model, callbacks=(), prepare=lambda trainer: None):
    arguments = transformers.TrainingArguments("out", max_steps=5, save_steps=5, use_cpu=True, report_to=[])
    instance = trainer(model(2, 2), arguments, train_dataset=[{"x": torch.ones(2)}] * 64, callbacks=list(callbacks))
    prepare(instance)
    instance.train()

def add_accelerate_hook(trainer):
    trainer.accelerator.register_save_state_pre_hook(spy())

class Stateful(TrainerCallback, ExportableState):
    state = spy(lambda self: {"args": {}, "attributes": {}})

case = functools.partial(functools.partial, train)
check(
    stock=case(callbacks=[derive(TrainerCallback, "on_save")()], prepare=add_accelerate_hook),
    checkpoint=case(trainer=derive(Trainer, "_save_checkpoint")),
    export=case(trainer=derive(Trainer, "save_model")),
    instance=case(prepare=lambda trainer: setattr(trainer, "_save", spy(trainer._save))),
    callback_state=case(callbacks=[Stateful()]),
    state=case(model=derive(Model, "state_dict")),
    registered=case(prepare=lambda trainer: trainer.model.register_state_dict_post_hook(spy())),
    optimizer=case(prepare=lambda trainer: trainer.create_optimizer().register_state_dict_pre_hook(spy())),
)
"""
LIGHTNING = """
import lightning
from lightning.pytorch.callbacks import Callback, EarlyStopping, ModelCheckpoint

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)
    def training_step(self, x):
        return self.layer(x).square().mean()
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())

class Data(lightning.LightningDataModule):
    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.ones(2, 2))

def train(module=Module, data=Data, callback=Callback):
    callbacks = [ModelCheckpoint("out", every_n_epochs=4), callback()]
    trainer = lightning.Trainer(max_epochs=4, callbacks=callbacks, logger=False, accelerator="cpu")
    trainer.fit(module(), datamodule=data())

case = functools.partial(functools.partial, train)
check(
    stock=case(callback=functools.partial(EarlyStopping, "none", strict=False)),
    module=case(module=derive(Module, "on_save_checkpoint")),
    callback=case(callback=derive(Callback, "on_save_checkpoint")),
    callback_state=case(callback=derive(Callback, "state_dict")),
    data_state=case(data=derive(Data, "state_dict")),
)
"""


@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_only_the_opt_in_lets_automatic_saves_call_a_hook(tmp_path: Path, framework: str) -> None:
    python = environments.install("lightning") / "bin/python" if framework == "lightning" else Path(sys.executable)
    script = PRELUDE + (LIGHTNING if framework == "lightning" else TRANSFORMERS)
    HookedAttempt(tmp_path, python).run(script, CIUIC_MIN_SAVE_INTERVAL_SECONDS="0", OMP_NUM_THREADS="1")
    results = json.loads((tmp_path / "results.json").read_text())
    stock = {"extra_calls": 0, "saves": True, "is_explained": False, "is_called_if_allowed": False}
    assert results.pop("stock") == stock
    for name in [name for name in results if name.endswith("_state")]:
        result = results.pop(name)
        assert result["saves"] and result["extra_calls"] and not result["is_explained"], name
    blocked = {"extra_calls": 0, "saves": False, "is_explained": True, "is_called_if_allowed": True}
    assert results == dict.fromkeys(results, blocked)
