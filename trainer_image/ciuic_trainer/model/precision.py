"""Chooses the training precision, falling back with a warning if the device does not support the requested one.

Selected linear layers can run in fp32 or FP8. They must be converted before ZeRO installs its hooks.
A layer only casts its operands, so weights, gradients, optimizer state and checkpoints are unaffected. FP8 uses torchao
with per-tensor scaling in the large decoder layers. Norms, routers, embeddings, the output head and routed experts
never use FP8.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

import torch
from torch.nn.functional import linear as multiply

from ciuic_api.training.deepspeed_config import Precision
from ciuic_api.training.spec import LinearPrecision, Training
from ciuic_trainer.engine.device import Device
from ciuic_trainer.errors import ConfigurationError

from .parts import PLAIN_LINEAR_CLASSES, find_decoder_linear_layers


class PrecisionChoice(NamedTuple):
    dtype: torch.dtype
    """The dtype of weights and activations in the forward and backward passes."""
    fp8: bool = False
    """Whether the large linear layers compute in FP8."""
    warnings: tuple[str, ...] = ()
    """There is one warning for each fallback from the requested precision."""

    @property
    def name(self) -> str:
        name = str(self.dtype).removeprefix("torch.")
        return f"{name}, fp8" if self.fp8 else name


def choose_precision(training: Training, device: Device) -> PrecisionChoice:
    warnings = []
    dtype = _dtype(training.precision, device)
    if dtype == torch.bfloat16 and not device.has_bf16 and not device.is_cpu:
        dtype = torch.float16
        warnings.append(f"Using fp16 with loss scaling instead of bf16, which is slow on {device.torch}.")
    elif dtype == torch.float16 and not device.has_fp16:
        dtype = torch.bfloat16
        warnings.append(f"Using bf16 without loss scaling instead of fp16, which {device.torch} does not support.")
    fp8 = training.precision is Precision.FP8
    if fp8 and not device.has_fp8:
        fp8 = False
        warnings.append(
            f"Using bf16 instead of fp8, which {device.torch} does not support."
            " FP8 requires NVIDIA Ada, Hopper or later."
        )
    return PrecisionChoice(dtype, fp8, tuple(warnings))


def _dtype(precision: Precision, device: Device) -> torch.dtype:
    match precision:
        case Precision.BF16 | Precision.FP8:
            return torch.bfloat16
        case Precision.FP16:
            return torch.float16
        case Precision.FP32:
            return torch.float32
        case Precision.AUTO:
            return torch.float32 if device.is_cpu else torch.bfloat16


FP8_ALIGNMENT = 16
"""FP8 hardware requires both dimensions of a weight to be multiples of this value."""
SMALL_INPUT = 4096
SMALL_OUTPUT = 1024
"""A layer that exceeds neither size is faster in bf16 than in FP8, according to torchao's measurements on an H100."""


def select_layers(model: Any, config: LinearPrecision) -> tuple[set[str], set[str]]:
    """Return the names of the linear layers that match `linearPrecision.fp32` and `linearPrecision.bf16`."""
    layers = [name for name, module in model.named_modules() if type(module).__name__ in PLAIN_LINEAR_CLASSES]
    return _match_layers(layers, config.fp32, "fp32"), _match_layers(layers, config.bf16, "bf16")


