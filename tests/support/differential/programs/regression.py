"""The model, data and settings that the Trainer programs share."""

import torch
from transformers import TrainerCallback, TrainingArguments
from workload import work


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.body = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))

    def forward(self, x, labels=None):
        y = self.body(x).squeeze(-1)
        return {"loss": (y - labels).square().mean(), "logits": y}


class Work(TrainerCallback):
    def __init__(self, stage=""):
        self.stage = stage

    def on_step_end(self, args, state, control, **_):
        work(f"{self.stage}{state.global_step}", seconds=0.2)


def make_rows(scale=1.0):
    xs = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
    return [{"x": x, "labels": scale * x.sum().sin()} for x in xs]


def make_arguments(directory="out", **options):
    return TrainingArguments(directory, use_cpu=True, report_to="none", disable_tqdm=True, **options)


def write_weights(model, path="weights.txt"):
    with open(path, "w") as file:
        print([parameter.tolist() for parameter in model.parameters()], file=file)
