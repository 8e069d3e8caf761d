"""Checks, as one of two ranks, that a trainer continues exactly from each requested and automatic save.

Usage: `resuming_trainers.py CASE...`. For each case, rank 0 prints the steps from which it has resumed and the stated
limitation.
"""

import dataclasses
import importlib
import json
import os
import random
import shutil
import sys
from functools import partial
from pathlib import Path

import torch
from saving_steps import Requester

from ciuic.hook.adapters import state_storage
from ciuic.hook.checkpoints import checkpoints
from ciuic.hook.heartbeats import heartbeats
from ciuic.ipc import checkpoint_directory as records
from ciuic.ipc.attempt_directory import write_instruction

HERE = Path.cwd()
RANK = int(os.environ["RANK"])
STEPS = 8
SAMPLES = [{"x": torch.full((4,), index / 10), "labels": index} for index in range(10)]
"""With two ranks and two batches in a step, an epoch has three steps, and the last one has only one batch."""
batches = []
pushes = []
losses = []
"""The losses that the Hugging Face Trainer has logged, and its final `train_loss`."""
sys.modules["datasets"] = None  # No case uses it, and the tested version cannot be imported beside transformers 4.


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Dropout(0.3), torch.nn.Linear(16, 1))

    def forward(self, x, labels):
        loss = (self.layers(x) - random.random()).square().mean()
        if self.training:
            batches.append((labels.tolist(), loss.item()))
        return {"loss": loss}


# With several CPU ranks, transformers 4 loads any optimizer to the device "cpu:0", which PyTorch does not know.
torch.serialization.register_package(11, lambda _: None, lambda storage, place: storage if place == "cpu:0" else None)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


def record_push(*args, **kwargs):
    pushes.append(args)


def train_hugging_face(dataset=SAMPLES, **options):
    import transformers

    if "deepspeed" in options:
        import deepspeed  # noqa: F401

        sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # It would run a compiler.
        os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
        transformers.training_args.PartialState(backend="gloo")
        options["accelerator_config"] = {"use_configured_state": True}
    else:
        options |= {"use_cpu": True, "eval_strategy": "epoch"}
    transformers.set_seed(0)
    options |= {"max_steps": STEPS, "save_steps": 4, "gradient_accumulation_steps": 2, "learning_rate": 0.01}
    options["logging_steps"] = 3
    # Accelerate refuses a second DeepSpeed configuration in one process.
    importlib.import_module("accelerate.state").AcceleratorState._reset_state()
    arguments = transformers.TrainingArguments(
        "out", per_device_train_batch_size=1, report_to=[], disable_tqdm=True, **options
    )
    trainer = transformers.Trainer(Model(), arguments, train_dataset=dataset, eval_dataset=SAMPLES[:2])
    trainer.args.push_to_hub = True  # The constructor would create a repository on the Hub.
    trainer._push_from_checkpoint = trainer.push_to_hub = record_push
    result = trainer.train()
    losses.extend([*(entry["loss"] for entry in trainer.state.log_history if "loss" in entry), result.training_loss])


def train_lightning(*, is_stateful, **options):
    import lightning
    from torchdata.stateful_dataloader import StatefulDataLoader

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch):
            return self.model(**batch)

        def validation_step(self, batch):
            self.log("metric", 1.0)

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters(), lr=0.01)
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "metric"}}

    lightning.seed_everything(RANK)
    callback = lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_train_steps=4, save_top_k=-1)
    options |= {"accelerator": "cpu", "devices": 2, "accumulate_grad_batches": 2, "logger": False}
    environment = lightning.fabric.plugins.environments.TorchElasticEnvironment()
    trainer = lightning.Trainer(callbacks=[callback], plugins=[environment], enable_progress_bar=False, **options)
    loader = (StatefulDataLoader if is_stateful else torch.utils.data.DataLoader)(SAMPLES, shuffle=True)
    trainer.fit(Module(), loader, torch.utils.data.DataLoader(SAMPLES[:2]))


