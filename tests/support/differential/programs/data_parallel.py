"""Trains with DistributedDataParallel and its own checkpoints. With --smoke, it checks the model in one process."""

import os
import sys

import torch
import torch.distributed as dist
from workload import work

is_smoke_test = "--smoke" in sys.argv
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
if is_smoke_test:
    for _ in range(3):
        model(torch.ones(8)).sum().backward()
        optimizer.step()
    sys.exit()

dist.init_process_group("gloo")
first = 0
if os.path.exists("out/snapshot.pt"):
    weights, first = torch.load("out/snapshot.pt")
    model.load_state_dict(weights)
parallel = torch.nn.parallel.DistributedDataParallel(model)
for step in range(first + 1, 21):
    optimizer.zero_grad()
    parallel(torch.full([8], dist.get_rank() / step)).square().sum().backward()
    optimizer.step()
    if "--diverge" in sys.argv:
        raise FloatingPointError("the loss is NaN")
    work(step)
    if step % 6 == 0 and dist.get_rank() == 0:
        torch.save((model.state_dict(), step), "out/snapshot.pt")
if dist.get_rank() == 0:
    with open("weights.txt", "w") as file:
        print(model.weight.tolist(), file=file)
dist.destroy_process_group()
