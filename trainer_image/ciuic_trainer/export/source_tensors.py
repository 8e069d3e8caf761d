"""Completes the trained weights with the other tensors of the pretrained model, and reproduces its FP8 and FP4 formats.

An export is its source with the trained tensors replaced. Frozen weights and the layers that transformers does not
implement, such as those for multi-token prediction, are therefore read from the source's files.

Reading a model from a hub is a collective operation. A `_Recipe` therefore only declares the stored tensors that it
needs, and has no access to the files. `_bind` reads them once per entry on every rank, whether or not that rank keeps
the result.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import torch

from ciuic import progress
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.model.hf_names import FileTensor
from ciuic_trainer.model.pretrained import FP4_BLOCK, FP4_MAGNITUDES, list_scale_names, unpack_fp4
from ciuic_trainer.model.weight_files import FIELD, WeightFiles, read_headers
from ciuic_trainer.storage import ObjectRange

from .description import Description

FP8 = torch.float8_e4m3fn
PACKED_FP4 = torch.int8
STORED_DTYPES = {
    **{"F64": torch.float64, "F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16},
    **{"I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8},
    **{"BOOL": torch.bool, "F8_E4M3": FP8, "F8_E8M0": torch.float8_e8m0fnu},
}

Tensors = dict[str, torch.Tensor]


class Weight(NamedTuple):
    """A parameter or buffer to export."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    load: Callable[[], torch.Tensor]
    """Returns the values on the CPU, with the given dtype and any shape."""
    skip: Callable[[], object] | None = None
    """Runs the same collectives as `load`, on a rank that does not need the values. The default is `load` itself."""
    is_update: bool = False
    """Whether `load` returns an fp32 update, which is added to the matrix of the source."""


class Entry(NamedTuple):
    """Stored tensors that are loaded together. On every rank, exactly one of the two functions must be called."""

    size_bytes: dict[str, int]
    load: Callable[[], Tensors]
    skip: Callable[[], object]


class _Stored(NamedTuple):
    piece: ObjectRange
    dtype: torch.dtype
    shape: tuple[int, ...]


class _Recipe(NamedTuple):
    """Describes how an entry is computed from tensors of the source."""

    size_bytes: dict[str, int]
    inputs: dict[str, _Stored]
    build: Callable[[Tensors], Tensors]
    """Receives the values of `inputs`."""
    skip: Callable[[], object] = lambda: None


def list_entries(description: Description, weights: Sequence[Weight], source: WeightFiles | None) -> list[Entry]:
    """Return all tensors of an export: `weights`, and then those of `source` that they do not replace."""
    stored = _index_source(source) if source is not None else {}
    parts = description.map_tensors({weight.name: weight.shape for weight in weights}, stored)
    recipes = [_describe_trained(weight, parts[weight.name], stored, description) for weight in weights]
    # A tied weight is stored once. The source's second copy would be out of date.
    replaced = {*parts, *description.list_tied_names(), *(part.name for group in parts.values() for part in group)}
    replaced.update(scale for name in stored if (scale := _find_scale(name, stored)))
    recipes += [_describe_untrained(name, stored, description) for name in stored if name not in replaced]
    return [_bind(recipe, source) for recipe in recipes]


def _bind(recipe: _Recipe, source: WeightFiles | None) -> Entry:
    def read(wanted: Mapping[str, _Stored]) -> Tensors:
        if source is None or not recipe.inputs:
            return {}
        return _read(source, wanted)

    def skip() -> None:
        read({})
        recipe.skip()

    return Entry(recipe.size_bytes, lambda: recipe.build(read(recipe.inputs)), skip)