ZERO = {"train_micro_batch_size_per_gpu": "auto", "gradient_accumulation_steps": "auto"}
CASES = {
    "trainer": train_hugging_face,
    "stream": partial(train_hugging_face, Stream(), dataloader_drop_last=True),
    "only-model": partial(train_hugging_face, save_only_model=True),
    "deepspeed": partial(
        train_hugging_face,
        SAMPLES[:8],
        deepspeed=ZERO | {"zero_optimization": {"stage": 2, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000}},
    ),
    "stateful-epochs": partial(train_lightning, is_stateful=True, max_epochs=3),
    "stateful-steps": partial(train_lightning, is_stateful=True, max_steps=STEPS, val_check_interval=2),
    "plain-epochs": partial(train_lightning, is_stateful=False, max_epochs=3),
    "plain-steps": partial(train_lightning, is_stateful=False, max_steps=STEPS),
}


def run(train, kind="", stage=None):
    """Train as a new attempt would, and return the samples and the loss of each batch."""
    torch.distributed.barrier()
    if RANK == 0:
        briefing = records.Briefing("uid", (stage,) if stage else (), automatic_directory=str(HERE / "automatic"))
        write_instruction(HERE, briefing)
        for directory in ("out", "automatic", ".states") if stage is None else ():
            shutil.rmtree(directory, ignore_errors=True)
    (HERE / f"stages-{RANK}.json").unlink(missing_ok=True)
    torch.distributed.barrier()
    os.environ.update(SAVE_KIND=kind, AUTOMATIC_DIRECTORY=str(HERE / "automatic"))
    checkpoints.reset()
    heartbeats.reset()
    batches.clear()
    pushes.clear()
    losses.clear()
    train()
    torch.distributed.barrier()
    return list(batches)


def check_resume(train, reference, step, path):
    stage = dataclasses.replace(checkpoints.record.observations.stages[0], checkpoint=str(path), step=step)
    resumed = run(train, stage=stage)
    assert list(checkpoints.record.observations.first_steps.values()) == [step]
    assert resumed and resumed == reference[counts[step] :], f"{path}: {resumed} is not the end of {reference}"
    torch.testing.assert_close(losses, reference_losses, rtol=1e-6, atol=0)


def list_output():
    return sorted(str(path) for path in Path("out").rglob("*") if ".deepseekjob" not in path.parts)


requester = Requester()
counts = {}
reach_boundary = requester.reach_boundary


def count_batches(step, **options):
    if os.environ["SAVE_KIND"]:
        counts[step] = len(batches)
    reach_boundary(step, **options)


sys.modules["ciuic.hook.requested_saves.save_requests"].save_requests.reach_boundary = count_batches
state_storage.delete_older = lambda step: None  # No agent puts the states back for a resume in this process.
torch.distributed.init_process_group("gloo")
for case in sys.argv[1:]:
    train = CASES[case]
    reference = run(train)
    reference_losses = list(losses)
    facts = [None, None]
    torch.distributed.all_gather_object(facts, checkpoints.record.observations.stages[0].facts)
    assert facts[0] == facts[1] and facts[0].model_shapes and bool(facts[0].data_digest) == (case != "stream"), facts
    files = list_output()
    own_pushes = list(pushes)
    os.environ["FULL_DISK_STEP"] = "1"
    assert run(train, "automatic") == reference, "the automatic saves have changed the training"
    assert list_output() == files
    assert pushes == own_pushes, "an automatic save was published on the Hub"
    saves = requester.automatic_saves
    cause = requester.cause
    for step, path in saves.items():
        check_resume(train, reference, step, path)
    if saves:
        step = max(saves)
        assert run(train, "requested") == reference, "the requested saves have changed the training"
        (path,) = (*Path("out").glob(f"checkpoint-{step}"), *Path("out").glob("requested-*"))
        check_resume(train, reference, step, path.resolve())
    if RANK == 0:
        print(f"\nRESULT {json.dumps([case, list(saves), cause])}", flush=True)
torch.distributed.destroy_process_group()
