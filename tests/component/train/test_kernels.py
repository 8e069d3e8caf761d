"""Tests that the fast implementations give the results of their references, and fall back when they do not."""

from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.model import Model
from tests.component.train.jobs import SHORT_RUN, training
from tests.component.train.patches import with_fp16, with_logits_limit, with_varlen_attention
from tests.support.processes.ranks import call, job

VOCABULARY = 1024
SIZES = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
}
END = 0


def compare_gradients(config: dict[str, Any] | None, kernel: str) -> float | str:
    """Return the largest relative difference that a kernel makes to the loss or a gradient, or why it is
    unavailable."""
    import torch

    from ciuic_trainer.kernels.checks import UnavailableError
    from ciuic_trainer.kernels.chunked_loss import compute_cross_entropy, enable_chunked_loss
    from ciuic_trainer.kernels.varlen_attention import enable_varlen_attention
    from ciuic_trainer.model.build import build_model, build_transformers_config
    from ciuic_trainer.model.document_mask import isolate_documents

    with_varlen_attention()
    fields = {"config": SIZES | config} if config else {}
    model = build_model(build_transformers_config(Model.model_validate(fields), 64))
    torch.manual_seed(0)
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.3)
    isolate_documents(model, END)
    tokens, labels = torch.randint(1, VOCABULARY, (2, 3, 21))
    tokens[0, 4] = tokens[0, 5] = tokens[1, 17] = END
    labels[:, :7] = -100

    def compute_results() -> list[Any]:
        loss = compute_cross_entropy(model, partial(model, input_ids=tokens, use_cache=False), labels).total
        return [loss.detach(), *torch.autograd.grad(loss / 7, list(model.parameters()))]

    expected = compute_results()
    try:
        if kernel == "loss":
            enable_chunked_loss(model, "cpu", 5 * VOCABULARY)
        else:
            assert enable_varlen_attention(model, "cpu", use_kernel=kernel == "attention") is None
    except UnavailableError as error:
        assert all(map(torch.equal, compute_results(), expected)), "a fallback must leave the model unchanged"
        return str(error)
    return max(float((a - b).abs().max() / b.abs().max()) for a, b in zip(compute_results(), expected, strict=True))


@pytest.mark.parametrize(
    ("kernel", "config"),
    [
        ("loss", None),
        ("loss", {"model_type": "llama", "tie_word_embeddings": True}),
        ("loss", {"model_type": "gemma3_text", "final_logit_softcapping": 3.0}),
        ("loss", {"model_type": "granite", "logits_scaling": 8.0}),
        ("loss", {"model_type": "cohere"}),
        ("attention", None),
        ("attention", {"model_type": "llama"}),
        ("attention", {"model_type": "mistral", "sliding_window": 6}),
        ("attention", {"model_type": "gemma3_text", "sliding_window": 6, "query_pre_attn_scalar": 20}),
        ("per-document", None),
        ("per-document", {"model_type": "llama"}),
        ("per-document", {"model_type": "mistral", "sliding_window": 6}),
        ("per-document", {"model_type": "gemma3_text", "sliding_window": 6, "query_pre_attn_scalar": 20}),
    ],
    ids=lambda value: value["model_type"] if isinstance(value, dict) else value or "deepseek",
)
def test_kernel_gives_the_same_gradients(
    context: ForkServerContext, kernel: str, config: dict[str, Any] | None
) -> None:
    assert call(context, compare_gradients, config, kernel) == pytest.approx(0, abs=2e-5)


def count_head_products(is_frozen: bool, is_training: bool) -> list[float]:
    """Return the head's products in the forward and the backward pass, in units of the one that gives the logits."""
    import torch
    from torch.utils.flop_counter import FlopCounterMode

    from ciuic_trainer.kernels.chunked_loss import compute_cross_entropy, enable_chunked_loss
    from ciuic_trainer.model.build import build_model, build_transformers_config

    config = SIZES | {"model_type": "llama"}
    model = build_model(build_transformers_config(Model.model_validate({"config": config}), 64))
    model.model.layers = torch.nn.ModuleList()
    model.lm_head.requires_grad_(not is_frozen)
    tokens = torch.randint(VOCABULARY, (1, 21))
    expected = compute_cross_entropy(model, partial(model, input_ids=tokens, use_cache=False), tokens).total
    enable_chunked_loss(model, "cpu", 5 * VOCABULARY)
    with FlopCounterMode(display=False) as forward, torch.set_grad_enabled(is_training):
        loss: Any = compute_cross_entropy(model, partial(model, input_ids=tokens, use_cache=False), tokens).total
    torch.testing.assert_close(loss, expected)
    with FlopCounterMode(display=False) as backward:
        if is_training:
            loss.backward()
    unit = 2 * tokens.numel() * model.lm_head.weight.numel()
    return [round(counter.get_total_flops() / unit, 2) for counter in (forward, backward)]


@pytest.mark.parametrize(
    ("is_frozen", "is_training", "products"), [(False, True, 3), (True, True, 2), (False, False, 1)]
)
def test_loss_computes_the_logits_once(
    context: ForkServerContext, is_frozen: bool, is_training: bool, products: int
) -> None:
    assert call(context, count_head_products, is_frozen, is_training) == [products, 0]


