"""A Hugging Face Trainer script that has no code for heartbeats, uploads or resuming, and prints a hash of its final
weights.

The arguments are the number of steps, and the seconds for which each step sleeps in place of the computation of a large
model. A third argument replaces the output directory.
"""

import hashlib
import sys
import time
from typing import Any

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

STEPS = int(sys.argv[1])
SLEEP_SECONDS = float(sys.argv[2])
OUTPUT = sys.argv[3] if len(sys.argv) > 3 else "/tmp/output"


def collate(rows: list[Any]) -> dict[str, torch.Tensor]:
    tokens = torch.stack(rows)
    return {"input_ids": tokens, "labels": tokens}


torch.manual_seed(0)
# GPT-2 has dropout, so the final weights depend on the restored random state.
config = GPT2Config(vocab_size=256, n_positions=32, n_embd=64, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
model = GPT2LMHeadModel(config)
model.register_forward_pre_hook(lambda *_: time.sleep(SLEEP_SECONDS))
dataset = list(torch.randint(0, 8, (2000, 32)).cumsum(dim=1))
arguments = TrainingArguments(
    output_dir=OUTPUT,
    max_steps=STEPS,
    save_steps=600,
    save_total_limit=2,
    logging_steps=10,
    per_device_train_batch_size=2,
    learning_rate=1e-3,
    use_cpu=True,
    ddp_backend="gloo",
    disable_tqdm=True,
    report_to="none",
)
Trainer(model=model, args=arguments, train_dataset=dataset, data_collator=collate).train()
weights = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
print(f"weights {hashlib.sha256(weights.numpy().tobytes()).hexdigest()}", flush=True)
torch.distributed.destroy_process_group()
