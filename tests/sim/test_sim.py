"""Check the invariants in seeded scenarios: 50 by default and 20,000 in `make test SUITE=soak`."""

import os

import pytest

from tests.sim.faults import disconnect_all_agents, kill_rank, store_outage
from tests.sim.scenarios import (
    Scenario,
    describe_minimal_failure,
    find_violation,
    shrink,
    start_scenario,
)
from tests.sim.test_mutations import treat_disconnect_as_failure

SEEDS = int(os.environ.get("SIM_SEEDS", "50"))


def assert_seeds_pass(seeds: range) -> None:
    for seed in seeds:
        violation = describe_minimal_failure(seed)
        assert violation is None, violation


@pytest.mark.parametrize("block", range(10))
def test_seeded_scenarios(block: int) -> None:
    assert_seeds_pass(range(block, SEEDS, 10))


@pytest.mark.suite("soak")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("thousand", range(20))
def test_many_seeded_scenarios(thousand: int) -> None:
    assert_seeds_pass(range(1000 * thousand, 1000 * (thousand + 1)))


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(3596, id="pod reconnects during eviction and its first reports are lost"),
        pytest.param(14859, id="rank is killed while another pod is disconnected"),
        pytest.param(15134, id="spare restores from a peer before it knows its slot"),
    ],
)
def test_regression_seed(seed: int) -> None:
    assert find_violation(start_scenario(seed)) is None


def test_scenario_is_deterministic() -> None:
    first, second = start_scenario(7), start_scenario(7)
    assert find_violation(first) is find_violation(second) is None
    assert first.event_log == second.event_log


def test_failing_scenario_is_shrunk(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a planner that treats any disconnect as a failure, a single fault reproduces the violation."""
    treat_disconnect_as_failure(monkeypatch)
    faults = ((6.0, kill_rank), (12.0, disconnect_all_agents), (20.0, store_outage))
    short = shrink(Scenario(seed=1, nodes=3, peers=1, faults=faults))
    assert short == Scenario(seed=1, nodes=2, faults=(faults[1],))
