"""Keeps an average of the weights in a callback. The script never resumes, so it does not save the average."""

import torch
from regression import Net, Work, make_arguments, make_rows, write_weights
from transformers import Trainer, TrainerCallback

torch.manual_seed(0)
model = Net()
average = torch.optim.swa_utils.AveragedModel(model)


class Average(TrainerCallback):
    def on_step_end(self, *args, **kwargs):
        average.update_parameters(model)


arguments = make_arguments(max_steps=30, save_steps=10, learning_rate=0.1)
Trainer(model, arguments, train_dataset=make_rows(5.0), callbacks=[Average(), Work("step ")]).train()
write_weights(average.module, "average.txt")
