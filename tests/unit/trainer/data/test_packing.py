"""Tests that packing changes how a step is computed, but not what it trains on."""

import itertools
from collections.abc import Sequence

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from ciuic_trainer.data import dataset
from ciuic_trainer.data.batch import IGNORED_LABEL
from ciuic_trainer.data.dataset import Manifest, Split, Tokens, TokenShard, TokenSplit
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.packing import Packer
from ciuic_trainer.data.sampler import build_sample_order

CAPACITY = 100


class Records:
    """A dataset in which all tokens of a record are its number."""

    name = "records"

    def __init__(self, lengths: Sequence[int]) -> None:
        tokens = np.repeat(np.arange(len(lengths), dtype=np.uint32), lengths)
        tokens[np.cumsum(lengths) - lengths] |= dataset.DOCUMENT_START | dataset.NO_LOSS
        self._files = {"tokens": tokens, "index": np.array([(length, 1) for length in lengths], np.uint32).ravel()}
        shard, index = (
            TokenShard(file=name, split=Split.TRAIN, tokens=len(content), crc32=0, records=len(lengths))
            for name, content in self._files.items()
        )
        self.manifest = Manifest(
            format=dataset.FLAGGED_FORMAT,
            dtype=dataset.DTYPE,
            vocabulary_size=1000,
            end_token=999,
            tokenizer_crc32=0,
            shards=(shard,),
            record_index=index,
        )

    def tokens(self, shard: TokenShard) -> Tokens:
        return self._files[shard.file]

    def prefetch(self, split: Split, shards: Sequence[TokenShard]) -> None:
        pass


@settings(deadline=None)
@given(
    st.lists(st.integers(2, CAPACITY), min_size=1, max_size=40),
    st.lists(st.integers(1, 4), min_size=1, max_size=4),
    st.booleans(),
    st.booleans(),
)
def test_each_label_is_trained_once_within_the_limits(
    lengths: list[int], sizes: list[int], shares_rows: bool, has_fixed_shape: bool
) -> None:
    split = TokenSplit([Records(lengths)], Split.TRAIN, CAPACITY)
    order = build_sample_order(split.sizes, 0, Mixture())
    packer = Packer(split, tuple(sizes), shares_rows, has_fixed_shape)
    layout = packer.arrange(order, len(lengths), len(lengths))
    labels: list[tuple[int, int]] = []
    widths = [part.width for part in layout.list_micro_batches(0)]
    assert len(widths) <= -(-len(lengths) // sum(sizes)), "packing never adds a pass"
    for rank, size in enumerate(sizes):
        assert [part.width for part in layout.list_micro_batches(rank)] == widths
        for part in layout.list_micro_batches(rank):
            batch = packer.read(order, part)
            rows, width = batch.input_ids.shape
            assert (rows, width) == (size, CAPACITY) if has_fixed_shape else rows <= size and width <= CAPACITY
            assert shares_rows or all(len(row) <= 1 for row in part.rows)
            has_label = batch.labels != IGNORED_LABEL
            assert batch.position_ids is not None and batch.input_ids[has_label].equal(batch.labels[has_label])
            labels += zip(batch.labels[has_label].tolist(), batch.position_ids[has_label].tolist(), strict=True)
    assert sorted(labels) == [(record, place) for record, length in enumerate(lengths) for place in range(length - 1)]


def test_short_records_need_one_narrow_pass() -> None:
    split = TokenSplit([Records([60] * 32)], Split.TRAIN, 4096)
    layout = Packer(split, (2,) * 4).arrange(build_sample_order(split.sizes, 0, Mixture()), 0, 32)
    parts = itertools.chain(*map(layout.list_micro_batches, range(4)))
    assert [(len(part.rows), part.width) for part in parts] == [(1, 480)] * 4
