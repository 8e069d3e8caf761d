"""Runs the real engine as rank 0 of a large job, in one process whose collectives do nothing."""

import ctypes
import os
import time
import weakref
from typing import Any

import torch
import torch.distributed
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from ciuic_api.training.spec import Training
from ciuic_trainer import engine_builder
from ciuic_trainer.engine import collectives
from ciuic_trainer.engine.adapter import Engine
from ciuic_trainer.engine.device import Device
from ciuic_trainer.kernels import chunked_loss, varlen_attention
from ciuic_trainer.kernels.selection import enable_kernels
from ciuic_trainer.model.document_mask import isolate_documents
from ciuic_trainer.model.precision import PrecisionChoice

CPU = Device(torch.device("cpu"), torch.cpu, "gloo")
LARGE_ELEMENTS = 40_000
"""Operations on more floating-point elements than this are not computed when memory is measured."""
WARM_UP_STEPS = 2
TIMED_STEPS = 3
_M_MMAP_THRESHOLD = -3
_PR_SET_THP_DISABLE = 41


def measure_host_seconds(fields: dict[str, Any], ranks: int, stock_loops: bool) -> float:
    """Return the lowest CPU time of one micro-step. `stock_loops` keeps DeepSpeed's own buffer packing."""
    if stock_loops:
        _replace(collectives, install=lambda: None)
    training = _join_job(fields, ranks, zero_outputs=True)
    engine = _build_engine(training, torch.float32)
    seconds = []
    for _ in range(WARM_UP_STEPS + TIMED_STEPS):
        start = time.process_time()
        _run_micro_step(engine, training)
        seconds.append(time.process_time() - start)
        engine.step()
    return min(seconds[WARM_UP_STEPS:])


def measure_peak_bytes(fields: dict[str, Any], ranks: int, chunked: bool) -> int:
    """Return the peak size of all live tensors during two steps with the settings and kernels of a GPU."""
    libc = ctypes.CDLL(None)  # Large tensors must get fresh small pages, so that they use no physical memory.
    libc.mallopt(_M_MMAP_THRESHOLD, 65536)
    libc.prctl(_PR_SET_THP_DISABLE, 1, 0, 0, 0)
    training = _join_job(fields, ranks, zero_outputs=False)
    _replace(Device, has_varlen_attention=True)
    _replace(
        varlen_attention,
        _check_kernel=_do_nothing,
        run_kernel=lambda *inputs, **_: _FlashAttention.apply(*inputs[:3]),  # type: ignore[no-untyped-call, unused-ignore]
    )
    _replace(chunked_loss, require_close=_do_nothing)
    _replace(
        engine_builder, choose_expert_implementation=lambda *_: "grouped_mm" if training.model.config is None else None
    )
    with _AllocationTracker() as tracker:
        engine = _build_engine(training, torch.bfloat16)
        enable_kernels(engine, training, CPU, torch.bfloat16)
        if not chunked:
            delattr(engine.module, chunked_loss._ATTRIBUTE)
        tracker.peak_bytes = 0
        for _ in range(2):  # Prefetching starts in the second step.
            _run_micro_step(engine, training)
            engine.step()
    return int(tracker.peak_bytes)


def _join_job(fields: dict[str, Any], ranks: int, *, zero_outputs: bool) -> Training:
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE=str(ranks), LOCAL_SIZE="1")
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=0, world_size=ranks)

    def gather(*arguments: Any, **options: Any) -> _Finished:
        if zero_outputs:  # Uninitialized weights could contain slow denormal numbers.
            tree_leaves((arguments, options))[0].zero_()
        return _Finished()

    for name in ("all_gather_into_tensor", "all_gather_single"):
        setattr(torch.distributed, name, gather)
    for name in ("broadcast", "all_reduce", "all_gather", "reduce_scatter_tensor", "reduce_scatter_single"):
        setattr(torch.distributed, name, lambda *_, **__: _Finished())
    _replace(engine_builder, initialize_weights=_do_nothing, verify_initialization=_do_nothing)
    return Training.model_validate({"steps": 9, **fields}).resolve(ranks)


def _build_engine(training: Training, dtype: torch.dtype) -> Engine:
    engine = engine_builder.build_engine(training, CPU, PrecisionChoice(dtype), None, False)
    isolate_documents(engine.module, 0)
    return engine


def _run_micro_step(engine: Engine, training: Training) -> None:
    tokens = torch.randint(200, (training.get_micro_batch_size(), training.get_sequence_length()))
    engine.backward(chunked_loss.compute_cross_entropy(engine, tokens, input_ids=tokens, use_cache=False))


def _replace(owner: Any, **attributes: Any) -> None:
    for name, value in attributes.items():
        assert hasattr(owner, name), f"{owner} has no {name}"
        setattr(owner, name, value)


def _do_nothing(*_: Any, **__: Any) -> None:
    pass


class _Finished:
    def wait(self) -> None:
        pass


class _FlashAttention(torch.autograd.Function):
    """Allocates and saves the same large tensors as FlashAttention."""

    @staticmethod
    def forward(context: Any, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
        output = torch.empty_like(query)
        context.save_for_backward(query, key, value, output)
        return output

    @staticmethod
    def backward(context: Any, _gradient: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return tuple(map(torch.empty_like, context.saved_tensors[:3]))


class _AllocationTracker(TorchDispatchMode):
    """Counts the bytes of live tensors. Large results are allocated with the right shape, but never written."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call, unused-ignore]
        self.peak_bytes = self._live_bytes = 0
        self._sizes: dict[int, int] = {}

    def __torch_dispatch__(self, operation: Any, _types: Any, arguments: Any = (), options: Any = None) -> Any:
        options = options or {}
        name = operation.__name__.partition(".")[0]
        if operation.is_view or operation.namespace != "aten" or name in ("_unsafe_view", "set_"):
            return operation(*arguments, **options)
        inputs = [leaf for leaf in tree_leaves((arguments, options)) if torch.is_tensor(leaf)]
        if name == "zeros":
            result = _allocate(operation(*arguments, **options | {"device": "meta"}))
        elif sum(tensor.numel() for tensor in inputs if tensor.is_floating_point()) <= LARGE_ELEMENTS:
            result = operation(*arguments, **options)
        elif operation._schema.is_mutable:
            return options.get("out", arguments[0]) if operation._schema.returns else None
        elif name == "_local_scalar_dense":
            return 0.0
        else:
            arguments, options = tree_map_only(torch.Tensor, _to_meta, (arguments, options))
            options |= {"device": "meta"} if "device" in options else {}
            result = tree_map_only(torch.Tensor, _allocate, operation(*arguments, **options))
        for leaf in tree_leaves(result):
            if torch.is_tensor(leaf) and not leaf.is_meta:
                self._track(leaf.untyped_storage())
        return result

    def _track(self, storage: torch.UntypedStorage) -> None:
        if id(storage) not in self._sizes:
            self._sizes[id(storage)] = storage.nbytes()
            self._live_bytes += storage.nbytes()
            self.peak_bytes = max(self.peak_bytes, self._live_bytes)
            weakref.finalize(storage, self._release, id(storage))

    def _release(self, key: int) -> None:
        self._live_bytes -= self._sizes.pop(key)


def _to_meta(tensor: torch.Tensor) -> torch.Tensor:
    return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device="meta")


def _allocate(like: torch.Tensor) -> torch.Tensor:
    if like.is_floating_point() and like.numel() > LARGE_ELEMENTS:
        return torch.empty_strided(like.shape, like.stride(), dtype=like.dtype)
    return torch.zeros(like.shape, dtype=like.dtype)
