"""The typed boundary to DeepSpeed ZeRO-3. No other package touches DeepSpeed's private attributes or methods.

Review this module when upgrading DeepSpeed. It imports DeepSpeed lazily, because DeepSpeed selects its accelerator on
import.

ZeRO-3 partitions each parameter: rank r of n holds the r-th of n equal parts, with or without expert parallelism.
"""

from __future__ import annotations

import importlib
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
import torch.distributed
from torch.distributed import ProcessGroup
from torch.nn import Parameter

IMPORTED_ON_FIRST_USE = (
    "deepspeed.comm.mori",
    "deepspeed.module_inject.auto_ep_layer",
    "deepspeed.runtime.superoffload.superoffload_stage3",
    "deepspeed.runtime.zero.muon.muon_optimizer",
    "torch._subclasses.schema_check_mode",
)
"""DeepSpeed imports these modules when it builds an engine. The built-in trainer preloads them."""


if TYPE_CHECKING:
    from deepspeed import DeepSpeedEngine
    from deepspeed.runtime.fp16.loss_scaler import LossScalerBase
    from transformers import PreTrainedConfig
    from transformers.modeling_outputs import CausalLMOutput

TensorFunction = Callable[[torch.Tensor], torch.Tensor]

_COUNTERS = ("global_steps", "global_samples", "micro_steps", "skipped_steps")
_LOSS_SCALE_STATE = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
"""The state of a dynamic loss scaler. Its other attributes follow from the configuration."""
_INVALID_NORM = -1.0
"""DeepSpeed skips the update when the gradient norm has this value."""


class SubGroup(NamedTuple):
    """This rank's share of a ZeRO-3 sub-group: the unit in which parameters are flattened and updated."""

    parameters: dict[str, Parameter]
    """The parameters by name, in the order of the flat tensors."""
    master_weights: torch.Tensor
    """A flat fp32 tensor with this rank's partition of each parameter."""
    adam_state: dict[str, torch.Tensor]
    """The scalar `step`, and `exp_avg` and `exp_avg_sq` in the shape of `master_weights`."""


