"""Computes the cross-entropy loss in chunks of tokens, so that the logits of a whole micro-batch never exist.

The chunks are computed inside the forward method of the output head, where ZeRO has gathered its weight. Each chunk's
gradients are computed right after its loss, so its logits are needed only once, and the backward pass only hands the
gradients on. Tied embeddings need no special handling.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch.nn.functional import nll_loss

from ciuic_trainer.data.batch import IGNORED_LABEL
from ciuic_trainer.engine.adapter import Engine, TensorFunction

from .checks import UnavailableError, require_close

_ATTRIBUTE = "ciuic_chunked_loss"
_PROBE_TOKENS = 4
_PROBE_RANGE = 64.0
"""The magnitude of the test logits. It is large enough to reveal soft capping."""


@dataclass(frozen=True)
class _ChunkedLoss:
    head: torch.nn.Linear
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


def compute_cross_entropy(model: Any, labels: torch.Tensor, **inputs: Any) -> torch.Tensor:
    """Run a model or an engine on `inputs`, and return the summed cross-entropy in nats as an fp32 scalar.

    `labels` has shape (samples, length) and holds the target of each position, or -100 for a position without a loss.
    """
    module = model.module if isinstance(model, Engine) else model
    chunked: _ChunkedLoss | None = getattr(module, _ATTRIBUTE, None)
    if chunked is None:
        return compute_token_losses(model(**inputs).logits.flatten(0, 1), labels.flatten()).sum()

    targets = labels.flatten()

    def compute_loss(hidden: torch.Tensor) -> torch.Tensor:
        hidden = hidden.flatten(0, 1)
        if torch.is_grad_enabled():
            parameters = [parameter for parameter in chunked.head.parameters() if parameter.requires_grad]
            total: torch.Tensor = _LossSum.apply(chunked, hidden, targets, *parameters)  # type: ignore[no-untyped-call, unused-ignore]
        else:
            chunks = chunked.list_chunks(len(targets))
            losses = [compute_token_losses(chunked.compute_logits(hidden[rows]), targets[rows]) for rows in chunks]
            total = torch.cat(losses).sum()
        return total.view(1, 1, 1)

    with _replace_forward(chunked.head, compute_loss), _bypass_transform(module, chunked.head):
        loss: torch.Tensor = model(**inputs).logits
    return loss.squeeze()


def announce_loss_factor(engine: Engine, factor: torch.Tensor) -> None:
    """Say by which positive fp32 scalar the following summed losses are multiplied before `Engine.backward`.

    The gradients are right for any other factor too. But in fp16, they must be computed at their final size, or loss
    scaling could not keep them from overflowing and underflowing.
    """
    if (chunked := getattr(engine.module, _ATTRIBUTE, None)) is not None:
        setattr(engine.module, _ATTRIBUTE, replace(chunked, expected_gradient=factor * engine.loss_scale))


@torch.no_grad()
def enable_chunked_loss(engine: Engine, max_logits: int) -> None:
    """Limit the loss to `max_logits` logits at a time. All ranks must call this.

    Raises UnavailableError if the model changes the output of its head in a way that the chunks would not reproduce.
    """
    head = engine.module.get_output_embeddings()  # type: ignore[operator]
    if not isinstance(head, torch.nn.Linear):
        raise UnavailableError("the model's output head is not a linear layer")
    test_logits = torch.linspace(-_PROBE_RANGE, _PROBE_RANGE, _PROBE_TOKENS * head.out_features, device=engine.device)
    test_logits = test_logits.view(1, _PROBE_TOKENS, -1)
    engine.eval()
    with _replace_forward(head, lambda _hidden: test_logits.clone()):
        tokens = torch.ones(1, _PROBE_TOKENS, dtype=torch.int64, device=engine.device)
        expected = engine(input_ids=tokens, use_cache=False).logits
    engine.train()
    transform = _build_transform(engine.model_config.get_text_config())
    require_close("logits", transform(test_logits), expected, tolerance=1e-5)
    chunk_tokens = max(1, max_logits // head.out_features)
    chunked = _ChunkedLoss(head, head.forward, transform, chunk_tokens, torch.ones((), device=engine.device))
    setattr(engine.module, _ATTRIBUTE, chunked)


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


@contextmanager
def _replace_forward(head: Any, forward: Callable[[torch.Tensor], torch.Tensor]) -> Iterator[None]:
    original = head.forward
    head.forward = forward
    try:
        yield
    finally:
        head.forward = original


@contextmanager
def _bypass_transform(model: torch.nn.Module, head: torch.nn.Module) -> Iterator[None]:
    """Make the model return the unchanged output of its head as `logits`."""
    outputs: list[torch.Tensor] = []

    def replace_logits(_model: Any, _inputs: Any, output: Any) -> None:
        (output.logits,) = outputs

    # ZeRO's hooks attach its backward pass to a module's output. They must have run on the head, but not yet on the
    # model.
    with (
        head.register_forward_hook(lambda _head, _inputs, output: outputs.append(output)),
        model.register_forward_hook(replace_logits, prepend=True),
    ):
        yield


class _LossSum(torch.autograd.Function):
    """Maps hidden states of shape (tokens, hidden_size) to their summed loss, as an fp32 scalar."""

    @staticmethod
    def forward(
        context: Any, loss: _ChunkedLoss, hidden: torch.Tensor, labels: torch.Tensor, *parameters: torch.Tensor
    ) -> torch.Tensor:
        losses = torch.empty_like(labels, dtype=torch.float32)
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
        return None, hidden_gradient, None, *parameter_gradients
