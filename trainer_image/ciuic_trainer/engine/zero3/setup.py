"""Partitions a model while it is built, and creates its ZeRO-3 engine.

NVMe offload keeps optimizer state and weights in memory-mapped files on a local disk. DeepSpeed treats this as CPU
offload, and the kernel pages the data in and out. Checkpoint code sees ordinary tensors, and no DeepSpeed extension has
to be compiled.
"""

import importlib
import mmap
import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch.distributed import ProcessGroup

from ciuic.protocol.units import format_bytes
from ciuic_api.training.deepspeed_config import ZERO, ZeroOptimization
from ciuic_trainer.engine.base import TensorFunction, create_adam_state
from ciuic_trainer.engine.partition import get_partition
from ciuic_trainer.errors import ResourceError

from .engine import Zero3Engine
from .repeated_layers import RepeatedLayers

IMPORTED_ON_FIRST_USE = (
    "deepspeed.comm.mori",
    "deepspeed.module_inject.auto_ep_layer",
    "deepspeed.runtime.superoffload.superoffload_stage3",
    "deepspeed.runtime.zero.muon.muon_optimizer",
    "torch._subclasses.schema_check_mode",
)
"""DeepSpeed imports these modules when it builds an engine. The built-in trainer preloads them."""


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

    def partition(context: Init, parameter: Any) -> None:
        if parameter.dim() < 2:  # Normalization layers keep the values from their constructors.
            broadcast_and_partition(context, parameter)
        else:
            context._convert_to_deepspeed_param(parameter)
            parameter.partition()

    with (
        _replace_attribute(Init, "_zero_init_param", partition),
        _replace_attribute(torch.nn.Linear, "reset_parameters", lambda _: None),
        _replace_attribute(torch.nn.Embedding, "reset_parameters", lambda _: None),
    ):
        yield


@contextmanager
def partition_while_building(config: dict[str, Any]) -> Iterator[None]:
    """Partition each parameter as soon as it exists. The matrices stay uninitialized."""
    import deepspeed

    # The dtype argument of zero.Init is ignored on devices without fp16.
    with skip_matrix_initialization(), deepspeed.zero.Init(config_dict_or_path=config):
        yield


def unify_dtypes(model: Any) -> None:
    """Undo casts that a constructor applied to partitioned parameters, because ZeRO-3 gathers all of them in one
    dtype."""
    for parameter in model.parameters():
        parameter.data = parameter.data.to(get_partition(parameter).values.dtype)


def partition_model(model: Any, config: dict[str, Any]) -> None:
    """Partition a model that was built whole."""
    import deepspeed

    deepspeed.zero.Init(module=model, config_dict_or_path=config)


def partition_new_parameters(model: Any) -> None:
    """Partition the parameters that were added to a partitioned model. Every rank gets the values of rank 0."""
    parameters = list(model.parameters())
    next(parameter for parameter in parameters if hasattr(parameter, "ds_id")).convert_to_zero_parameters(parameters)


class ExpertGroups:
    """The process groups for expert parallelism over `size` ranks. All ranks must create them together."""

    def __init__(self, size: int) -> None:
        from deepspeed.utils import groups

        groups._create_expert_and_data_parallel(size, use_data_before_expert_parallel_=True)
        self._name = f"ep_size_{size}"
        self._data_parallel: ProcessGroup = groups._get_expert_data_parallel_group(self._name)
        self.expert_parallel: ProcessGroup = groups._get_expert_parallel_group(self._name)

    def partition_parameter(self, parameter: Any, *, like: Any) -> None:
        """Partition `parameter` over the ranks that hold the same experts, with the ZeRO settings of `like`."""
        parameter.ds_zero_partition_process_group = self._data_parallel
        parameter.ds_zero_partition_group_name = self._name
        parameter.ds_zero_placement_family = "autoep_expert"  # Selects the ranks that reduce gradients and norms.
        like.convert_to_zero_parameters([parameter])


def create_engine(
    model: Any, layers: Sequence[type], optimizer: torch.optim.Optimizer, config: dict[str, Any], zero: ZeroOptimization
) -> Zero3Engine:
    """Create the engine and its optimizer state. Each module of a class in `layers` is gathered as a unit."""
    import deepspeed

    deepspeed.utils.set_z3_leaf_modules(model, list(layers))
    allocate_zeros: TensorFunction = torch.zeros_like
    with ExitStack() as stack:
        if directory := zero.offload_optimizer.nvme_path:
            stack.enter_context(relocate_optimizer_tensors(partial(copy_to_disk, directory=directory)))
            allocate_zeros = partial(allocate_zeros_on_disk, directory=directory)
        wrapped, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
    RepeatedLayers(model)
    engine = Zero3Engine(wrapped)
    if zero.offload_param.nvme_path:
        engine.relocate_weights(partial(copy_to_disk, directory=zero.offload_param.nvme_path))
    for flat in wrapped.optimizer.fp32_partitioned_groups_flat:
        create_adam_state(optimizer, flat, allocate_zeros)
    if zero.stage < 2:
        engine.reduce_once_per_step()
    return engine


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


def allocate_zeros_on_disk(tensor: torch.Tensor, directory: str) -> torch.Tensor:
    """Return zeros in the shape of `tensor`, backed by an unnamed file that disappears when the process exits."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            os.posix_fallocate(file.fileno(), 0, tensor.nbytes)  # Otherwise a full disk causes SIGBUS later.
            mapped = mmap.mmap(file.fileno(), tensor.nbytes)
    except OSError as error:
        raise ResourceError(
            f"{ZERO}: nvme_path {directory} cannot store {format_bytes(tensor.nbytes)}: {error.strerror};"
            " choose a directory on a local disk with enough free space"
        ) from error
    return torch.frombuffer(mapped, dtype=tensor.dtype).view(tensor.shape)


def copy_to_disk(tensor: torch.Tensor, directory: str) -> torch.Tensor:
    return allocate_zeros_on_disk(tensor, directory).copy_(tensor.detach())
