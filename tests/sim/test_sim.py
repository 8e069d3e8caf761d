"""Hundreds of seeded stories around the real planner and the real supervisor, and 20,000 in `make soak`.

The invariants stand in `truth`: numbers only grow, no pod is made twice, each restart has a fault of its own, nothing
that was committed is lost to step 0, what is restored is whole, one attempt's and on the lineage, one attempt runs,
the job ends.
"""

import os

import pytest

from tests.sim.scenarios import begin, drawn, shortest, told_short, what_is_wrong
from tests.sim.test_mutations import silence_is_a_fault

SEEDS = int(os.environ.get("SIM_SEEDS", "500"))


def end_well(seeds: range) -> None:
    for seed in seeds:
        wrong = told_short(seed)
        assert wrong is None, wrong


@pytest.mark.parametrize("block", range(10))
def test_stories(block: int) -> None:
    end_well(range(block, SEEDS, 10))


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("thousand", range(20))
def test_many_stories(thousand: int) -> None:
    end_well(range(1000 * thousand, 1000 * (thousand + 1)))


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(3596, id="a pod is reached again as it is given up, and its first words get lost"),
        pytest.param(14859, id="a rank is killed while nobody hears another pod"),
        pytest.param(15134, id="a spare takes its shard from a neighbour before it knows its slot"),
    ],
)
def test_what_was_rare(seed: int) -> None:
    assert what_is_wrong(begin(seed)) is None


def test_a_story_is_told_the_same_way_twice() -> None:
    first, second = begin(7), begin(7)
    assert what_is_wrong(first) is what_is_wrong(second) is None
    assert first.story == second.story


def test_a_story_that_goes_wrong_is_told_short(monkeypatch: pytest.MonkeyPatch) -> None:
    """Here every silence is taken for a fault, and one thing that causes silence is enough."""
    silence_is_a_fault(monkeypatch)
    seed = next(seed for seed in range(60) if len(drawn(seed).faults) > 3 and what_is_wrong(begin(seed)) is not None)
    short = shortest(drawn(seed))
    assert len(short.faults) == 1 and what_is_wrong(short.begin()) is not None, short