class Engine:
    """Wraps a DeepSpeed engine that uses ZeRO stage 3 with a PyTorch Adam optimizer."""

    def __init__(self, wrapped: DeepSpeedEngine) -> None:
        self.wrapped = wrapped
        self.module: torch.nn.Module = wrapped.module
        self.device: torch.device = wrapped.device
        self._zero = wrapped.optimizer
        self._local_sums: dict[Parameter, torch.Tensor] | None = None
        """The fp32 gradient sums of the current step that are not yet reduced, or None if every micro-step reduces."""
        self._is_last_micro_step = True
        # hpZ copied the weights before they were initialized. DeepSpeed's own method skips frozen parameters.
        for parameter in self.module.parameters():
            if getattr(parameter, "ds_secondary_tensor", None) is not None:
                _internals(parameter).ds_secondary_tensor = None

    @property
    def model_config(self) -> PreTrainedConfig:
        return self.wrapped.module.config

    @property
    def base_optimizer(self) -> torch.optim.Optimizer:
        """The PyTorch optimizer inside the ZeRO optimizer."""
        return cast(torch.optim.Optimizer, self._zero.optimizer)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return self.base_optimizer.param_groups

    @property
    def loss_scale(self) -> float:
        return float(self._zero.loss_scale)

    # --- Training ---

    def __call__(self, *, input_ids: torch.Tensor, use_cache: bool, **inputs: object) -> CausalLMOutput:
        """Run a forward pass on `input_ids` of shape (samples, length). The model also receives the other `inputs`."""
        return self.wrapped(input_ids=input_ids, use_cache=use_cache, **inputs)

    def train(self) -> None:
        self.wrapped.train()

    def eval(self) -> None:
        self.wrapped.eval()

    def backward(self, loss: torch.Tensor, *, last: bool = True) -> None:
        """Accumulate the gradient of `loss`, without dividing it by the number of micro-steps.

        `last` must be true exactly for the last micro-step of an optimizer step.
        """
        self._is_last_micro_step = last
        if self._local_sums is not None:
            self._zero.micro_step_id = 0  # The only reduction of this step must overwrite that of the previous step.
        self.wrapped.backward(loss, scale_wrt_gas=False)
        if last and self._local_sums:
            raise RuntimeError(
                f"{len(self._local_sums)} parameters were not used in the last micro-step; use ZeRO stage 2"
            )

    def reduce_once_per_step(self) -> None:
        """Sum the gradients on each rank in fp32, and reduce them only during the last backward pass, as ZeRO stage 1
        does."""
        sums = self._local_sums = {}
        reduce = self._zero.reduce_ready_partitions_and_remove_grads

        @torch.no_grad()
        def accumulate_or_reduce(parameter: Parameter) -> None:
            gradient = cast(torch.Tensor, parameter.grad)
            if self._is_last_micro_step:
                if parameter in sums:
                    gradient.copy_(sums.pop(parameter).add_(gradient))
                reduce(parameter)
                return
            if parameter in sums:
                sums[parameter].add_(gradient)
            else:
                sums[parameter] = gradient.float()
            parameter.grad = None

        self._zero.reduce_ready_partitions_and_remove_grads = accumulate_or_reduce

    def step(self) -> None:
        self.wrapped.step()

    def was_step_applied(self) -> bool:
        return bool(self.wrapped.was_step_applied())

    def local_gradient(self, parameter: Parameter) -> torch.Tensor:
        """Return this rank's flat fp32 gradient partition. It is valid between the backward pass and the update."""
        return cast(torch.Tensor, self._zero.get_local_fp32_grad_for_param(parameter))

    def install_step_hooks(
        self,
        *,
        accept_norm: Callable[[float], bool],
        on_persistent_overflow: Callable[[], object],
        on_scale_update: Callable[[], None],
    ) -> None:
        """Install callbacks that run inside `step`.

        `accept_norm` receives the unscaled gradient norm before clipping. If it returns False, the update is skipped.
        `on_persistent_overflow` is called when fp16 gradients overflow and the loss scale cannot be lowered.
        `on_scale_update` replaces DeepSpeed's loss scale update, so the caller must call `update_loss_scale` itself.
        """
        from deepspeed.runtime.utils import combine_grad_norm_groups

        zero = self._zero
        original_get_norm_groups = zero._get_norm_groups
        original_check_overflow = zero.check_overflow

        def get_norm_groups() -> list[torch.Tensor]:
            groups: list[torch.Tensor] = original_get_norm_groups()
            norm = combine_grad_norm_groups(groups)
            if accept_norm(float(norm) / zero.loss_scale):
                return groups
            return [torch.full_like(norm, _INVALID_NORM)]

        def check_overflow() -> None:
            original_check_overflow()
            scaler = zero.loss_scaler
            if zero.overflow and not (scaler.dynamic and scaler.cur_scale > scaler.min_scale):
                on_persistent_overflow()

        zero._get_norm_groups = get_norm_groups
        zero.check_overflow = check_overflow
        zero._update_scale = lambda _overflow: on_scale_update()
        zero.loss_scaler.raise_error_at_min_scale = False  # `on_persistent_overflow` handles this case.

    def update_loss_scale(self, *, overflow: bool) -> None:
        """Run DeepSpeed's original loss scale update, bypassing the hook on the instance."""
        type(self._zero)._update_scale(self._zero, overflow)

    # --- State ---

    def create_adam_state(self, zeros_like: TensorFunction = torch.zeros_like) -> None:
        """Allocate Adam's state before the first step, so that all checkpoints have the same size."""
        optimizer = self.base_optimizer
        for flat in self._zero.fp32_partitioned_groups_flat:
            optimizer.state[flat] = {
                "step": torch.tensor(0.0, device=flat.device if optimizer.defaults["fused"] else None),
                "exp_avg": zeros_like(flat),
                "exp_avg_sq": zeros_like(flat),
            }

    def sub_groups(self) -> list[SubGroup]:
        """Return this rank's sub-groups. Their tensors are live, not copies."""
        names = {_internals(parameter).ds_id: name for name, parameter in self.module.named_parameters()}
        return [
            SubGroup({names[parameter.ds_id]: parameter for parameter in group}, flat, self.base_optimizer.state[flat])
            for group, flat in zip(self._zero.fp16_groups, self._zero.fp32_partitioned_groups_flat, strict=True)
        ]

    def counters(self) -> dict[str, int]:
        return {name: getattr(self.wrapped, name) for name in _COUNTERS}

    def load_counters(self, saved: Mapping[str, int]) -> None:
        for name in _COUNTERS:
            setattr(self.wrapped, name, saved[name])

    def loss_scale_state(self) -> dict[str, float]:
        return get_scaler_state(self._zero.loss_scaler)

    def load_loss_scale_state(self, saved: Mapping[str, float]) -> None:
        set_scaler_state(self._zero.loss_scaler, saved)

    @contextmanager
    def overwrite_master_weights(self) -> Iterator[None]:
        """Let the caller overwrite the fp32 master weights, then copy them to the model's parameters."""
        self._zero._partition_all_parameters()  # Parameters that are still gathered would keep their old values.
        yield
        for index in range(len(self._zero.fp32_partitioned_groups_flat)):
            self._zero._reassign_or_swap_out_partitioned_parameters(index)
        self._zero.invalidate_secondary_tensor()

    def relocate_weights(self, move: TensorFunction) -> None:
        """Replace the storage of the CPU-offloaded model weights with the copies that `move` returns."""
        for index, flat in enumerate(self._zero.fp16_partitioned_groups_flat):
            flat.data = move(flat)
            self._zero._unflatten_partitioned_parameters(index)
        self._zero.param_groups_fp16_flat_cpu_memory.clear()
        for parameter in self.module.parameters():
            if not parameter.requires_grad:
                local_partition(parameter).data = move(local_partition(parameter))


