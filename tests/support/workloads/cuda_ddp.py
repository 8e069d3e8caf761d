"""A plain DDP script for GPUs that knows nothing about DeepSeekJob. Usage: `cuda_ddp.py STEPS OUTPUT_DIRECTORY`."""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

SAVE_STEPS = 10
steps = int(sys.argv[1])
output = Path(sys.argv[2])

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
model = torch.nn.Linear(8, 1).cuda()
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
first_step = max((int(path.stem.removeprefix("step-")) for path in output.glob("step-*.pt")), default=0)
if first_step:
    model.load_state_dict(torch.load(output / f"step-{first_step}.pt"))
parallel = torch.nn.parallel.DistributedDataParallel(model)

for step in range(first_step + 1, steps + 1):
    time.sleep(0.2)
    optimizer.zero_grad()
    loss = parallel(torch.randn(4, 8).cuda()).square().mean()
    loss.backward()
    optimizer.step()
    print(f"step {step} loss {loss.item():.4f}", flush=True)
    if step % SAVE_STEPS == 0 and dist.get_rank() == 0:
        output.mkdir(exist_ok=True)
        torch.save(model.state_dict(), output / f"step-{step}.pt")
dist.destroy_process_group()
