"""Runs attention separately for each packed document.

PyTorch's variable-length kernel (FlashAttention) does that in one call. Without it, each document gets one
call of ordinary causal attention. A dense document mask would need memory and time that grow with the square of the
sequence length, and it rules out FlashAttention.
"""

import inspect
import itertools
import re
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.nn.functional import pad, scaled_dot_product_attention
from transformers import AttentionInterface

from ciuic_trainer.data.batch import Documents

from .checks import UnavailableError, describe_failure, require_close

IMPLEMENTATION = "ciuic_varlen"
"""The name of the attention function. It has no mask function, so transformers builds no mask."""
_RECORDER = "ciuic_recorder"
_LAYER_TYPES = frozenset({"full_attention", "sliding_attention"})
_UNSUPPORTED_OPTIONS = ("softcap", "s_aux", "position_bias")
_ATTENTION_DROPOUT = re.compile(r"att(n|ention)_.*drop")
_PROBE_DOCUMENTS = ((1, 70, 25), (90, 6), (33, 63))
"""The document lengths in each sample of the test batch."""
_PROBE_WINDOW = 9
_TOLERANCE = 0.03
"""The allowed relative error. Rounding to bf16 gives less than 0.01, and a wrong mask gives more than 0.1."""


class _Layout(NamedTuple):
    """The arguments of an attention layer that select a kernel."""

    heads: int
    key_value_heads: int
    key_size: int
    value_size: int
    dtype: torch.dtype
    scaling: float | None
    has_window: bool


def enable_varlen_attention(model: Any, device: torch.device, *, use_kernel: bool) -> str | None:
    """Switch the model to variable-length attention. All ranks must call this, after position IDs have been set up.

    An implementation must reproduce the outputs and gradients of masked attention for each kind of layer in the model.
    If the kernel does not, each document gets its own call, and the reason is returned. Raises UnavailableError, and
    leaves the model unchanged, if that is not possible either.
    """
    config = model.config
    _require_plain_attention(model, config.get_text_config())
    original = config._attn_implementation
    hook = model.register_forward_pre_hook(_add_document_boundaries, with_kwargs=True)
    kernel_problem = None
    try:
        layouts = _record_layouts(model, device)
        # PyTorch prefers cuDNN from Hopper on. Its backward pass takes memory as if every document were as long as the
        # longest, which can be tens of GiB, and it builds a plan for each new shape.
        torch.backends.cuda.enable_cudnn_sdp(False)
        try:
            _register_checked(layouts, device, use_kernel=use_kernel)
        except UnavailableError as error:
            if not use_kernel:
                raise
            kernel_problem = str(error)
            _register_checked(layouts, device, use_kernel=False)
    except UnavailableError:
        hook.remove()
        config._attn_implementation = original
        raise
    config._attn_implementation = IMPLEMENTATION
    return kernel_problem


def _register_checked(layouts: Sequence[_Layout], device: torch.device, *, use_kernel: bool) -> None:
    for layout in layouts:
        _check_kernel(layout, device, use_kernel=use_kernel)
    AttentionInterface.register(IMPLEMENTATION, partial(_attend, use_kernel=use_kernel))


def uses_varlen_attention(model: Any) -> bool:
    """Return whether a model has been switched to variable-length attention."""
    return bool(model.config._attn_implementation == IMPLEMENTATION)


def has_kernel() -> bool:
    """Return whether PyTorch's kernel has the options that `run_kernel` needs. That of PyTorch 2.10 lacks them."""
    try:
        from torch.nn.attention.varlen import varlen_attn
    except ImportError:
        return False
    return "enable_gqa" in inspect.signature(varlen_attn).parameters


