"""Tests the keyed permutation that shuffles samples."""

import itertools

import pytest

from ciuic_trainer.data.sampler import Permutation


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5, 17, 64, 65, 1000, 4097])
def test_permutation_is_a_bijection(size: int) -> None:
    assert sorted(map(Permutation(size, key=7), range(size))) == list(range(size))


def test_different_keys_give_different_orders() -> None:
    orders = {tuple(map(Permutation(100, key), range(100))) for key in range(50)}
    assert len(orders) == 50


def test_permutation_is_well_mixed() -> None:
    """The mean distance between two random positions is a third of the size."""
    size = 10_000
    order = list(map(Permutation(size, key=42), range(size)))
    distance = sum(abs(a - b) for a, b in itertools.pairwise(order)) / (size - 1)
    assert distance == pytest.approx(size / 3, rel=0.05)
    assert sum(position == sample for position, sample in enumerate(order)) < 10


def test_the_order_never_changes() -> None:
    """Checkpoints store only a cursor, so the order must be the same in all versions."""
    assert list(map(Permutation(1000, key=42 << 32), range(6))) == [228, 698, 411, 80, 101, 939]


def test_out_of_range_index_is_rejected() -> None:
    with pytest.raises(IndexError):
        Permutation(10, key=1)(10)
