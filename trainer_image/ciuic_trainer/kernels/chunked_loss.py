"""Computes the cross-entropy loss in chunks of tokens, so that the logits of a whole micro-batch never exist.

The chunks are computed inside the forward method of the output head, where ZeRO has gathered its weight. Each chunk's
gradients are computed right after its loss, so its logits are needed only once, and the backward pass only hands the
gradients on. Tied embeddings need no special handling.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch.nn.functional import nll_loss

from ciuic_trainer.data.batch import IGNORED_LABEL
from ciuic_trainer.engine.base import TensorFunction

from .checks import UnavailableError, require_close

_ATTRIBUTE = "ciuic_loss_head"
_PROBE_TOKENS = 4
_PROBE_RANGE = 64.0
"""The magnitude of the test logits. It is large enough to reveal soft capping."""


class Losses(NamedTuple):
    """The cross-entropy of a batch in nats, in fp32."""

    total: torch.Tensor
    """The sum over all labels, as a scalar."""
    rows: torch.Tensor
    """The sum for each row, of shape (samples,). It has no gradient."""


@dataclass
class _ChunkedLoss:
    project: TensorFunction
    """The original forward method of the head, which runs without hooks."""
    transform: TensorFunction
    """The function that the model applies to the output of the head."""
    chunk_tokens: int
    expected_gradient: torch.Tensor
    """The fp32 scalar that the backward pass is expected to bring as the gradient of the summed loss."""

    def compute_logits(self, hidden: torch.Tensor) -> torch.Tensor:
        return self.transform(self.project(hidden))

    def list_chunks(self, tokens: int) -> list[slice]:
        return [slice(start, start + self.chunk_tokens) for start in range(0, tokens, self.chunk_tokens)]


def compute_token_losses(logits: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    """Map logits of shape (tokens, vocabulary) to fp32 losses of shape (tokens,). A label of -100 gives 0."""
    log_probabilities = logits.float().log_softmax(dim=1)
    if logits.device.type == "cpu":
        # The running sums of log_softmax round away the smallest probabilities, which makes a typical loss 2e-5 too
        # low. `sum` adds in a cascade and is accurate. Writing to `data` also corrects the copy that the backward pass
        # reads.
        values = log_probabilities.data
        values -= values.exp().sum(dim=1, keepdim=True).log()
    return nll_loss(log_probabilities, labels, reduction="none")


@torch.no_grad()
def compute_losses_and_gradient(
    logits: torch.Tensor, labels: torch.Tensor, factor: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return `compute_token_losses`, and the gradient of their sum times `factor`, which overwrites the logits.

    Autograd would allocate and fill two more fp32 tensors of the size of the logits.
    """
    has_label = (labels != IGNORED_LABEL).unsqueeze(1)
    targets = labels.clamp(min=0).unsqueeze(1)
    log_probabilities = logits.log_softmax(dim=1, dtype=torch.float32)
    target_log_probabilities = log_probabilities.gather(1, targets)
    probabilities = log_probabilities.exp_()
    totals = probabilities.sum(dim=1, keepdim=True)  # These differ from 1 by the rounding of log_softmax.
    losses = torch.where(has_label, totals.log() - target_log_probabilities, 0)
    probabilities.scatter_(1, targets, probabilities.gather(1, targets) - totals)
    return losses.squeeze(1), torch.mul(probabilities, has_label * factor / totals, out=logits.detach())


