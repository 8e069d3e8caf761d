"""Trains on data that differs after each start: a stream in its second pass, or randomness without a seed."""

import random
import sys

import torch
from regression import Net, Work, make_arguments, make_rows
from transformers import Trainer

unseeded = random.SystemRandom()


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(make_rows())


class Augmented(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        (x,) = super().__getitem__(index)
        return {"x": x + unseeded.random(), "labels": x.sum().sin()}


DATASETS = {
    "stream": Stream(),
    "split": unseeded.sample(make_rows(), 48),
    "shuffle": unseeded.sample(make_rows(), 64),
    "augment": Augmented(torch.stack([row["x"] for row in make_rows()])),
}
arguments = make_arguments(max_steps=20, save_steps=10)
Trainer(Net(), arguments, train_dataset=DATASETS[sys.argv[1]], callbacks=[Work()]).train()
