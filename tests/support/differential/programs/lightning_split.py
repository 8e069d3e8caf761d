"""Splits its data without a seed, and records whether the final model has trained on a test record.

With `--average`, the split has a seed, and a callback keeps an average of the weights that it does not save.
"""

import random
import sys
from pathlib import Path

import lightning
import torch
from torch.utils.data import DataLoader, random_split
from workload import work

HAS_AVERAGE = "--average" in sys.argv


class Items(lightning.LightningDataModule):
    def setup(self, stage):
        generator = torch.Generator().manual_seed(0 if HAS_AVERAGE else random.SystemRandom().getrandbits(32))
        self.train_set, self.test_set = random_split(range(64), [32, 32], generator)

    def train_dataloader(self):
        return DataLoader(self.train_set, batch_size=4)


class Table(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.values = torch.nn.Parameter(torch.zeros(64))

    def training_step(self, items):
        work(self.global_step, seconds=0.2)
        return (self.values[items] - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Average(lightning.Callback):
    def on_fit_start(self, trainer, module):
        self.shadow = torch.zeros(64)

    def on_train_batch_end(self, trainer, module, *args):
        self.shadow.lerp_(module.values.detach(), 0.05)


model, data, average = Table(), Items(), Average()
options = {"callbacks": [average] * HAS_AVERAGE, "logger": False, "enable_progress_bar": False, "accelerator": "cpu"}
lightning.Trainer(max_epochs=3, default_root_dir="out", **options).fit(model, data)
result = average.shadow.sum() if HAS_AVERAGE else model.values[data.test_set.indices].count_nonzero()
Path("result.txt").write_text(str(result.item()))
