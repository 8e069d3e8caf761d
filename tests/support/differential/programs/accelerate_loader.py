"""Resumes within an epoch in Accelerate's usual way, which draws a new order if the loader shuffles."""

import sys
from pathlib import Path

import torch
from accelerate import Accelerator
from workload import work

torch.manual_seed(0)
accelerator = Accelerator(cpu=True)
model = torch.nn.Linear(8, 1)
loader = torch.utils.data.DataLoader(torch.randn(80, 8), batch_size=2, shuffle="--shuffle" in sys.argv)
validation = torch.utils.data.DataLoader(torch.randn(2, 8))
optimizer = torch.optim.Adam(model.parameters())
model, optimizer, loader, validation = accelerator.prepare(model, optimizer, loader, validation)
first = max((int(path.name[5:]) + 1 for path in Path("out").glob("step_*")), default=0)
if first:
    accelerator.load_state(f"out/step_{first - 1}")
for index, batch in enumerate(accelerator.skip_first_batches(loader, first), first):
    accelerator.backward(model(batch).square().sum())
    optimizer.step()
    optimizer.zero_grad()
    work(index, seconds=0.2)
    if index % 10 == 9:
        accelerator.save_state(f"out/step_{index}")  # The name is one less than the number of steps.
        with torch.no_grad():
            print([model(rows).item() for rows in validation])
Path("weights.txt").write_text(str([parameter.tolist() for parameter in model.parameters()]))
