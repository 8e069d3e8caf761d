"""Takes a step with each of the usual DeepSpeed configurations, and fails if DeepSpeed starts to compile an op."""

import deepspeed
import torch
from deepspeed.ops.op_builder.builder import OpBuilder


def refuse_compilation(builder, *_args):
    raise AssertionError(f"{builder.name} would be compiled at startup")


OpBuilder.jit_load = refuse_compilation
for zero in ({"stage": 2}, {"stage": 3, "offload_optimizer": {"device": "cpu", "pin_memory": True}}):
    model = torch.nn.Linear(4, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    optimizer = {"type": "AdamW", "params": {"lr": 0.5, "weight_decay": 0}}
    config = {"train_micro_batch_size_per_gpu": 1, "optimizer": optimizer, "zero_optimization": zero}
    engine = deepspeed.initialize(model=model, model_parameters=model.parameters(), config=config)[0]
    engine.backward(engine(torch.ones(1, 4)).sum())
    engine.step()
    print(f"{type(engine.basic_optimizer).__name__} gives {engine(torch.ones(1, 4)).item():.1f}")
