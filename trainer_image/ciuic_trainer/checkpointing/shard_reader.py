"""Streams the shards of a committed checkpoint from S3 and verifies the checksum of each block.

At the original world size, shards are read unchanged. At another world size, only the blocks that the new rank needs are
read, and one block per source shard is cached.
"""

import logging
import zlib
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ciuic_trainer.storage.s3 import Store

from .manifest import Damaged, Manifest
from .resharding import PARTITIONED, Piece, header, nearest, plan
from .shard_format import Head, ShardFormatError, head

logger = logging.getLogger(__name__)


class Content(NamedTuple):
    size_bytes: int
    chunks: Generator[memoryview, None, None]
    """Yields the shard's verified bytes in order. Raises Damaged, Missing, Unreachable or Abandoned."""


class _Block(NamedTuple):
    source: int
    """The rank whose shard contains this block."""
    number: int


@dataclass(frozen=True)
class ShardReader:
    store: Store
    manifest: Manifest
    key: Callable[[int], str]
    """Returns the S3 object key of a rank's shard."""
    wanted: Callable[[], bool]

    def same(self, rank: int) -> Content:
        """Stream a rank's shard exactly as it was written."""
        record = self.manifest.shards[rank]
        blocks = [_Block(rank, number) for number in range(len(record.crc32s))]
        return Content(record.size_bytes, (data for _, data in self._read(blocks)))

    def resharded(self, rank: int, world_size: int, kinds: Sequence[str] = PARTITIONED) -> Content:
        """Stream the shard of `rank` at a new world size, with all buffers and the partitioned tensors listed in `kinds`."""
        any_source = nearest(rank, world_size, self.manifest.world_size)
        heads, at = self._heads([any_source])
        made = plan(heads[any_source], rank, world_size, kinds)
        more_heads, more_at = self._heads([source for source in made.sources if source != any_source])
        heads, at = heads | more_heads, at | more_at
        shard = header(made, rank, world_size, heads)
        return Content(shard.total_bytes, self._joined(shard.header, made.pieces, heads, at))

    def read_header(self, rank: int) -> Head:
        """Read only the header of a rank's shard. Raises Damaged or Missing."""
        heads, _ = self._heads([rank])
        return heads[rank]

    def _heads(self, sources: Sequence[int]) -> tuple[dict[int, Head], dict[int, tuple[int, memoryview]]]:
        """Return the headers of the given ranks' shards, and the index and data of the last block read from each."""
        heads, at = {}, {}
        for (source, number), block in self._read([_Block(source, 0) for source in sources]):
            begin = block
            try:
                while (found := head(begin)) is None:
                    number += 1
                    if number == len(self.manifest.shards[source].crc32s):
                        raise Damaged(f"rank-{source:05d} in S3 is not a valid shard: it is shorter than its header")
                    (block,) = (block for _, block in self._read([_Block(source, number)]))
                    begin = memoryview(bytes(begin) + bytes(block))
            except ShardFormatError as error:
                raise Damaged(f"rank-{source:05d} in S3 is not a valid shard: {error}") from error
            heads[source], at[source] = found, (number, block)
        return heads, at

    def _joined(
        self, begin: bytes, pieces: Sequence[Piece], heads: Mapping[int, Head], at: dict[int, tuple[int, memoryview]]
    ) -> Generator[memoryview, None, None]:
        """Yield the new header and then each byte range. Ranges ascend within each source shard, so no block is read twice."""
        yield memoryview(begin)
        blocks = dict.fromkeys(block for piece in pieces for block, _ in _lies(piece, heads, self.manifest))
        coming = self._read([block for block in blocks if at[block.source][0] != block.number])
        for piece in pieces:
            if piece.source is None:
                yield memoryview(bytes(piece.size_bytes))
            for (source, number), part in _lies(piece, heads, self.manifest):
                if at[source][0] != number:
                    _, block = next(coming)
                    at[source] = number, block
                yield at[source][1][part]

    def _read(self, blocks: Sequence[_Block]) -> Iterator[tuple[_Block, memoryview]]:
        ranges = [(self.key(block.source), self.manifest.shards[block.source].block(block.number)) for block in blocks]
        for block, part, first in zip(blocks, ranges, self.store.ranges(ranges, self.wanted), strict=True):
            data = first
            if not self._is_sound(block, data):
                # Rule out corruption in transit, because a checkpoint reported as damaged is never used again.
                (data,) = self.store.ranges([part], self.wanted)
                if not self._is_sound(block, data):
                    raise Damaged(f"rank-{block.source:05d} in S3 fails its checksum")
                logger.warning(
                    "rank-%05d in S3 failed its checksum once but was valid when downloaded again", block.source
                )
            yield block, memoryview(data)

    def _is_sound(self, block: _Block, data: bytes) -> bool:
        record = self.manifest.shards[block.source]
        return (len(data), zlib.crc32(data)) == (len(record.block(block.number)), record.crc32s[block.number])


def _lies(piece: Piece, heads: Mapping[int, Head], manifest: Manifest) -> Iterator[tuple[_Block, slice]]:
    """Yield each block of the source shard that a byte range overlaps, with the overlapping slice of that block."""
    if piece.source is None:
        return
    block_bytes = manifest.shards[piece.source].block_size_bytes
    start = heads[piece.source].size_bytes + piece.start
    end = start + piece.size_bytes
    for number in range(start // block_bytes, -(-end // block_bytes)):
        before = number * block_bytes
        yield _Block(piece.source, number), slice(max(start - before, 0), min(end - before, block_bytes))