def _index_source(source: WeightFiles) -> dict[str, _Stored]:
    stored = {}
    for file, start, header in read_headers(source):
        header.pop("__metadata__", None)
        for name, entry in header.items():
            if entry["dtype"] not in STORED_DTYPES:
                raise ConfigurationError(
                    f"{FIELD}: {source.name} has {name} as {entry['dtype']}, which cannot be exported;"
                    " convert it to BF16"
                )
            piece = ObjectRange(file, *(start + offset for offset in entry["data_offsets"]))
            stored[name] = _Stored(piece, STORED_DTYPES[entry["dtype"]], tuple(entry["shape"]))
    return dict(sorted(stored.items(), key=lambda item: item[1].piece))


def _find_scale(name: str, stored: Mapping[str, _Stored]) -> str | None:
    """Return the name of the scales of a quantized matrix, or None for any other tensor."""
    if name not in stored or stored[name].dtype not in (FP8, PACKED_FP4):
        return None
    return next((scale for scale in list_scale_names(name) if scale in stored), None)


def _select_with_scales(names: Sequence[str], stored: Mapping[str, _Stored]) -> dict[str, _Stored]:
    if missing := [name for name in names if name not in stored]:
        raise ConfigurationError(f"{FIELD}: the model has no {missing[0]}; use the model that the job started from")
    return {key: stored[key] for name in names for key in (name, _find_scale(name, stored)) if key}


def _decode(name: str, inputs: Tensors, stored: Mapping[str, _Stored], description: Description) -> torch.Tensor:
    """Return the values of a tensor of the source, dequantized if it has scales."""
    scale_name = _find_scale(name, stored)
    if scale_name is None:
        return inputs[name]
    return _dequantize(inputs[name], inputs[scale_name], description)


def _dequantize(values: torch.Tensor, scales: torch.Tensor, description: Description) -> torch.Tensor:
    if values.dtype != PACKED_FP4:
        return values.float() * _expand(scales.float(), description.get_block(), values.shape)
    matrix = unpack_fp4(values.view(torch.uint8).flatten()).view(len(values), -1)
    return matrix * _expand(scales.float(), FP4_BLOCK, matrix.shape)


def _describe_trained(
    weight: Weight, parts: list[FileTensor], stored: Mapping[str, _Stored], description: Description
) -> _Recipe:
    scales: dict[str, str] = {}
    size_bytes: dict[str, int] = {}
    for part in parts:
        if description.keeps_fp8 and (scale := _find_scale(part.name, stored)):
            scales[part.name] = scale
            size_bytes |= {name: stored[name].piece.size_bytes for name in (part.name, scale)}
        else:
            size_bytes[part.name] = part.elements * weight.dtype.itemsize

    def build(inputs: Tensors) -> Tensors:
        tensors = {}
        whole = weight.load()
        if weight.is_update:
            original = torch.cat([_decode(part.name, inputs, stored, description).float().flatten() for part in parts])
            whole = (original.view(weight.shape) + whole).to(weight.dtype)
        pieces = torch.split(whole.flatten(), [part.elements for part in parts])
        for part, values in zip(parts, pieces, strict=True):
            tensors[part.name] = values.reshape(part.shape)
            if part.name not in scales:
                continue
            scale = scales[part.name]
            matrix = tensors[part.name]
            dtype = stored[scale].dtype
            if stored[part.name].dtype == PACKED_FP4:
                tensors[part.name], tensors[scale] = quantize_fp4(matrix, dtype)
            else:
                powers_of_two = dtype is torch.float8_e8m0fnu or description.quantization.get("scale_fmt") == "ue8m0"
                tensors[part.name], tensors[scale] = quantize(matrix, description.get_block(), powers_of_two, dtype)
        return tensors

    originals = _select_with_scales([part.name for part in parts], stored) if weight.is_update else {}
    return _Recipe(size_bytes, originals, build, weight.skip or weight.load)


