"""Tests the weighted split of a micro-step's samples among ranks."""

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
def test_split_is_proportional(total: int, weights: tuple[int, ...], expected: tuple[int, ...]) -> None:
    assert split_samples(total, weights) == expected


def test_split_keeps_the_total_and_gives_every_rank_a_sample() -> None:
    for total in range(5, 60):
        for weights in ((1, 2, 3, 4, 5), (7, 7, 7, 1, 1), (1, 1, 1, 1, 1)):
            sizes = split_samples(total, weights)
            assert sum(sizes) == total and min(sizes) >= 1
