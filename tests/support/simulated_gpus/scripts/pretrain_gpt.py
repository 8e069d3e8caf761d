"""A Megatron entry script like the `pretrain_gpt.py` of its repository, which the wheel does not have."""

from functools import partial

import megatron_workarounds  # noqa: F401 - it must come before Megatron

# isort: split
from megatron.core.enums import ModelType
from megatron.training import argument_utils, arguments, get_run_config, global_vars, pretrain
from megatron.training.datasets.providers import build_gpt_datasets
from megatron.training.losses import build_loss_func


def forward_step(batches, model):
    batch = {name: tensor.cuda() for name, tensor in next(batches).items()}
    losses = model(batch["tokens"], batch["position_ids"], batch.get("attention_mask"), labels=batch["labels"])
    return losses, partial(build_loss_func(get_run_config()), batch["loss_mask"])


def build_datasets(sample_counts, vp_stage=None):
    return build_gpt_datasets(sample_counts, vp_stage, built_on_rank=lambda **_: True)


if __name__ == "__main__":
    build_datasets.is_distributed = True
    args = arguments.parse_and_validate_args()
    model = argument_utils.gpt_config_from_args(args)
    data = argument_utils.gpt_data_config_from_args(args)
    config = argument_utils.pretrain_cfg_container_from_args(args, model, data_cfg=data)
    global_vars.set_run_config(config)
    pretrain(config, build_datasets, ModelType.encoder_or_decoder, forward_step)
