"""Streams the shards of a committed checkpoint from the store and verifies the checksum of each block.

At the original world size, shards are read unchanged. At another world size, only the blocks that the new rank needs
are read, and one block per source shard is cached.
"""

import logging
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from ciuic_store.backends.transfers import RangeReader
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError, Manifest, list_blocks
from ciuic_store.snapshots import checksum
from ciuic_store.snapshots.memory_tier import ShardCorrupt
from ciuic_store.snapshots.resharding import PARTITIONED, SourceRange, build_header, find_nearest_rank, plan_reshard
from ciuic_store.snapshots.shard_format import ShardFormatError, ShardHeader, parse_header

logger = logging.getLogger(__name__)


class ShardStream(NamedTuple):
    size_bytes: int
    read: Callable[[int], Generator[memoryview]]
    """Yields the shard's verified bytes in order, from an offset.

    Raises DamagedCheckpointError, ObjectNotFoundError, StoreUnreachableError or TransferCanceledError.
    """


class _Block(NamedTuple):
    source: int
    """The rank whose shard contains this block."""
    number: int


class RangeSource(Protocol):
    """The part of a store that reads shards."""

    def read_ranges(self, parts: Sequence[tuple[str, range]], is_needed: Callable[[], bool]) -> Generator[bytes]: ...


@dataclass(frozen=True)
class ShardReader:
    store: RangeSource
    manifest: Manifest
    key: Callable[[int], str]
    """Returns the object key of a rank's shard."""
    is_needed: Callable[[], bool]
    place: str = "the store"
    chunk_key: Callable[[str], str] | None = None
    """Returns the object key of a chunk. A pod has no chunks, and serves the files after their index."""

    def read_original(self, rank: int) -> ShardStream:
        """Stream a rank's shard exactly as it was written."""
        record = self.manifest.shards[rank]

        def read(start: int) -> Generator[memoryview]:
            skipped_bytes = start % record.block_size_bytes
            for data in self._read([_Block(rank, number) for number in record.find_blocks(start, record.size_bytes)]):
                yield data[skipped_bytes:]
                skipped_bytes = 0

        return ShardStream(record.size_bytes, read)

    def read_range(self, rank: int, part: range) -> bytes:
        """Return a byte range of a rank's shard, which must be within the shard."""
        record = self.manifest.shards[rank]
        blocks = [_Block(rank, number) for number in record.find_blocks(part.start, part.stop)]
        start = part.start % record.block_size_bytes
        return b"".join(self._read(blocks))[start : start + len(part)]

    def read_resharded(self, rank: int, world_size: int, kinds: Sequence[str] = PARTITIONED) -> ShardStream:
        """Stream the shard of `rank` at a new world size, with all buffers and the partitioned tensors listed in
        `kinds`."""
        any_source = find_nearest_rank(rank, world_size, self.manifest.world_size)
        headers, cached_blocks = self._read_headers([any_source])
        reshard_plan = plan_reshard(headers[any_source], rank, world_size, kinds)
        more_headers, more_blocks = self._read_headers(
            [source for source in reshard_plan.sources if source != any_source]
        )
        headers = headers | more_headers
        cached_blocks = cached_blocks | more_blocks
        shard = build_header(reshard_plan, rank, world_size, headers)

        def read(start: int) -> Generator[memoryview]:
            pieces = _skip_bytes(reshard_plan.pieces, max(0, start - len(shard.header)))
            return self._assemble(shard.header[start:], pieces, headers, dict(cached_blocks))

        return ShardStream(shard.total_bytes, read)

    def read_header(self, rank: int) -> ShardHeader:
        """Read only the header of a rank's shard. Raises DamagedCheckpointError or ObjectNotFoundError."""
        headers, _ = self._read_headers([rank])
        return headers[rank]

    def _read_headers(self, sources: Sequence[int]) -> tuple[dict[int, ShardHeader], dict[int, tuple[int, memoryview]]]:
        """Return the headers of the given ranks' shards, and the index and data of the last block read from each."""
        headers = {}
        cached_blocks = {}
        for source, block in zip(sources, self._read([_Block(source, 0) for source in sources]), strict=True):
            header_bytes = block
            number = 0
            try:
                while (parsed := parse_header(header_bytes)) is None:
                    number += 1
                    if number == len(self.manifest.shards[source].crc32s):
                        raise DamagedCheckpointError(
                            f"rank-{source:05d} in the store is not a valid shard: it is shorter than its header"
                        )
                    (block,) = self._read([_Block(source, number)])
                    header_bytes = memoryview(bytes(header_bytes) + bytes(block))
            except ShardFormatError as error:
                raise DamagedCheckpointError(f"rank-{source:05d} in the store is not a valid shard: {error}") from error
            headers[source] = parsed
            cached_blocks[source] = (number, block)
        return headers, cached_blocks

    def _assemble(
        self,
        header_bytes: bytes,
        pieces: Sequence[SourceRange],
        headers: Mapping[int, ShardHeader],
        cached_blocks: dict[int, tuple[int, memoryview]],
    ) -> Generator[memoryview, None, None]:
        """Yield the new header and then each byte range.

        Ranges ascend within each source shard, so no block is read twice.
        """
        yield memoryview(header_bytes)
        blocks = dict.fromkeys(block for piece in pieces for block, _ in _locate_blocks(piece, headers, self.manifest))
        downloads = self._read([block for block in blocks if cached_blocks[block.source][0] != block.number])
        for piece in pieces:
            if piece.source is None:
                yield memoryview(bytes(piece.size_bytes))
            for (source, number), part in _locate_blocks(piece, headers, self.manifest):
                if cached_blocks[source][0] != number:
                    cached_blocks[source] = number, next(downloads)
                yield cached_blocks[source][1][part]

    def _read(self, blocks: Sequence[_Block]) -> Generator[memoryview]:
        """Download blocks concurrently, and yield each in order once its checksum has been verified."""
        records = self.manifest.shards
        requests = [(self.key(source), records[source].block_range(number)) for source, number in blocks]
        for (source, number), request, data in zip(blocks, requests, self.download(requests), strict=True):
            yield self.verify(f"rank-{source:05d}", [request], data, records[source].crc32s[number])

    def download(self, requests: Sequence[tuple[str, range]]) -> Generator[bytes]:
        """Yield byte ranges of objects in order, without verifying them."""
        return self.store.read_ranges(requests, self.is_needed)

    def verify(
        self, name: str, requests: Sequence[tuple[str, range]], data: bytes | memoryview, crc32: int | None
    ) -> memoryview:
        """Return the intact bytes of the block that `requests` have read. Without `crc32`, only its size is checked."""
        size_bytes = sum(len(span) for _, span in requests)

        def is_valid(block: bytes | memoryview) -> bool:
            return len(block) == size_bytes and (crc32 is None or checksum.crc32(block) == crc32)

        if not is_valid(data):
            # Rule out corruption in transit, because a checkpoint reported as damaged is never used again.
            data = b"".join(self.download(requests))
            if not is_valid(data):
                raise DamagedCheckpointError(f"{name} in {self.place} fails its checksum")
            logger.warning("%s in %s failed its checksum once but was valid when downloaded again", name, self.place)
        return memoryview(data)


