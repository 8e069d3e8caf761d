"""Has an object among its hyperparameters, stops early and delivers its best checkpoint, which is the first."""

import sys
from fractions import Fraction

import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from workload import work


class Regression(lightning.LightningModule):
    def __init__(self, rate):
        super().__init__()
        self.save_hyperparameters(logger=False)
        self.body, self.head = torch.nn.Linear(8, 8), torch.nn.Linear(8, 1)
        self.body.requires_grad_("--unfreeze" not in sys.argv)

    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.body.requires_grad_(True)

    def training_step(self, x):
        work(self.global_step, seconds=0.2)
        self.log("error", float(self.current_epoch))
        return (self.head(self.body(x)) - x.sum(1, keepdim=True)).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=float(self.hparams.rate))


lightning.seed_everything(0)
best = ModelCheckpoint(monitor="error", filename="best-{epoch}")
latest = ModelCheckpoint(every_n_train_steps=11 if "--within-epoch" in sys.argv else None)
loader_class = torch.utils.data.DataLoader
if "--last-batch" in sys.argv:
    from torchdata.stateful_dataloader import StatefulDataLoader

    latest, loader_class = ModelCheckpoint(every_n_train_steps=8), StatefulDataLoader
trainer = lightning.Trainer(
    max_epochs=10,
    callbacks=[best, latest, EarlyStopping("error", patience=3)],
    default_root_dir="out",
    enable_progress_bar=False,
    accelerator="cpu",
)
model = Regression(Fraction(1, 100))
trainer.fit(model, loader_class(torch.randn(32, 8), batch_size=4))
work("test")
with open("result.txt", "w") as file:
    print(trainer.global_step, best.best_model_path.rpartition("/")[2], model.head.bias.item(), file=file)