def compare_fp16_gradients(head_size: float, loss_scale: float) -> float:
    """Return the relative error of the chunked loss's gradient, if the head's weights have about this magnitude."""
    import torch

    from ciuic_trainer.kernels.chunked_loss import announce_loss_factor, compute_cross_entropy, enable_chunked_loss
    from ciuic_trainer.model.build import build_model, build_transformers_config

    config = SIZES | {"model_type": "llama"}
    torch.manual_seed(0)
    model = build_model(build_transformers_config(Model.model_validate({"config": config}), 64)).half()
    model.model.layers = torch.nn.ModuleList()
    torch.nn.init.normal_(model.lm_head.weight, std=head_size)
    torch.nn.init.constant_(model.model.norm.weight, min(1 / head_size, 10_000))
    torch.nn.init.normal_(model.model.embed_tokens.weight)
    tokens = torch.ones(1, 64, dtype=torch.int64)
    factor = torch.tensor(1 / tokens.numel())

    def compute_gradient() -> Any:
        loss = compute_cross_entropy(model, partial(model, input_ids=tokens, use_cache=False), tokens).total
        return torch.autograd.grad(loss * factor * loss_scale, model.lm_head.weight)[0].float()

    expected = compute_gradient()
    enable_chunked_loss(model, "cpu", 32 * VOCABULARY)
    announce_loss_factor(model, factor * loss_scale)
    return float(((compute_gradient() - expected).abs() / expected.abs().clamp(min=1e-4)).max())


@pytest.mark.parametrize(("head_size", "loss_scale"), [(1e-4, 1.0), (1.0, 2.0**14)], ids=["overflow", "underflow"])
def test_loss_scaling_protects_the_gradients_of_the_forward_pass(
    context: ForkServerContext, head_size: float, loss_scale: float
) -> None:
    assert call(context, compare_fp16_gradients, head_size, loss_scale) < 2e-3


@pytest.mark.suite("components")
@pytest.mark.parametrize(("precision", "tolerance"), [("fp32", 1e-5), ("fp16", 1e-3)])
def test_chunked_loss_trains_like_the_plain_one(
    context: ForkServerContext, data: Path, tmp_path: Path, precision: str, tolerance: float
) -> None:
    """Two ranks accumulate gradients for a tied head, whose weight ZeRO releases after each use."""
    model = {"config": SIZES | {"model_type": "llama", "tie_word_embeddings": True}}
    release_weights = {"zero_optimization": {"stage": 3, "stage3_max_reuse_distance": 0}}
    changes = {"steps": 3, "accumulation": {"steps": 2}, "eval": {"everySteps": 3, "batches": 1}}
    fields = training(data, model=model, precision=precision, deepspeed=release_weights, **SHORT_RUN | changes)
    results = []
    for logits in (10**9, 50 * VOCABULARY):
        with job(context, tmp_path / str(logits), fields) as running:
            attempt = running.start(1, patch=partial(with_logits_limit, logits, with_fp16))
            assert attempt.wait() == (0, 0), attempt.outputs()
        assert ("chunked loss" in attempt.records("start")[0]["kernels"]) is bool(results)
        steps = [record[name] for record in attempt.records("step") for name in ("loss", "gradient_norm")]
        results.append([*steps, attempt.evaluations()[3]])
    assert results[1] == pytest.approx(results[0], rel=tolerance)


def measure_loss_error() -> float:
    """Return the largest error in the loss and gradient of confident predictions, compared with fp64."""
    import torch

    from ciuic_trainer.kernels.chunked_loss import compute_losses_and_gradient, compute_token_losses

    logits = torch.randn(4, 129_280, generator=torch.Generator().manual_seed(0))
    logits[:, 0] = 18
    labels = torch.tensor([0, 1, -100, 2])
    expected = torch.nn.functional.cross_entropy(logits.requires_grad_().double(), labels, reduction="none")
    losses = compute_token_losses(logits, labels)
    references = (expected, *torch.autograd.grad(expected.sum(), logits))
    plain = (losses, *torch.autograd.grad(losses.sum(), logits))
    in_one_pass = compute_losses_and_gradient(logits.detach().clone(), labels, torch.ones(()))
    return max((a - b).abs().max().item() for a, b in zip(plain + in_one_pass, references * 2, strict=True))


def test_loss_includes_the_smallest_probabilities(context: ForkServerContext) -> None:
    assert call(context, measure_loss_error) < 5e-6


def test_loss_is_not_chunked_if_the_model_treats_its_logits_differently(context: ForkServerContext) -> None:
    reason = call(context, compare_gradients, {"model_type": "llama", "logit_scale": 0.5}, "loss")
    assert reason == "the logits differ from the reference by 0.5"


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({"model_type": "gemma2"}, "the model uses softcap"),
        ({"model_type": "llama", "attention_dropout": 1e-12}, "the model has attention_dropout 1e-12"),
    ],
)
def test_special_attention_keeps_the_dense_mask(
    context: ForkServerContext, config: dict[str, Any], reason: str
) -> None:
    assert call(context, compare_gradients, config, "per-document") == reason


