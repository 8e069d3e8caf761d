"""Trains for three shuffled epochs, saves within the second, and records the samples of each step."""

import torch
from regression import Net, Work, make_arguments, make_rows, write_weights
from transformers import Trainer


class RecordingNet(Net):
    def forward(self, x, labels=None):
        with open(f"samples-{trainer.state.global_step}.txt", "w") as file:
            print(labels.tolist(), file=file)
        return super().forward(x, labels)


torch.manual_seed(0)
arguments = make_arguments(num_train_epochs=3, save_steps=11, learning_rate=0.01)
trainer = Trainer(RecordingNet(), arguments, train_dataset=make_rows(), callbacks=[Work()])
trainer.train()
write_weights(trainer.model)
