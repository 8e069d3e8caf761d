"""A loop that saves and loads its own checkpoint, and knows nothing about DeepSeekJob.

Usage: own_loop.py tutorial|torch|zero3 PATH [ATTEMPT:STEP ...]. Rank 1 blocks after each STEP in its ATTEMPT.
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

STEPS, SAVE_STEPS = 30, 5
kind, path, holds = sys.argv[1], Path(sys.argv[2]), sys.argv[3:]
rank, attempt = int(os.environ["RANK"]), os.environ["CIUIC_ATTEMPT"]


class TutorialLoop:
    """As in PyTorch's tutorial on fault tolerance, each pod's first rank overwrites one file that has no optimizer."""

    def __init__(self, net):
        dist.init_process_group("gloo")
        self.net, self.step = net, 0
        self.optimizer = torch.optim.SGD(net.parameters(), 0.01)
        if path.exists():
            snapshot = torch.load(path)
            net.load_state_dict(snapshot["weights"])
            self.step = snapshot["step"]
        self.model = torch.nn.parallel.DistributedDataParallel(net)

    def train(self, batch):
        self.optimizer.zero_grad()
        self.model(batch).pow(2).mean().backward()
        self.optimizer.step()

    def save(self, step):
        if os.environ["LOCAL_RANK"] == "0":
            torch.save({"weights": self.net.state_dict(), "step": step}, path)

    def list_weights(self):
        return [weight.tolist() for weight in self.net.parameters()]


class TorchLoop:
    """Rank 0 renames its save into place, and writes the step beside it. Each rank keeps its own random state."""

    def __init__(self, net):
        dist.init_process_group("gloo")
        self.net, self.meta, self.random = net, path.with_name("meta.json"), path.with_name(f"random-{rank}.pt")
        self.optimizer = torch.optim.Adam(net.parameters(), 0.01)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 4, 0.7)
        self.parts = {"model": net, "optimizer": self.optimizer, "scheduler": self.scheduler}
        self.step = 0
        torch.manual_seed(rank)
        if path.exists():
            for name, state in torch.load(path).items():
                self.parts[name].load_state_dict(state)
            torch.set_rng_state(torch.load(self.random))
            self.step = json.loads(self.meta.read_text())["step"]
        self.model = torch.nn.parallel.DistributedDataParallel(net)

    def train(self, batch):
        self.optimizer.zero_grad()
        self.model(batch + torch.rand(8)).pow(2).mean().backward()
        self.optimizer.step()
        self.scheduler.step()

    def save(self, step):
        torch.save(torch.get_rng_state(), self.random)
        if rank == 0:
            torch.save({name: part.state_dict() for name, part in self.parts.items()}, path.with_suffix(".tmp"))
            path.with_suffix(".tmp").replace(path)
            self.meta.write_text(json.dumps({"step": step}))

    def list_weights(self):
        return [weight.tolist() for weight in self.net.parameters()]


class ZeroLoop:
    def __init__(self, net):
        import deepspeed

        config = {"train_micro_batch_size_per_gpu": 4, "zero_optimization": {"stage": 3}}
        optimizer = torch.optim.Adam(net.parameters(), 0.01)
        self.engine = deepspeed.initialize(model=net, optimizer=optimizer, config=config)[0]
        self.gathered = deepspeed.zero.GatheredParameters
        if (path / "latest").exists():
            self.engine.load_checkpoint(str(path))
        self.step = self.engine.global_steps

    def train(self, batch):
        self.engine.backward(self.engine(batch).pow(2).mean())
        self.engine.step()

    def save(self, step):
        self.engine.save_checkpoint(str(path))

    def list_weights(self):
        with self.gathered(list(self.engine.parameters())):
            return [weight.tolist() for weight in self.engine.parameters()]


torch.manual_seed(0)
layers = torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 2)
loop = {"tutorial": TutorialLoop, "torch": TorchLoop, "zero3": ZeroLoop}[kind](torch.nn.Sequential(*layers))
print(f"attempt {attempt} continues after step {loop.step};", flush=True)
for step in range(loop.step + 1, STEPS + 1):
    loop.train(torch.rand(4, 8, generator=torch.Generator().manual_seed(2 * step + rank)))
    if step % SAVE_STEPS == 0:
        loop.save(step)
    if rank == 1 and f"{attempt}:{step}" in holds:
        print(f"blocked at {step} with pid {os.getpid()}", flush=True)
        time.sleep(3600)
print(f"weights {hashlib.sha256(repr(loop.list_weights()).encode()).hexdigest()};", flush=True)
dist.destroy_process_group()