def locate_documents() -> tuple[list[int], int, tuple[int, ...]]:
    import numpy as np
    import torch

    from ciuic_trainer.data.batch import Batch

    tokens = np.array([[1, END, 1, 1, 1, END, 1], [END, 1, 1, 1, 1, 1, 1]])
    documents = Batch.from_samples(tokens, flagged=False, end_token=END).move(torch.clone).documents
    assert documents is not None
    return documents.cu_seq_lens_q.tolist(), documents.max_length_q, documents.document_lengths


def test_attention_gets_the_exact_documents(context: ForkServerContext) -> None:
    assert call(context, locate_documents) == ([0, 2, 6, 7, 12], 5, (2, 4, 1, 5))


def choose_backends() -> list[str]:
    """Return the backend that PyTorch picks on a GPU that suits cuDNN, before and after attention is switched."""
    import torch
    from torch.nn.attention import SDPBackend, varlen

    from ciuic_trainer.kernels.varlen_attention import enable_varlen_attention
    from ciuic_trainer.model.build import build_model, build_transformers_config
    from ciuic_trainer.model.document_mask import isolate_documents

    kernels: Any = varlen
    kernels._cudnn_rejection_reasons = lambda *_: []
    choose = partial(kernels._select_backend, *[torch.empty(0)] * 5, 1, [-1, 0])
    before = choose()
    model = build_model(build_transformers_config(Model(), 64))
    isolate_documents(model, END)
    enable_varlen_attention(model, "cpu", use_kernel=False)
    return [SDPBackend(backend).name for backend in (before, choose())]


def test_attention_for_each_document_does_not_use_cudnn(context: ForkServerContext) -> None:
    assert call(context, choose_backends) == ["CUDNN_ATTENTION", "FLASH_ATTENTION"]


def call_real_kernel() -> list[int]:
    """Call PyTorch's kernel without a GPU, which checks the arguments and computes only the output shape."""
    import torch

    from ciuic_trainer.kernels.varlen_attention import run_kernel

    query, key = (torch.empty(10, heads, 64, dtype=torch.bfloat16, device="meta") for heads in (4, 2))
    boundaries = torch.empty(3, dtype=torch.int32, device="meta")
    return list(run_kernel(query, key, key, boundaries, 6, scale=0.1, window=4).shape)


def test_arguments_suit_the_installed_kernel(context: ForkServerContext) -> None:
    assert call(context, call_real_kernel) == [10, 4, 64]


def check_fused_adamw(broken: bool) -> str | None:
    import torch

    from ciuic_trainer.kernels import selection

    if broken:
        torch._fused_adamw_ = lambda *_, **__: None
    compute_update = selection._compute_update
    module: Any = selection
    module._compute_update = lambda _device, fused: compute_update(torch.device("cpu"), fused=fused)
    return selection.find_fused_adamw_problem(torch.device("cuda"))


def test_fused_adamw_is_checked_on_accelerators(context: ForkServerContext) -> None:
    assert call(context, check_fused_adamw, False) is None
    assert call(context, check_fused_adamw, True) == "the updates differ from the reference by 1"


@pytest.mark.suite("components")
def test_kernels_train_under_zero_and_resume_exactly(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """The baseline has a faulty attention kernel, so it attends to each document in a separate call."""
    model = {"config": SIZES | {"model_type": "llama", "tie_word_embeddings": True}}
    release_weights = {"zero_optimization": {"stage3_max_reuse_distance": 0}}
    changes = {"steps": 3, "accumulation": {"steps": 2}, "eval": {"everySteps": 3, "batches": 1}}
    fields = training(data, model=model, precision="bf16", deepspeed=release_weights, **SHORT_RUN | changes)
    with job(context, tmp_path / "reference", fields) as running:
        reference = running.start(1, patch=partial(with_varlen_attention, ignore_boundaries=True))
        assert reference.wait() == (0, 0), reference.outputs()
    (warning,) = reference.records("warning")
    assert "the outputs differ from the reference" in warning["message"]
    assert reference.records("start")[0]["kernels"] == ["fused AdamW", "per-document attention"]

    patch = partial(with_logits_limit, 50 * VOCABULARY, with_varlen_attention)
    with job(context, tmp_path / "fast", fields, memory_every=2, patch=patch) as running:
        fast = running.start(1)
        assert fast.wait() == (0, 0), fast.outputs()
        resumed = running.start(2, restore=CheckpointId(2, 1))
        assert resumed.wait() == (0, 0), resumed.outputs()
    assert fast.records("start")[0]["kernels"] == ["fused AdamW", "chunked loss", "variable-length attention"]
    assert resumed.losses() == {3: fast.losses()[3]} and resumed.evaluations() == {3: fast.evaluations()[3]}
    assert fast.losses() == pytest.approx(reference.losses(), rel=1e-4)
    for ours, expected in zip(fast.records("step"), reference.records("step"), strict=True):
        assert ours["gradient_norm"] == pytest.approx(expected["gradient_norm"], rel=5e-3)
