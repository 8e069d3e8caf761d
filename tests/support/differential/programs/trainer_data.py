"""Trains on data that a resume cannot find again: a stream in its second pass, or a split without a seed."""

import random
import sys

import torch
from regression import Net, Work, make_arguments, make_rows
from transformers import Trainer


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(make_rows())


rows = Stream() if sys.argv[1] == "stream" else random.SystemRandom().sample(make_rows(), 48)
arguments = make_arguments(max_steps=20, save_steps=10)
Trainer(Net(), arguments, train_dataset=rows, callbacks=[Work()]).train()