def get_scaler_state(scaler: LossScalerBase) -> dict[str, float]:
    """Return the state of a loss scaler. It is empty for a static scale."""
    if not scaler.dynamic:
        return {}
    return {name: getattr(scaler, name) for name in _LOSS_SCALE_STATE}


def set_scaler_state(scaler: LossScalerBase, saved: Mapping[str, float]) -> None:
    """Restore a loss scaler if it was and still is dynamic. The precision may change while a job is suspended."""
    if scaler.dynamic and saved:
        for name in _LOSS_SCALE_STATE:
            setattr(scaler, name, saved[name])


# --- Partitioned parameters ---


def gathered_shape(parameter: Parameter) -> torch.Size:
    """Return the shape that a partitioned parameter has while it is gathered."""
    return torch.Size(_internals(parameter).ds_shape)


def local_partition(parameter: Parameter) -> torch.Tensor:
    """Return this rank's flat partition of a parameter, including padding."""
    return cast(torch.Tensor, _internals(parameter).ds_tensor)


def partition_size(parameter: Parameter) -> int:
    """Return the number of elements in each rank's partition of a parameter, including padding."""
    return int(_internals(parameter).ds_tensor.ds_numel)


def partition_new_parameters(model: torch.nn.Module) -> None:
    """Partition the parameters that were added to a partitioned model. Every rank gets the values of rank 0."""
    parameters = list(model.parameters())
    partitioned = next(parameter for parameter in parameters if hasattr(parameter, "ds_id"))
    _internals(partitioned).convert_to_zero_parameters(parameters)


def _internals(parameter: Parameter) -> Any:
    """Expose the untyped attributes that `deepspeed.zero.Init` adds to a parameter."""
    return parameter


class ExpertGroups:
    """The process groups for expert parallelism over `size` ranks. All ranks must create them together."""

    def __init__(self, size: int) -> None:
        from deepspeed.utils import groups

        groups._create_expert_and_data_parallel(size, use_data_before_expert_parallel_=True)
        self._name = f"ep_size_{size}"
        self._data_parallel: ProcessGroup = groups._get_expert_data_parallel_group(self._name)
        self.expert_parallel: ProcessGroup = groups._get_expert_parallel_group(self._name)

    def partition_parameter(self, parameter: Parameter, *, like: Parameter) -> None:
        """Partition `parameter` over the ranks that hold the same experts, with the ZeRO settings of `like`."""
        internals = _internals(parameter)
        internals.ds_zero_partition_process_group = self._data_parallel
        internals.ds_zero_partition_group_name = self._name
        internals.ds_zero_placement_family = "autoep_expert"  # Selects the ranks that reduce gradients and norms.
        _internals(like).convert_to_zero_parameters([parameter])


