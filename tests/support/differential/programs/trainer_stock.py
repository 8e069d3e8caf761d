"""Trains on the data of the day with a stock Trainer, and never asks for a resume."""

import sys

import torch
from regression import Net, Work, make_arguments, make_rows, write_weights
from transformers import Trainer

torch.manual_seed(0)
rows = make_rows(scale=int(open("day").read()))
arguments = make_arguments(sys.argv[1], max_steps=40, save_steps=10, save_only_model="--save-only-model" in sys.argv)
trainer = Trainer(Net(), arguments, train_dataset=rows, callbacks=[Work()])
trainer.train()
write_weights(trainer.model)