def _match_layers(layers: list[str], patterns: Iterable[str], field: str) -> set[str]:
    selected: set[str] = set()
    for pattern in patterns:
        matching = {name for name in layers if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")}
        if not matching:
            raise ConfigurationError(
                f"training.linearPrecision.{field}: {pattern!r} matches no linear layer of the model;"
                f" its layers include {', '.join(layers[:3])} and {layers[-1]}"
            )
        selected |= matching
    return selected


def compute_in_fp32(model: Any, names: Iterable[str]) -> None:
    head = model.get_output_embeddings()
    for name in names:
        layer = model.get_submodule(name)
        _compute_in_fp32(layer, cast_back=layer is not head)


def _compute_in_fp32(layer: Any, *, cast_back: bool) -> None:
    def forward(inputs: torch.Tensor) -> torch.Tensor:
        bias = layer.bias.float() if layer.bias is not None else None
        outputs = multiply(inputs.float(), layer.weight.float(), bias)
        return outputs.to(inputs.dtype) if cast_back else outputs

    layer.forward = forward


def compute_in_fp8(model: Any, *, exclude: set[str], sequence_length: int, emulate: bool) -> None:
    """Convert the decoder's large linear layers to FP8, except those in `exclude`.

    `emulate` allows tests without FP8 hardware.
    """
    from torchao.float8 import CastConfig, Float8LinearConfig, convert_to_float8_training

    large = {name for name, layer in find_decoder_linear_layers(model).items() if _is_large(layer)}
    config = Float8LinearConfig(
        cast_config_input=CastConfig(target_dtype=torch.float8_e4m3fn),
        cast_config_weight=CastConfig(target_dtype=torch.float8_e4m3fn),
        cast_config_grad_output=CastConfig(target_dtype=torch.float8_e5m2),
        pad_inner_dim=sequence_length % FP8_ALIGNMENT != 0,
        emulate=emulate,
    )
    convert_to_float8_training(model, module_filter_fn=lambda _, name: name in large - exclude, config=config)


def get_effective_precision(precision: PrecisionChoice, model: Any) -> PrecisionChoice:
    """Return the precision actually in use, which falls back to bf16 with a warning if no layer was converted to
    FP8."""
    if not precision.fp8 or _find_fp8_layers(model):
        return precision
    warning = "Using bf16 instead of fp8, because no layer of the model is large enough to be faster in fp8."
    return precision._replace(fp8=False, warnings=(*precision.warnings, warning))


def _find_fp8_layers(model: Any) -> list[Any]:
    from torchao.float8.float8_linear import Float8Linear

    return [module for module in model.modules() if isinstance(module, Float8Linear)]


def compile_fp8(model: Any, device: torch.device) -> str | None:
    """Compile the FP8 layers, which are slower than bf16 in eager mode. Return a warning on failure, otherwise None.

    Only training is compiled: its first step has a long timeout, whereas compiling during evaluation would look like a
    hang. One layer of each size is tested first. If any fails, none is compiled, because a compiler fallback between a
    forward pass and its recomputation would crash the step.
    """
    from torch._dynamo import config
    from torchao.float8.float8_linear import Float8Linear

    layers = _find_fp8_layers(model)
    sizes = {(layer.in_features, layer.out_features, layer.bias is not None): layer for layer in layers}
    config.recompile_limit = max(config.recompile_limit, 4 * len(sizes))
    for layer in sizes.values():
        probe = torch.nn.Linear(
            layer.in_features, layer.out_features, layer.bias is not None, device, layer.weight.dtype
        )
        inputs = torch.ones(
            1, FP8_ALIGNMENT, layer.in_features, device=device, dtype=layer.weight.dtype, requires_grad=True
        )
        try:
            compiled: Any = torch.compile(Float8Linear.from_float(probe, layer.config).forward, dynamic=False)
            compiled(inputs).sum().backward()
        except RuntimeError as error:  # All torch.compile errors derive from RuntimeError.
            return f"fp8 layers could not be compiled and will run more slowly: {type(error).__name__}: {error}"
    for layer in layers:
        _compile_training(layer)
    return None


def _compile_training(layer: Any) -> None:
    eager = layer.forward
    compiled: Any = torch.compile(eager, dynamic=False)  # ZeRO's gather hooks stay outside the compiled graph.

    def forward(inputs: torch.Tensor) -> Any:
        if torch.is_grad_enabled():
            return compiled(inputs)
        return eager(inputs)

    layer.forward = forward


def _is_large(layer: torch.nn.Linear) -> bool:
    fits = layer.in_features % FP8_ALIGNMENT == 0 and layer.out_features % FP8_ALIGNMENT == 0
    return fits and (layer.in_features > SMALL_INPUT or layer.out_features > SMALL_OUTPUT)
