"""Trains on data with one NaN label at step 51, with the Hugging Face Trainer or in a plain loop.

That step waits for the file `saved`, and its label is correct if `corrected` exists.
If `preempted` exists, the first start of the plain loop stops at step 65, and is killed once `kill` exists.
Each step waits a little, so that the agent can upload every checkpoint.
"""

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch

LOOP = sys.argv[1]
BASE = Path(os.environ["TEST_DIRECTORY"])
STEPS = int(sys.argv[2])
BAD_INDEX = -1 if (BASE / "corrected").exists() else 50
ROWS = [{"x": torch.ones(4), "labels": float("nan") if index == BAD_INDEX else 1.0} for index in range(10_000)]


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def forward(self, x: Any, labels: Any) -> Any:
        time.sleep(0.1)
        while torch.as_tensor(labels).isnan().any() and not (BASE / "saved").exists():
            time.sleep(0.1)
        return {"loss": (self.layer(x).squeeze(-1) - labels).pow(2).mean()}


def run_trainer() -> None:
    import transformers

    class InOrder(transformers.Trainer):  # type: ignore[misc]
        def _get_train_sampler(self, *_: Any) -> Any:
            return torch.utils.data.SequentialSampler(ROWS)

    arguments = transformers.TrainingArguments(
        str(BASE / "output"),
        per_device_train_batch_size=1,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        max_steps=STEPS,
        save_steps=20,
        save_total_limit=2,
        logging_steps=10,
    )
    InOrder(Model(), arguments, train_dataset=ROWS).train()


def run_plain_loop() -> None:
    model = Model()
    first_step = 0
    optimizer = torch.optim.AdamW(model.parameters())
    if path := os.environ["CIUIC_RESUME_FROM"]:
        first_step, weights, state = torch.load(path)
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    with (BASE / "starts").open("a") as starts:
        print(first_step, file=starts)
    for step in range(first_step + 1, STEPS + 1):
        optimizer.zero_grad()
        model(**ROWS[step - 1])["loss"].backward()
        optimizer.step()
        if step % 20 == 0:
            torch.save((step, model.state_dict(), optimizer.state_dict()), BASE / "output" / f"step-{step}.pt")
        while step == 65 and not first_step and (BASE / "preempted").exists():
            if (BASE / "kill").exists():
                os.kill(os.getpid(), signal.SIGKILL)
            time.sleep(0.1)


if __name__ == "__main__":
    {"trainer": run_trainer, "plain": run_plain_loop}[LOOP]()
