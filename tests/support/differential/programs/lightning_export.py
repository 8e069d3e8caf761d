"""Exports its model whenever Lightning saves a checkpoint."""

import os

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from workload import work


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def training_step(self, x):
        work(self.global_step, seconds=0.25)
        return (self.layer(x) - x.sum(1, keepdim=True)).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)

    def on_save_checkpoint(self, checkpoint):
        os.makedirs("exports", exist_ok=True)
        with open(f"exports/model-{self.global_step}.txt", "w") as file:
            print(self.layer.weight.tolist(), file=file)


lightning.seed_everything(0)
loader = torch.utils.data.DataLoader(torch.randn(40, 8), batch_size=4)
trainer = lightning.Trainer(
    max_epochs=10,
    callbacks=[ModelCheckpoint(every_n_epochs=5)],
    default_root_dir="out",
    enable_progress_bar=False,
    accelerator="cpu",
)
trainer.fit(Regression(), loader)