def _describe_untrained(name: str, stored: Mapping[str, _Stored], description: Description) -> _Recipe:
    """Copy a tensor.

    Only weights in the source's main dtype or quantized ones are converted to the dtype of the export.
    """
    tensor = stored[name]
    wanted = _select_with_scales([name], stored)
    is_dequantized = _find_scale(name, stored) is not None and not description.keeps_fp8
    if not is_dequantized and tensor.dtype != description.source_dtype:
        return _Recipe({key: value.piece.size_bytes for key, value in wanted.items()}, wanted, dict)

    def build(inputs: Tensors) -> Tensors:
        return {name: _decode(name, inputs, stored, description).to(description.dtype)}

    elements = tensor.piece.size_bytes // tensor.dtype.itemsize
    if tensor.dtype == PACKED_FP4:
        elements *= 2
    return _Recipe({name: elements * description.dtype.itemsize}, wanted, build)


def _read(source: WeightFiles, wanted: Mapping[str, _Stored]) -> Tensors:
    progress.heartbeat()
    contents = source.read([tensor.piece for tensor in wanted.values()])
    tensors = {}
    for (name, tensor), data in zip(wanted.items(), contents, strict=True):
        if len(data) != tensor.piece.size_bytes:
            raise ConfigurationError(f"{FIELD}: {tensor.piece.file} in {source.name} is truncated; copy it again")
        values = torch.frombuffer(bytearray(data), dtype=tensor.dtype) if data else torch.empty(0, dtype=tensor.dtype)
        tensors[name] = values.reshape(tensor.shape)
    return tensors


def quantize(
    matrix: torch.Tensor, block: tuple[int, int], powers_of_two: bool, scale_dtype: torch.dtype
) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a matrix in FP8, and one scale for each block, which maps the largest FP8 value to that of the block."""
    (rows, columns) = matrix.shape
    largest = torch.finfo(FP8).max
    padded = torch.nn.functional.pad(matrix.float().abs(), (0, -columns % block[1], 0, -rows % block[0]))
    maxima = padded.view(-1, block[0], padded.shape[1] // block[1], block[1]).amax(dim=(1, 3))
    scales = (maxima / largest).clamp(min=torch.finfo(scale_dtype).tiny)
    if powers_of_two:
        scales = scales.log2().ceil().exp2()
    scales = scales.to(scale_dtype)
    values = matrix.float() / _expand(scales.float(), block, matrix.shape)
    return values.clamp(-largest, largest).to(FP8), scales


def quantize_fp4(matrix: torch.Tensor, scale_dtype: torch.dtype) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a matrix with two E2M1 values in each byte, and a power of two as the scale of every 32 columns.

    A block gets the smallest scale that covers it, or half of that if the error is lower. Otherwise, the slightest
    growth of its largest value would double the scale, and all its other values would lose a bit.
    """
    magnitudes = torch.tensor(FP4_MAGNITUDES)
    blocks = matrix.float().reshape(len(matrix), -1, FP4_BLOCK[1])
    sizes = blocks.abs()
    boundaries = (magnitudes[:-1] + magnitudes[1:]) / 2

    def find_nearest(scales: torch.Tensor) -> torch.Tensor:
        return torch.bucketize(sizes / scales.unsqueeze(2), boundaries)

    def compute_error(scales: torch.Tensor) -> torch.Tensor:
        return (magnitudes[find_nearest(scales)] * scales.unsqueeze(2) - sizes).square().sum(dim=2)

    covering = (sizes.amax(dim=2) / magnitudes[-1]).clamp(min=torch.finfo(torch.float32).tiny).log2().ceil().exp2()
    scales = torch.where(compute_error(covering / 2) < compute_error(covering), covering / 2, covering)
    codes = (find_nearest(scales) + 8 * (blocks < 0)).to(torch.uint8).view(len(matrix), -1)
    return (codes[:, 0::2] | codes[:, 1::2] << 4).view(PACKED_FP4), scales.to(scale_dtype)


def _expand(scales: torch.Tensor, block: tuple[int, int], shape: Sequence[int]) -> torch.Tensor:
    """Return the scale of each element of a matrix."""
    return scales.repeat_interleave(block[0], dim=-2).repeat_interleave(block[1], dim=-1)[..., : shape[-2], : shape[-1]]
