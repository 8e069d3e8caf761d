"""Saves with Accelerate to one directory on the team's volume."""

import os

import torch
from accelerate import Accelerator
from workload import work

STATE = "llama3-state"
torch.manual_seed(0)
accelerator = Accelerator(cpu=True)
model = torch.nn.Linear(8, 1)
model, optimizer = accelerator.prepare(model, torch.optim.Adam(model.parameters()))
first = 0
if os.path.exists(f"{STATE}/step.txt"):
    accelerator.load_state(STATE)
    first = int(open(f"{STATE}/step.txt").read())
for step in range(first + 1, 41):
    accelerator.backward(model(torch.ones(8)).square().sum())
    optimizer.step()
    optimizer.zero_grad()
    work(step)
    if step % 8 == 0:
        accelerator.save_state(STATE)
        with open(f"{STATE}/step.txt", "w") as file:
            file.write(str(step))
with open("weights.txt", "w") as file:
    print([parameter.tolist() for parameter in model.parameters()], file=file)