# --- Initialization ---


@contextmanager
def _replace_attribute(owner: object, name: str, replacement: object) -> Iterator[None]:
    """Replace an attribute of a class or module within the context. Raises KeyError if `owner` does not define it."""
    original = vars(owner)[name]
    setattr(owner, name, replacement)
    try:
        yield
    finally:
        setattr(owner, name, original)


def import_lazy_modules() -> None:
    """Import the modules that DeepSpeed imports on first use, so that forked ranks start faster.

    ZeRO-3 always imports the Muon optimizer, whose torch.compile decorators take 2 s to import inductor. The built-in
    trainer does not use Muon, so the decorators are disabled.
    """
    from deepspeed.runtime import compiler

    with _replace_attribute(compiler, "compile", lambda: lambda function: function):
        for name in IMPORTED_ON_FIRST_USE:
            importlib.import_module(name)


def init_distributed(backend: str) -> None:
    """Attach DeepSpeed to the existing default process group."""
    import deepspeed.ops

    deepspeed.ops.__compatible_ops__ = {}  # Avoids compiling a shared-memory all-reduce that only inference uses.
    deepspeed.init_distributed(backend, dist_init_required=False)


@contextmanager
def skip_matrix_initialization() -> Iterator[None]:
    """Leave new weight matrices and linear biases uninitialized. The caller must fill each rank's partitions.

    By default, every rank draws every matrix in full, and `zero.Init` then broadcasts it from rank 0.
    """
    from deepspeed.runtime.zero.partition_parameters import Init

    broadcast_and_partition = Init._zero_init_param

    def partition(context: Init, parameter: Parameter) -> None:
        if parameter.dim() < 2:  # Normalization layers keep the values from their constructors.
            broadcast_and_partition(context, parameter)
        else:
            context._convert_to_deepspeed_param(parameter)
            _internals(parameter).partition()

    with (
        _replace_attribute(Init, "_zero_init_param", partition),
        _replace_attribute(torch.nn.Linear, "reset_parameters", lambda _: None),
        _replace_attribute(torch.nn.Embedding, "reset_parameters", lambda _: None),
    ):
        yield


@contextmanager
def relocate_optimizer_tensors(move: TensorFunction) -> Iterator[None]:
    """Pass the master weights and gradients through `move` as `deepspeed.initialize` creates them.

    The weights move before the gradients are allocated, so host memory never holds both.
    """
    from deepspeed.runtime.zero.stage3 import DeepSpeedZeroOptimizer_Stage3 as Optimizer

    create = Optimizer._create_fp32_partitions
    initialize = Optimizer.initialize_optimizer_states

    def create_and_move(optimizer: Optimizer) -> None:
        create(optimizer)
        for flat in optimizer.fp32_partitioned_groups_flat:
            flat.data = move(flat)

    def initialize_and_move(optimizer: Optimizer) -> None:
        initialize(optimizer)
        for flat in optimizer.fp32_partitioned_groups_flat:
            flat.grad = move(flat.grad)

    with (
        _replace_attribute(Optimizer, "_create_fp32_partitions", create_and_move),
        _replace_attribute(Optimizer, "initialize_optimizer_states", initialize_and_move),
    ):
        yield


EXPERT_SLICES_ATTRIBUTE = "ciuic_expert_slices"
"""Under expert parallelism, this parameter attribute holds the number of slices into which the full weight was
split."""


def full_shape(parameter: torch.nn.Parameter) -> tuple[int, ...]:
    """Return the full shape of a ZeRO-3 parameter, including the experts on other ranks."""
    first, *rest = gathered_shape(parameter)
    return (first * getattr(parameter, EXPERT_SLICES_ATTRIBUTE, 1), *rest)


def partition_range(parameter: torch.nn.Parameter) -> tuple[int, int]:
    """Return the start index and unpadded length of this rank's partition of a flattened parameter."""
    size = partition_size(parameter)
    start = size * torch.distributed.get_rank()
    return start, max(0, min(size, math.prod(full_shape(parameter)) - start))
