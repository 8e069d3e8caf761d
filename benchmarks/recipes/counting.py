"""Counts the work of a function on a simulated GPU. The process must have no_kernels.c preloaded."""

import ctypes
import math
import re
import time
from collections.abc import Callable
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from .model import GPUS, Work

LAUNCHES = ctypes.c_long.in_dll(ctypes.CDLL(None), "launches")
SENT_BYTES = ctypes.c_long.in_dll(ctypes.CDLL(None), "sent_bytes")
NEXT_GROUP_SIZE = ctypes.c_long.in_dll(ctypes.CDLL(None), "next_group_size")
_SKIPS_FIRST_ARGUMENT = re.compile(r"copy_|zero|fill_|embedding$|index$|index_select|nll_loss_f|new_")
"""These operators read little or nothing of their first argument."""


def measure(function: Callable[[], object], record_tokens: int) -> Work:
    """Call a function twice: once for its CPU time, and once to trace its operators."""
    LAUNCHES.value = SENT_BYTES.value = 0
    start_time = time.process_time()
    function()
    work = Work(LAUNCHES.value, SENT_BYTES.value, time.process_time() - start_time, {})
    roofline = _Roofline(record_tokens)
    with roofline:
        function()
    return work._replace(kernel_seconds=roofline.seconds)


class _Roofline(TorchDispatchMode):
    """Charges each operator for its arithmetic or for its memory traffic, whichever takes longer."""

    def __init__(self, record_tokens: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call, unused-ignore]
        self._record_tokens = record_tokens
        self.seconds = dict.fromkeys(GPUS, 0.0)

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        launches = LAUNCHES.value
        result = operator(*args, **(kwargs or {}))
        name = operator._schema.name.partition("::")[2]
        has_kernel = LAUNCHES.value > launches or name == "_grouped_mm"
        if not has_kernel or operator.namespace == "c10d":
            return result
        moved_bytes = _count_bytes(result) + _count_bytes(args[1:] if _SKIPS_FIRST_ARGUMENT.match(name) else args)
        if "adam" in name:  # It reads four tensors and writes three.
            moved_bytes = 7 * _count_bytes(args[0])
        if name == "gemm_4bit":  # With many tokens, it writes the dequantized matrix and reads it again.
            moved_bytes += 2 * math.prod(args[2]) * args[0].element_size()
        flops = self._count_flops(name, args)
        for gpu, rates in GPUS.items():
            self.seconds[gpu] += rates.compute_kernel_seconds(flops, moved_bytes)
        return result

    def _count_flops(self, name: str, args: Any) -> float:
        if name in ("mm", "addmm", "addmm_", "bmm", "_grouped_mm"):
            left, right = args[1:3] if name.startswith("addmm") else args[:2]
            return float(2 * left.numel() * right.shape[-1])
        if name == "gemm_4bit":
            return float(2 * args[0].numel() * args[2][0])
        if "attn" in name or "attention" in name:
            # Causal attention skips half of the keys, but reaches only about half the rate of a matrix product.
            products = 5 if "backward" in name else 2
            return float(products * 2 * args[0].numel() * self._record_tokens)
        return 0


def _count_bytes(tree: Any) -> int:
    return sum(leaf.nbytes for leaf in tree_leaves(tree) if isinstance(leaf, torch.Tensor) and leaf.is_cuda)
