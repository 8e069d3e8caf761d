"""A Hugging Face Trainer script that never asks for a resume. It saves every 4 steps, and appends each loss to a file.

Usage: `held_hf_trainer.py OUTPUT LOSSES HELD_STEP`. The first attempt waits forever before that step.
"""

import os
import sys
import threading
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments

OUTPUT, LOSSES, HELD_STEP = sys.argv[1:]


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        # With dropout, the losses also depend on the restored random state.
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Dropout(0.3), torch.nn.Linear(16, 1))

    def forward(self, x, labels):
        step = trainer.state.global_step + 1
        if os.environ["CIUIC_ATTEMPT"] == "1" and step == int(HELD_STEP):
            threading.Event().wait()
        loss = (self.layers(x).squeeze(1) - labels).square().mean()
        with Path(LOSSES).open("a") as file:
            print(step, loss.item(), file=file)
        return {"loss": loss}


torch.manual_seed(0)
rows = [{"x": torch.randn(4), "labels": torch.randn(())} for _ in range(40)]
arguments = TrainingArguments(
    output_dir=OUTPUT,
    max_steps=10,
    save_steps=4,
    per_device_train_batch_size=2,
    learning_rate=1e-2,
    use_cpu=True,
    disable_tqdm=True,
    report_to="none",
)
trainer = Trainer(Model(), arguments, train_dataset=rows)
trainer.train()
