"""Check the invariants in seeded scenarios: 500 by default and 20,000 in `make soak`."""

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
def test_seeded_scenarios(block: int) -> None:
    end_well(range(block, SEEDS, 10))


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("thousand", range(20))
def test_many_seeded_scenarios(thousand: int) -> None:
    end_well(range(1000 * thousand, 1000 * (thousand + 1)))


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(3596, id="pod reconnects during eviction and its first reports are lost"),
        pytest.param(14859, id="rank is killed while another pod is disconnected"),
        pytest.param(15134, id="spare restores from a peer before it knows its slot"),
    ],
)
def test_regression_seed(seed: int) -> None:
    assert what_is_wrong(begin(seed)) is None


def test_scenario_is_deterministic() -> None:
    first, second = begin(7), begin(7)
    assert what_is_wrong(first) is what_is_wrong(second) is None
    assert first.story == second.story


def test_failing_scenario_is_shrunk(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a planner that treats any disconnect as a failure, a single fault reproduces the violation."""
    silence_is_a_fault(monkeypatch)
    seed = next(seed for seed in range(60) if len(drawn(seed).faults) > 3 and what_is_wrong(begin(seed)) is not None)
    short = shortest(drawn(seed))
    assert len(short.faults) == 1 and what_is_wrong(short.begin()) is not None, short
