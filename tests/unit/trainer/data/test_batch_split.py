"""Tests the weighted split of a micro-step's samples among ranks."""

import itertools

import pytest

from ciuic_api.training.memory_estimate import split_samples
from ciuic_trainer.data.batch_split import BatchSplit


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


@pytest.mark.parametrize("micro_batch_size", [1, 2, 5])
def test_shrunk_job_uses_each_sample_once_in_micro_batches_that_are_no_larger(micro_batch_size: int) -> None:
    for full_ranks, accumulation in itertools.product(range(2, 9), (1, 2, 3)):
        samples = micro_batch_size * full_ranks * accumulation
        for ranks in range(1, full_ranks + 1):
            split = BatchSplit(samples, (micro_batch_size,) * ranks)
            batches = [split.get_positions(7, step, rank) for step in range(split.micro_steps) for rank in range(ranks)]
            assert [position for batch in batches for position in batch] == list(range(7, 7 + samples))
            assert max(map(len, batches)) <= micro_batch_size
            assert len({len(batch) for batch in batches[:ranks]}) == 1, "this would look like a straggler"
