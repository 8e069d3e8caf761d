"""Saves a run on two GPUs, or resumes it once correctly and once in each broken way.

Arguments: `save` or `resume`, `plain` or `trainer`, `ddp`, `zero3` or `fsdp`, and a directory. Each training runs in a
forked process, because the imports take most of the time. A resumed one writes its PID to `<case>-<rank>.pid`, and ends
after two steps.
"""

import os
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint import state_dict_loader, state_dict_saver
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

MODE, LOOP, STRATEGY, BASE = *sys.argv[1:4], Path(sys.argv[4])
RANK = int(os.environ["RANK"])
SAVE_STEP = 4
CASES = ("correct", "missing-tensor", "no-optimizer", "reset-schedule", "other-run")
ZERO = {"train_micro_batch_size_per_gpu": 2, "zero_optimization": {"stage": 3, "reduce_bucket_size": 1000}}
if LOOP == "trainer":
    sys.modules["torchao"] = None  # type: ignore[assignment]  # Its import would initialize CUDA before the forks.
    from transformers import Trainer, TrainerCallback, TrainingArguments
if STRATEGY == "zero3":
    import deepspeed


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder = torch.nn.Linear(8, 8)
        self.head = torch.nn.Linear(8, 8)

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (self.head(self.encoder(x).tanh()) - x).square().mean()}


def list_shards(model: Any) -> list[torch.Tensor]:
    return [getattr(item, "ds_tensor", getattr(item, "_local_tensor", item)).data for item in model.parameters()]


def record_shards(model: Any, name: str) -> None:
    torch.save([shard.cpu() for shard in list_shards(model)], BASE / f"{name}-{RANK}.pt")


def damage(case: str, model: Any, optimizer: Any, scheduler: Any) -> None:
    """Undo a part of a load. Each strategy loads in its own way, but the results of these mistakes are the same."""
    shards = list_shards(model)
    if case == "missing-tensor":
        shards[2].copy_(torch.load(BASE / f"first-initial-{RANK}.pt")[2])
    elif case == "other-run":
        for shard, other in zip(shards, torch.load(BASE / f"other-final-{RANK}.pt"), strict=True):
            shard.copy_(other)
    elif case == "no-optimizer":
        while hasattr(optimizer, "optimizer"):
            optimizer = optimizer.optimizer
        optimizer.state.clear()
    elif case == "reset-schedule":
        getattr(scheduler, "scheduler", scheduler).last_epoch = 0


def train_in_plain_loop(case: str, model: Any, data: torch.Tensor) -> None:
    output = BASE / case if MODE == "save" else BASE / "first"
    model = model.cuda()
    engine = None
    if STRATEGY == "fsdp":
        fully_shard(model)
    wrapped = torch.nn.parallel.DistributedDataParallel(model) if STRATEGY == "ddp" else model
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 10)
    if STRATEGY == "zero3":
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=ZERO)

    def describe_state() -> dict[str, Any]:
        weights, moments = get_state_dict(model, optimizer)
        return {"weights": weights, "moments": moments, "scheduler": scheduler.state_dict()}

    if MODE == "save":
        record_shards(model, f"{case}-initial")
    elif engine is not None:
        engine.load_checkpoint(output)
    else:
        state_dict_loader.load(state := describe_state(), checkpoint_id=output / "step-4")
        set_state_dict(model, optimizer, model_state_dict=state["weights"], optim_state_dict=state["moments"])
        scheduler.load_state_dict(state["scheduler"])
    damage(case, model, optimizer, scheduler)
    for batch in data.cuda().view(-1, 2, 8)[: SAVE_STEP if MODE == "save" else 2]:
        if engine is not None:
            engine.backward(engine(batch)["loss"])
            engine.step()
            continue
        wrapped(batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    if MODE == "save":
        record_shards(model, f"{case}-final")
    if case == "first" and engine is not None:
        engine.save_checkpoint(output)
    elif case == "first":
        state_dict_saver.save(describe_state(), checkpoint_id=output / "step-4")


def train_with_trainer(case: str, model: Any, data: torch.Tensor) -> None:
    class Stop(TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if MODE == "save" and state.global_step == SAVE_STEP:
                record_shards(model, f"{case}-final")
            if state.global_step == SAVE_STEP + 2 * (MODE == "resume"):
                os._exit(0)  # As after a crash, the stage is not finished.

    strategies: dict[str, dict[str, Any]] = {
        "ddp": {},
        "zero3": {"deepspeed": ZERO},
        "fsdp": {"fsdp": True, "fsdp_config": {"version": 2}},
    }
    arguments = TrainingArguments(
        str(BASE / (case if MODE == "save" else "first")),
        max_steps=10,
        save_steps=SAVE_STEP if case == "first" else 100,
        learning_rate=0.01,
        per_device_train_batch_size=2,
        dataloader_pin_memory=False,
        optim="adamw_torch",
        report_to="none",
        **strategies[STRATEGY],
    )
    trainer = Trainer(model, arguments, train_dataset=[{"x": row} for row in data], callbacks=[Stop()])
    notify = trainer.callback_handler.on_train_begin

    def begin(*args: Any) -> Any:
        if MODE == "save":
            record_shards(model, f"{case}-initial")
        damage(case, model, trainer.optimizer, trainer.lr_scheduler)
        return notify(*args)

    trainer.callback_handler.on_train_begin = begin
    trainer.train()


def run(case: str, train: Callable[[str, Any, torch.Tensor], None]) -> None:
    (BASE / f"{case}-{RANK}.pid").write_text(str(os.getpid()))
    torch.cuda.set_device(RANK)
    dist.init_process_group("nccl", init_method=f"file://{BASE}/{case}.store", rank=RANK, world_size=2)
    torch.manual_seed(case == "other")
    model = Model()
    try:
        train(case, model, torch.randn(64, 8))
    except RuntimeError as error:
        if "DeepSeekJob has stopped" not in str(error):
            raise


for name in ("other", "first") if MODE == "save" else CASES:
    if (pid := os.fork()) == 0:
        try:
            run(name, train_with_trainer if LOOP == "trainer" else train_in_plain_loop)
        except BaseException:  # noqa: BLE001 - a child must not continue the loop
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0, name
