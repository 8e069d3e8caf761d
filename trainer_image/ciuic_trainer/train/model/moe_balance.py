"""Keeps the experts evenly used, in both of DeepSeek's ways. Used by step.py.

The routers' correction bias moves towards equal load after every optimizer step; transformers routes with it and never changes
it. And the balance loss is added to that of the language model. Layers are recomputed in the backward pass, so a router runs
twice: what it does outside of `forward()` is not counted again.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
import torch.distributed
from torch.nn.functional import normalize
from transformers.models.deepseek_v2.modeling_deepseek_v2 import DeepseekV2TopkRouter
from transformers.models.deepseek_v3.modeling_deepseek_v3 import DeepseekV3TopkRouter

from ciuic_api.training.spec import Training
from ciuic_trainer.train.base.errors import ConfigurationError

LOAD_OF_HOLDERS, TRAFFIC = 0.05 / 0.003, 0.02 / 0.003
"""Factors of DeepSeek-V2's device-level and communication balance losses, beside that of its expert-level one."""


class ExpertLoad(NamedTuple):
    """Of one step, on all ranks."""

    busiest_expert: float
    """Tokens of the expert that has most, in any layer, beside the mean of its layer: 1 is even."""
    idle_experts: int
    """Experts without a token, in all layers."""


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
        self._holders = training.expert_parallel
        self._in_forward = False
        self._losses: list[torch.Tensor] = []
        experts = self._routers[0].num_experts if self._routers else 0
        self._counts = torch.zeros(len(self._routers), experts, dtype=torch.int64, device=device)
        """(layers, experts): choices since the last update, of this rank until `load` has summed them."""
        self._last = self._counts
        """Of the last step."""
        for row, router in enumerate(self._routers):
            router.register_forward_hook(self._look(row))
        model.register_forward_hook(self._take_models_own)

    @contextmanager
    def forward(self) -> Iterator[None]:
        self._in_forward = True
        try:
            yield
        finally:
            self._in_forward = False

    def take_loss(self) -> torch.Tensor | float:
        """Of the last forward pass: a sum over its tokens, as the loss of the language model is."""
        losses, self._losses = self._losses, []
        return sum(losses, 0.0)

    @torch.no_grad()
    def load(self) -> ExpertLoad | None:
        """After the last forward pass of a step; None for a model without such routers."""
        if not self._routers:
            return None
        torch.distributed.all_reduce(self._counts)
        self._last = self._counts.clone()
        load = self._counts.float()
        busiest, idle = torch.stack(((load / load.mean(dim=1, keepdim=True)).max(), (load == 0).sum())).tolist()
        return ExpertLoad(round(busiest, 3), int(idle))

    def tokens(self) -> dict[str, list[int]]:
        """That each expert got in the last step, on all ranks, by router. Waits for the device, and may be 15,000 numbers."""
        return dict(zip(self._names, self._last.tolist(), strict=True))

    @torch.no_grad()
    def update(self, *, applied: bool) -> None:
        """After an optimizer step. A skipped step was made of values that are not finite: its load says nothing."""
        if applied and self._bias_update_rate:
            load = self._counts.float()
            moves = self._bias_update_rate * torch.sign(load.mean(dim=1, keepdim=True) - load)
            for router, move in zip(self._routers, moves, strict=True):
                if isinstance(router, DeepseekV3TopkRouter):
                    router.e_score_correction_bias += move
        self._counts.zero_()

    def _take_models_own(self, model: Any, _inputs: Any, outputs: Any) -> None:
        """Other models with experts have a balance loss in them, where `output_router_logits` asks for it."""
        own = getattr(outputs, "aux_loss", None)
        if own is None and not self._routers and getattr(model.config, "output_router_logits", False):
            raise ConfigurationError(
                f"training.model.config.output_router_logits does nothing: {model.config.model_type} has no balance loss; remove it"
            )
        if own is not None and self._in_forward and torch.is_grad_enabled():
            samples, tokens, _ = outputs.logits.shape
            self._losses.append(model.config.router_aux_loss_coef * own * samples * tokens)

    def _look(self, row: int) -> Any:
        def hook(router: Any, inputs: tuple[torch.Tensor], outputs: tuple[torch.Tensor, ...]) -> None:
            logits, _, chosen = outputs
            if self._in_forward:
                self._counts[row] += _marked(chosen, like=logits).sum(dim=0).long()
            if self._factor and torch.is_grad_enabled():  # when recomputed too: autograd wants the same operations
                samples, tokens, _ = inputs[0].shape
                loss = self._factor * tokens * imbalance(router, logits, chosen, samples, self._holders)
                if self._in_forward:
                    self._losses.append(loss)

        return hook


def imbalance(router: Any, logits: torch.Tensor, chosen: torch.Tensor, samples: int, holders: int = 1) -> torch.Tensor:
    """Sum over the samples of `sum_i f_i * P_i`, which is 1 where a sample uses all experts alike.

    f: how often an expert is chosen, beside the mean; P: its mean share of the scores. DeepSeek-V2 counts what the router chose,
    DeepSeek-V3 what it would choose without bias and groups. `holders`: ranks that share the experts. With more than one,
    DeepSeek-V2 has two more such sums: over the load of the holders, and over the tokens that are sent to each.
    """
    is_v3 = isinstance(router, DeepseekV3TopkRouter)
    if is_v3:
        scores = normalize(logits.sigmoid(), p=1, dim=-1)
        chosen = scores.topk(router.top_k, dim=-1, sorted=False).indices
    else:
        scores = logits.softmax(dim=-1)
    experts = scores.shape[1]
    is_chosen = _marked(chosen, like=scores).view(samples, -1, experts)
    often = is_chosen.mean(dim=1) * (experts / chosen.shape[1])
    share = scores.view(samples, -1, experts).mean(dim=1)
    total = (often * share).sum()
    if holders == 1 or is_v3:
        return total
    is_sent = is_chosen.view(samples, -1, holders, experts // holders).amax(dim=3)
    most: int = min(router.top_k, holders, router.topk_group * max(1, holders // router.num_group))  # of a token
    load, traffic = often.view(samples, holders, -1).mean(dim=2), is_sent.mean(dim=1) * (holders / most)
    of_holders = (LOAD_OF_HOLDERS * load + TRAFFIC * traffic) * share.view(samples, holders, -1).sum(dim=2)
    return total + of_holders.sum()


def _marked(chosen: torch.Tensor, *, like: torch.Tensor) -> torch.Tensor:
    """(tokens, experts): 1 for those chosen. Nothing here makes the host wait for an accelerator, as bincount would."""
    return torch.zeros_like(like).scatter_(1, chosen, 1.0)
