"""A small program for each built-in adapter whose framework trains in one process on a CPU.

The argument names the adapter.
"""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

STEPS = 6
RESUME = os.environ.get("CIUIC_RESUME_FROM")
torch.set_num_threads(1)
torch.manual_seed(0)
BATCH = torch.randn(2, 4)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)


def step(backward: Callable[[Any], object] = torch.Tensor.backward) -> None:
    optimizer.zero_grad()
    backward(model(BATCH).square().mean())
    optimizer.step()


def loop(save: Callable[[str], object], load: Callable[[str], object], train: Callable[[], object] = step) -> None:
    """Train as a script that owns its loop and resumes itself."""
    if RESUME:
        load(RESUME)
    for number in range(int(RESUME.rpartition("-")[2]) + 1 if RESUME else 1, STEPS + 1):
        train()
        if number % 2 == 0:
            save(f"step-{number}")


def get_state() -> dict[str, Any]:
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def set_state(state: dict[str, Any]) -> None:
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])


def run_torch() -> None:
    loop(lambda path: torch.save(get_state(), path), lambda path: set_state(torch.load(path)))


def run_torch_distributed_checkpoint() -> None:
    checkpoint: Any = __import__("torch.distributed.checkpoint").distributed.checkpoint

    def load(path: str) -> None:
        step()  # This creates the optimizer's state.
        checkpoint.load(state := get_state(), checkpoint_id=path)
        set_state(state)

    loop(lambda path: checkpoint.save(get_state(), checkpoint_id=path), load)


def run_accelerate() -> None:
    accelerator = __import__("accelerate").Accelerator(cpu=True)
    accelerator.prepare(model, optimizer)
    loop(accelerator.save_state, accelerator.load_state, lambda: step(accelerator.backward))


def run_deepspeed() -> None:
    os.environ.update(DS_ACCELERATOR="cpu", GLOO_SOCKET_IFNAME="lo", LOCAL_RANK="0")
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    config = {"train_batch_size": 2}
    engine = __import__("deepspeed").initialize(model=model, optimizer=optimizer, config=config)[0]

    def train() -> None:
        engine.backward(engine(BATCH).square().mean())
        engine.step()

    loop(lambda tag: engine.save_checkpoint(".", tag), lambda path: engine.load_checkpoint(".", Path(path).name), train)


def run_transformers() -> None:
    from transformers import Trainer, TrainingArguments

    class Regression(Trainer):
        def compute_loss(self, model: Any, inputs: Any, **_: Any) -> Any:
            return model(inputs["input"]).square().mean()

    arguments = TrainingArguments(
        "out", max_steps=STEPS, save_steps=2, use_cpu=True, report_to="none", learning_rate=0.1
    )
    Regression(model, arguments, train_dataset=[{"input": BATCH[0]}] * 8).train()


def run_lightning() -> None:
    lightning: Any = __import__("lightning")

    class Regression(lightning.LightningModule):
        def training_step(self, batch: Any) -> Any:
            return self.model(batch).square().mean()

        def configure_optimizers(self) -> Any:
            return optimizer

    module = Regression()
    module.model = model
    callback = lightning.pytorch.callbacks.ModelCheckpoint("out", every_n_epochs=2)
    lightning.Trainer(max_epochs=STEPS, callbacks=[callback], logger=False, accelerator="cpu").fit(
        module, torch.utils.data.DataLoader(BATCH, batch_size=2)
    )


if __name__ == "__main__":
    globals()[f"run_{sys.argv[1].replace('.', '_')}"]()
    print(f"\n{model.weight.tolist()}")
