"""Tests what the adapters report about saves and resumes, with the real frameworks in one process."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc import checkpoint_directory as records
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import write_instruction
from tests.support import environments
from tests.support.plugins.selection import HAS_TORCH
from tests.support.processes.hooked import HookedAttempt

pytestmark = pytest.mark.skipif(not HAS_TORCH, reason="the scripts need PyTorch")

SCRIPT = """
import dataclasses, json, os, pathlib, sys
import accelerate, deepspeed, torch, transformers
from ciuic import progress
from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.heartbeats import heartbeats
from ciuic.ipc import checkpoint_directory as records, processes, progress as progress_file
from ciuic.ipc.attempt_directory import write_instruction
from ciuic.protocol.variables import RESUME_ENV

here, seen = pathlib.Path.cwd(), {}
write_instruction(here, processes.Reply(10**6), os.getpid())

def start_attempt(restored="", stages=()):
    write_instruction(here, records.Briefing("uid", stages))
    os.environ[RESUME_ENV] = restored
    (here / "stages-0.json").unlink(missing_ok=True)
    progress_file.create(here / "progress-0")
    progress.set_writer(None)
    checkpoints.reset()
    heartbeats.reset()

def observe(name):
    record = progress_file.ProgressReader(here / "progress-0").read()
    seen[name] = dataclasses.asdict(processes.read_record(here, os.getpid()).checkpoints)
    seen[name]["progress"] = record and [record.source.name, record.step, record.loss is not None]

class Model(torch.nn.Linear):
    def forward(self, x, labels=None):
        return {"loss": super().forward(x).square().mean()}

class Trainer(transformers.Trainer):
    def _save_checkpoint(self, *args, **kwargs):
        super()._save_checkpoint(*args, **kwargs)
        observe("override")

class Callback(transformers.TrainerCallback):
    def on_save(self, *args, **kwargs):
        observe("callback")

def train():
    arguments = transformers.TrainingArguments(
        "out", max_steps=4, save_steps=2, eval_strategy="steps", eval_steps=2, use_cpu=True, report_to=[],
        metric_for_best_model="loss", greater_is_better=True, per_device_train_batch_size=1, learning_rate=0.01,
    )
    data = [{"x": torch.ones(2), "labels": 0}] * 7
    trainer = Trainer(Model(2, 2), arguments, train_dataset=data, eval_dataset=data, callbacks=[Callback()])
    trainer.train()
    return trainer.model.weight.tolist()

start_attempt()
seen["weights"] = train()
observe("trainer")
last = seen["trainer"]["save"]["path"]
start_attempt(last, (records.TrainingStage(**seen["trainer"]["stages"][0] | {"checkpoint": last, "step": 4}),))
seen["weights_after_rerun"] = train()
observe("rerun")

start_attempt(str(here / "run/state"))
accelerator, model = accelerate.Accelerator(cpu=True), torch.nn.Linear(2, 2)
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
accelerator.backward(model(torch.ones(2)).sum())
optimizer.step()
accelerator.save_state("run/state")
accelerator.load_state("run/state")
pathlib.Path("run/step.txt").write_text("1")
with open("run/epoch.tmp", "w"):
    os.replace("run/epoch.tmp", "run/epoch.json")
accelerator.backward(model(torch.ones(2)).sum())
pathlib.Path("run/sample.txt").write_text("no part of a save")
observe("accelerate")

os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # It would run a compiler.

def run_engine(name, load=lambda engine: None):
    model = torch.nn.Linear(2, 2)
    config = {"train_batch_size": 1, "zero_optimization": {"stage": 1, "reduce_bucket_size": 100}}
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)
    load(engine)
    engine.backward(engine(torch.ones(1, 2)).sum())
    engine.step()
    engine.save_checkpoint(name)
    observe(name)

start_attempt()
run_engine("zero")
for name, options in {"resumed": {}, "weights_only": {"load_module_only": True}}.items():
    start_attempt(str(here / "zero/global_step1"))
    run_engine(name, lambda engine: engine.load_checkpoint("zero", **options))
