"""Names its directory after the start time, and delivers its best checkpoint, which is the first."""

import time

import torch
from regression import Net, Work, make_arguments, make_rows, write_weights
from transformers import Trainer

torch.manual_seed(0)
ranking = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
arguments = make_arguments(time.strftime("out/%Y%m%d-%H%M%S"), num_train_epochs=4, learning_rate=0.01, **ranking)
trainer = Trainer(Net(), arguments, callbacks=[Work()], train_dataset=make_rows(), eval_dataset=make_rows(-5.0))
trainer.train()
assert trainer.state.best_model_checkpoint.endswith("checkpoint-8")
write_weights(trainer.model)