def run_kernel(
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    boundaries: torch.Tensor,
    longest: int,
    *,
    scale: float | None,
    window: int | None,
) -> torch.Tensor:
    """Run causal attention on tensors of shape (tokens, heads, size). A token attends to at most `window` tokens."""
    from torch.nn.attention.varlen import varlen_attn

    output = varlen_attn(  # type: ignore[call-arg, unused-ignore]
        query,
        key,
        value,
        boundaries,
        boundaries,
        longest,
        longest,
        scale=scale,
        window_size=(-1 if window is None else window - 1, 0),
        enable_gqa=query.shape[1] != key.shape[1],
    )
    assert isinstance(output, torch.Tensor)
    return output


def _run_each_document(
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    lengths: Sequence[int],
    *,
    scale: float | None,
    window: int | None,
) -> torch.Tensor:
    """Compute the result of `run_kernel` on any device. `lengths` are on the host, so this does not synchronize."""
    # With enable_gqa, a GPU without FlashAttention would hold all attention scores in memory.
    if (group_size := query.shape[1] // key.shape[1]) > 1:
        key, value = (tensor.repeat_interleave(group_size, dim=1) for tensor in (key, value))
    outputs = []
    for document in zip(*(torch.split(tensor, list(lengths)) for tensor in (query, key, value)), strict=True):
        queries, keys, values = (tensor.transpose(0, 1).unsqueeze(0) for tensor in document)
        length = len(document[0])
        mask = None
        if window is not None and window < length:
            mask = query.new_ones(length, length, dtype=torch.bool).tril().triu(1 - window)
        output = scaled_dot_product_attention(queries, keys, values, mask, is_causal=mask is None, scale=scale)
        outputs.append(output.squeeze(0).transpose(0, 1))
    return torch.cat(outputs)


def _attend(
    _module: Any,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: None,  # Some models pass it by name.
    *,
    use_kernel: bool,
    **options: Any,
) -> tuple[torch.Tensor, None]:
    """Map inputs of shape (samples, heads, length, size) to an output of shape (samples, length, heads, value_size)."""
    samples, heads, length, key_size = query.shape
    value_size = value.shape[-1]
    if value_size != key_size:  # Latent attention has smaller values, but the fused kernels need equal sizes.
        value = pad(value, (0, key_size - value_size))
    query, key, value = (tensor.transpose(1, 2).flatten(0, 1) for tensor in (query, key, value))
    scale = options.get("scaling")
    window = options.get("sliding_window")
    if use_kernel:
        boundaries = options["cu_seq_lens_q"]
        output = run_kernel(query, key, value, boundaries, options["max_length_q"], scale=scale, window=window)
    else:
        output = _run_each_document(query, key, value, options["document_lengths"], scale=scale, window=window)
    return output[..., :value_size].reshape(samples, length, heads, value_size).contiguous(), None


def _add_document_boundaries(_model: Any, arguments: Any, options: dict[str, Any]) -> Any:
    """Add the documents to a forward pass outside of the training step, such as a check. This synchronizes."""
    if "cu_seq_lens_q" in options:
        return arguments, options
    return arguments, options | _find_boundaries(options["position_ids"])


def _find_boundaries(position_ids: torch.Tensor) -> dict[str, Any]:
    documents = Documents.from_positions(position_ids.cpu())
    return documents._replace(cu_seq_lens_q=documents.cu_seq_lens_q.to(position_ids.device))._asdict()


def _require_plain_attention(model: Any, config: Any) -> None:
    """Reject models whose mask or dropout carries information that is not among the arguments of the attention
    function."""
    if not (model._supports_attention_backend and model._supports_flash_attn and getattr(config, "is_causal", True)):
        raise UnavailableError(f"transformers does not support it for {config.model_type}")
    if other_types := set(getattr(config, "layer_types", None) or ()) - _LAYER_TYPES:
        raise UnavailableError(f"the model has layers of the type {min(other_types)}")
    for name, value in config.to_dict().items():
        if _ATTENTION_DROPOUT.search(name) and value:
            raise UnavailableError(f"the model has {name} {value}")


@torch.no_grad()
def _record_layouts(model: Any, device: torch.device) -> list[_Layout]:
    """Run the model once, and return the distinct arguments with which it calls the attention function."""
    layouts: list[_Layout] = []
    windows: dict[torch.nn.Module, bool] = {}  # Some models run a layer several times.
    problems: list[str] = []  # An exception in the middle of a forward pass would leave ZeRO in an inconsistent state.

    def record(module: Any, query: Any, key: Any, value: Any, attention_mask: Any, **options: Any) -> tuple[Any, None]:
        samples, heads, length, key_size = query.shape
        problems.extend(f"the model uses {name}" for name in _UNSUPPORTED_OPTIONS if options.get(name) is not None)
        if attention_mask is not None or not options.keys() >= set(Documents._fields):
            problems.append("the model builds its own attention mask")
        has_window = windows[module] = options.get("sliding_window") is not None
        layouts.append(
            _Layout(heads, key.shape[1], key_size, value.shape[3], query.dtype, options.get("scaling"), has_window)
        )
        return value.new_zeros(samples, length, heads, value.shape[3]), None

    AttentionInterface.register(_RECORDER, record)
    model.config._attn_implementation = _RECORDER
    model.eval()
    model(input_ids=torch.ones(1, 4, dtype=torch.int64, device=device), use_cache=False)
    model.train()
    if sum(windows.values()) != _count_sliding_layers(model.config.get_text_config(), len(windows)):
        problems.append("the model applies its sliding window by a mask")
    if problems or not layouts:
        raise UnavailableError(next(iter(problems), "the model has its own attention function"))
    return list(dict.fromkeys(layouts))


def _count_sliding_layers(config: Any, layers: int) -> int:
    """Return how many of a model's attention layers have a sliding window, according to its configuration."""
    if layer_types := getattr(config, "layer_types", None):
        return list(layer_types).count("sliding_attention")
    return layers if getattr(config, "sliding_window", None) else 0


def _check_kernel(layout: _Layout, device: torch.device, *, use_kernel: bool) -> None:
    """Compare an implementation's output and gradients with fp32 attention under a dense mask, on random inputs."""
    rows = [list(itertools.chain(*map(range, lengths))) for lengths in _PROBE_DOCUMENTS]
    positions = torch.tensor(rows, device=device)
    samples, length = positions.shape
    generator = torch.Generator().manual_seed(0)

    def draw(heads: int, size: int) -> torch.Tensor:
        return torch.randn(samples, heads, length, size, generator=generator).to(device, layout.dtype).requires_grad_()

    inputs = (
        draw(layout.heads, layout.key_size),
        draw(layout.key_value_heads, layout.key_size),
        draw(layout.key_value_heads, layout.value_size),
    )
    output_gradient = draw(layout.heads, layout.value_size).detach().transpose(1, 2)
    window = _PROBE_WINDOW if layout.has_window else None
    try:
        options = _find_boundaries(positions) | {"scaling": layout.scaling, "sliding_window": window}
        output, _ = _attend(None, *inputs, None, use_kernel=use_kernel, **options)
        actual = output.detach(), *torch.autograd.grad(output, inputs, output_gradient)
    except (RuntimeError, TypeError, ValueError) as error:
        raise UnavailableError(describe_failure(error)) from error

    indices = torch.arange(length, device=device)
    distances = indices[:, None] - indices[None, :]
    mask = (distances >= 0) & (distances <= positions[:, None, :, None]) & (distances < (window or length))
    query, key, value = (tensor.float().repeat_interleave(layout.heads // tensor.shape[1], dim=1) for tensor in inputs)
    output = scaled_dot_product_attention(query, key, value, mask, scale=layout.scaling).transpose(1, 2)
    expected = output.detach(), *torch.autograd.grad(output, inputs, output_gradient.float())
    names = ("outputs", "query gradients", "key gradients", "value gradients")
    for name, result, reference in zip(names, actual, expected, strict=True):
        require_close(name, result, reference, tolerance=_TOLERANCE)
