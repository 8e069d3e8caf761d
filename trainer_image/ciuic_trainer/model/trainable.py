"""Selects the parameters that are trained: all of them, all but those in `training.freeze`, or LoRA adapters.

Lifecycle
---------
1. `freeze_indexers` and `freeze_parameters` clear `requires_grad`. `select_adapted_layers` then chooses among the other
   layers.
2. The pretrained weights are loaded under their published names.
3. `add_adapters` lets peft wrap the chosen layers, which freezes every other parameter.

Invariants
----------
- `requires_grad` alone says what is trained. Only those parameters are in the optimizer, and therefore in checkpoints.
- Every start reads the frozen weights from the source again. Checkpoints store their digest, so a run never resumes on
  other weights.
- The initial adapters depend only on the seed, so every world size starts from the same model.
"""

import math
import re
from collections.abc import Callable, Iterable, Sequence, Set
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

import torch

from ciuic.tensor_digest import Segment, compute_digest
from ciuic_api.training.spec import Lora, Training
from ciuic_trainer.engine.digest import reduce_digests
from ciuic_trainer.engine.partition import get_partition
from ciuic_trainer.errors import ConfigurationError, describe_trl_command
from ciuic_trainer.kernels.adapted_layer import run_adapted_layer

from .parts import (
    QUANTIZED_ATTRIBUTE,
    count_quantized_weights,
    find_decoder_linear_layers,
    find_quantized_layers,
    list_parameters_without_gradient,
)
from .pretrained import BlockSize, WeightIndex, read_tensors
from .weight_files import WeightFiles

_ADAPTER_SUFFIXES = (".lora_A.default.weight", ".lora_B.default.weight")
_DIGEST_ELEMENTS = 2**24
"""Frozen weights are converted to fp32 in pieces of this size."""
_MAX_LISTED_NAMES = 16
_INDEX = re.compile(r"(?<![^.])\d+(?![^.])")
"""Matches a component of a dotted name that is a number, such as that of a layer."""
_ALL_LAYERS = ("all-linear", "all")
"""peft and LLaMA-Factory use these names for the default selection."""


def freeze_indexers(model: Any) -> None:
    """Freeze the parameters that can get no gradient.

    Weight decay would shrink them, and their adapters could not learn.
    """
    for name in list_parameters_without_gradient(model):
        model.get_parameter(name).requires_grad_(False)


def freeze_parameters(model: Any, patterns: Sequence[str] | None) -> None:
    """Freeze the parameters that match `training.freeze`.

    Raises ConfigurationError if a pattern matches none, or all do.
    """
    parameters = dict(model.named_parameters(remove_duplicate=False))  # A tied weight has two names.
    for name in _match_names(list(parameters), patterns or (), "training.freeze", "parameter"):
        parameters[name].requires_grad_(False)
    if not any(parameter.requires_grad for parameter in parameters.values()):
        raise ConfigurationError("training.freeze matches every parameter, so nothing is trained; remove a pattern")


def select_adapted_layers(model: Any, lora: Lora, continued: Sequence[str] | None = None) -> list[str]:
    """Return the names of the linear layers that get an adapter. Raises ConfigurationError if there are none.

    `continued` are the layers of the adapter that the run starts from, if it starts from one.
    """
    layers = find_decoder_linear_layers(model)
    layers = {name: layer for name, layer in layers.items() if "experts" not in name.split(".")}
    if not layers:
        raise ConfigurationError(
            f"training.lora: the decoder layers of {model.config.model_type} have no plain linear layers; remove it"
            f" to train all weights, or {describe_trl_command('sft')}"
        )
    field = "training.lora.targetModules"
    patterns = ["*" if pattern in _ALL_LAYERS else pattern for pattern in lora.target_modules or ("*",)]
    targets = _match_names(list(layers), patterns, field, "linear layer that can have an adapter")
    selected = [name for name, layer in layers.items() if name in targets and layer.weight.requires_grad]
    if not selected:
        raise ConfigurationError(f"{field} matches only frozen layers; change it or training.freeze")
    if continued is None:
        return selected
    if unknown := set(continued) - layers.keys():
        raise ConfigurationError(
            f"training.model.pretrained has an adapter for {min(unknown):.200}, which is not a linear layer of the"
            " decoder; check its base model, or merge it with peft's merge_and_unload and start from that"
        )
    if conflicts := set(continued) ^ set(selected) if lora.target_modules else set(continued) - set(selected):
        raise ConfigurationError(
            f"{field} or training.freeze differs from the adapter in training.model.pretrained at {min(conflicts)};"
            " remove the field"
        )
    return [name for name in selected if name in continued]


def _match_names(names: Sequence[str], patterns: Iterable[str], field: str, kind: str) -> set[str]:
    """Return the dotted names in which a pattern matches whole components. Every pattern must match at least one."""
    selected: set[str] = set()
    for pattern in patterns:
        matching = {name for name in names if fnmatchcase(f".{name}.", f"*.{pattern}.*")}
        if not matching:
            kinds = dict.fromkeys(_INDEX.sub("*", name) for name in names)
            raise ConfigurationError(
                f"{field}: {pattern!r} matches no {kind}; use a part of a name such as"
                f" {', '.join(list(kinds)[:_MAX_LISTED_NAMES])}"
            )
        selected |= matching
    return selected


