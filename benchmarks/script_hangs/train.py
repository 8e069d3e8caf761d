"""A plain PyTorch DDP script that trains briefly and then behaves as the SCENARIO variable says.

It sleeps between operations and prints nothing during long phases, so neither CPU use nor logs show that it is healthy.
"""

import os
import signal
import tempfile
import time
from collections.abc import Iterator

import torch
import torch.distributed as dist

SCENARIO, PHASE_SECONDS = os.environ["SCENARIO"], int(os.environ["PHASE_SECONDS"])

dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.Linear(8, 1)
replicated = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)


def tick(seconds: int, interval_seconds: float = 1.0) -> Iterator[None]:
    for _ in range(round(seconds / interval_seconds)):
        yield
        time.sleep(interval_seconds)


def train(seconds: int) -> None:
    for _ in tick(seconds, interval_seconds=0.1):
        optimizer.zero_grad()
        replicated(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()


def evaluate_on_rank_zero() -> None:
    if rank == 0:
        for _ in tick(PHASE_SECONDS):
            model(torch.randn(4, 8))


def save_on_rank_zero() -> None:
    if rank == 0:
        with tempfile.TemporaryFile() as file:
            for _ in tick(PHASE_SECONDS):
                file.write(bytes(2**20))


def evaluate_on_all_ranks() -> None:
    for _ in tick(PHASE_SECONDS):
        dist.all_reduce(model(torch.randn(4, 8)))


train(seconds=10)
if SCENARIO == "healthy":
    for phase in (evaluate_on_rank_zero, save_on_rank_zero, evaluate_on_all_ranks):
        with torch.no_grad():
            phase()
        train(seconds=1)
elif rank == 1:
    print(f"hanging at {time.time()}", flush=True)
    if SCENARIO == "stopped":
        os.kill(os.getpid(), signal.SIGSTOP)
    signal.pause()
train(seconds=1)
dist.barrier()
dist.destroy_process_group()
