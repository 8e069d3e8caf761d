"""Loads pretrained weights from Hugging Face safetensors files.

Each rank reads only the bytes of its own partitions, so no rank holds the whole model. Block-scaled FP8 weights, the format of
DeepSeek-V3 and R1, are dequantized: each block of a matrix is multiplied by its entry in `<name>_scale_inv`.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from ciuic.engine.adapter import full_shape, local_partition, partition_range
from ciuic.errors import ConfigurationError
from ciuic_store.data_requests import ObjectRange

from .hf_names import FileTensor, map_file_tensors
from .weight_files import FIELD, WeightFiles, read_headers

DTYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}
FP8_DTYPE, SCALE_SUFFIX = "F8_E4M3", "_scale_inv"
SCALE_DTYPES = DTYPES | {"F8_E8M0": torch.float8_e8m0fnu}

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
        """Return the fp32 scale of each element in the range, with shape (length,). `data` is the content of `piece`."""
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


class WeightIndex:
    def __init__(self, files: WeightFiles, model: Any, block: BlockSize | None) -> None:
        """Index the pretrained tensors by name, adding the base model prefix if the files omit it, as GPT-2's do."""
        self._name = files.name
        self._block = block
        tensors = {
            name: StoredTensor(file, start + entry["data_offsets"][0], entry["dtype"], tuple(entry["shape"]))
            for file, start, entries in read_headers(files)
            for name, entry in entries.items()
            if name != "__metadata__"
        }
        prefix = "" if any(name in tensors for name, _ in model.named_parameters()) else f"{model.base_model_prefix}."
        self._tensors = {f"{prefix}{name}": stored for name, stored in tensors.items()}

    def __contains__(self, name: str) -> bool:
        return name in self._tensors

    def plan_reads(self, parts: list[FileTensor], start: int, values: torch.Tensor) -> Iterator[TensorRead]:
        """Yield the reads that fill the flat tensor `values` from the concatenation of `parts`, beginning at index `start`."""
        part_start = 0
        for part in parts:
            low, high = max(start, part_start), min(start + len(values), part_start + part.elements)
            if low < high:
                stored = self._find_tensor(part)
                is_fp8 = stored.dtype == FP8_DTYPE
                dtype = torch.float8_e4m3fn if is_fp8 else DTYPES[stored.dtype]
                scales = self._find_scales(part, low - part_start, high - part_start) if is_fp8 else None
                first, last = (stored.start + (element - part_start) * dtype.itemsize for element in (low, high))
                yield TensorRead(
                    values[low - start : high - start], dtype, ObjectRange(stored.file, first, last), scales
                )
            part_start += part.elements

    def _find_tensor(self, part: FileTensor) -> StoredTensor:
        stored = self._tensors.get(part.name)
        if stored is None or stored.shape != part.shape or stored.dtype not in (*DTYPES, FP8_DTYPE):
            problem = f"has {part.name} as {stored.dtype} {stored.shape}" if stored else f"has no {part.name}"
            raise ConfigurationError(
                f"{FIELD}: {self._name} {problem}, but the model needs it as BF16, F16, F32 or FP8 {part.shape}; use weights"
                " that match its config.json"
            )
        return stored

    def _find_scales(self, part: FileTensor, low: int, high: int) -> BlockScales:
        """Locate the scales for the elements from `low` to `high` of an FP8 matrix."""
        stored, block = self._tensors.get(part.name + SCALE_SUFFIX), self._block
        shape = tuple(-(-size // block_size) for size, block_size in zip(part.shape, block or (), strict=False))
        if (
            block is None
            or stored is None
            or len(part.shape) != 2
            or stored.shape != shape
            or stored.dtype not in SCALE_DTYPES
        ):
            raise ConfigurationError(
                f"{FIELD}: {self._name} has {part.name} in FP8, but no {part.name}{SCALE_SUFFIX} that matches"
                " quantization_config.weight_block_size in config.json; convert the model to BF16"
            )
        dtype, columns = SCALE_DTYPES[stored.dtype], part.shape[1]
        first_row, last_row = (element // columns // block[0] for element in (low, high - 1))
        start, end = (stored.start + row * shape[1] * dtype.itemsize for row in (first_row, last_row + 1))
        return BlockScales(ObjectRange(stored.file, start, end), dtype, block, columns, low)


@torch.no_grad()
def load_pretrained_weights(model: Any, files: WeightFiles, block: BlockSize | None) -> None:
    """Load this rank's parameter partitions and all persistent buffers. Raises ConfigurationError on a missing or wrong tensor."""
    weights = WeightIndex(files, model, block)
    shapes: dict[str, tuple[int, ...]] = {}
    targets: dict[str, tuple[int, torch.Tensor]] = {}
    for name, parameter in model.named_parameters():
        start, length = partition_range(parameter)
        shapes[name], targets[name] = full_shape(parameter), (start, local_partition(parameter)[:length])
    persistent = model.state_dict(keep_vars=True).keys()
    for name, buffer in model.named_buffers():
        if name in persistent:
            shapes[name], targets[name] = tuple(buffer.shape), (0, buffer.view(-1))
    reads: list[TensorRead] = []
    for name, parts in map_file_tensors(model, shapes).items():
        reads += weights.plan_reads([FileTensor(name, shapes[name])] if name in weights else parts, *targets[name])
    read_tensors(files, reads)


def read_tensors(files: WeightFiles, reads: list[TensorRead]) -> None:
    """Perform the planned reads, and dequantize FP8 values in fp32."""
    pieces = [piece for read in reads for piece in (read.piece, read.scales and read.scales.piece) if piece]
    contents = files.read(pieces)
    for read, data in zip(reads, contents, strict=True):
        if len(data) != read.piece.size_bytes:
            raise ConfigurationError(f"{FIELD}: {read.piece.file} in {files.name} is truncated; copy it again")
        values = torch.frombuffer(data, dtype=read.dtype)
        if read.scales is not None:
            values = values.float() * read.scales.expand(next(contents), len(values))
        read.values.copy_(values)
