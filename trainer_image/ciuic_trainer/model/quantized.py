"""Holds the frozen linear layers of the decoder in 4 bits (QLoRA; Dettmers et al., 2023), with bitsandbytes.

The format is NF4 with quantized scales, as in TRL and LLaMA-Factory. The quantized matrices are not parameters, so
the engine, the optimizer and the checkpoints never see them, and each rank holds all of them.

Lifecycle
---------
1. `build_without_matrices` builds the model with its matrices on the meta device, because they would not fit.
2. `remove_quantized_weights` removes those that will be quantized, before the others get their memory.
3. `load_quantized_weights` reads and quantizes one matrix at a time.
"""

from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed

from ciuic import progress
from ciuic_trainer.engine.device import Device
from ciuic_trainer.errors import ConfigurationError

from .parts import QUANTIZED_ATTRIBUTE, find_decoder_linear_layers
from .pretrained import BlockSize, WeightIndex, read_tensors
from .trainable import compute_weight_digest
from .weight_files import WeightFiles

FIELD = "training.lora.quantize"
FORMAT = "nf4"
PROBE_FEATURES = 64


class QuantizedWeight(NamedTuple):
    packed: torch.Tensor
    state: Any
    """The shape and the scales, as a QuantState of bitsandbytes."""
    digest: int
    """This rank's share of the digest of the unquantized values."""


def require_quantization(device: Device) -> None:
    """Raise ConfigurationError if bitsandbytes cannot compute on a device. Call this before the download."""
    try:
        packed, state = _quantize(torch.ones(PROBE_FEATURES, PROBE_FEATURES, device=device.torch))
        _multiply(torch.ones(2, PROBE_FEATURES, device=device.torch), packed, state, None)
    except (ImportError, RuntimeError, AttributeError) as error:
        cause = " ".join(str(error).split())[:300]
        raise ConfigurationError(
            f"{FIELD}: bitsandbytes does not work on {device.name} ({cause}); run `pip install --upgrade bitsandbytes`,"
            " or train without quantization"
        ) from error


def remove_quantized_weights(model: Any, device: torch.device, dtype: torch.dtype) -> None:
    """Give the linear layers of the decoder an empty tensor instead of their parameter."""
    for layer in find_decoder_linear_layers(model).values():
        del layer.weight
        layer.weight = torch.empty(0, 0, device=device, dtype=dtype)  # peft reads its device and dtype.


@torch.no_grad()
def load_quantized_weights(model: Any, files: WeightFiles, block: BlockSize | None) -> None:
    """Load and quantize the linear layers. All ranks must call this. Raises ConfigurationError."""
    layers = {f"{name}.weight": layer for name, layer in find_decoder_linear_layers(model).items()}
    shapes = {name: (layer.out_features, layer.in_features) for name, layer in layers.items()}
    index = WeightIndex(files, model, block)
    rank = torch.distributed.get_rank()
    world_size = torch.distributed.get_world_size()
    for number, (name, parts) in enumerate(index.map_tensors(shapes).items()):
        progress.heartbeat()
        layer = layers[name]
        values = layer.weight.new_empty(shapes[name])
        read_tensors(files, list(index.plan_reads(parts, 0, values.view(-1))))
        digest = compute_weight_digest(name, values.view(-1), 0) if number % world_size == rank else 0
        weight = QuantizedWeight(*_quantize(values), digest)
        setattr(layer, QUANTIZED_ATTRIBUTE, weight)
        layer.forward = partial(_run_quantized_layer, layer, weight)


def _run_quantized_layer(layer: Any, weight: QuantizedWeight, inputs: torch.Tensor) -> Any:
    return _multiply(inputs, weight.packed, weight.state, layer.bias)


def _quantize(matrix: torch.Tensor) -> tuple[torch.Tensor, Any]:
    from bitsandbytes.functional import quantize_4bit

    packed, state = quantize_4bit(matrix, quant_type=FORMAT, compress_statistics=True)
    return packed, state


def _multiply(inputs: torch.Tensor, packed: torch.Tensor, state: Any, bias: torch.Tensor | None) -> Any:
    from bitsandbytes import matmul_4bit

    return matmul_4bit(inputs, packed.t(), quant_state=state, bias=bias)
