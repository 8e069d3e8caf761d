"""Packs whole records, such as conversations, into samples of a fixed length.

The algorithm is best-fit decreasing (arXiv:2404.10830). Its result defines the sample numbers of a dataset, so a change to it
needs a new data order version.
"""

import bisect
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from ciuic_api.training.spec import OverlongRecords

RECORD_DTYPE = np.dtype([("tokens", "<u4"), ("first_label", "<u4")])
"""One entry of a record index: the record's length, and the offset of its first token that counts toward the loss."""

Numbers = npt.NDArray[np.int64]


@dataclass(frozen=True)
class PackedShard:
    """Lists the token ranges of a shard's records, grouped by sample."""

    starts: Numbers
    lengths: Numbers
    bounds: Numbers
    """Sample i consists of the records from bounds[i] up to bounds[i + 1]."""
    truncated: int
    skipped: int

    def __len__(self) -> int:
        return len(self.bounds) - 1

    def get_ranges(self, sample: int) -> list[slice]:
        records = slice(self.bounds[sample], self.bounds[sample + 1])
        pairs = zip(self.starts[records].tolist(), self.lengths[records].tolist(), strict=True)
        return [slice(start, start + length) for start, length in pairs]


def pack_shard(index: npt.NDArray[np.void], capacity: int, overlong: OverlongRecords) -> PackedShard:
    """Pack the records in `index`, which has RECORD_DTYPE, into samples of at most `capacity` tokens.

    A record is always skipped if truncating it would leave nothing to learn.
    """
    lengths = index["tokens"].astype(np.int64)
    starts = np.cumsum(lengths) - lengths
    fits = lengths <= capacity
    kept = index["first_label"] < capacity if overlong is OverlongRecords.TRUNCATE else fits
    starts, lengths = starts[kept], np.minimum(lengths[kept], capacity)
    samples = _assign_samples(lengths, capacity)
    order = np.argsort(samples, kind="stable")
    return PackedShard(
        starts=starts[order],
        lengths=lengths[order],
        bounds=np.concatenate(([0], np.cumsum(np.bincount(samples)))),
        truncated=int((kept & ~fits).sum()),
        skipped=int((~kept).sum()),
    )


def describe_packing(shards: Sequence[PackedShard], capacity: int) -> str:
    records, samples = sum(len(shard.lengths) for shard in shards), sum(map(len, shards))
    padding = 1 - sum(int(shard.lengths.sum()) for shard in shards) / (samples * capacity)
    return f"{records:,} records are packed into {samples:,} samples of {capacity:,} tokens, with {padding:.1%} padding"


def describe_overlong_records(shards: Sequence[PackedShard], capacity: int) -> str | None:
    """Return a warning for the user, or None if all records fit."""
    truncated, skipped = sum(shard.truncated for shard in shards), sum(shard.skipped for shard in shards)
    if not truncated and not skipped:
        return None
    total = skipped + sum(len(shard.lengths) for shard in shards)
    return (
        f"{truncated + skipped:,} of {total:,} records are longer than training.sequenceLength = {capacity}"
        f" ({truncated:,} truncated, {skipped:,} skipped). To train on them in full, raise it in a new run."
    )


def _assign_samples(lengths: Numbers, capacity: int) -> Numbers:
    """Return the sample number of each record. The longest record goes first, into the fullest sample that has room."""
    longest_first = np.argsort(-lengths, kind="stable")
    open_samples: list[tuple[int, int]] = []  # Sorted pairs of free tokens and sample number.
    assigned, count = [], 0
    shortest = int(lengths.min(initial=capacity))
    for length in lengths[longest_first].tolist():
        position = bisect.bisect_left(open_samples, (length, 0))
        if position < len(open_samples):
            free, sample = open_samples.pop(position)
        else:
            free, sample, count = capacity, count, count + 1
        assigned.append(sample)
        if free - length >= shortest:
            bisect.insort(open_samples, (free - length, sample))
    samples = np.empty_like(lengths)
    samples[longest_first] = assigned
    return samples