torch.distributed.destroy_process_group()
pathlib.Path("seen.json").write_text(json.dumps(seen).replace(f"{here}/", ""))
"""


@pytest.fixture(scope="module")
def seen(tmp_path_factory: pytest.TempPathFactory) -> Any:
    attempt = HookedAttempt(tmp_path_factory.mktemp("attempt"))
    output = attempt.run(SCRIPT, DS_ACCELERATOR="cpu", OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo")
    assert [line for line in output.splitlines() if "DeepSeekJob:" in line and "resuming" not in line] == []
    return json.loads((attempt.directory / "seen.json").read_text())


def test_trainer_save_finishes_after_overrides_and_callbacks(seen: Any) -> None:
    for moment in ("override", "callback"):
        assert (seen[moment]["open_saves"], seen[moment]["save"]["step"]) == (["out/checkpoint-4"], 2)
    save = {
        "path": "out/checkpoint-4",
        "scope": "rank",
        "step": 4,
        "kept": ["out/checkpoint-2"],
        "observed_step": 4,
    }
    assert not seen["trainer"]["open_saves"] and seen["trainer"]["save"].items() >= save.items()


def test_finished_stage_is_loaded_and_takes_no_further_step(seen: Any) -> None:
    assert list(seen["rerun"]["first_steps"].values()) == [4]
    assert "out/checkpoint-4" in seen["rerun"]["loaded"]
    assert seen["weights_after_rerun"] == seen["weights"]


def test_accelerate_reports_its_state_and_no_real_step(seen: Any) -> None:
    observed = seen["accelerate"]
    assert observed["save"]["path"] == "run/state" and "run/state" in observed["written"]
    assert {"run/step.txt", "run/epoch.json"} <= {*observed["written"]} and "run/sample.txt" not in observed["written"]
    assert "run/state" in observed["loaded"]
    assert (observed["progress"], observed["first_steps"]) == (["COUNTED", 1, True], {})


def test_deepspeed_reports_its_save_and_its_resumed_step(seen: Any) -> None:
    assert seen["zero"]["save"].items() >= {"path": "zero/global_step1", "scope": "files", "step": 1}.items()
    assert (seen["resumed"]["first_steps"], seen["resumed"]["progress"]) == ({"": 1}, ["FRAMEWORK", 2, True])
    assert seen["resumed"]["findings"] == []


def test_deepspeed_warns_about_a_partial_load_and_claims_no_step(seen: Any) -> None:
    (finding,) = seen["weights_only"]["findings"]
    assert "load_module_only" in finding["cause"] and finding["affects_resume"]
    assert (seen["weights_only"]["first_steps"], seen["weights_only"]["progress"]) == ({}, ["COUNTED", 1, True])


@pytest.mark.suite("frameworks")
def test_first_backward_pass_is_seen_below_torch_compile(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path)
    attempt.run("""
        import torch
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters())

        @torch.compile(backend="eager")
        def learn():
            model(torch.ones(2)).sum().backward()
            torch.save(model.weight, "weight.pt")

        for _ in range(3):
            learn()
            optimizer.step()
        torch.load("weight.pt")
    """)
    record = attempt.readers[0].read()
    assert record is not None and record.step == 3


LIGHTNING_SCRIPT = """
import os, pathlib
import lightning, torch
from lightning.pytorch import callbacks, plugins
from ciuic.hook.checkpoints import checkpoints
from ciuic.ipc import processes
from ciuic.ipc.attempt_directory import write_instruction

write_instruction(pathlib.Path.cwd(), processes.Reply(10**6), os.getpid())

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        self.log("age", float(self.global_step))
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

class CheckedIO(plugins.TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint(checkpoint, path)
        assert str(pathlib.Path(path).resolve()) in checkpoints.record.observations.open_saves, "reported too early"

trainer = lightning.Trainer(
    max_epochs=int(os.environ["EPOCHS"]),
    callbacks=[callbacks.ModelCheckpoint(monitor="age", save_last=True),
               callbacks.ModelCheckpoint(save_weights_only=True)],
    plugins=[plugins.AsyncCheckpointIO(CheckedIO())],
    enable_progress_bar=False,
)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(2, 2)))
"""


@pytest.mark.suite("frameworks")
def test_lightning_resumes_in_its_earlier_directory_after_asynchronous_saves(tmp_path: Path) -> None:
    attempt = HookedAttempt(tmp_path, environments.install("lightning") / "bin/python")
    directory = tmp_path / "lightning_logs/version_0/checkpoints"
    stages: tuple[records.TrainingStage, ...] = ()
    for first_step, step in ((0, 2), (2, 4)):
        write_instruction(tmp_path, records.Briefing("uid", stages))
        attempt.run(LIGHTNING_SCRIPT, EPOCHS=str(step // 2))
        (record,) = processes.read_records(tmp_path)
        observed = record.checkpoints
        save = record.checkpoints.save
        assert list(observed.first_steps.values()) == [first_step] and save is not None
        assert (Path(save.path).parent, save.step, observed.open_saves) == (directory, step, ())
        assert step == 2 or str(directory / "epoch=0-step=2.ckpt") in save.kept
        stages = (replace(observed.stages[0], checkpoint=save.path, step=step),)
        processes.remove_record(tmp_path, record.pid)
        (tmp_path / "stages-0.json").unlink()
