"""Check the invariants in seeded scenarios: SIM_SEEDS of them by default, and 20,000 in `make test SUITE=soak`."""

import os
from dataclasses import replace
from itertools import combinations

import pytest

from tests.sim.cluster import Workload
from tests.sim.faults import disconnect_all_agents, kill_rank, store_outage, suspend
from tests.sim.mutations import treat_disconnect_as_failure
from tests.sim.scenarios import (
    FEATURES,
    Feature,
    Scenario,
    add_bad_hardware,
    add_edits,
    add_gang,
    add_permanent_fault,
    add_shortage,
    describe_minimal_failure,
    draw_features,
    find_violation,
    generate_scenario,
    shrink,
)

SEEDS = int(os.environ.get("SIM_SEEDS", "30"))


def assert_seeds_pass(seeds: range) -> None:
    for seed in seeds:
        violation = describe_minimal_failure(generate_scenario(seed))
        assert violation is None, violation


@pytest.mark.parametrize("block", range(10))
def test_seeded_scenarios(block: int) -> None:
    assert_seeds_pass(range(block, SEEDS, 10))


@pytest.mark.suite("soak")
@pytest.mark.timeout(7200)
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
    assert find_violation(generate_scenario(seed, features=()).start()) is None


def test_stalled_job_without_pods_is_suspended() -> None:
    common = generate_scenario(63, features=())
    scenario = replace(common, workload=Workload.DIRECTORY_SCRIPT, faults=(*common.faults, (37.29, suspend)))
    assert find_violation(scenario.start()) is None


@pytest.mark.parametrize(
    ("seed", "features"),
    [
        pytest.param(881, (add_gang, add_permanent_fault), id="volume is blocked while a crash waits for a snapshot"),
        pytest.param(
            1250, (add_shortage, add_edits, add_permanent_fault), id="undoing an edit overwrites an invalid one"
        ),
        pytest.param(1917, (add_gang, add_shortage, add_edits, add_bad_hardware), id="no pod for resizing a group"),
    ],
)
def test_regression_seed_with_features(seed: int, features: tuple[Feature, ...]) -> None:
    assert find_violation(generate_scenario(seed, features).start()) is None


def test_every_pair_of_features_is_drawn_together() -> None:
    drawn = {pair for seed in range(300) for pair in combinations(draw_features(seed), 2)}
    assert drawn == set(combinations(FEATURES, 2))


def test_scenario_is_deterministic() -> None:
    first = generate_scenario(7).start()
    second = generate_scenario(7).start()
    assert find_violation(first) is find_violation(second) is None
    assert first.event_log == second.event_log


def test_failing_scenario_is_shrunk(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a planner that treats any disconnect as a failure, a single fault reproduces the violation."""
    treat_disconnect_as_failure(monkeypatch)
    faults = ((6.0, kill_rank), (12.0, disconnect_all_agents), (20.0, store_outage))
    short = shrink(Scenario(seed=1, nodes=3, peers=1, faults=faults))
    assert short == Scenario(seed=1, nodes=2, faults=(faults[1],))
