"""Prints, as JSON, whether the simulator computes correctly and finds each mistake that it is meant to find."""

import importlib
import json
import os
import zlib
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

dispatch = importlib.import_module("simgpu_dispatch")
cuda: Any = torch.cuda


def raises(action: Callable[[], object]) -> bool:
    try:
        action()
    except (RuntimeError, TypeError):
        return True
    return False


def has_race(action: Callable[[], object]) -> bool:
    before = dispatch.read_counters()["races"]
    action()
    cuda.synchronize()
    return bool(dispatch.read_counters()["races"] > before)


def has_cpu_gradients() -> bool:
    layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.GELU(), torch.nn.LayerNorm(8))
    inputs = torch.randn(4, 8)
    weight = next(layers.parameters())
    (expected,) = torch.autograd.grad(layers(inputs).sin().sum(), weight)
    (actual,) = torch.autograd.grad(layers.cuda()(inputs.cuda()).sin().sum(), weight)
    return actual.is_cuda and torch.allclose(actual.cpu(), expected)


def has_cpu_attention() -> bool:
    def attend(inputs: torch.Tensor) -> torch.Tensor:
        query, key, value = inputs.requires_grad_().unbind()
        output = torch.nn.functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        return torch.cat([output[None], *torch.autograd.grad(output.sin().sum(), inputs)]).cpu()

    inputs = torch.randn(3, 1, 2, 8, 16)
    return torch.allclose(attend(inputs.cuda()), attend(inputs), atol=1e-5)


def repeats_random_values() -> bool:
    state = cuda.get_rng_state()
    first = torch.rand(4, device="cuda")
    second = torch.rand(4, device="cuda")
    cuda.set_rng_state(state)
    return torch.equal(first, torch.rand(4, device="cuda")) and not torch.equal(first, second)


def use_side_stream(ones: torch.Tensor, *, waits: bool, records: bool) -> None:
    side = cuda.Stream()
    values = ones * 2
    if waits:
        side.wait_stream(cuda.current_stream())
    with cuda.stream(side):
        values.sum()
    if records:
        values.record_stream(side)
    del values
    ones.mul(3)  # This reuses the memory of `values`, unless the allocator knows about the side stream.


def use_collective(ones: torch.Tensor, *, waits: bool) -> None:
    work = dist.all_reduce(ones, async_op=True)
    if waits and work is not None:
        work.wait()
    ones.add(1)


def delays_asynchronous_copy(ones: torch.Tensor) -> bool:
    pinned = torch.zeros(len(ones)).pin_memory()
    array = pinned.numpy()
    pinned.copy_(ones, non_blocking=True)
    early_checksum = zlib.crc32(array.data)
    cuda.synchronize()
    return early_checksum != zlib.crc32(array.data) and bool(pinned.sum() == len(ones))


def fails_after_fork() -> bool:
    if not os.fork():
        os._exit(0 if raises(lambda: torch.ones(1, device="cuda")) else 1)
    return os.wait()[1] == 0


def main() -> None:
    torch.manual_seed(0)
    ones = torch.ones(64, device="cuda")
    dist.init_process_group("nccl", store=torch._C._distributed_c10d.HashStore(), rank=0, world_size=1)
    results = {
        "gradients equal those of the CPU": has_cpu_gradients(),
        "attention equals that of the CPU": has_cpu_attention(),
        "a restored random state repeats its values": repeats_random_values(),
        "mixed devices are rejected": raises(lambda: ones + torch.ones(64)),
        "NumPy cannot read device memory": raises(ones.numpy),
        "a dtype without a CUDA kernel is rejected": raises(lambda: torch.softmax(ones.long(), 0)),
        "NCCL rejects a CPU tensor": raises(lambda: dist.all_reduce(torch.ones(1))),
        "a correct side stream is no race": not has_race(lambda: use_side_stream(ones, waits=True, records=True)),
        "a missing wait_stream is a race": has_race(lambda: use_side_stream(ones, waits=False, records=True)),
        "a missing record_stream is a race": has_race(lambda: use_side_stream(ones, waits=True, records=False)),
        "an awaited collective is no race": not has_race(lambda: use_collective(ones, waits=True)),
        "a collective without a wait is a race": has_race(lambda: use_collective(ones, waits=False)),
        "an asynchronous copy ends with the wait": delays_asynchronous_copy(ones),
        "CUDA fails after a fork": fails_after_fork(),
        "every kernel was computed": dispatch.read_counters()["missed_kernels"] == 0,
    }
    dist.destroy_process_group()
    print(json.dumps(results))


if __name__ == "__main__":
    main()
