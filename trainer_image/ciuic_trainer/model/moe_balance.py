"""Balances the load of MoE experts with DeepSeek's two methods: a routing bias and an auxiliary loss.

The routers' correction bias is adjusted toward equal load after every optimizer step; transformers uses it but never updates it.
The auxiliary loss is added to the language model loss. Activation checkpointing runs each router twice, so only calls inside
`ExpertBalance.forward()` are counted.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
import torch.distributed
from torch.nn.functional import normalize
from transformers.models.deepseek_v2.modeling_deepseek_v2 import DeepseekV2TopkRouter
from transformers.models.deepseek_v3.modeling_deepseek_v3 import DeepseekV3TopkRouter

from ciuic.errors import ConfigurationError
from ciuic_api.training.spec import Training

DEVICE_LOSS_WEIGHT, COMMUNICATION_LOSS_WEIGHT = 0.05 / 0.003, 0.02 / 0.003
"""The weights of DeepSeek-V2's device-level and communication balance losses, relative to its expert-level loss."""


class ExpertLoad(NamedTuple):
    """Summarizes how evenly one step's tokens were routed to the experts, across all ranks."""

    busiest_expert: float
    """The highest ratio of an expert's token count to the mean of its layer. A value of 1 is perfectly balanced."""
    idle_experts: int
    """The number of experts, over all layers, that received no token."""


class ExpertBalance:
    def __init__(self, model: Any, training: Training, device: torch.device) -> None:
        routers = {
            name: module
            for name, module in model.named_modules()
            if isinstance(module, (DeepseekV2TopkRouter, DeepseekV3TopkRouter))
        }
        self._names, self._routers = list(routers), list(routers.values())
        self._bias_update_rate = training.model.bias_update_rate
        self._factor = training.get_aux_loss_coefficient()
        self._devices = training.expert_parallel
        self._in_forward = False
        self._losses: list[torch.Tensor] = []
        experts = self._routers[0].num_experts if self._routers else 0
        self._counts = torch.zeros(len(self._routers), experts, dtype=torch.int64, device=device)
        """Routed token counts since the last update, of shape (layers, experts). They are per rank until `reduce_load`."""
        self._last = self._counts
        """The last step's routed token counts over all ranks, of shape (layers, experts)."""
        for row, router in enumerate(self._routers):
            router.register_forward_hook(self._make_router_hook(row))
        model.register_forward_hook(self._collect_builtin_loss)

    @contextmanager
    def forward(self) -> Iterator[None]:
        self._in_forward = True
        try:
            yield
        finally:
            self._in_forward = False

    def take_loss(self) -> torch.Tensor | float:
        """Return and clear the last forward pass's scalar auxiliary loss. Like the main loss, it is a sum over tokens."""
        losses, self._losses = self._losses, []
        return sum(losses, 0.0)

    @torch.no_grad()
    def reduce_load(self) -> ExpertLoad | None:
        """Sum the expert load over all ranks after a step's last forward pass. Return None without DeepSeek routers."""
        if not self._routers:
            return None
        torch.distributed.all_reduce(self._counts)
        self._last = self._counts.clone()
        load = self._counts.float()
        busiest, idle = torch.stack(((load / load.mean(dim=1, keepdim=True)).max(), (load == 0).sum())).tolist()
        return ExpertLoad(round(busiest, 3), int(idle))

    def token_counts(self) -> dict[str, list[int]]:
        """Return the last step's token count per expert, by router name. This synchronizes with the device."""
        return dict(zip(self._names, self._last.tolist(), strict=True))

    @torch.no_grad()
    def update(self, *, applied: bool) -> None:
        """Update the routing bias after an optimizer step. The token counts of a skipped step are unreliable and discarded."""
        if applied and self._bias_update_rate:
            load = self._counts.float()
            moves = self._bias_update_rate * torch.sign(load.mean(dim=1, keepdim=True) - load)
            for router, move in zip(self._routers, moves, strict=True):
                if isinstance(router, DeepseekV3TopkRouter):
                    router.e_score_correction_bias += move
        self._counts.zero_()

    def _collect_builtin_loss(self, model: Any, _inputs: Any, outputs: Any) -> None:
        """Collect the auxiliary loss that non-DeepSeek MoE models compute themselves when `output_router_logits` is set."""
        aux_loss = getattr(outputs, "aux_loss", None)
        if aux_loss is None and not self._routers and getattr(model.config, "output_router_logits", False):
            raise ConfigurationError(
                f"training.model.config.output_router_logits does nothing: {model.config.model_type} has no balance loss; remove it"
            )
        if aux_loss is not None and self._in_forward and torch.is_grad_enabled():
            samples, tokens, _ = outputs.logits.shape
            self._losses.append(model.config.router_aux_loss_coef * aux_loss * samples * tokens)

    def _make_router_hook(self, row: int) -> Any:
        def hook(router: Any, inputs: tuple[torch.Tensor], outputs: tuple[torch.Tensor, ...]) -> None:
            logits, _, expert_indices = outputs
            if self._in_forward:
                self._counts[row] += _multi_hot(expert_indices, like=logits).sum(dim=0).long()
            if self._factor and torch.is_grad_enabled():  # Recomputation must repeat the same operations.
                samples, tokens, _ = inputs[0].shape
                loss = (
                    self._factor * tokens * compute_balance_loss(router, logits, expert_indices, samples, self._devices)
                )
                if self._in_forward:
                    self._losses.append(loss)

        return hook


