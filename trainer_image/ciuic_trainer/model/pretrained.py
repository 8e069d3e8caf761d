"""Loads pretrained weights from Hugging Face safetensors files.

Each rank reads only the bytes of its own partitions, so no rank holds the whole model. Block-scaled FP8 weights, the
format of DeepSeek-V3 and R1, are dequantized: each block of a matrix is multiplied by its entry in `<name>_scale_inv`.
DeepSeek-V4 names these entries `<layer>.scale`, and packs its experts as two FP4 values per byte with one scale for 32
columns.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch

from ciuic_trainer.engine.partition import get_partition
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.storage import ObjectRange

from .hf_names import FileTensor, Shape, map_source_tensors
from .weight_files import FIELD, WeightFiles, read_headers

DTYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}
FP8_DTYPE = "F8_E4M3"
SCALE_SUFFIX = "_scale_inv"
SCALE_DTYPES = DTYPES | {"F8_E8M0": torch.float8_e8m0fnu}
INTEGER_DTYPES = {"I64": torch.int64, "I32": torch.int32}
FP4_DTYPE = "I8"
FP4_BLOCK = (1, 32)
FP4_MAGNITUDES = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0)
"""The values of the three low bits of an E2M1 number. The fourth bit is the sign."""

BlockSize = tuple[int, int]
"""The rows and columns of the blocks that share one FP8 scale."""


class StoredTensor(NamedTuple):
    """Locates one tensor in a safetensors file."""

    file: str
    start: int
    """The byte offset of the tensor in its file."""
    dtype: str
    shape: tuple[int, ...]


class BlockScales(NamedTuple):
    """Locates the scales for a range of elements in an FP8 matrix."""

    piece: ObjectRange
    """The rows of the scale matrix that cover the range."""
    dtype: torch.dtype
    block: BlockSize
    columns: int
    """The number of columns in the weight matrix."""
    start: int
    """The index at which the range starts in the flattened weight matrix."""

    def expand(self, data: memoryview, length: int) -> torch.Tensor:
        """Return the fp32 scale of each element in the range, with shape (length,).

        `data` is the content of `piece`.
        """
        block_rows, block_columns = self.block
        scales = torch.frombuffer(bytearray(data), dtype=self.dtype).float().view(-1, -(-self.columns // block_columns))
        first_row, offset = divmod(self.start, self.columns)
        rows = torch.arange(first_row, (self.start + length - 1) // self.columns + 1)
        by_column = scales.repeat_interleave(block_columns, dim=1)[:, : self.columns]
        return by_column[rows // block_rows - first_row // block_rows].flatten()[offset : offset + length]


class TensorRead(NamedTuple):
    values: torch.Tensor
    """The flat destination tensor for the bytes that are read."""
    dtype: torch.dtype
    """The dtype in which the file stores the values."""
    piece: ObjectRange
    scales: BlockScales | None
    fp4_offset: int | None = None
    """For FP4 values, the position of the first one in the first byte: 0 or 1."""


def list_scale_names(name: str) -> tuple[str, str]:
    """Return the names under which the scales of a quantized matrix can be stored."""
    return name + SCALE_SUFFIX, name.removesuffix("weight") + "scale"


class WeightIndex:
    def __init__(self, files: WeightFiles, model: Any, block: BlockSize | None) -> None:
        """Index the pretrained tensors by the names that they have in the files."""
        self._name = files.name
        self._block = block
        self._model = model
        self._tensors = {
            name: StoredTensor(file, start + entry["data_offsets"][0], entry["dtype"], tuple(entry["shape"]))
            for file, start, entries in read_headers(files)
            for name, entry in entries.items()
            if name != "__metadata__"
        }

    def __contains__(self, name: str) -> bool:
        return name in self._tensors

    def map_tensors(self, shapes: Mapping[str, Shape]) -> dict[str, list[FileTensor]]:
        """Return, for each named parameter or buffer, the tensors in the files whose concatenation gives its values."""
        return map_source_tensors(self._model, shapes, self._tensors)

    def plan_reads(self, parts: list[FileTensor], start: int, values: torch.Tensor) -> Iterator[TensorRead]:
        """Yield the reads that fill the flat tensor `values` from the concatenation of `parts`, beginning at index
        `start`."""
        part_start = 0
        for part in parts:
            low = max(start, part_start)
            high = min(start + len(values), part_start + part.elements)
            if low < high:
                yield self._plan_read(part, low - part_start, values[low - start : high - start])
            part_start += part.elements

    def _plan_read(self, part: FileTensor, low: int, values: torch.Tensor) -> TensorRead:
        """Plan the read that fills `values` from one stored tensor, beginning at its element `low`."""
        stored = self._tensors.get(part.name)
        high = low + len(values)
        if stored is None:
            raise ConfigurationError(
                f"{FIELD}: {self._name} has no {part.name}; use weights that match its config.json"
            )
        has_half_the_columns = len(stored.shape) == 2 and part.shape == (stored.shape[0], 2 * stored.shape[1])
        if stored.dtype == FP4_DTYPE and has_half_the_columns:
            piece = ObjectRange(stored.file, stored.start + low // 2, stored.start + (high + 1) // 2)
            return TensorRead(values, torch.uint8, piece, self._find_scales(part, low, high, FP4_BLOCK), low % 2)
        dtypes = DTYPES | {FP8_DTYPE: torch.float8_e4m3fn} if values.is_floating_point() else INTEGER_DTYPES
        if stored.dtype not in dtypes:
            raise ConfigurationError(
                f"{FIELD}: {self._name} has {part.name} as {stored.dtype}, but the trainer reads it only as"
                f" {', '.join(dtypes)}; use the unquantized version of the model"
            )
        if stored.shape != part.shape:
            raise ConfigurationError(
                f"{FIELD}: {self._name} has {part.name} with the shape {stored.shape}, but the model needs"
                f" {part.shape}; use weights that match its config.json"
            )
        dtype = dtypes[stored.dtype]
        scales = None
        if stored.dtype == FP8_DTYPE:
            scales = self._find_scales(part, low, high, self._block)
        first, last = (stored.start + element * dtype.itemsize for element in (low, high))
        return TensorRead(values, dtype, ObjectRange(stored.file, first, last), scales)

    def _find_scales(self, part: FileTensor, low: int, high: int, block: BlockSize | None) -> BlockScales:
        """Locate the scales for the elements from `low` to `high` of a quantized matrix."""
        stored = next((self._tensors[name] for name in list_scale_names(part.name) if name in self._tensors), None)
        shape = tuple(-(-size // block_size) for size, block_size in zip(part.shape, block or (), strict=False))
        if (
            block is None
            or stored is None
            or len(part.shape) != 2
            or stored.shape != shape
            or stored.dtype not in SCALE_DTYPES
        ):
            if self._tensors[part.name].dtype == FP4_DTYPE:
                raise ConfigurationError(
                    f"{FIELD}: {self._name} has {part.name} in 4 bits, but no scale for every 32 columns;"
                    " convert the model to BF16"
                )
            raise ConfigurationError(
                f"{FIELD}: {self._name} has {part.name} in FP8, but no {part.name}{SCALE_SUFFIX} that matches"
                " quantization_config.weight_block_size in config.json; convert the model to BF16"
            )
        dtype = SCALE_DTYPES[stored.dtype]
        columns = part.shape[1]
        first_row, last_row = (element // columns // block[0] for element in (low, high - 1))
        start, end = (stored.start + row * shape[1] * dtype.itemsize for row in (first_row, last_row + 1))
        return BlockScales(ObjectRange(stored.file, start, end), dtype, block, columns, low)


@torch.no_grad()
def load_pretrained_weights(model: Any, files: WeightFiles, block: BlockSize | None) -> None:
    """Load this rank's parameter partitions and all persistent buffers.

    Raises ConfigurationError on a missing or wrong tensor.
    """
    weights = WeightIndex(files, model, block)
    shapes: dict[str, tuple[int, ...]] = {}
    targets: dict[str, tuple[int, torch.Tensor]] = {}
    for name, parameter in model.named_parameters():
        shapes[name], start, length, values = get_partition(parameter)
        targets[name] = (start, values[:length])
    persistent = model.state_dict(keep_vars=True).keys()
    for name, buffer in model.named_buffers():
        if name in persistent:
            shapes[name] = tuple(buffer.shape)
            targets[name] = (0, buffer.view(-1))
    reads: list[TensorRead] = []
    for name, parts in weights.map_tensors(shapes).items():
        reads += weights.plan_reads(parts, *targets[name])
    read_tensors(files, reads)


def unpack_fp4(packed: torch.Tensor) -> torch.Tensor:
    """Convert a flat uint8 tensor to twice as many fp32 values. The low four bits of each byte come first."""
    table = torch.tensor([*FP4_MAGNITUDES, *(-magnitude for magnitude in FP4_MAGNITUDES)])
    return table[torch.stack((packed & 15, packed >> 4), dim=1).flatten().int()]


def read_tensors(files: WeightFiles, reads: list[TensorRead]) -> None:
    """Perform the planned reads, and dequantize FP8 and FP4 values in fp32."""
    pieces = []
    for read in reads:
        pieces.append(read.piece)
        if read.scales is not None:
            pieces.append(read.scales.piece)
    contents = files.read(pieces)
    for read, data in zip(reads, contents, strict=True):
        if len(data) != read.piece.size_bytes:
            raise ConfigurationError(f"{FIELD}: {read.piece.file} in {files.name} is truncated; copy it again")
        values = torch.frombuffer(data, dtype=read.dtype)
        if read.fp4_offset is not None:
            values = unpack_fp4(values)[read.fp4_offset : read.fp4_offset + len(read.values)]
        if read.scales is not None:
            values = values.float() * read.scales.expand(next(contents), len(values))
        read.values.copy_(values)
