"""Samples of a micro-step among ranks that are not alike: all of them, none without, in proportion."""

import pytest

from ciuic_api.training.memory_estimate import split_samples


@pytest.mark.parametrize(
    ("total", "weights", "expected"),
    [
        (8, (1, 1), (4, 4)),
        (8, (3, 1), (6, 2)),
        (8, (16, 15), (4, 4)),
        (8, (1000, 1), (7, 1)),
        (3, (5, 1, 5), (1, 1, 1)),
        (16, (2, 1, 1), (8, 4, 4)),
        (8, (1, 1, 3, 3), (1, 1, 3, 3)),
        (16, (1, 1, 3, 3), (2, 2, 6, 6)),
        (200, (9, 1), (180, 20)),
    ],
)
def test_shares(total: int, weights: tuple[int, ...], expected: tuple[int, ...]) -> None:
    assert split_samples(total, weights) == expected


def test_nothing_is_lost() -> None:
    for total in range(5, 60):
        for weights in ((1, 2, 3, 4, 5), (7, 7, 7, 1, 1), (1, 1, 1, 1, 1)):
            found = split_samples(total, weights)
            assert sum(found) == total and min(found) >= 1
