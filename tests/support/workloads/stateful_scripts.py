"""Trains with callbacks that keep state, never asks to resume, and is killed once at each of the given steps.

Usage: stateful_scripts.py CASE [STEP ...]. Each rank writes what it ends with to result-RANK.json. With
SCRIPT_DEVICE=cuda, it trains on a GPU: the Trainer in bf16, and Lightning in fp16 with a gradient scaler.
"""

import copy
import json
import math
import os
import sys
import time
from pathlib import Path

import torch

CASE, *KILLS = sys.argv[1:]
RANK = int(os.environ.get("RANK", "0"))
DEVICE = os.environ.get("SCRIPT_DEVICE", "cpu")
IS_ON_GPU = DEVICE == "cuda"


def pass_step(step):
    """Record that a step begins, and kill the first rank if it is time."""
    if RANK:
        return
    with Path("steps").open("a") as file:
        print(step, file=file)
    if CASE.endswith("automatic") and "CIUIC_RUN_ID" in os.environ and not Path(f"killed-{KILLS[0]}").exists():
        time.sleep(0.7)  # Automatic saves are some seconds apart.
    if str(step) in KILLS and not Path(f"killed-{step}").exists():
        Path(f"killed-{step}").touch()
        time.sleep(2)  # The agent secures the last save.
        os.kill(os.getpid(), 9)


def list_weights(module):
    return [weight.tolist() for weight in module.parameters()]


