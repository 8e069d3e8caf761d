"""A plain loop in which each rank saves its own model once.

In the third attempt, rank 1 does not load its optimizer.
"""

import itertools
import os
import time
from contextlib import nullcontext
from pathlib import Path

import torch

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
attempt = int(os.environ["CIUIC_ATTEMPT"])
file = Path(os.environ["CIUIC_CHECKPOINT_DIR"], "state", f"rank{rank}.pt")
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.Adam(model.parameters())
if attempt > 1:
    state = torch.load(file)
    model.load_state_dict(state["model"])
    if (attempt, rank) != (3, 1):
        optimizer.load_state_dict(state["optimizer"])
for step in itertools.count(1):
    model(torch.ones(4)).square().sum().backward()
    optimizer.step()
    if (attempt, step) == (1, 4):
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("wb") if rank == 1 else nullcontext(file) as target:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, target)
    torch.distributed.barrier()
    time.sleep(0.2)
