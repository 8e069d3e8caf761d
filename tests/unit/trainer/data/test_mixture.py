"""Tests that data sources are interleaved by weight and keep their positions when the weights change."""

from collections import Counter

import pytest

from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.sampler import build_sample_order

WEIGHTS = (7, 2, 0, 1)
START = Mixture(weights=WEIGHTS, consumed_per_source=(0,) * 4)


def test_sources_are_read_in_proportion_and_without_gaps() -> None:
    located = [START.locate(position) for position in range(1000)]
    assert Counter(source for source, _ in located) == {0: 700, 1: 200, 3: 100}
    for source in (0, 1, 3):
        positions = [position for owner, position in located if owner == source]
        assert positions == list(range(len(positions)))
    for first in range(0, 1000, 10):
        assert Counter(source for source, _ in located[first : first + 10]) == {0: 7, 1: 2, 3: 1}, "evenly spread"


@pytest.mark.parametrize("position", [0, 3, 10, 12345])
def test_weight_change_preserves_source_positions(position: int) -> None:
    changed = START.with_weights((1, 1, 3, 0), position)
    assert changed.consumed_before(position) == START.consumed_before(position)
    assert sum(changed.consumed_before(position + 77)) == position + 77
    next_positions = dict(enumerate(START.consumed_before(position)))
    for later in range(position, position + 50):
        source, located = changed.locate(later)
        assert located == next_positions[source]
        next_positions[source] += 1
    assert changed.with_weights((1, 1, 3, 0), position + 9) == changed, "equal weights keep the mixture"


def test_proportional_weights_give_the_same_order() -> None:
    tens = Mixture(weights=(70, 20, 0, 10), consumed_per_source=(0,) * 4)
    assert [tens.locate(position) for position in range(50)] == [START.locate(position) for position in range(50)]


def test_samples_come_from_the_selected_source() -> None:
    sizes = [(30, 40), (25,), (10,), (5, 5, 5)]
    order = build_sample_order(sizes, 1, START)
    drawn = [order.sample(position) for position in range(100)]
    assert sorted(sample for sample in drawn if sample < 70) == list(range(70)), "one epoch of the first source"
    assert len({sample for sample in drawn if 70 <= sample < 95}) == 20
    assert len({sample for sample in drawn if sample >= 105}) == 10
    assert order.upcoming_shards(0) == (0, 1, 2, 4, 5, 6), "a source with weight 0 needs no shards"
