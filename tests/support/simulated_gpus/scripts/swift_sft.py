"""Runs the trainer of `megatron sft` for 4 steps. Its argument is the output directory.

The loop, the optimizer, and the code that saves and loads are those of ms-swift. Its models need Transformer Engine, so
the package mcore-bridge, the model, the data and the argument parser are imitated.
"""

import dataclasses
import os
import sys
from argparse import Namespace
from functools import partial
from pathlib import Path
from unittest import mock

import swift_workarounds  # noqa: F401 - it must come before Megatron

# isort: split
import torch
from megatron.core import mpu, tensor_parallel
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.transformer import TransformerConfig
from swift.megatron.arguments import MegatronArguments
from swift.megatron.trainers import MegatronTrainer, base
from swift.megatron.utils import wrap_model

LENGTH = 16
VOCABULARY = 128


class TinyTrainer(MegatronTrainer):
    def prepare_model(self):
        sizes = {"num_layers": 1, "hidden_size": 32, "num_attention_heads": 2}
        self.config = TransformerConfig(**sizes, bf16=True, params_dtype=torch.bfloat16, calculate_per_token_loss=True)
        with mock.patch("warnings.warn"):  # A deprecation warning uses an argument of Python 3.12.
            self.unwrapped_models = [GPTModel(self.config, get_gpt_layer_local_spec(), VOCABULARY, LENGTH)]
        self.wrapped_models = wrap_model(self.args, self.unwrapped_models)

    def _get_data_collator(self):
        return None

    def _prepare_dataloader(self, train_dataset, val_dataset=None):
        return train_dataset[self.state.consumed_train_samples + mpu.get_data_parallel_rank() :: 2], None

    def forward_step(self, data_iterator, model):
        tokens = next(data_iterator)[None].cuda()
        positions = torch.arange(LENGTH)[None].cuda()
        mask = torch.ones(1, 1, LENGTH, LENGTH).triu(1).bool().cuda()
        return model(tokens, positions, mask, labels=tokens), partial(self.loss_func, labels=tokens)

    def call_event(self, event, **kwargs):
        if event == "on_log" and mpu.get_data_parallel_rank() == 0:
            print(f"step {self.state.iteration} has the loss {kwargs['logs']['loss']!r}", flush=True)
        super().call_event(event, **kwargs)


def build_arguments(output_dir):
    fields = dataclasses.fields(MegatronArguments)
    values = {item.name: item.default_factory() if callable(item.default_factory) else item.default for item in fields}
    values |= {"output_dir": output_dir, "train_iters": 4, "save_steps": 2, "logging_steps": 1, "eval_iters": 0}
    values |= {"micro_batch_size": 1, "global_batch_size": 2, "num_microbatches": 1, "seq_length": LENGTH, "lr": 0.01}
    values |= {"bf16": True, "fp16": False, "start_weight_decay": 0.1, "end_weight_decay": 0.1, "tuner_type": "full"}
    values |= {"save_safetensors": False, "check_model": False, "callbacks": ["default_flow"], "padding_free": False}
    values |= {"model": None, "new_special_tokens": [], "task_type": "causal_lm", "is_multimodal": False}
    arguments = Namespace(**values)
    MegatronArguments._map_dtype(arguments)
    return arguments


if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    torch.distributed.init_process_group("nccl")
    mpu.initialize_model_parallel()
    torch.manual_seed(0)
    tensor_parallel.model_parallel_cuda_manual_seed(0)
    Path(sys.argv[1]).mkdir(parents=True, exist_ok=True)
    Path(sys.argv[1], "args.json").write_text("{}")
    base.warmup_jit_function = lambda *_: None  # It compiles kernels.
    documents = torch.randint(VOCABULARY, (8, LENGTH))
    TinyTrainer(build_arguments(sys.argv[1]), Namespace(padding_free=False)).train(documents, None)
