"""Trains with FSDP2 or ZeRO-3 on two ranks, with a NaN learning rate in step 4. ZeRO would skip a NaN loss."""

import math
import os
import sys
from typing import Any

import torch
import torch.distributed
from torch.distributed.fsdp import fully_shard

from ciuic.hook import divergence

divergence.PAUSE_FACTOR = divergence.FATAL_AFTER_SECONDS = 0
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.distributed.init_process_group("nccl")
model: Any = torch.nn.Linear(4, 4, device="cuda")
if is_sharded_by_fsdp := sys.argv[1] == "fsdp":
    fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters())
if not is_sharded_by_fsdp:
    import deepspeed

    zero = {"stage": 3, "sub_group_size": 1, "reduce_bucket_size": 100}
    config = {"train_batch_size": 2, "zero_optimization": zero}
    model, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
for step in range(1, 10):
    loss = model(torch.ones(1, 4, device="cuda")).sum()
    optimizer.param_groups[0]["lr"] = math.nan if step == 4 else 0.01
    if is_sharded_by_fsdp:
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    else:
        model.backward(loss)
        model.step()
    torch.cuda.synchronize()  # Otherwise the simulator leaves all work unfinished.
torch.distributed.destroy_process_group()
