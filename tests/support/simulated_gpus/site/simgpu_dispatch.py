"""Computes the operators of real CUDA tensors on the CPU.

Each operator first runs PyTorch's own CUDA implementation with kernel launches disabled. That applies the real checks
of devices, dtypes and alignment, allocates the results and makes the real synchronizations. The CPU implementation then
fills the results, through CPU tensors that share the memory of the CUDA tensors.
"""

import atexit
import ctypes
import json
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache, wraps
from types import FrameType
from typing import Any

import simgpu_kernels  # type: ignore[import-not-found]
import torch
from simgpu_kernels import LIBRARY_CALLS
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

library = ctypes.PyDLL(None)
library.sim_touch.argtypes = ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
library.sim_touch_on_host.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
library.sim_delay_result.argtypes = ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t
library.sim_is_pinned.argtypes = library.cudaStreamSynchronize.argtypes = (ctypes.c_void_p,)
library.sim_counter.restype = ctypes.c_long
internals: Any = torch._C

COUNTERS = ("syncs", "races", "missed_kernels", "collectives", "context_bits", "streams")
CPU = torch.device("cpu")
WITHOUT_KERNEL = {
    *("empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided", "resize_", "set_", "record_stream"),
    *("_local_scalar_dense", "is_pinned", "_unsafe_view", "unsafe_split", "is_same_size", "_has_same_storage_numel"),
}
READS_BACK = {"nonzero", "bincount", "masked_select", "_unique2", "unique_consecutive", "equal", "repeat_interleave"}
"""These operators read a kernel's result on the host, so they synchronize and cannot run without kernels."""
MAX_MULTIPLICATIONS = 1e11
"""A larger matrix product is not computed. Only benchmarks make one, and they ignore the result."""
NOT_ALLOCATED: Any = object()

operator_counts: Counter[str] = Counter()
syncs_by_place: Counter[str] = Counter()
unchecked_operators: dict[str, str] = {}
"""The error of each operator whose CUDA implementation cannot run on the simulator."""
varlen_shapes: Counter[tuple[int, int]] = Counter()
"""cuDNN builds one execution plan for each pair of document count and longest length."""


def read_counters() -> dict[str, int]:
    counters = {name: library.sim_counter(number) for number, name in enumerate(COUNTERS)}
    return counters | {"operators": operator_counts.total()}


def find_tensors(value: object) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, list | tuple):
        for item in value:
            yield from find_tensors(item)


def map_leaves(value: Any, function: Callable[[Any], Any]) -> Any:
    if isinstance(value, list | tuple):
        return [map_leaves(item, function) for item in value]
    return function(value)


def view_on_host(value: Any) -> Any:
    """Return the CPU equivalent of an argument. A tensor shares its memory with the result."""
    if isinstance(value, Tensor) and value.is_cuda:
        storage = value.untyped_storage()
        shared = internals._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
        view = torch.empty(0, dtype=value.dtype, device=CPU)
        return view.set_(shared, value.storage_offset(), value.shape, value.stride())
    if isinstance(value, torch.Generator) and value.device.type == "cuda":
        return None
    return CPU if isinstance(value, torch.device) else value


def get_byte_range(tensor: Tensor) -> tuple[int, int]:
    """Return the address and the size of the memory that a tensor spans."""
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), (last + 1) * tensor.element_size() if tensor.numel() else 0


def is_pinned(tensor: Tensor) -> bool:
    return bool(library.sim_is_pinned(tensor.data_ptr()))


def find_caller() -> str:
    """Return the file and line of the innermost frame outside of PyTorch and DeepSpeed's communication layer."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        file = frame.f_code.co_filename
        if "/torch/" not in file and "/comm/" not in file and file != __file__:
            return f"{'/'.join(file.split('/')[-2:])}:{frame.f_lineno}"
        frame = frame.f_back
    return "autograd"


@cache
def read_schema(operator: Any) -> tuple[str, list[str], set[str]]:
    """Return an operator's name, the names of its arguments, and the names of those that it writes."""
    schema = operator._schema
    written = {entry.name for entry in schema.arguments if entry.alias_info and entry.alias_info.is_write}
    return schema.name.partition("::")[2], [entry.name for entry in schema.arguments], written


@contextmanager
def use_cuda_random_state() -> Iterator[None]:
    """Seed the CPU's generator from the GPU's, so that saving and restoring the GPU's state repeats the values."""
    generator, saved = torch.cuda.default_generators[internals._cuda_getDevice()], torch.get_rng_state()
    torch.default_generator.manual_seed(hash((generator.initial_seed(), generator.get_offset())) % 2**63)
    try:
        yield
    finally:
        torch.set_rng_state(saved)


