"""Trains under Lightning or the Trainer until it is ended, and prints each step with its learning rate.

Arguments: the framework, the output directory and the learning rate. Further ones are ignored.
"""

import sys
import time

import torch

framework, output, rate = sys.argv[1], sys.argv[2], float(sys.argv[3])


def log_step(step, optimizer):
    print(f"step {step} at rate {optimizer.param_groups[0]['lr']}.", flush=True)
    time.sleep(0.2)


if framework == "lightning":
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(1))

        def training_step(self, batch):
            return (self.weight * batch).square().mean()

        def on_train_batch_end(self, *_):
            log_step(self.global_step, self.trainer.optimizers[0])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=rate)

    options = {"logger": False, "enable_progress_bar": False, "accelerator": "cpu"}
    loader = torch.utils.data.DataLoader([1.0, 2.0], shuffle=True)
    lightning.Trainer(max_epochs=10_000, default_root_dir=output, **options).fit(Model(), loader)
else:
    import transformers

    class Value(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(1))

        def forward(self, labels):
            return {"loss": (self.weight * labels).square().mean()}

    class Log(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, optimizer, **_):
            log_step(state.global_step, optimizer)

    options = {"lr_scheduler_type": "constant", "use_cpu": True, "report_to": [], "disable_tqdm": True}
    arguments = transformers.TrainingArguments(output, max_steps=10_000, learning_rate=rate, save_steps=2, **options)
    transformers.Trainer(Value(), arguments, train_dataset=[{"labels": 1.0}] * 16, callbacks=[Log()]).train()
