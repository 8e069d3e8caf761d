"""Sources take turns by weight, and go on where they are when the weights change."""

from collections import Counter

import pytest

from ciuic_trainer.train.data.mixture import Mixture
from ciuic_trainer.train.data.sampler import build_sample_order

WEIGHTS = (7, 2, 0, 1)
START = Mixture(weights=WEIGHTS, consumed_per_source=(0,) * 4)


def test_each_gets_its_share_and_misses_none_of_its_places() -> None:
    found = [START.locate(place) for place in range(1000)]
    assert Counter(source for source, _ in found) == {0: 700, 1: 200, 3: 100}
    for source in (0, 1, 3):
        places = [place for one, place in found if one == source]
        assert places == list(range(len(places)))
    for first in range(0, 1000, 10):
        assert Counter(source for source, _ in found[first : first + 10]) == {0: 7, 1: 2, 3: 1}, "evenly spread"


@pytest.mark.parametrize("place", [0, 3, 10, 12345])
def test_changed_weights_lose_no_place(place: int) -> None:
    changed = START.with_weights((1, 1, 3, 0), place)
    assert changed.consumed_before(place) == START.consumed_before(place)
    assert sum(changed.consumed_before(place + 77)) == place + 77
    next_places = dict(enumerate(START.consumed_before(place)))
    for later in range(place, place + 50):
        source, found = changed.locate(later)
        assert found == next_places[source]
        next_places[source] += 1
    assert changed.with_weights((1, 1, 3, 0), place + 9) == changed, "what has not changed is not begun anew"


def test_weights_of_one_proportion_make_one_order() -> None:
    tens = Mixture(weights=(70, 20, 0, 10), consumed_per_source=(0,) * 4)
    assert [tens.locate(place) for place in range(50)] == [START.locate(place) for place in range(50)]


def test_samples_are_those_of_the_source() -> None:
    sizes = [(30, 40), (25,), (10,), (5, 5, 5)]
    order = build_sample_order(sizes, 1, START)
    drawn = [order.sample(place) for place in range(100)]
    assert sorted(sample for sample in drawn if sample < 70) == list(range(70)), "one epoch of the first source"
    assert len({sample for sample in drawn if 70 <= sample < 95}) == 20
    assert len({sample for sample in drawn if sample >= 105}) == 10
    assert order.upcoming_shards(0) == (0, 1, 2, 4, 5, 6), "a source that rests needs no shards"