@dataclass
class Call:
    """One call of an operator."""

    operator: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def __post_init__(self) -> None:
        self.name, names, written = read_schema(self.operator)
        self.arguments = dict(zip(names, self.args, strict=False)) | self.kwargs
        self.accesses = [
            (tensor, key in written) for key, value in self.arguments.items() for tensor in find_tensors(value)
        ]
        """Each tensor argument, and whether the operator writes it."""
        devices = (tensor.device for tensor, _ in self.accesses if tensor.is_cuda)
        self.device: Any = next(devices, self.kwargs.get("device"))

    def run(self) -> Any:
        return self.operator(*self.args, **self.kwargs)

    def run_on_cpu(self) -> Any:
        for tensor, writes in self.accesses if self.name not in WITHOUT_KERNEL else ():
            if tensor.is_cpu and tensor.layout is torch.strided and is_pinned(tensor):
                library.sim_touch_on_host(*get_byte_range(tensor), writes)
        return self.run()

    def run_on_gpu(self) -> Any:
        name, index = self.name, self.device.index
        operator_counts[name] += 1
        stream = internals._cuda_getCurrentRawStream(internals._cuda_getDevice() if index is None else index)
        if not name.endswith("_like") and not name.startswith("new_"):  # These read only the shape.
            for tensor, writes in self.accesses:
                if tensor.is_cuda or ("copy" in name and is_pinned(tensor)):
                    library.sim_touch(stream, *get_byte_range(tensor), writes)
        is_random = torch.Tag.nondeterministic_seeded in self.operator.tags and "attention" not in name
        with use_cuda_random_state() if is_random else nullcontext():
            result = self._run_without_kernels(stream)
            if name == "mm" and self.args[0].numel() * self.args[1].shape[1] > MAX_MULTIPLICATIONS:
                return self.args[0].new_empty(self.args[0].shape[0], self.args[1].shape[1])
            if "attention" in name:
                result = self._allocate_from_shapes() if result is NOT_ALLOCATED else result
                values = simgpu_kernels.compute_attention(self._view_on_host(self.arguments))
            else:
                args, kwargs = map_leaves(self.args, view_on_host), self._view_on_host(self.kwargs)
                values = simgpu_kernels.compute(self.operator, name, args, kwargs)
        return self._store_values(values, result, stream)

    @staticmethod
    def _view_on_host(arguments: dict[str, Any]) -> dict[str, Any]:
        return {key: map_leaves(value, view_on_host) for key, value in arguments.items()}

    def _run_without_kernels(self, stream: int) -> Any:
        """Run the CUDA implementation's host code if that is possible, and return its results, which have no values."""
        name, result = self.name, NOT_ALLOCATED
        indices = find_tensors(self.arguments.get("indices"))
        has_mask = name.lstrip("_").startswith("index") and any(index.dtype is torch.bool for index in indices)
        if has_mask or (name in READS_BACK and self.arguments.get("output_size") is None):
            library.cudaStreamSynchronize(stream)
        elif not (name in LIBRARY_CALLS or name in READS_BACK or "cudnn" in name or name in unchecked_operators):
            library.sim_dry_run(1)
            try:
                result = self.run()
            except RuntimeError as error:
                if not any(word in str(error) for word in ("CUDA error", "CUDA driver", "CUBLAS", "cuDNN", "cutlass")):
                    raise
                unchecked_operators[name] = str(error).partition("\n")[0]
            finally:
                library.sim_dry_run(0)
        if result is NOT_ALLOCATED and not has_mask:
            devices = {tensor.device for tensor, _ in self.accesses if tensor.dim()}
            if len(devices) > 1:
                raise RuntimeError(f"Expected all tensors to be on the same device in {name}")
        return result

    def _allocate_from_shapes(self) -> tuple[Any, ...]:
        def allocate_on(device: Any) -> Callable[[Any], Any]:
            def allocate(value: Any) -> Any:
                if not isinstance(value, Tensor):
                    return value
                return torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device=device)

            return allocate

        if self.name == "_cudnn_attention_forward":  # This operator and its backward pass have no meta kernel.
            query, _, value, _, edges, _, longest, *_ = self.args
            varlen_shapes[len(edges) - 1, longest] += 1
            output = query.new_empty(*query.shape[:2], value.shape[2])
            sums = query.new_empty(query.shape[1], query.shape[0], dtype=torch.float32)
            seed = torch.empty((), dtype=torch.int64, device=self.device)
            return output, sums, None, None, longest, longest, seed, seed, None
        if self.name == "_cudnn_attention_backward":
            return tuple(map(torch.empty_like, self.args[1:4]))
        shapes = self.operator(*map_leaves(self.args, allocate_on("meta")), **self.kwargs)
        return tuple(map_leaves(shapes, allocate_on(self.device)))

    def _store_values(self, values: Any, result: Any, stream: int) -> Any:
        """Copy the computed values into the results, and return these."""

        def allocate(value: Any) -> Any:
            return torch.empty_like(value, device=self.device) if isinstance(value, Tensor) else value

        is_asynchronous = bool(self.arguments.get("non_blocking"))
        outputs = [tensor for tensor, writes in self.accesses if writes]
        if outputs:  # The CPU implementation has written to their memory.
            if result is NOT_ALLOCATED:
                result = None if values is None else outputs[0]
        else:
            if result is NOT_ALLOCATED:
                result = tuple(map_leaves(values, allocate)) if isinstance(values, tuple) else allocate(values)
            pairs = zip(result, values, strict=False) if isinstance(result, list | tuple) else [(result, values)]
            for output, value in pairs:
                if isinstance(output, Tensor) and value is not None and output.numel():
                    if output.is_cuda or (is_asynchronous and is_pinned(output)):
                        library.sim_touch(stream, *get_byte_range(output), True)
                    view_on_host(output).copy_(value)
                    outputs.append(output)
        for output in outputs if is_asynchronous else ():
            if output.is_cpu and is_pinned(output):
                library.sim_delay_result(stream, *get_byte_range(output))
        return result


