"""Linear layers that compute in another precision than the rest: in fp32, or in FP8. Called by engine.py before ZeRO's hooks
are set, and by the loop before the first step.

Weights, gradients and optimizer stay as they are; a layer casts what it multiplies. So a checkpoint does not depend on it.
FP8 is torchao's, with one scale for each tensor, in the large layers of the decoder. Norms, routers, embeddings, head and
routed experts are left alone.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch.nn.functional import linear as multiply
from transformers.modeling_layers import GradientCheckpointingLayer

from ciuic_api.training.linear_precision import LinearPrecision
from ciuic_trainer.train.base.errors import ConfigurationError

from .precision import Chosen

MULTIPLE = 16
"""Of both sizes of a weight in FP8: the hardware has no other."""
SMALL_INPUT, SMALL_OUTPUT = 4096, 1024
"""A layer that exceeds neither is faster in bf16, by torchao's measurements on an H100."""

ROUTERS = frozenset({"gate", "router"})
"""Names of their modules in transformers. Layers inside them count, too."""
PLAIN = frozenset({"Linear", "FalconLinear"})
"""Classes that multiply and add a bias. Some routers are linear layers that do more, which another forward pass would leave out."""


def named(model: Any, config: LinearPrecision) -> tuple[set[str], set[str]]:
    """The layers that `fp32` and `bf16` mean."""
    layers = [name for name, module in model.named_modules() if type(module).__name__ in PLAIN]
    return _matching(layers, config.fp32, "fp32"), _matching(layers, config.bf16, "bf16")


def _matching(layers: list[str], patterns: Iterable[str], field: str) -> set[str]:
    found: set[str] = set()
    for pattern in patterns:
        matching = {name for name in layers if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")}
        if not matching:
            raise ConfigurationError(
                f"training.linearPrecision.{field}: {pattern!r} is no linear layer of the model; it has for example"
                f" {', '.join(layers[:3])} and {layers[-1]}"
            )
        found |= matching
    return found


def compute_in_fp32(model: Any, names: Iterable[str]) -> None:
    head = model.get_output_embeddings()
    for name in names:
        _compute_in_fp32(layer := model.get_submodule(name), cast_back=layer is not head)


def _compute_in_fp32(layer: Any, *, cast_back: bool) -> None:
    def forward(inputs: torch.Tensor) -> torch.Tensor:
        bias = layer.bias.float() if layer.bias is not None else None
        outputs = multiply(inputs.float(), layer.weight.float(), bias)
        return outputs.to(inputs.dtype) if cast_back else outputs

    layer.forward = forward


def compute_in_fp8(model: Any, *, but: set[str], sequence_length: int, emulate: bool) -> None:
    """`emulate`: on a device without FP8, for tests."""
    from torchao.float8 import CastConfig, Float8LinearConfig, convert_to_float8_training

    large = {
        name
        for prefix, layer in model.named_modules()
        if isinstance(layer, GradientCheckpointingLayer)  # of the decoder, which models name differently
        for name, module in layer.named_modules(prefix=prefix)
        if type(module).__name__ in PLAIN and is_large(module) and not ROUTERS & {*name.split(".")}
    }
    config = Float8LinearConfig(
        cast_config_input=CastConfig(target_dtype=torch.float8_e4m3fn),
        cast_config_weight=CastConfig(target_dtype=torch.float8_e4m3fn),
        cast_config_grad_output=CastConfig(target_dtype=torch.float8_e5m2),
        pad_inner_dim=sequence_length % MULTIPLE != 0,
        emulate=emulate,
    )
    convert_to_float8_training(model, module_filter_fn=lambda _, name: name in large - but, config=config)


def in_use(chosen: Chosen, model: Any) -> Chosen:
    """Without fp8 where no layer was large enough for it."""
    if not chosen.fp8 or _in_fp8(model):
        return chosen
    remark = "fp8 was asked for, and no layer of the model is large enough to be faster in it: it is bf16"
    return chosen._replace(fp8=False, remarks=(*chosen.remarks, remark))


def _in_fp8(model: Any) -> list[Any]:
    from torchao.float8.float8_linear import Float8Linear

    return [module for module in model.modules() if isinstance(module, Float8Linear)]


def compile_fp8(model: Any, device: torch.device) -> str | None:
    """A layer casts and scales in many small steps: uncompiled it is slower than in bf16.

    For training only, whose first step may take as long as compilers do; an evaluation that did would look like a hang. A layer
    of each size is tried first. When one fails none is compiled, and what is returned says why: a compiler that gives up between
    a layer and its recomputation would end the step.
    """
    from torch._dynamo import config
    from torchao.float8.float8_linear import Float8Linear

    layers = _in_fp8(model)
    sizes = {(layer.in_features, layer.out_features, layer.bias is not None): layer for layer in layers}
    config.recompile_limit = max(config.recompile_limit, 4 * len(sizes))
    for layer in sizes.values():
        alike = torch.nn.Linear(
            layer.in_features, layer.out_features, layer.bias is not None, device, layer.weight.dtype
        )
        inputs = torch.ones(1, MULTIPLE, layer.in_features, device=device, dtype=layer.weight.dtype, requires_grad=True)
        try:
            compiled: Any = torch.compile(Float8Linear.from_float(alike, layer.config).forward, dynamic=False)
            compiled(inputs).sum().backward()
        except RuntimeError as error:  # as all errors of torch's compilers are
            return f"layers in fp8 are not compiled, and so slower than they could be: {type(error).__name__}: {error}"
    for layer in layers:
        _compile_training(layer)
    return None


def _compile_training(layer: Any) -> None:
    plain = layer.forward
    compiled: Any = torch.compile(plain, dynamic=False)  # ZeRO's hooks, which gather the weight, run outside of it

    def forward(inputs: torch.Tensor) -> Any:
        return compiled(inputs) if torch.is_grad_enabled() else plain(inputs)

    layer.forward = forward


def is_large(layer: torch.nn.Linear) -> bool:
    fits = layer.in_features % MULTIPLE == 0 and layer.out_features % MULTIPLE == 0
    return fits and (layer.in_features > SMALL_INPUT or layer.out_features > SMALL_OUTPUT)
