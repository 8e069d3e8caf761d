"""Completes the trained weights with the other tensors of the pretrained model, and reproduces its FP8 format.

An export is its source with the trained tensors replaced. Frozen weights and the layers that transformers does not implement,
such as those for multi-token prediction, are therefore read from the source's files.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import torch

from ciuic import progress
from ciuic.errors import ConfigurationError
from ciuic_store.data_requests import ObjectRange
from ciuic_trainer.model.hf_names import FileTensor
from ciuic_trainer.model.weight_files import FIELD, WeightFiles, read_headers

from .description import Description

FP8, SCALE_SUFFIX = torch.float8_e4m3fn, "_scale_inv"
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


class Entry(NamedTuple):
    """Stored tensors that are loaded together. On every rank, exactly one of the two functions must be called."""

    size_bytes: dict[str, int]
    load: Callable[[], Tensors]
    skip: Callable[[], object]


class _Stored(NamedTuple):
    piece: ObjectRange
    dtype: torch.dtype
    shape: tuple[int, ...]


def list_entries(description: Description, weights: Sequence[Weight], source: WeightFiles | None) -> list[Entry]:
    """Return all tensors of an export: `weights`, and then those of `source` that they do not replace."""
    parts = description.map_tensors({weight.name: weight.shape for weight in weights})
    stored = _index_source(source, description) if source is not None else {}
    entries = [_describe_trained(weight, parts[weight.name], stored, description) for weight in weights]
    # A tied weight is stored once. The source's second copy would be out of date.
    replaced = {*parts, *description.list_tied_names(), *(part.name for group in parts.values() for part in group)}
    for name in stored:
        is_scale = name.endswith(SCALE_SUFFIX) and name.removesuffix(SCALE_SUFFIX) in stored
        if source is not None and name not in replaced and not is_scale:
            entries.append(_describe_untrained(name, source, stored, description))
    return entries


def open_matrix_reader(
    source: WeightFiles, description: Description, shapes: Mapping[str, tuple[int, ...]]
) -> Callable[[str], torch.Tensor]:
    """Return a function that reads one of the named parameters from the source, dequantized and in fp32."""
    stored, parts = _index_source(source, description), description.map_tensors(shapes)

    def read_part(name: str, shape: tuple[int, ...]) -> torch.Tensor:
        if name not in stored or stored[name].shape != shape:
            raise ConfigurationError(
                f"{FIELD}: {source.name} has no {name} of shape {shape}; use the model that the job started from"
            )
        scale_name = name + SCALE_SUFFIX
        tensors = _read(source, {key: stored[key] for key in (name, scale_name) if key in stored})
        if scale_name not in tensors:
            return tensors[name].float()
        return tensors[name].float() * _expand(tensors[scale_name].float(), description.get_block(), shape)

    def read_matrix(name: str) -> torch.Tensor:
        pieces = [FileTensor(name, shapes[name])] if name in stored else parts[name]
        return torch.cat([read_part(*piece).flatten() for piece in pieces]).view(shapes[name])

    return read_matrix


def _index_source(source: WeightFiles, description: Description) -> dict[str, _Stored]:
    stored = {}
    for file, start, header in read_headers(source):
        header.pop("__metadata__", None)
        for name, entry in header.items():
            if entry["dtype"] not in STORED_DTYPES:
                raise ConfigurationError(
                    f"{FIELD}: {source.name} has {name} as {entry['dtype']}, which cannot be exported; convert it to BF16"
                )
            piece = ObjectRange(file, *(start + offset for offset in entry["data_offsets"]))
            stored[name] = _Stored(piece, STORED_DTYPES[entry["dtype"]], tuple(entry["shape"]))
    prefix = description.find_missing_prefix(stored)
    return {f"{prefix}{name}": stored[name] for name in sorted(stored, key=lambda name: stored[name].piece)}


def _describe_trained(
    weight: Weight, parts: list[FileTensor], stored: Mapping[str, _Stored], description: Description
) -> Entry:
    scales = {
        part.name: stored[part.name + SCALE_SUFFIX]
        for part in parts
        if description.keeps_fp8 and part.name + SCALE_SUFFIX in stored
    }
    size_bytes = {}
    for part in parts:
        size_bytes[part.name] = part.elements * (FP8 if part.name in scales else weight.dtype).itemsize
        if part.name in scales:
            size_bytes[part.name + SCALE_SUFFIX] = scales[part.name].piece.size_bytes

    def load() -> Tensors:
        tensors = {}
        for part, values in zip(parts, weight.load().flatten().split([part.elements for part in parts]), strict=True):
            tensors[part.name] = values.reshape(part.shape)
            if part.name in scales:
                dtype = scales[part.name].dtype
                powers_of_two = dtype is torch.float8_e8m0fnu or description.quantization.get("scale_fmt") == "ue8m0"
                matrix, factors = quantize(tensors[part.name], description.get_block(), powers_of_two, dtype)
                tensors |= {part.name: matrix, part.name + SCALE_SUFFIX: factors}
        return tensors

    return Entry(size_bytes, load, weight.skip or weight.load)


def _describe_untrained(
    name: str, source: WeightFiles, stored: Mapping[str, _Stored], description: Description
) -> Entry:
    """Copy a tensor. Only weights in the source's main dtype or in FP8 are converted to the dtype of the export."""
    tensor, scale_name = stored[name], name + SCALE_SUFFIX
    wanted = {key: stored[key] for key in (name, scale_name) if key in stored}
    read, skip = partial(_read, source, wanted), partial(_read, source, {})
    if scale_name in wanted and not description.keeps_fp8:

        def convert(tensors: Tensors) -> torch.Tensor:
            return tensors[name].float() * _expand(tensors[scale_name].float(), description.get_block(), tensor.shape)

    elif tensor.dtype == description.source_dtype:

        def convert(tensors: Tensors) -> torch.Tensor:
            return tensors[name]

    else:
        return Entry({key: value.piece.size_bytes for key, value in wanted.items()}, read, skip)
    size_bytes = tensor.piece.size_bytes // tensor.dtype.itemsize * description.dtype.itemsize
    return Entry({name: size_bytes}, lambda: {name: convert(read()).to(description.dtype)}, skip)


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
    (rows, columns), largest = matrix.shape, torch.finfo(FP8).max
    padded = torch.nn.functional.pad(matrix.float().abs(), (0, -columns % block[1], 0, -rows % block[0]))
    maxima = padded.view(-1, block[0], padded.shape[1] // block[1], block[1]).amax(dim=(1, 3))
    scales = (maxima / largest).clamp(min=torch.finfo(scale_dtype).tiny)
    scales = (scales.log2().ceil().exp2() if powers_of_two else scales).to(scale_dtype)
    values = matrix.float() / _expand(scales.float(), block, matrix.shape)
    return values.clamp(-largest, largest).to(FP8), scales


def _expand(scales: torch.Tensor, block: tuple[int, int], shape: Sequence[int]) -> torch.Tensor:
    """Return the scale of each element of a matrix."""
    return scales.repeat_interleave(block[0], dim=-2).repeat_interleave(block[1], dim=-1)[..., : shape[-2], : shape[-1]]