def compute_balance_loss(
    router: Any, logits: torch.Tensor, expert_indices: torch.Tensor, samples: int, devices: int = 1
) -> torch.Tensor:
    """Return the scalar MoE balance loss `sum_i f_i * P_i`, summed over samples. A perfectly balanced sample contributes 1.

    `logits` has shape (samples * length, experts) and `expert_indices` has shape (samples * length, top_k).
    f_i is expert i's selection frequency relative to the mean, and P_i is its mean routing probability. DeepSeek-V2
    (arXiv:2405.04434) counts the actual selections; DeepSeek-V3 (arXiv:2412.19437) counts the top-k without bias and groups.
    If the experts are spread over several `devices`, DeepSeek-V2 adds its device-level and communication balance losses.
    """
    is_v3 = isinstance(router, DeepseekV3TopkRouter)
    if is_v3:
        scores = normalize(logits.sigmoid(), p=1, dim=-1)
        expert_indices = scores.topk(router.top_k, dim=-1, sorted=False).indices
    else:
        scores = logits.softmax(dim=-1)
    experts = scores.shape[1]
    is_chosen = _multi_hot(expert_indices, like=scores).view(samples, -1, experts)
    frequency = is_chosen.mean(dim=1) * (experts / expert_indices.shape[1])
    probability = scores.view(samples, -1, experts).mean(dim=1)
    total = (frequency * probability).sum()
    if devices == 1 or is_v3:
        return total
    is_sent = is_chosen.view(samples, -1, devices, experts // devices).amax(dim=3)
    max_devices_per_token: int = min(router.top_k, devices, router.topk_group * max(1, devices // router.num_group))
    load, traffic = (
        frequency.view(samples, devices, -1).mean(dim=2),
        is_sent.mean(dim=1) * (devices / max_devices_per_token),
    )
    device_losses = (DEVICE_LOSS_WEIGHT * load + COMMUNICATION_LOSS_WEIGHT * traffic) * probability.view(
        samples, devices, -1
    ).sum(dim=2)
    return total + device_losses.sum()


def _multi_hot(expert_indices: torch.Tensor, *, like: torch.Tensor) -> torch.Tensor:
    """Return a multi-hot mask of the selected experts, of shape (tokens, experts). Unlike bincount, this needs no device sync."""
    return torch.zeros_like(like).scatter_(1, expert_indices, 1.0)