def _skip_bytes(pieces: Sequence[SourceRange], skipped_bytes: int) -> list[SourceRange]:
    remaining = []
    for piece in pieces:
        cut_bytes = min(skipped_bytes, piece.size_bytes)
        skipped_bytes -= cut_bytes
        if cut_bytes < piece.size_bytes:
            remaining.append(SourceRange(piece.source, piece.start + cut_bytes, piece.size_bytes - cut_bytes))
    return remaining


def _locate_blocks(
    piece: SourceRange, headers: Mapping[int, ShardHeader], manifest: Manifest
) -> Iterator[tuple[_Block, slice]]:
    """Yield each block of the source shard that a byte range overlaps, with the overlapping slice of that block."""
    if piece.source is None:
        return
    record = manifest.shards[piece.source]
    block_bytes = record.block_size_bytes
    start = headers[piece.source].size_bytes + piece.start
    end = start + piece.size_bytes
    for number in record.find_blocks(start, end):
        block_start = number * block_bytes
        yield _Block(piece.source, number), slice(max(start - block_start, 0), min(end - block_start, block_bytes))


# --- Computes a shard's block checksums, and verifies the whole shard, in the same pass that uploads it ---


class ChecksumReader(RangeReader):
    """Records the CRC-32 of each block that is read. Reads must cover whole blocks.

    If the source differs from its expected checksum, the last read raises ShardCorrupt, so the upload never completes.
    """

    def __init__(self, source: RangeReader) -> None:
        super().__init__(source.size_bytes, source.read_range, source.is_needed)
        self._expected = source.crc32
        self._blocks = list_blocks(self.size_bytes)
        self._checksums: dict[int, int] = {}

    def read_range(self, part: range) -> memoryview:
        data = super().read_range(part)
        for offset in range(0, len(data), BLOCK_BYTES):
            self._checksums[part.start + offset] = checksum.crc32(data[offset : offset + BLOCK_BYTES])
        if self._expected is not None and len(self._checksums) == len(self._blocks):
            total = checksum.combine_crc32s((self._checksums[block.start], len(block)) for block in self._blocks)
            if total != self._expected:
                raise ShardCorrupt("it fails its checksum")
        return data

    def finish(self) -> tuple[int, ...]:
        """Return the checksums of all blocks, reading any that the upload did not reach."""
        for block in self._blocks:
            if block.start not in self._checksums:
                self.read_range(block)
        return tuple(self._checksums[block.start] for block in self._blocks)