class _LossHead:
    """Replaces the forward method of a model's output head, which is unchanged outside of `compute`.

    Create it after the engine, whose hooks must be there first.
    """

    def __init__(self, model: Any) -> None:
        self.head = model.get_output_embeddings()
        self.project: TensorFunction = self.head.forward
        self.chunked: _ChunkedLoss | None = None
        self._targets: torch.Tensor | None = None
        self._labeled: torch.Tensor | None = None
        self._chunked_losses: list[torch.Tensor] = []
        """The running pass adds the loss of each token, and then their sum."""
        self.head.forward = self._run_head
        # ZeRO's hooks attach its backward pass to a module's output. They must have run on the head, but not yet on the
        # model.
        self.head.register_forward_hook(self._keep_sum)
        model.register_forward_hook(self._return_sum, prepend=True)

    def compute(
        self, run: Callable[[], Any], targets: torch.Tensor, labeled: torch.Tensor | None
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Run the model, and return the summed loss and the loss of each target."""
        self._targets = targets
        self._labeled = labeled
        try:
            logits = run().logits
            if self.chunked is not None:
                return logits.squeeze(), self._chunked_losses[0]
            losses = compute_token_losses(logits.flatten(0, 1), targets)
            return losses.sum(), losses
        finally:
            self._targets = self._labeled = None
            self._chunked_losses.clear()

    def _run_head(self, hidden: torch.Tensor) -> torch.Tensor:
        # Prompts and padding need no logits. The output head can be a fifth of a small model's work.
        if self._labeled is not None:
            hidden = hidden.flatten(0, 1).index_select(0, self._labeled).unsqueeze(0)
        chunked = self.chunked
        targets = self._targets
        if chunked is None or targets is None:
            return self.project(hidden)
        hidden = hidden.flatten(0, 1)
        if torch.is_grad_enabled():
            parameters = [parameter for parameter in self.head.parameters() if parameter.requires_grad]
            losses = torch.empty_like(targets, dtype=torch.float32)
            total: torch.Tensor = _LossSum.apply(chunked, hidden, targets, losses, *parameters)  # type: ignore[no-untyped-call, unused-ignore]
        else:
            chunks = chunked.list_chunks(len(targets))
            parts = [compute_token_losses(chunked.compute_logits(hidden[rows]), targets[rows]) for rows in chunks]
            losses = torch.cat(parts)
            total = losses.sum()
        self._chunked_losses.append(losses)
        return total.view(1, 1, 1)

    def _keep_sum(self, _head: Any, _inputs: Any, output: torch.Tensor) -> None:
        if self._chunked_losses:
            self._chunked_losses.append(output)

    def _return_sum(self, _model: Any, _inputs: Any, output: Any) -> None:
        """Undo the model's scaling or capping of the logits, which the chunks have already applied."""
        if self._chunked_losses:
            _, output.logits = self._chunked_losses


def _ensure_loss_head(model: Any) -> _LossHead:
    if _ATTRIBUTE not in vars(model):
        setattr(model, _ATTRIBUTE, _LossHead(model))
    loss_head: _LossHead = getattr(model, _ATTRIBUTE)
    return loss_head


def compute_cross_entropy(
    model: Any, run: Callable[[], Any], labels: torch.Tensor, labeled: torch.Tensor | None = None
) -> Losses:
    """Return the losses of the forward pass of `model` that `run` makes.

    `labels` has shape (samples, length) and holds the target of each position, or -100 for a position without a loss.
    `labeled` has the indices of the flattened positions that need logits, or is None for all.
    """
    targets = labels.flatten() if labeled is None else labels.flatten().index_select(0, labeled)
    total, losses = _ensure_loss_head(model).compute(run, targets, labeled)
    losses = losses.detach()
    if labeled is not None:
        losses = losses.new_zeros(labels.numel()).index_copy_(0, labeled, losses)
    return Losses(total, losses.view(labels.shape).sum(dim=1))


def announce_loss_factor(model: Any, factor: torch.Tensor) -> None:
    """Say by which positive fp32 scalar the following summed losses are multiplied, including the loss scale.

    The gradients are right for any other factor too. But in fp16, they must be computed at their final size, or loss
    scaling could not keep them from overflowing and underflowing.
    """
    if (chunked := _ensure_loss_head(model).chunked) is not None:
        chunked.expected_gradient = factor


@torch.no_grad()
def enable_chunked_loss(model: Any, device: torch.device, max_logits: int) -> None:
    """Limit the loss to `max_logits` logits at a time. All ranks must call this.

    Raises UnavailableError if the model changes the output of its head in a way that the chunks would not reproduce.
    """
    loss_head = _ensure_loss_head(model)
    head = loss_head.head
    if not isinstance(head, torch.nn.Linear):
        raise UnavailableError("the model's output head is not a linear layer")
    test_logits = torch.linspace(-_PROBE_RANGE, _PROBE_RANGE, _PROBE_TOKENS * head.out_features, device=device)
    test_logits = test_logits.view(1, _PROBE_TOKENS, -1)
    model.eval()
    with head.register_forward_hook(lambda *_: test_logits.clone()):
        tokens = torch.ones(1, _PROBE_TOKENS, dtype=torch.int64, device=device)
        expected = model(input_ids=tokens, use_cache=False).logits
    model.train()
    transform = _build_transform(model.config.get_text_config())
    require_close("logits", transform(test_logits), expected, tolerance=1e-5)
    chunk_tokens = max(1, max_logits // head.out_features)
    loss_head.chunked = _ChunkedLoss(loss_head.project, transform, chunk_tokens, torch.ones((), device=device))


def _build_transform(config: Any) -> TensorFunction:
    """Return the function that transformers models apply to their logits: scaling (Cohere, Granite) or capping
    (Gemma)."""
    factor, divisor, cap = (
        getattr(config, name, None) for name in ("logit_scale", "logits_scaling", "final_logit_softcapping")
    )

    def transform(logits: torch.Tensor) -> torch.Tensor:
        if factor is not None:
            logits = logits * factor
        if divisor is not None:
            logits = logits / divisor
        if cap is not None:
            logits = torch.tanh(logits / cap) * cap
        return logits

    return transform


class _LossSum(torch.autograd.Function):
    """Maps hidden states of shape (tokens, hidden_size) to their summed loss in fp32, and fills in `losses`."""

    @staticmethod
    def forward(
        context: Any,
        loss: _ChunkedLoss,
        hidden: torch.Tensor,
        labels: torch.Tensor,
        losses: torch.Tensor,
        *parameters: torch.Tensor,
    ) -> torch.Tensor:
        hidden_gradient = torch.empty_like(hidden)
        sums = [torch.zeros_like(parameter, dtype=torch.float32) for parameter in parameters]

        def add_chunk(rows: slice) -> None:
            inputs = hidden[rows].detach().requires_grad_()
            with torch.enable_grad():
                logits = loss.compute_logits(inputs)
            losses[rows], gradient = compute_losses_and_gradient(logits, labels[rows], loss.expected_gradient)
            hidden_gradient[rows], *parts = torch.autograd.grad(logits, (inputs, *parameters), gradient)
            for total, part in zip(sums, parts, strict=True):
                total.add_(part)

        for rows in loss.list_chunks(len(labels)):
            add_chunk(rows)
        parameter_gradients = (total.to(like.dtype) for total, like in zip(sums, parameters, strict=True))
        context.save_for_backward(loss.expected_gradient, hidden_gradient, *parameter_gradients)
        return losses.sum()

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        expected_gradient, *gradients = context.saved_tensors
        correction = gradient / expected_gradient
        hidden_gradient, *parameter_gradients = (tensor.mul_(correction) for tensor in gradients)
        return None, hidden_gradient, None, None, *parameter_gradients
