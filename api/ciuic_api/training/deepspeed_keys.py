"""Classifies the DeepSpeed keys that are not settings of the built-in trainer. Keys are dotted paths."""

from typing import NamedTuple

from .deepspeed_schema import SPELLINGS

AUTO_KEYS = frozenset(
    {
        "train_batch_size",
        "train_micro_batch_size_per_gpu",
        "gradient_accumulation_steps",
        "gradient_clipping",
        "fp16.enabled",
        "bf16.enabled",
        *(f"optimizer.params.{key}" for key in ("lr", "betas", "eps", "weight_decay")),
        *(
            f"scheduler.params.{key}"
            for key in ("warmup_min_lr", "warmup_max_lr", "warmup_num_steps", "total_num_steps")
        ),
        "zero_optimization.reduce_bucket_size",
        "zero_optimization.stage3_prefetch_bucket_size",
        "zero_optimization.stage3_param_persistence_threshold",
    }
)
"""The keys for which transformers defines the value "auto"."""

MODELED_KEYS = frozenset(f"{block}.{key}" for block, spellings in SPELLINGS.items() for key in spellings.values())
"""The documented spellings of the keys in DeepSpeed's own models. DeepSpeed replaces "auto" in these with the
default."""


def _zero(*keys: str) -> tuple[str, ...]:
    return tuple(f"zero_optimization.{key}" for key in keys)


def _offload(*keys: str) -> tuple[str, ...]:
    return _zero(*(f"{block}.{key}" for block in ("offload_param", "offload_optimizer") for key in keys))


_SELECTED_BY_TRAINER = "the trainer selects the communication and memory layout"
_IGNORED_BY_REASON = {
    _SELECTED_BY_TRAINER: (
        "prescale_gradients",
        "gradient_predivide_factor",
        "sparse_gradients",
        "disable_allgather",
        "seq_parallel_communication_data_type",
        "use_data_before_expert_parallelism",
        "disable_python_gc",
        "graph_harvesting",
        "compile",
    ),
    "the trainer uses PyTorch's fused AdamW": (
        "zero_allow_untested_optimizer",
        "zero_force_ds_cpu_optimizer",
        "optimizer.legacy_fusion",
        "optimizer.params.torch_adam",
        "optimizer.params.fused",
        "optimizer.params.foreach",
        *_zero("save_muon_momentum_buffer_in_memory"),
    ),
    "spec.checkpoint and ciuic-export save the model": (
        *_zero("stage3_gather_16bit_weights_on_model_save", "stage3_gather_fp16_weights_on_model_save"),
        *_zero("elastic_checkpoint", "load_from_fp32_weights"),
        *_zero("pipeline_loading_checkpoint"),
        "checkpoint",
        "nebula",
        "datastates_ckpt",
    ),
    "use training.trackers and training.profile for monitoring": (
        "tensorboard",
        "wandb",
        "comet",
        "csv_monitor",
        "monitor_config",
        "comms_logger",
        "comms_config",
        "flops_profiler",
        "memory_breakdown",
        "dump_state",
        "timers",
        "log_level",
        *_zero("log_trace_cache_warnings", "enable_sanity_checks"),
    ),
    "training.activationCheckpointing controls the recomputation of layers": ("activation_checkpointing",),
    "offloading moves all of the state and needs no tuning": (
        "aio",
        *_offload("buffer_count", "buffer_size", "max_in_cpu", "pipeline", "pipeline_read", "pipeline_write"),
        *_offload("fast_init", "ratio", "super_offload", "cpuadam_cores_perc"),
    ),
    "gradients, master weights and optimizer state are always kept in fp32": (
        "data_types",
        "fp16.fp16_master_weights_and_grads",
        "optimizer.params.fp32_optimizer_states",
        "bf16.bf16_master_weights_and_grads",
        "bf16.bf16_optimizer_states",
    ),
    "the trainer always checks the gradient norm": ("bf16.check_grad_overflow", *_zero("compute_grad_norm")),
    "only fp16 uses loss scaling": tuple(
        f"bf16.{key}"
        for key in ("loss_scale", "loss_scale_window", "initial_scale_power", "hysteresis", "min_loss_scale")
    ),
    "the trainer forms the batches": ("dataloader_drop_last", "managed_gradient_accumulation", "fp16.auto_cast"),
}


class Unsupported(NamedTuple):
    """A feature that would change the result, and that the trainer lacks."""

    remedy: str
    disabled: tuple[object, ...] = (False,)
    """The values that turn the feature off, and are therefore accepted."""


_USE_COMMAND = "remove it, or run your own script with spec.command"
_ADAMW = "remove it to use standard AdamW"
UNSUPPORTED_KEYS = {
    **dict.fromkeys(
        ("tensor_parallel.autotp_size", "tensor_parallel.tp.tp_size", "tensor_parallel.tp_size"),
        Unsupported(_USE_COMMAND, (0, 1)),
    ),
    "pipeline.stages": Unsupported(_USE_COMMAND, (1, "auto")),
    "sequence_parallel_size": Unsupported(_USE_COMMAND, (1,)),
    "data_parallel_size": Unsupported("remove it, because all ranks are data parallel", ()),
    "expert_parallel.enabled": Unsupported("remove it and set training.expertParallel"),
    "elasticity.enabled": Unsupported("remove it, because the job's spec determines the number of ranks"),
    "amp.enabled": Unsupported("remove it and set training.precision", (False, "auto")),
    "torch_autocast.enabled": Unsupported("remove it and set training.precision"),
    "gradient_allreduce_op": Unsupported("remove it to average the gradients", ("mean",)),
    "optimizer.params.amsgrad": Unsupported(_ADAMW),
    "optimizer.params.bias_correction": Unsupported(_ADAMW, (True,)),
    "scheduler.params.last_batch_iteration": Unsupported("remove it, because checkpoints record the step", (-1,)),
    "zero_optimization.mics_shard_size": Unsupported("remove it and set zero_hpz_partition_size", (-1, 0)),
    **dict.fromkeys(
        (
            *(
                f"{block}.enabled"
                for block in ("hybrid_engine", "autotuning", "data_efficiency", "curriculum_learning")
            ),
            *(f"{block}.enabled" for block in ("progressive_layer_drop", "eigenvalue", "quantize_training")),
            *_zero("zero_quantized_weights", "zero_quantized_nontrainable_weights", "zero_quantized_gradients"),
            *_zero("mics_hierarchical_params_gather"),
        ),
        Unsupported(_USE_COMMAND),
    ),
    **dict.fromkeys(
        ("compression_training", "sparse_attention", "weight_quantization", *_zero("zenflow", "zeropp_loco_param")),
        Unsupported(_USE_COMMAND, ({},)),
    ),
}

IGNORED_KEYS = {
    **dict.fromkeys(sorted(MODELED_KEYS - UNSUPPORTED_KEYS.keys()), _SELECTED_BY_TRAINER),
    **{key: reason for reason, keys in _IGNORED_BY_REASON.items() for key in keys},
}
"""The keys that affect at most speed, memory use, rounding or logging, each with the reason why it is not needed. A key
that is one of the trainer's settings is applied instead."""
