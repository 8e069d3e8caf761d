"""Arranges the samples of one step in micro-batches. Records are packed, but never across steps.

The sample order alone decides which samples a step has. The arrangement only decides which rank computes them in which
pass, so it is not stored, and it may change with the number of ranks. Every rank computes the arrangement of all ranks
from the record index.

Records go into as few rows as hold them, so a step of short records needs fewer passes than `accumulation.steps`. The
rows are filled evenly, because all ranks wait for the longest one. A row never has more than `sequenceLength` tokens,
and a micro-batch never has more rows than the memory estimate assumes for a pass.
"""

import heapq
import itertools
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from .batch import Batch
from .batch_split import BatchSplit
from .dataset import TokenSplit, prefetch_samples
from .sampler import SampleOrder

MIN_WIDTH_MULTIPLE = 16


class MicroBatch(NamedTuple):
    """The layout of one rank's forward pass. One without samples only lets the rank take part in the collectives."""

    rows: list[list[int]]
    """The positions in the sample order of the samples in each row. An empty row is only padding."""
    width: int
    """The number of input tokens in each row, including padding."""

    @property
    def positions(self) -> list[int]:
        return list(itertools.chain(*self.rows))


class StepLayout(NamedTuple):
    list_micro_batches: Callable[[int], list[MicroBatch]]
    """Returns the micro-batches of a rank. All ranks have the same number of them."""
    tokens: int
    """The number of tokens in all samples."""
    largest_pass: int
    """The number of tokens, including padding, in the largest micro-batch of any rank."""


@dataclass(frozen=True)
class Packer:
    """Arranges and reads the samples of a split."""

    split: TokenSplit
    rank_batch_sizes: tuple[int, ...]
    """The largest number of rows in a micro-batch of each rank."""
    shares_rows: bool = True
    """Whether a row may have several records, which requires document masking."""
    has_fixed_shape: bool = False
    """Whether packed micro-batches are padded to their largest shape, because each new shape would be compiled."""

    def arrange(self, order: SampleOrder, cursor: int, samples: int) -> StepLayout:
        """Arrange the `samples` samples of the order that start at `cursor`."""
        if not self.split.records:
            return self._arrange_text(cursor, samples)
        lengths = {}
        for position in range(cursor, cursor + samples):
            lengths[position] = self.split.count_tokens(order.sample(position))
        ranks = self._pack(lengths)
        largest_pass = max(max(1, len(part.rows)) * part.width for part in itertools.chain(*ranks))
        return StepLayout(ranks.__getitem__, sum(lengths.values()), largest_pass)

    def read(self, order: SampleOrder, layout: MicroBatch) -> Batch:
        """Read a micro-batch into host memory."""
        rows = [[order.sample(position) for position in row] for row in layout.rows]
        if any(rows):
            prefetch_samples(self.split, order, min(layout.positions), list(itertools.chain(*rows)))
        tokens = self.split.read(rows or [[]], layout.width)
        # Padding always has flag bits.
        return Batch.from_samples(tokens, flagged=self.split.flagged or not rows, end_token=self.split.end_token)

    def _arrange_text(self, cursor: int, samples: int) -> StepLayout:
        shares = BatchSplit(samples, self.rank_batch_sizes)
        length = self.split.length

        def list_micro_batches(rank: int) -> list[MicroBatch]:
            parts = (shares.get_positions(cursor, micro_step, rank) for micro_step in range(shares.micro_steps))
            return [MicroBatch([[position] for position in part], length) for part in parts]

        return StepLayout(list_micro_batches, samples * length, min(samples, max(self.rank_batch_sizes)) * length)

    def _pack(self, lengths: Mapping[int, int]) -> list[list[MicroBatch]]:
        sizes = self.rank_batch_sizes
        capacity = self.split.length
        # Rows are dealt to the ranks in turn. A faster rank has more turns in a round.
        divisor = math.gcd(*sizes)
        turns = [rank for rank, size in enumerate(sizes) for _ in range(size // divisor)]
        needed_rows = sum(lengths.values()) / capacity if self.shares_rows else len(lengths)
        for rounds in itertools.count(math.ceil(needed_rows / len(turns))):  # One row for each record always fits.
            rows = _fill_evenly(lengths, rounds * len(turns))
            if rows[0].tokens <= capacity:
                break

        ranks: list[list[MicroBatch]] = [[] for _ in sizes]
        for first in range(0, len(rows), sum(sizes)):
            # With one width for all ranks, their compute times stay comparable, which straggler detection needs.
            width = capacity if self.has_fixed_shape else min(capacity, _round_width(rows[first].tokens))
            for micro_batches in ranks:
                micro_batches.append(MicroBatch([], width))
            # Positions are shuffled, so no rank always gets the longest record, which could make its device look
            # faulty.
            shuffled = sorted(row.positions for row in rows[first : first + sum(sizes)])
            for rank, positions in zip(itertools.cycle(turns), shuffled):
                ranks[rank][-1].rows.append(positions)
        if self.has_fixed_shape:
            for micro_batches, size in zip(ranks, sizes, strict=True):
                last_rows = micro_batches[-1].rows
                last_rows += [[]] * (size - len(last_rows))
        return ranks


class _Row(NamedTuple):
    tokens: int
    positions: list[int]


def _fill_evenly(lengths: Mapping[int, int], count: int) -> list[_Row]:
    """Put each record into the emptiest of `count` rows, longest first (Graham, 1969).

    Return the used rows, fullest first.
    """
    rows = [_Row(0, []) for _ in range(min(count, len(lengths)))]
    for position in sorted(lengths, key=lengths.__getitem__, reverse=True):
        tokens, positions = rows[0]
        positions.append(position)
        heapq.heapreplace(rows, _Row(tokens + lengths[position], positions))
    return sorted(rows, reverse=True)


def _round_width(tokens: int) -> int:
    """Round up to one of 32 widths between two powers of two, because kernels keep a plan for each shape."""
    multiple = max(MIN_WIDTH_MULTIPLE, (1 << tokens.bit_length()) // 64)
    return math.ceil(tokens / multiple) * multiple
