"""Plain DDP and pipeline scripts in which one rank hangs after a few steps.

Usage: `hanging_ranks.py ddp|pipeline RANK`.
"""

import sys
import time
from typing import Any

import torch
import torch.distributed as dist

HEALTHY_CALLS = 8
WIDTH = 8


class Block(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = torch.nn.Linear(WIDTH, WIDTH)
        self.calls = 0

    def forward(self, inputs: torch.Tensor) -> Any:
        self.calls += 1
        if self.calls > HEALTHY_CALLS and dist.get_rank() == int(sys.argv[2]):
            time.sleep(3600)
        return self.linear(inputs)


def train_replicas() -> None:
    model = torch.nn.parallel.DistributedDataParallel(Block())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    while True:
        model(torch.randn(8, WIDTH)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def train_pipeline() -> None:
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    rank = dist.get_rank()
    size = dist.get_world_size()
    model = Block()
    stage = PipelineStage(model, rank, size, torch.device("cpu"))
    schedule = ScheduleGPipe(stage, 2, loss_fn=torch.nn.functional.mse_loss)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    while True:
        inputs = [torch.randn(6, WIDTH)] if rank == 0 else []
        schedule.step(*inputs, target=torch.zeros(6, WIDTH) if rank == size - 1 else None)
        optimizer.step()
        optimizer.zero_grad()


if __name__ == "__main__":
    dist.init_process_group("gloo")
    {"ddp": train_replicas, "pipeline": train_pipeline}[sys.argv[1]]()
