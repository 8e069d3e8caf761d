"""A Hugging Face Trainer script that has no code for heartbeats, uploads or resuming, and prints a hash of its final
weights.

Most of the model is a table of position embeddings. It is trained, but a step reads few of its rows, so a checkpoint
has more than 500 MB while a step stays cheap.
"""

import argparse
import hashlib
import time
from typing import Any

import torch
from transformers import OPTConfig, OPTForCausalLM, Trainer, TrainingArguments

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--save-steps", type=int, required=True)
parser.add_argument("--sleep-seconds", type=float, default=0, help="stands for the computation of a large model")
options = parser.parse_args()


def collate(rows: list[Any]) -> dict[str, torch.Tensor]:
    tokens = torch.stack(rows)
    return {"input_ids": tokens, "labels": tokens}


torch.manual_seed(0)
# OPT has dropout, so the final weights depend on the restored random state.
config = OPTConfig(
    vocab_size=256,
    max_position_embeddings=700_000,
    hidden_size=64,
    ffn_dim=256,
    num_hidden_layers=2,
    num_attention_heads=2,
)
model = OPTForCausalLM(config)
model.register_forward_pre_hook(lambda *_: time.sleep(options.sleep_seconds))
dataset = list(torch.randint(0, 8, (2000, 32)).cumsum(dim=1))
arguments = TrainingArguments(
    output_dir="/tmp/output",
    max_steps=options.steps,
    save_steps=options.save_steps,
    save_total_limit=2,
    logging_steps=2,
    per_device_train_batch_size=4,
    learning_rate=1e-3,
    weight_decay=0.1,  # Every weight changes in every step.
    use_cpu=True,
    ddp_backend="gloo",
    ddp_find_unused_parameters=False,
    disable_tqdm=True,
    report_to="none",
)
Trainer(model=model, args=arguments, train_dataset=dataset, data_collator=collate).train()
weights = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
print(f"weights {hashlib.sha256(weights.numpy().tobytes()).hexdigest()}", flush=True)
torch.distributed.destroy_process_group()
