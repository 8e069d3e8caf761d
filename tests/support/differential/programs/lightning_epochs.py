"""Trains for three epochs, shuffled as with DDP, and records the samples of each step."""

import lightning
import torch
from torch.utils.data import DataLoader, DistributedSampler
from workload import work


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def training_step(self, x):
        with open(f"samples-{self.global_step}.txt", "w") as file:
            print(x.tolist(), file=file)
        work(self.global_step, seconds=0.2)
        return (self.layer(x) - x.sum(1, keepdim=True)).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)


lightning.seed_everything(0)
model, rows = Regression(), torch.randn(32, 8)
trainer = lightning.Trainer(
    max_epochs=3, default_root_dir="out", logger=False, enable_progress_bar=False, accelerator="cpu"
)
trainer.fit(model, DataLoader(rows, batch_size=4, sampler=DistributedSampler(rows, num_replicas=1, rank=0)))
with open("weights.txt", "w") as file:
    print([parameter.tolist() for parameter in model.parameters()], file=file)
