"""Names its directories after the start time, as Hydra does, and delivers its best checkpoint, which is the first."""

import time

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from workload import work


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def training_step(self, x):
        work(self.global_step, seconds=0.2)
        self.log("error", float(self.current_epoch))
        return self.layer(x).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


lightning.seed_everything(0)
run = time.strftime("out/%Y-%m-%d_%H-%M-%S")
callbacks = [ModelCheckpoint(f"{run}/best", "best", monitor="error"), ModelCheckpoint(run, "last")]
trainer = lightning.Trainer(
    max_epochs=4, callbacks=callbacks, logger=False, enable_progress_bar=False, accelerator="cpu"
)
trainer.fit(Regression(), torch.utils.data.DataLoader(torch.randn(32, 8), batch_size=4))
with open("result.txt", "w") as file:
    for path in (callbacks[0].best_model_path, f"{run}/best/best.ckpt", f"{run}/last.ckpt"):
        print(torch.load(path)["epoch"], file=file)
with open(f"{run}/report.txt", "w") as file:
    file.write("the final report")
