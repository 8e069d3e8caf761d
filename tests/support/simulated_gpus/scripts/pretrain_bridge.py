"""Trains a tiny GPT with a recipe of Megatron-Bridge.

Arguments such as `train.train_iters=6` change its configuration.
"""

import json
import sys

import bridge_workarounds  # noqa: F401 - it must come before Megatron

# isort: split
from megatron.bridge.models.gpt_provider import local_layer_spec
from megatron.bridge.recipes.gpt.h100.vanilla_gpt import vanilla_gpt_pretrain_1gpu_h100_bf16_config
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain

TINY = """
    model.num_layers=2 model.hidden_size=64 model.num_attention_heads=4 model.seq_length=32 tokenizer.vocab_size=256
    dataset.seq_length=32 dataset.num_workers=0 train.global_batch_size=8 scheduler.lr_warmup_iters=2
    validation.eval_iters=0 logger.log_interval=1 logger.tensorboard_dir=null
    optimizer.use_distributed_optimizer=true ddp.use_distributed_optimizer=true
    model.transformer_impl=local model.persist_layer_norm=false model.gradient_accumulation_fusion=false
    model.masked_softmax_fusion=false model.bias_activation_fusion=false model.bias_dropout_fusion=false
    model.apply_rope_fusion=false model.cross_entropy_loss_fusion=false
"""

if __name__ == "__main__":
    config = vanilla_gpt_pretrain_1gpu_h100_bf16_config()
    config.model.transformer_layer_spec = local_layer_spec
    for argument in (*TINY.split(), *sys.argv[1:]):
        path, text = argument.split("=")
        section, name = path.split(".")
        is_text = text not in ("true", "false", "null") and not text.isdecimal()
        setattr(getattr(config, section), name, text if is_text else json.loads(text))
    pretrain(config, forward_step)