class SimulatedGpu(TorchDispatchMode):
    supports_higher_order_operators = True

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    def __torch_dispatch__(self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if internals._get_dispatch_mode(internals._TorchDispatchModeKey.FAKE) is not None:
            return func(*args, **kwargs)  # DTensor derives shapes from fake tensors, which have no values.
        if isinstance(func, torch._ops.HigherOrderOperator):  # DTensor initializes its shards through one.
            with self:
                return func.py_kernels[internals.DispatchKey.CUDA](*args, **kwargs)
        if any(kind not in (Tensor, torch.nn.Parameter) for kind in types):
            return NotImplemented  # Subclasses such as FP8 tensors unwrap themselves.
        if func.is_view and read_schema(func)[0] in ("contiguous", "reshape", "flatten", "to"):
            with self:  # These arrive here only from inside subclasses, and they may copy.
                return func._op_dk(internals.DispatchKey.CompositeImplicitAutograd, *args, **kwargs)
        if func.is_view or not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            return func(*args, **kwargs)
        call = Call(func, args, kwargs)
        place = f"{call.name} at {find_caller()}"
        library.sim_label(place.encode())
        if call.device is None or call.device.type != "cuda":
            return call.run_on_cpu()
        if func.namespace != "aten":  # Collectives and Python operators really run, and may call other operators.
            with self:
                return func.redispatch(internals.DispatchKeySet(internals.DispatchKey.CUDA), *args, **kwargs)
        syncs_before = library.sim_counter(0)
        try:
            return call.run() if call.name in WITHOUT_KERNEL else call.run_on_gpu()
        finally:
            if syncs := library.sim_counter(0) - syncs_before:
                syncs_by_place[place] += syncs


def record_syncs(owner: Any, name: str) -> None:
    """Record the synchronizations of a function that does not pass through the dispatcher."""
    function = getattr(owner, name)

    @wraps(function)
    def record(*args: Any, **kwargs: Any) -> Any:
        unrecorded_before = library.sim_counter(0) - syncs_by_place.total()
        result = function(*args, **kwargs)
        if syncs := library.sim_counter(0) - syncs_by_place.total() - unrecorded_before:
            syncs_by_place[f"{function.__qualname__} at {find_caller()}"] += syncs
        return result

    setattr(owner, name, record)


def print_summary() -> None:
    if operator_counts:
        summary = {
            **read_counters(),
            "unchecked": unchecked_operators,
            "sync_places": dict(syncs_by_place.most_common(8)),
            "attention": {name: count for name, count in operator_counts.items() if "attention" in name},
            "cudnn_varlen_shapes": list(varlen_shapes),
        }
        print("SIMGPU summary", json.dumps(summary), file=sys.stderr, flush=True)


def install() -> None:
    """Compute all operators of this thread, and of the backward passes that it starts, from now on."""
    mode: Any = SimulatedGpu
    mode().__enter__()
    # PyTorch turns dispatch modes off while it formats a tensor, which DeepSpeed does for a log message at startup.
    printing: Any = torch._tensor_str
    format_tensor = printing._str_intern

    def format_with_kernels(*args: Any, **kwargs: Any) -> Any:
        with mode():
            return format_tensor(*args, **kwargs)

    printing._str_intern = format_with_kernels
    for owner in (torch.cuda, torch.cuda.Stream, torch.cuda.Event):
        record_syncs(owner, "synchronize")
    atexit.register(print_summary)
