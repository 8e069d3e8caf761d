"""DeepSpeed configurations for tests. The first two are verbatim copies from the Ciuic articles."""

import json
from typing import Any

FP8_BLOCK: dict[str, Any] = json.loads(
    '{"fp16": {"enabled": false}, "bf16": {"enabled": true}, "fp8": {"enabled": true, "format": "HYBRID"},'
    ' "zero_optimization": {"stage": 3, "offload_param": {"device": "cpu"}}}'
)
FP16_BLOCK: dict[str, Any] = json.loads(
    '{"fp16": {"enabled": true, "loss_scale": 0, "loss_scale_window": 1000, "initial_scale_power": 16, "hysteresis": 2,'
    ' "min_loss_scale": 1}, "zero_optimization": {"stage": 3, "offload_optimizer": {"device": "cpu", "pin_memory":'
    ' true}, "overlap_comm": true, "contiguous_gradients": true, "reduce_bucket_size": 5e8,'
    ' "stage3_prefetch_bucket_size": 5e8, "stage3_param_persistence_threshold": 1e4}, "steps_per_print":'
    ' 2000, "wall_clock_breakdown": false}'
)

_AUTO_BATCH = dict.fromkeys(
    ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping"), "auto"
)
_AUTO_PRECISION = {"bf16": {"enabled": "auto"}, "fp16": {"enabled": "auto", "loss_scale": 0, "hysteresis": 2}}
AUTO_STAGE_3: dict[str, Any] = {
    **_AUTO_BATCH,
    **_AUTO_PRECISION,
    "optimizer": {"type": "AdamW", "params": dict.fromkeys(("lr", "betas", "eps", "weight_decay"), "auto")},
    "scheduler": {
        "type": "WarmupLR",
        "params": dict.fromkeys(("warmup_min_lr", "warmup_max_lr", "warmup_num_steps"), "auto"),
    },
    "zero_optimization": {
        "stage": 3,
        "sub_group_size": 1e14,
        "stage3_max_live_parameters": 1e9,
        "stage3_gather_16bit_weights_on_model_save": True,
        **dict.fromkeys(
            ("reduce_bucket_size", "stage3_prefetch_bucket_size", "stage3_param_persistence_threshold"), "auto"
        ),
    },
}
"""A configuration in the style of the Hugging Face Trainer, which leaves most values to the training arguments."""
AUTO_STAGE_2: dict[str, Any] = {
    "_comment": "any text",
    **_AUTO_BATCH,
    **_AUTO_PRECISION,
    "zero_allow_untested_optimizer": True,
    "zero_force_ds_cpu_optimizer": True,
    "comms_config": {"verbose": False},
    "monitor_config": {"enabled": True, "csv_monitor": {"enabled": False}},
    "tensor_parallel": {"autotp_size": 1},
    "zero_optimization": {
        "stage": 2,
        "allgather_bucket_size": 3e8,
        **dict.fromkeys(("allgather_partitions", "reduce_scatter", "round_robin_gradients", "cpu_offload"), True),
    },
}
"""A configuration with the keys of fine-tuning frameworks that have no effect on the built-in trainer."""
SHORT_NAMES: dict[str, Any] = {
    "zero_optimization": {
        "sub_group_size": 0,
        "prefetch_bucket_size": "auto",
        "max_live_parameters": 0,
        "max_reuse_distance": 0,
        "gather_16bit_weights_on_model_save": True,
    }
}
"""A configuration in the style of axolotl, which omits the prefix stage3_ and gives each parameter its own subgroup."""
AUTO_SIZES: dict[str, Any] = {
    "zero_optimization": {
        "offload_param": {"device": "none"},
        "zero_hpz_partition_size": 8,
        **dict.fromkeys(("sub_group_size", "stage3_max_live_parameters", "stage3_max_reuse_distance"), "auto"),
    },
    "data_types": {"grad_accum_dtype": None},
    "checkpoint": {"load_universal": False},
    "compile": {"deepcompile": False},
    "tensor_parallel": {"autotp_size": 1},
}
"""A configuration of a framework that writes "auto" for sizes that transformers does not fill in."""
