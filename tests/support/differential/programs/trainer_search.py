"""Searches for a learning rate with Optuna. As is usual, each start samples other rates."""

import json

from regression import Net, Work, make_arguments, make_rows
from transformers import Trainer


class Trials(Work):
    def __init__(self):
        self.trials = []

    def on_train_begin(self, args, state, control, **_):
        self.stage = f"trial {len(self.trials)} step "
        self.trials.append({"first_step": state.global_step})

    def on_train_end(self, args, state, control, optimizer=None, **_):
        self.trials[-1]["has_sampled_rate"] = optimizer.param_groups[0]["initial_lr"] == args.learning_rate


callback = Trials()
trainer = Trainer(
    model_init=lambda: Net(),
    args=make_arguments(max_steps=20, save_steps=10),
    train_dataset=make_rows(),
    eval_dataset=make_rows(),
    callbacks=[callback],
)
trainer.hyperparameter_search(
    hp_space=lambda trial: {"learning_rate": trial.suggest_float("learning_rate", 1e-5, 1e-1, log=True)},
    n_trials=3,
    backend="optuna",
)
with open("trials.json", "w") as file:
    json.dump(callback.trials, file)
