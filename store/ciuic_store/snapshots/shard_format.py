"""The format of one rank's checkpoint shard: a safetensors file that can be written directly into a buffer.

A shard consists of an 8-byte little-endian header length, a JSON header padded to a multiple of 8 bytes, and the raw
tensor data. The shard's identity and all non-tensor state are stored as strings in the header's `__metadata__`.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ciuic.protocol.records import CheckpointId

FORMAT = "ciuic-shard-1"
_LENGTH_BYTES = 8
_ALIGNMENT_BYTES = 8
_MAX_HEADER_BYTES = 100_000_000
"""The safetensors library rejects headers larger than this."""

ITEM_BYTES = {
    "F64": 8, "F32": 4, "F16": 2, "BF16": 2, "F8_E4M3": 1, "F8_E5M2": 1,
    "I64": 8, "I32": 4, "I16": 2, "I8": 1, "U64": 8, "U32": 4, "U16": 2, "U8": 1, "BOOL": 1,
}  # fmt: skip
"""Maps each safetensors dtype name to its element size in bytes."""


class ShardFormatError(ValueError):
    """The data is not a valid checkpoint shard."""


@dataclass(frozen=True)
class ShardIdentity:
    checkpoint: CheckpointId
    rank: int
    world_size: int


@dataclass(frozen=True)
class TensorSpec:
    name: str
    dtype: str
    """The safetensors name of the element type, such as `F32`."""
    shape: tuple[int, ...]

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * ITEM_BYTES[self.dtype]


@dataclass(frozen=True)
class ShardLayout:
    header: bytes
    specs: tuple[TensorSpec, ...]
    """The tensors, in the order in which their data follows the header."""

    @property
    def total_bytes(self) -> int:
        return len(self.header) + sum(spec.size_bytes for spec in self.specs)


def build_layout(identity: ShardIdentity, specs: Sequence[TensorSpec], state: Mapping[str, Any]) -> ShardLayout:
    """Build a shard's header and tensor order.

    `state` is JSON-serializable trainer state; floats are preserved exactly.
    """
    ordered = sorted(specs, key=lambda spec: (-ITEM_BYTES[spec.dtype], spec.name))  # keeps every tensor aligned
    if len({spec.name for spec in ordered}) != len(ordered):
        raise ShardFormatError("two tensors have the same name")
    entries: dict[str, Any] = {
        "__metadata__": {
            "format": FORMAT,
            "step": str(identity.checkpoint.step),
            "attempt": str(identity.checkpoint.attempt),
            "rank": str(identity.rank),
            "world_size": str(identity.world_size),
            "state": json.dumps(state),
        }
    }
    offset = 0
    for spec in ordered:
        end = offset + spec.size_bytes
        entries[spec.name] = {"dtype": spec.dtype, "shape": list(spec.shape), "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _ALIGNMENT_BYTES)
    return ShardLayout(len(text).to_bytes(_LENGTH_BYTES, "little") + text, tuple(ordered))


@dataclass(frozen=True)
class ShardHeader:
    """The parsed header of a checkpoint shard."""

    identity: ShardIdentity
    state: dict[str, Any]
    specs: dict[str, TensorSpec]
    """The tensors by name, in the order in which their data follows the header."""
    offsets: dict[str, int]
    """The byte offset of each tensor from the start of the shard."""
    size_bytes: int
    """The size of the header, which is also the offset at which tensor data starts."""
    total_bytes: int
    """The size of the whole shard, including the header."""


@dataclass(frozen=True)
class ParsedShard:
    """A parsed checkpoint shard. Its tensors are views that are only valid as long as the underlying memory is."""

    identity: ShardIdentity
    state: dict[str, Any]
    specs: dict[str, TensorSpec]
    _offsets: dict[str, int]
    _payload: memoryview

    def data(self, name: str) -> memoryview:
        """Return the raw bytes of one tensor, suitable for `torch.frombuffer` or `numpy.frombuffer`."""
        start = self._offsets[name]
        return self._payload[start : start + self.specs[name].size_bytes]


def parse_header(prefix: memoryview) -> ShardHeader | None:
    """Parse the header from a shard's first bytes. Returns None if more bytes are needed. Raises ShardFormatError."""
    length = int.from_bytes(prefix[:_LENGTH_BYTES], "little")
    start = _LENGTH_BYTES + length
    if length > _MAX_HEADER_BYTES:
        raise ShardFormatError(f"the shard header of {length} bytes is too large")
    if prefix.nbytes < max(start, _LENGTH_BYTES):
        return None
    try:
        entries = json.loads(bytes(prefix[_LENGTH_BYTES:start]))
        metadata = entries.pop("__metadata__")
        if metadata["format"] != FORMAT:
            raise ShardFormatError(f"the shard has format {metadata['format']!r}; this version reads {FORMAT!r}")
        identity = ShardIdentity(
            checkpoint=CheckpointId(int(metadata["step"]), int(metadata["attempt"])),
            rank=int(metadata["rank"]),
            world_size=int(metadata["world_size"]),
        )
        specs = {name: TensorSpec(name, entry["dtype"], tuple(entry["shape"])) for name, entry in entries.items()}
        offsets = {name: start + entry["data_offsets"][0] for name, entry in entries.items()}
        ends = [offsets[name] + spec.size_bytes for name, spec in specs.items()]
        return ShardHeader(identity, json.loads(metadata["state"]), specs, offsets, start, max(ends, default=start))
    except ShardFormatError:
        raise
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ShardFormatError(f"unreadable header: {error!r}") from error


def parse_shard(payload: memoryview) -> ParsedShard:
    """Parse a complete shard without copying its tensors. Raises ShardFormatError."""
    header = parse_header(payload)
    if header is None:
        raise ShardFormatError(f"the shard is truncated: it ends inside its header after {payload.nbytes} bytes")
    if header.total_bytes != payload.nbytes:
        raise ShardFormatError(f"the header describes {header.total_bytes} bytes, the shard has {payload.nbytes}")
    return ParsedShard(header.identity, header.state, header.specs, header.offsets, payload)


class ShardCursor:
    """Reads a shard once from start to end, and holds only one of its chunks at a time. Raises ShardFormatError."""

    def __init__(self, chunks: Iterable[memoryview]) -> None:
        self._chunks = iter(chunks)
        prefix = self._take_chunk()
        while (header := parse_header(prefix)) is None:
            prefix = memoryview(b"".join((prefix, self._take_chunk())))
        self.header: ShardHeader = header
        self._rest = prefix[header.size_bytes :]

    def read(self, size_bytes: int) -> Iterator[memoryview]:
        """Yield the next bytes of the tensors, which are in the order of `header.specs`."""
        while size_bytes:
            while not self._rest.nbytes:
                self._rest = self._take_chunk()
            piece = self._rest[:size_bytes]
            self._rest = self._rest[size_bytes:]
            size_bytes -= piece.nbytes
            yield piece

    def _take_chunk(self) -> memoryview:
        chunk = next(self._chunks, None)
        if chunk is None:
            raise ShardFormatError("the shard is truncated")
        return chunk