def run_trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Net(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(16, 1)
            self.seen = 0.0

        def forward(self, x, labels):
            assert x.device.type == DEVICE
            self.seen += x.sum().item() * self.training
            x = torch.nn.functional.dropout(x, 0.1, self.training)  # It draws from the generator of the device.
            return {"loss": (self.layer(x)[:, 0] - labels).square().mean()}

    class KeepBest(TrainerCallback):
        def __init__(self):
            self.best, self.step, self.epochs = math.inf, None, 0

        def on_epoch_begin(self, *args, **kwargs):
            self.epochs += 1

        def on_evaluate(self, args, state, control, metrics, **kwargs):
            if metrics["eval_loss"] < self.best:
                self.best, self.step = metrics["eval_loss"], state.global_step

    class Average(TrainerCallback):
        def on_train_begin(self, *args, model, **kwargs):
            self.model, self.saves = copy.deepcopy(model), 0

        def on_step_end(self, *args, model, **kwargs):
            for average, weight in zip(self.model.parameters(), model.parameters(), strict=True):
                average.data.lerp_(weight.data, 0.1)

    class LateAverage(TrainerCallback):
        average = None

        def on_step_end(self, *args, model, **kwargs):
            self.average = self.average or torch.optim.swa_utils.AveragedModel(model)
            self.average.update_parameters(model)

    class Teacher(TrainerCallback):
        def __init__(self):
            self.teacher, self.saves = torch.nn.Linear(16, 1).requires_grad_(False), 0

        def on_step_end(self, *args, **kwargs):
            self.score = self.teacher(torch.ones(16)).item()

        def on_save(self, *args, **kwargs):
            self.saves += 1

    class LazyFile(TrainerCallback):
        file, lines = None, 0

        def on_step_end(self, *args, **kwargs):
            if self.lines == 0:
                self.file = Path(f"lines-{RANK}").open("a")  # noqa: SIM115
            print(self.lines, file=self.file, flush=True)
            self.lines += 1

    class HookOnce(TrainerCallback):
        is_registered, calls = False, 0

        def on_step_begin(self, *args, model, **kwargs):
            if not self.is_registered:
                self.is_registered = True
                model.layer.register_forward_hook(lambda *_: setattr(self, "calls", self.calls + 1))

    class TimeLimit(TrainerCallback):
        began_at = None

        def on_step_begin(self, args, state, control, **kwargs):
            self.began_at = self.began_at or time.monotonic()
            assert self.began_at <= time.monotonic()
            pass_step(state.global_step)

    model = Net()
    best, average, teacher, hook = KeepBest(), Average(), Teacher(), HookOnce()
    callbacks = [best, average, teacher, LazyFile(), hook, TimeLimit(), *[LateAverage()] * (CASE == "late-average")]
    x = torch.randn(64, 16, generator=torch.Generator().manual_seed(0))
    rows = [{"x": row, "labels": row.sum().mul(9).sin()} for row in x]
    train, test = torch.utils.data.random_split(rows, [32, 32])
    arguments = TrainingArguments(
        "out",
        max_steps=20,
        save_steps=20 if CASE == "trainer-automatic" else 5,
        eval_strategy="steps",
        eval_steps=1,
        learning_rate=0.1,
        per_device_train_batch_size=4,
        per_device_eval_batch_size=32,
        use_cpu=not IS_ON_GPU,
        bf16=IS_ON_GPU,
        report_to=[],
        disable_tqdm=True,
    )
    loss = Trainer(model, arguments, train_dataset=train, eval_dataset=test, callbacks=callbacks).train().training_loss
    assert hook.calls
    return [list_weights(model), model.seen, vars(best), list_weights(average.model), teacher.saves, round(loss, 4)]


def run_lightning():
    import lightning
    from lightning.pytorch.callbacks import BackboneFinetuning, ModelCheckpoint

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.backbone = torch.nn.Sequential(torch.nn.Linear(16, 4), torch.nn.Dropout(0.1))
            self.head = torch.nn.Linear(4, 1)
            self.losses, self.batches = [], 0

        def training_step(self, batch, index):
            pass_step(self.global_step)
            loss = (self.head(self.backbone(batch))[:, 0] - batch.sum(1)).square().mean()
            self.losses.append(loss.detach())
            return loss

        def on_train_batch_end(self, *args):
            self.batches += 1

        def configure_optimizers(self):
            return torch.optim.Adam((self.head if finetuning else self).parameters(), lr=0.01)

    class Average(lightning.Callback):
        shadow = None

        def on_train_batch_end(self, trainer, module, *args):
            weight = module.head.weight.detach()
            self.shadow = weight.clone() if self.shadow is None else self.shadow.lerp(weight, 0.1)

    class Rows(torch.utils.data.TensorDataset):
        scale = 1

        def __getitem__(self, index):
            return self.tensors[0][index] * self.scale

    class Schedule(lightning.Callback):
        scale = 1

        def on_train_epoch_start(self, trainer, module):
            if trainer.current_epoch and self.scale == 1:
                self.scale = trainer.train_dataloader.dataset.scale = 2

    # This callback changes the learning rate before the first update, so a resume is only called Loaded.
    finetuning = [] if CASE == "lightning-plain" else [BackboneFinetuning(1)]
    model, average = Model(), Average()
    intervals = {"lightning-steps": {"every_n_train_steps": 5}, "lightning-automatic": {"every_n_epochs": 5}}
    saver = ModelCheckpoint("out", **intervals.get(CASE, {}))
    world_size = int(os.environ.get("WORLD_SIZE", "1"))
    trainer = lightning.Trainer(
        max_epochs=5,
        callbacks=[*finetuning, average, Schedule(), saver],
        accelerator=DEVICE,
        precision="16-mixed" if IS_ON_GPU else "32-true",
        devices=world_size,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    rows = Rows(torch.randn(16 * world_size, 16))
    trainer.fit(model, torch.utils.data.DataLoader(rows, 4, shuffle=True, num_workers=int(CASE == "lightning")))
    pass_step("end")
    scale = trainer.precision_plugin.scaler.get_scale() if IS_ON_GPU else None
    weights = list_weights(model)
    return [model.batches, len(model.losses), scale, weights, average.shadow.tolist(), sum(model.losses).item()]


seed = Path(f"seed-{RANK}")  # A bare run gets the seed that the job has drawn.
if IS_ON_GPU:
    torch.manual_seed(0)  # The job does not seed the generators of GPUs.
elif "CIUIC_RUN_ID" not in os.environ:
    torch.manual_seed(int(seed.read_text()))
elif not seed.exists():
    seed.write_text(str(torch.initial_seed()))
result = run_lightning() if CASE.startswith("lightning") else run_trainer()
Path(f"result-{RANK}.json").write_text(json.dumps(result))
