"""Balances the load of MoE experts with DeepSeek's two methods: a routing bias and an auxiliary loss.

The routers' correction bias can be adjusted toward equal load after every optimizer step; transformers never updates
it. The auxiliary loss is added to the language model loss. Activation checkpointing runs each router twice, so only
calls inside `ExpertBalance.forward()` are counted. Padding is not counted.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed
from torch.nn.functional import normalize

from ciuic_api.training.model import MODEL_TYPES
from ciuic_api.training.spec import Training
from ciuic_trainer.errors import ConfigurationError

from .parts import find_moe_layers, has_bias


class ExpertLoad(NamedTuple):
    """Summarizes how evenly one step's tokens were routed to the experts, across all ranks."""

    busiest_expert: float
    """The highest ratio of an expert's token count to the mean of its layer. A value of 1 is perfectly balanced."""
    idle_experts: int
    """The number of experts, over all layers, that received no token."""


class ExpertBalance:
    def __init__(self, model: Any, training: Training, device: torch.device) -> None:
        layers = find_moe_layers(model)
        self._names = list(layers)
        self._routers = [layer.router for layer in layers.values()]
        self.bias_update_rate = training.model.get_bias_update_rate()
        self._padding: torch.Tensor | None = None
        """The padding of the latest forward pass. It is kept for the recomputation in the backward pass."""
        self._factor = training.get_aux_loss_coefficient()
        self._in_forward = False
        self._losses: list[torch.Tensor] = []
        experts = max((router.num_experts for router in self._routers), default=0)
        self._counts = torch.zeros(len(self._routers), experts, dtype=torch.int64, device=device)
        """Routed token counts since the last update, of shape (layers, experts). They are per rank until
        `reduce_load`."""
        self._last = self._counts
        """The last step's routed token counts over all ranks, of shape (layers, experts)."""
        for row, layer in enumerate(layers.values()):
            layer.experts.register_forward_pre_hook(partial(self._count_load, row), with_kwargs=True)
            if self._factor:
                layer.router.register_forward_hook(self._collect_balance_loss)
        model.register_forward_pre_hook(self._forget_padding)
        model.register_forward_hook(self._collect_builtin_loss, with_kwargs=True)

    @contextmanager
    def forward(self, padding: torch.Tensor | None = None) -> Iterator[None]:
        """Count a forward pass. `padding` is a boolean tensor of shape (samples, length) on the model's device."""
        self._padding = padding
        self._in_forward = True
        try:
            yield
        finally:
            self._in_forward = False

    def take_loss(self) -> torch.Tensor | float:
        """Return and clear the last forward pass's scalar auxiliary loss.

        Like the main loss, it is a sum over tokens.
        """
        losses = self._losses
        self._losses = []
        return sum(losses, 0.0)

    @torch.no_grad()
    def reduce_load(self) -> ExpertLoad | None:
        """Sum the expert load over all ranks after a step's last forward pass. Return None without routers."""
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
        """Update the routing bias after an optimizer step.

        The token counts of a skipped step are unreliable and discarded.
        """
        if applied and self.bias_update_rate:
            load = self._counts.float()
            moves = self.bias_update_rate * torch.sign(load.mean(dim=1, keepdim=True) - load)
            for router, move in zip(self._routers, moves, strict=True):
                if has_bias(router):
                    router.e_score_correction_bias += move
        self._counts.zero_()

    def _collect_builtin_loss(self, model: Any, _inputs: Any, options: dict[str, Any], outputs: Any) -> None:
        """Collect the auxiliary loss that non-DeepSeek MoE models compute themselves when `output_router_logits` is
        set."""
        aux_loss = getattr(outputs, "aux_loss", None)
        has_own_loss = model.config.model_type in MODEL_TYPES.values()
        if aux_loss is None and not has_own_loss and getattr(model.config, "output_router_logits", False):
            raise ConfigurationError(
                "training.model.config.output_router_logits does nothing:"
                f" {model.config.model_type} has no balance loss; remove it"
            )
        if aux_loss is not None and self._in_forward and torch.is_grad_enabled():
            tokens = options["input_ids"].numel() if self._padding is None else (~self._padding).sum()
            self._losses.append(model.config.router_aux_loss_coef * aux_loss * tokens)

    def _forget_padding(self, _model: Any, _inputs: Any) -> None:
        if not self._in_forward:
            self._padding = None

    def _count_load(self, row: int, _experts: Any, arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
        if not self._in_forward:
            return
        expert_indices = (*arguments, *options.values())[1].long()
        is_token = torch.ones_like(expert_indices)
        if self._padding is not None:
            is_token.masked_fill_(self._padding.reshape(-1, 1), 0)
        # Unlike bincount, this needs no device synchronization.
        self._counts[row].index_add_(0, expert_indices.flatten(), is_token.flatten())

    def _collect_balance_loss(
        self, router: Any, inputs: tuple[torch.Tensor], outputs: tuple[torch.Tensor, ...]
    ) -> None:
        if not torch.is_grad_enabled():
            return
        logits, _, expert_indices = outputs
        # Recomputation must repeat the same operations, even though it discards the result.
        loss = self._factor * compute_balance_loss(router, logits, expert_indices, len(inputs[0]), self._padding)
        if self._in_forward:
            self._losses.append(loss)


def compute_balance_loss(
    router: Any, logits: torch.Tensor, expert_indices: torch.Tensor, samples: int, padding: torch.Tensor | None = None
) -> torch.Tensor:
    """Return the MoE balance loss `sum_i f_i * P_i` of each sample, times its number of tokens, summed over samples.

    `logits` has shape (samples * length, experts) and `expert_indices` has shape (samples * length, top_k). f_i is
    expert i's selection frequency relative to the mean, and P_i is its mean routing probability. DeepSeek-V2
    (arXiv:2405.04434) counts the actual selections; DeepSeek-V3 (arXiv:2412.19437) counts the top-k without bias and
    groups. Tokens for which `padding`, of shape (samples, length), is true are left out, because their number depends
    on the layout.
    """
    experts = logits.shape[1]

    def sum_tokens(values: torch.Tensor) -> torch.Tensor:
        if padding is not None:
            values = values * ~padding.reshape(-1, 1)
        return values.view(samples, -1, experts).sum(dim=1)

    if has_bias(router):
        scores = normalize(logits.sigmoid(), p=1, dim=-1)
        expert_indices = scores.topk(router.top_k, dim=-1, sorted=False).indices
    else:
        scores = logits.softmax(dim=-1)
    selections = sum_tokens(torch.zeros_like(scores).scatter_(1, expert_indices, 1.0))
    frequency = experts * normalize(selections, p=1, dim=-1)
    return (frequency * sum_tokens(scores)).sum()
