"""Stops early, because the evaluation only gets worse, and then tests its model."""

import torch
from regression import Net, Work, make_arguments, make_rows, write_weights
from transformers import EarlyStoppingCallback, Trainer
from workload import work

torch.manual_seed(0)
each_epoch = {"eval_strategy": "epoch", "save_strategy": "epoch", "metric_for_best_model": "eval_loss"}
arguments = make_arguments(num_train_epochs=20, learning_rate=0.01, **each_epoch)
data = {"train_dataset": make_rows(), "eval_dataset": make_rows(-5.0)}
trainer = Trainer(Net(), arguments, callbacks=[Work(), EarlyStoppingCallback(3)], **data)
trainer.train()
assert trainer.state.global_step < trainer.state.max_steps
work("test")
write_weights(trainer.model)
