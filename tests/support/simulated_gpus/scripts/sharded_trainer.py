"""Trains a tiny Llama with the Trainer for four steps, and prints its losses.

Arguments: a strategy and the output directory.
"""

import sys
from typing import Any

from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

ZERO = {"stage": 3, "reduce_bucket_size": 1000, "stage3_gather_16bit_weights_on_model_save": True}
STRATEGIES: dict[str, dict[str, Any]] = {
    "zero3": {"deepspeed": {"train_micro_batch_size_per_gpu": 2, "zero_optimization": ZERO}},
    "fsdp-full": {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": "FULL_STATE_DICT"}},
    "fsdp-sharded": {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"}},
}

set_seed(0)
arguments = TrainingArguments(
    sys.argv[2],
    max_steps=4,
    logging_steps=1,
    learning_rate=0.01,
    per_device_train_batch_size=2,
    dataloader_pin_memory=False,
    optim="adamw_torch",
    report_to="none",
    **STRATEGIES[sys.argv[1]],
)
sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(**sizes, attn_implementation="eager"))
samples = [{key: [token, token + 1, token + 2] for key in ("input_ids", "labels")} for token in range(32)]
trainer = Trainer(model, arguments, train_dataset=samples)
trainer.train()
print(f"\nlosses {[entry['loss'] for entry in trainer.state.log_history if 'loss' in entry]}", flush=True)