def plan_trainable_parameters(model: Any, training: Training, continued: Sequence[str] | None = None) -> int:
    """Return the number of parameters that a job trains in an unpartitioned model. Raises ConfigurationError."""
    freeze_indexers(model)
    freeze_parameters(model, training.freeze)
    if training.lora is None:
        return sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    layers = map(model.get_submodule, select_adapted_layers(model, training.lora, continued))
    return sum(training.lora.get_rank() * (layer.in_features + layer.out_features) for layer in layers)


def build_peft_config(lora: Lora, layers: Sequence[str]) -> Any:
    """Return the peft configuration that adapts exactly the named layers."""
    from peft import LoraConfig

    return LoraConfig(
        task_type="CAUSAL_LM",
        r=lora.get_rank(),
        lora_alpha=lora.get_alpha(),
        lora_dropout=lora.dropout,
        target_modules=list(layers),
    )


def add_adapters(
    model: Any, lora: Lora, layers: Sequence[str], seed: int, load: Callable[[Any], None] | None = None
) -> None:
    """Add adapters to the named layers of a model, and freeze all its other parameters.

    `load` receives the model, and replaces the initial values of the adapters.
    """
    from peft import inject_adapter_in_model

    with torch.random.fork_rng(devices=()):
        torch.default_generator.manual_seed(seed)
        inject_adapter_in_model(build_peft_config(lora, layers), model)
    if load is not None:
        load(model)
    for layer in map(model.get_submodule, layers):
        layer.forward = partial(run_adapted_layer, layer)


def find_adapted_layer(parameter_name: str) -> str | None:
    """Return the name of the layer that an adapter's parameter belongs to, or None for any other parameter."""
    for suffix in _ADAPTER_SUFFIXES:
        if parameter_name.endswith(suffix):
            return parameter_name.removesuffix(suffix)
    return None


def name_adapter_parameters(layer: str) -> tuple[str, str]:
    """Return the names of a layer's adapter matrices: A of shape (rank, inputs), and B of shape (outputs, rank)."""
    return layer + _ADAPTER_SUFFIXES[0], layer + _ADAPTER_SUFFIXES[1]


def count_parameters(model: Any) -> tuple[int, int]:
    """Return the parameters of a model without its adapters, and the number of trained parameters."""
    total = count_quantized_weights(model)
    trained = 0
    for name, parameter in model.named_parameters():
        elements = math.prod(get_partition(parameter).full_shape)
        if find_adapted_layer(name) is None:
            total += elements
        if parameter.requires_grad:
            trained += elements
    return total, trained


def compute_frozen_digest(model: Any, device: torch.device) -> str | None:
    """Return the dtype and digest of the frozen weights, or None if there are none. All ranks must call this.

    Quantized weights count with their original values.
    """
    frozen = {name: parameter for name, parameter in model.named_parameters() if not parameter.requires_grad}
    if not frozen:
        return None
    digest = sum(getattr(layer, QUANTIZED_ATTRIBUTE).digest for layer in find_quantized_layers(model))
    for name, parameter in frozen.items():
        _, start, length, values = get_partition(parameter)
        original_name = name.replace(".base_layer.", ".")  # peft moves the layers that it wraps.
        digest += compute_weight_digest(original_name, values[:length], start)
    total = reduce_digests({"frozen": digest % 2**64}, device)["frozen"]
    return f"{str(next(iter(frozen.values())).dtype).removeprefix('torch.')}:{total:016x}"


def compute_weight_digest(name: str, values: torch.Tensor, start: int) -> int:
    """Return the digest of the flat `values`, which begin at the index `start` of the weight with this name."""
    digest = 0
    for offset in range(0, len(values), _DIGEST_ELEMENTS):
        piece = values[offset : offset + _DIGEST_ELEMENTS].float()
        digest += compute_digest(piece, [Segment(name, 0, start + offset, len(piece))])
    return digest


def compute_source_digest(model: Any, files: WeightFiles, block: BlockSize | None, trained: Set[str], like: str) -> str:
    """Return what `compute_frozen_digest` gives after loading `files`, in the dtype of the digest `like`.

    This needs no process group, and `model` may be on the meta device. Raises ConfigurationError.
    """
    dtype_name = like.partition(":")[0]
    index = WeightIndex(files, model, block)
    shapes = {name: tuple(parameter.shape) for name, parameter in model.named_parameters()}
    digest = 0
    for name, parts in index.map_tensors(shapes).items():
        if name in trained:
            continue
        elements = math.prod(shapes[name])
        for start in range(0, elements, _DIGEST_ELEMENTS):
            values = torch.empty(min(_DIGEST_ELEMENTS, elements - start), dtype=getattr(torch, dtype_name))
            read_tensors(files, list(index.plan_reads(parts, start, values)))
            digest += compute_weight_digest(name, values, start)
    return f"{dtype_name}:{digest % 2**64:016x}"


def verify_frozen_digest(saved: str | None, current: str | None, source: str | None) -> bool:
    """Return whether two digests are comparable, which needs the same dtype.

    Raises ConfigurationError if they differ.
    """
    if saved is None or current is None:
        return saved == current
    if saved.partition(":")[0] != current.partition(":")[0]:
        return False
    if saved != current:
        raise ConfigurationError(
            f"training.model.pretrained: the weights in {source} have changed since the checkpoint was written"
            f" ({saved}, now {current}), and the checkpoint has only the trained parameters;"
            " restore the files, or start a run with another name"
        )
    return True
