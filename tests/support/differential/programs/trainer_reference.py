"""Moves a reference model with the callback of TRL's `sync_ref_model`. No checkpoint contains that model."""

import torch
from regression import Net, Work, make_arguments, make_rows, write_weights
from transformers import Trainer
from trl.trainer.callbacks import SyncRefModelCallback

torch.manual_seed(0)
reference = Net()
arguments = make_arguments(max_steps=30, save_steps=10)
arguments.ref_model_sync_steps = 4
arguments.ref_model_mixup_alpha = 0.5
Trainer(Net(), arguments, train_dataset=make_rows(), callbacks=[Work(), SyncRefModelCallback(reference, None)]).train()
write_weights(reference)
