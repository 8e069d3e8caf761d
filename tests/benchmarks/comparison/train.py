"""A plain DeepSpeed ZeRO-3 training script that runs unchanged under every compared launcher.

Checkpoints go to a shared directory, where rank 0 also logs the time, process start time and number of each step.
"""

import os
import shutil
import time
from pathlib import Path

import deepspeed
import torch
import torch.distributed as dist
from transformers import DeepseekV3Config, DeepseekV3ForCausalLM

STEPS = 1_000_000
SAVE_EVERY = 5
DIRECTORY = Path(os.environ.get("SHARED_DIR", "/shared"))
CHECKPOINTS = DIRECTORY / "checkpoints"

started_ns = time.time_ns()
deepspeed.init_distributed("gloo")
rank = dist.get_rank()
Path("/proc/self/comm").write_text(f"baseline-{rank}")  # The benchmark finds the process by this name.

torch.manual_seed(0)
config = DeepseekV3Config(
    vocab_size=1024,
    hidden_size=64,
    intermediate_size=160,
    moe_intermediate_size=32,
    num_hidden_layers=3,
    num_attention_heads=4,
    num_key_value_heads=4,
    n_routed_experts=8,
    num_experts_per_tok=2,
    n_group=2,
    topk_group=1,
    first_k_dense_replace=1,
    q_lora_rank=32,
    kv_lora_rank=16,
    qk_rope_head_dim=8,
    qk_nope_head_dim=16,
    v_head_dim=16,
    max_position_embeddings=64,
    use_cache=False,
)
model = DeepseekV3ForCausalLM(config)
model.gradient_checkpointing_enable(gradient_checkpointing_kwargs={"use_reentrant": False})
engine, *_ = deepspeed.initialize(
    model=model,
    model_parameters=model.parameters(),
    config={
        "train_micro_batch_size_per_gpu": 4,
        "optimizer": {"type": "AdamW", "params": {"lr": 3e-4, "torch_adam": True}},
        "zero_optimization": {"stage": 3},
        "zero_force_ds_cpu_optimizer": False,
    },
)
loaded, state = engine.load_checkpoint(CHECKPOINTS) if (CHECKPOINTS / "latest").exists() else (None, {})
first = state["step"] + 1 if loaded else 1

for step in range(first, STEPS + 1):
    tokens = torch.randint(0, config.vocab_size, (4, 65), generator=torch.Generator().manual_seed(step * 1000 + rank))
    loss = engine(input_ids=tokens[:, :-1], labels=tokens[:, :-1]).loss
    engine.backward(loss)
    engine.step()
    if rank == 0:
        with (DIRECTORY / "steps").open("a") as lines:
            lines.write(f"{time.time():.3f} {started_ns} {step}\n")
    if step % SAVE_EVERY == 0:
        engine.save_checkpoint(CHECKPOINTS, tag=f"step-{step}", client_state={"step": step})
        dist.barrier()  # DeepSpeed updates `latest` before all shards are written.
        if rank == 0:
            shutil.rmtree(CHECKPOINTS / f"step-{step - 2 * SAVE_EVERY}", ignore_errors=True)
