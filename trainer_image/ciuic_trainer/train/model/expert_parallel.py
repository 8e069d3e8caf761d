"""Expert parallelism: tokens travel to the ranks that hold their experts, so no rank gathers all experts of a layer.

Called by engine.py between building the model and giving it values. Of DeepSpeed only the partition groups of its AutoEP are
used; router and experts stay those of transformers (docs/decisions/0023-expert-parallelism.md). The experts are cut into
`size` equal runs. Ranks that hold the same run are neighbours and partition it as ZeRO-3 does. So rank r of n has the r-th of n
equal parts of each expert weight, as it has without expert parallelism: checkpoints, digests and initial values are the same.
"""

import gc
from functools import partial
from typing import Any

import torch
import torch.distributed
from transformers.models.deepseek_v2.modeling_deepseek_v2 import DeepseekV2Experts
from transformers.models.deepseek_v3.modeling_deepseek_v3 import DeepseekV3Experts

from ciuic_trainer.train.base.errors import ConfigurationError
from ciuic_trainer.train.engine.adapter import ExpertGroups, gathered_shape

from .zero_partition import RUNS


def distribute_experts(model: Any, size: int) -> None:
    """`size`: ranks that have all experts of a layer together. The model is partitioned; its values are lost."""
    ranks = torch.distributed.get_world_size()
    if ranks % size:
        raise ConfigurationError(
            f"training.expertParallel is {size}, which does not divide the {ranks} ranks; change one"
        )
    groups = ExpertGroups(size)
    for module in model.modules():
        if not isinstance(module, (DeepseekV2Experts, DeepseekV3Experts)):
            continue
        if module.num_experts % size:
            raise ConfigurationError(
                f"training.expertParallel is {size}, which does not divide the {module.num_experts} experts; change one"
            )
        for weight, whole in list(module.named_parameters()):
            elements = gathered_shape(whole).numel()
            if elements % ranks:
                raise ConfigurationError(
                    f"training.expertParallel: {weight} has {elements} elements, which {ranks} ranks can not share"
                    " equally; take a power of two"
                )
            experts, *shape = gathered_shape(whole)
            run = torch.nn.Parameter(torch.empty(experts // size, *shape, dtype=whole.dtype, device=whole.device))
            setattr(run, RUNS, size)
            groups.partition_parameter(run, like=whole)
            setattr(module, weight, run)
        module.num_experts //= size
        module.forward = partial(_forward, module, module.forward, groups.expert_parallel)
    gc.collect()  # parameters of ZeRO-3 refer to themselves


def _forward(
    experts: Any, compute: Any, group: Any, hidden: torch.Tensor, chosen: torch.Tensor, weights: torch.Tensor
) -> torch.Tensor:
    """`hidden`: (tokens, width); `chosen` and `weights`: (tokens, experts of a token)."""
    size, per_token = torch.distributed.get_world_size(group), chosen.shape[1]
    numbers, order = chosen.flatten().sort(stable=True)
    sent = torch.bincount(numbers, minlength=size * experts.num_experts)
    received = torch.empty_like(sent)
    torch.distributed.all_to_all_single(received, sent, group=group)
    away, here = torch.stack((sent, received)).view(2, size, -1).sum(dim=2).tolist()
    rows = _Exchange.apply(hidden[order // per_token], away, here, group)
    own = (
        torch.arange(experts.num_experts, device=chosen.device)
        .repeat(size)
        .repeat_interleave(received, output_size=sum(here))
    )
    if len(own):  # else they still have to be part of the graph: other ranks wait for the way back of the gradients
        rows = compute(rows, own.unsqueeze(1), weights.new_ones(len(own), 1))
    rows = _Exchange.apply(rows, here, away, group)
    back = torch.empty_like(order).scatter_(0, order, torch.arange(len(order), device=order.device))
    outputs: torch.Tensor = rows[back].view(-1, per_token, hidden.shape[1]) * weights.unsqueeze(2)
    return outputs.sum(dim=1).to(hidden.dtype)


class _Exchange(torch.autograd.Function):
    """Rows to the ranks of a group, in order; their gradients travel back."""

    @staticmethod
    def forward(context: Any, rows: torch.Tensor, sent: list[int], received: list[int], group: Any) -> torch.Tensor:
        context.way_back = received, sent, group
        return _exchange(rows, sent, received, group)

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None, None]:
        return _exchange(gradient, *context.way_back), None, None, None


def _exchange(rows: torch.Tensor, sent: list[int], received: list[int], group: Any) -> torch.Tensor:
    found = rows.new_empty(sum(received), rows.shape[1])
    torch.distributed.all_to_all_single(found, rows.contiguous(), received, sent, group=group)
    return found
