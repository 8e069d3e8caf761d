"""Implements expert parallelism: tokens are sent to the ranks that hold their experts, so no rank gathers all experts
of a layer.

Only the partition groups of DeepSpeed's AutoEP are used. The router and experts come from transformers (see
docs/design/trainer.md). The experts are split into `size` equal slices, and adjacent ranks shard each slice
with ZeRO-3. Rank r of n therefore holds the r-th of n equal parts of each expert weight, exactly as without expert
parallelism, so checkpoints, digests and initial values are the same.
"""

import gc
import math
from functools import partial
from typing import Any

import torch
import torch.distributed

from ciuic_trainer.engine.partition import EXPERT_SLICES_ATTRIBUTE, get_partition
from ciuic_trainer.engine.zero3.setup import ExpertGroups
from ciuic_trainer.errors import ConfigurationError

from .parts import find_experts


def distribute_experts(model: Any, size: int) -> None:
    """Distribute each layer's experts over `size` ranks.

    This discards their weights, so call it before initialization.
    """
    ranks = torch.distributed.get_world_size()
    if ranks % size:
        raise ConfigurationError(
            f"training.expertParallel is {size}, which does not divide the {ranks} ranks; change one"
        )
    groups = ExpertGroups(size)
    for module in find_experts(model):
        if module.num_experts % size:
            raise ConfigurationError(
                f"training.expertParallel is {size}, which does not divide the {module.num_experts} experts; change one"
            )
        for weight, full_weight in list(module.named_parameters(recurse=False)):
            experts, *shape = get_partition(full_weight).full_shape
            elements = experts * math.prod(shape)
            if elements % ranks:
                raise ConfigurationError(
                    f"training.expertParallel: {weight} has {elements} elements, which {ranks} ranks cannot share"
                    " equally; use a number of ranks that is a power of two"
                )
            local_weight = torch.nn.Parameter(
                torch.empty(experts // size, *shape, dtype=full_weight.dtype, device=full_weight.device),
                requires_grad=full_weight.requires_grad,
            )
            setattr(local_weight, EXPERT_SLICES_ATTRIBUTE, size)
            groups.partition_parameter(local_weight, like=full_weight)
            setattr(module, weight, local_weight)
        module.num_experts //= size
        module.forward = partial(_forward, module, module.forward, groups.expert_parallel)
    gc.collect()  # The replaced ZeRO-3 parameters have reference cycles.


def _forward(
    experts: Any, compute: Any, group: Any, hidden: torch.Tensor, expert_indices: torch.Tensor, weights: torch.Tensor
) -> torch.Tensor:
    """Dispatch tokens to the ranks of their experts and return the weighted sum of the expert outputs.

    `hidden` and the result have shape (tokens, hidden_size). `expert_indices` and `weights` have shape (tokens, top_k).
    """
    size = torch.distributed.get_world_size(group)
    per_token = expert_indices.shape[1]
    sorted_experts, order = expert_indices.flatten().sort(stable=True)
    all_experts = torch.arange(size * experts.num_experts + 1, device=sorted_experts.device)
    sent = torch.searchsorted(sorted_experts, all_experts).diff()  # bincount would synchronize with the device.
    received = torch.empty_like(sent)
    torch.distributed.all_to_all_single(received, sent, group=group)
    send_sizes, receive_sizes = torch.stack((sent, received)).view(2, size, -1).sum(dim=2).tolist()
    rows = _Exchange.apply(hidden[order // per_token], send_sizes, receive_sizes, group)  # type: ignore[no-untyped-call, unused-ignore]
    local_experts = (
        torch.arange(experts.num_experts, device=expert_indices.device)
        .repeat(size)
        .repeat_interleave(received, output_size=sum(receive_sizes))
    )
    if len(local_experts):  # Empty rows still stay in the graph, because other ranks wait for the backward all-to-all.
        rows = compute(rows, local_experts.unsqueeze(1), weights.new_ones(len(local_experts), 1))
    rows = _Exchange.apply(rows, receive_sizes, send_sizes, group)  # type: ignore[no-untyped-call, unused-ignore]
    inverse_order = torch.empty_like(order).scatter_(0, order, torch.arange(len(order), device=order.device))
    outputs: torch.Tensor = rows[inverse_order].view(-1, per_token, hidden.shape[1]) * weights.unsqueeze(2)
    return outputs.sum(dim=1).to(hidden.dtype)


class _Exchange(torch.autograd.Function):
    """Exchanges the rows of a (rows, hidden_size) tensor with a differentiable all-to-all."""

    @staticmethod
    def forward(context: Any, rows: torch.Tensor, sent: list[int], received: list[int], group: Any) -> torch.Tensor:
        context.reverse_arguments = received, sent, group
        return _exchange(rows, sent, received, group)

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None, None]:
        return _exchange(gradient, *context.reverse_arguments), None, None, None


def _exchange(rows: torch.Tensor, sent: list[int], received: list[int], group: Any) -> torch.Tensor:
    output = rows.new_empty(sum(received), rows.shape[1])
    torch.distributed.all_to_all_single(output, rows.contiguous(), received, sent, group=group)
    return output
