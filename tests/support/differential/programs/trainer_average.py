"""Keeps an average of the weights in a callback. The script never resumes, so it does not save the average.

With `--tensors`, the average is a list of tensors that exists only after the first step.
"""

import sys

import torch
from regression import Net, Work, make_arguments, make_rows, write_weights
from transformers import Trainer, TrainerCallback

torch.manual_seed(0)
model = Net()
average = torch.optim.swa_utils.AveragedModel(model)
shadow = []


class Average(TrainerCallback):
    def on_step_end(self, *args, **kwargs):
        average.update_parameters(model)


class Shadow(TrainerCallback):
    def on_step_end(self, *args, **kwargs):
        weights = [weight.detach() for weight in model.parameters()]
        shadow[:] = [old.lerp(new, 0.05) for old, new in zip(shadow or weights, weights, strict=True)]


callback = Shadow() if "--tensors" in sys.argv else Average()
arguments = make_arguments(max_steps=30, save_steps=10, learning_rate=0.1)
Trainer(model, arguments, train_dataset=make_rows(5.0), callbacks=[callback, Work("step ")]).train()
for weight, averaged in zip(average.parameters(), shadow, strict=False):
    weight.data = averaged
write_weights(average.module, "average.txt")
