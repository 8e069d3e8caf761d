"""Exports LoRA adapters, either in the format of peft or merged into the weights of their source."""

from collections.abc import Mapping, Sequence
from functools import partial

import torch
from safetensors.torch import save_file

from ciuic_api.training.spec import EXPORT_PROVENANCE, ExportDtype, Lora
from ciuic_trainer.model.trainable import build_peft_config, find_adapted_layer, name_adapter_parameters
from ciuic_trainer.model.weight_files import ADAPTER_CONFIG, ADAPTER_FILE
from ciuic_trainer.pretrained.adapter import name_stored_tensor
from ciuic_trainer.storage import Folder

from .description import DTYPES, Description, encode_json
from .source_tensors import Weight
from .writer import remove_model, write_file


def _pair_adapters(weights: Sequence[Weight]) -> dict[str, tuple[Weight, Weight]]:
    """Return the matrices A and B of each adapted layer."""
    by_name = {weight.name: weight for weight in weights}
    pairs = {}
    for layer in dict.fromkeys(filter(None, map(find_adapted_layer, by_name))):
        first, second = name_adapter_parameters(layer)
        pairs[layer] = by_name[first], by_name[second]
    return pairs


def merge_adapters(weights: Sequence[Weight], lora: Lora, dtype: torch.dtype) -> list[Weight]:
    """Replace the fp32 adapters among `weights` with the weights of their layers, plus alpha / rank * B A.

    After QLoRA these are the original weights too, as in peft. The 4-bit values lie on the grid of the quantization, so
    whoever loaded their sum in 4 bits would round the small update away.
    """

    def multiply(down: Weight, up: Weight) -> torch.Tensor:
        first = down.load().view(down.shape)
        second = up.load().view(up.shape)
        return (second @ first).mul_(lora.get_alpha() / lora.get_rank())

    merged = []
    for name, (down, up) in _pair_adapters(weights).items():
        shape = (up.shape[0], down.shape[1])
        load = partial(multiply, down, up)
        merged.append(Weight(f"{name}.weight", shape, dtype, load, partial(_skip, (down, up)), is_update=True))
    return [*merged, *(weight for weight in weights if find_adapted_layer(weight.name) is None)]


def _skip(weights: Sequence[Weight]) -> None:
    for weight in weights:
        (weight.skip or weight.load)()


def write_adapters(
    folder: Folder | None,
    description: Description,
    weights: Sequence[Weight],
    lora: Lora,
    dtype: ExportDtype | None,
    provenance: Mapping[str, object],
) -> int:
    """Write the adapters, replacing any earlier export, and return their size in bytes. They are fp32 by default.

    All ranks must call this, and all but one with None as the folder. adapter_config.json comes last, so an incomplete
    export cannot be loaded.
    """
    pairs = _pair_adapters(weights)
    adapters = [weight for pair in pairs.values() for weight in pair]
    if folder is None:
        _skip(adapters)
        return 0
    stored_dtype = getattr(torch, DTYPES[dtype]) if dtype else torch.float32
    tensors = {
        name_stored_tensor(weight.name): weight.load().view(weight.shape).to(stored_dtype, copy=True)
        for weight in adapters
    }
    remove_model(folder, keep_weights=False)
    provenance = {**provenance, "quantize": bool(lora.quantize)}  # `chat` loads the model as it was trained.
    for name, content in (description.files | {EXPORT_PROVENANCE: encode_json(provenance)}).items():
        write_file(folder, name, content)
    folder.write(ADAPTER_FILE, partial(save_file, tensors, metadata={"format": "pt"}))
    revision = str(provenance["revision"])
    config = build_peft_config(lora, list(pairs)).to_dict() | {
        "target_modules": list(pairs),
        "inference_mode": True,
        "base_model_name_or_path": provenance["pretrained"],
        "revision": None if revision.startswith("sha256:") else revision,  # Only a model on a hub has a commit.
    }
    write_file(folder, ADAPTER_CONFIG, encode_json(config))
    return sum(tensor.nbytes for tensor in tensors.values())
