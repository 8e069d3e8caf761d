"""Trains the folds that have no result yet, all with the same output directory."""

import os

import torch
from regression import Net, Work, make_arguments, make_rows, write_weights
from transformers import Trainer
from workload import work

for fold, scale in enumerate((-5.0, 5.0)):
    if os.path.exists(f"weights-{fold}.txt"):
        continue
    work(f"before fold {fold}", seconds=3)
    torch.manual_seed(0)
    arguments = make_arguments(max_steps=30, save_steps=10, learning_rate=0.1)
    trainer = Trainer(Net(), arguments, train_dataset=make_rows(scale), callbacks=[Work(f"fold {fold} step ")])
    trainer.train()
    write_weights(trainer.model, f"weights-{fold}.txt")
