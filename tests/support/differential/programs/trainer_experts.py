"""Trains a tiny DeepSeek-V3 with a stock Trainer, which saves its experts under other names than it loads."""

import torch
from regression import Work, make_arguments, write_weights
from transformers import AutoModelForCausalLM, DeepseekV3Config, Trainer

torch.manual_seed(0)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (64, 8))]
config = DeepseekV3Config(
    vocab_size=64,
    hidden_size=16,
    moe_intermediate_size=16,
    num_hidden_layers=1,
    first_k_dense_replace=0,
    n_routed_experts=4,
    num_experts_per_tok=2,
    n_group=1,
    topk_group=1,
    num_attention_heads=2,
    num_key_value_heads=2,
    q_lora_rank=None,
    kv_lora_rank=8,
    qk_rope_head_dim=4,
    qk_nope_head_dim=4,
    v_head_dim=8,
    num_mtp_layers=0,
    pad_token_id=None,
    use_cache=False,
)
arguments = make_arguments(max_steps=30, save_steps=10, learning_rate=1e-2)
trainer = Trainer(AutoModelForCausalLM.from_config(config), arguments, train_dataset=rows, callbacks=[Work()])
trainer.train()
write_weights(trainer.model)
