"""Test that the simulation produces the same events as a real cluster for the same fault."""

from collections.abc import Callable

import pytest

from tests.sim.actions import delete_pod, hang, has_reached_step, kill_rank, slot, start_cluster, wait_until
from tests.sim.cluster import END_SECONDS, START_SECONDS, Cluster
from tests.sim.scenarios import TIMEOUTS, run_to_completion
from tests.support.recorded_traces import DIRECTORY, assert_matches_trace, load_trace


def suspended_and_resumed(cluster: Cluster) -> None:
    cluster.suspended = True
    wait_until(cluster, lambda: cluster.status.state == "Suspended")
    cluster.edit(image="trainer:2")
    cluster.suspended = False


def node_lost(cluster: Cluster) -> None:
    uid = slot(cluster, 1).uid
    cluster.network.disconnected.add(uid)
    cluster.network.partitions.add(frozenset((uid,)))
    cluster.record_fault()


def wait_for_recovery(cluster: Cluster) -> None:
    """Wait only for training to resume, because the lost pod cannot terminate while its node is down."""
    wait_until(cluster, lambda: has_reached_step(cluster, 25, attempt=2))


@pytest.mark.parametrize(
    ("name", "happens", "ends"),
    [
        ("nothing", lambda cluster: None, run_to_completion),
        ("killed", lambda cluster: kill_rank(cluster, 1), run_to_completion),
        ("deleted", lambda cluster: delete_pod(cluster, 1), run_to_completion),
        ("hung", lambda cluster: hang(cluster, "train/data.py:10 fetch"), run_to_completion),
        ("suspended", suspended_and_resumed, run_to_completion),
        ("lost", node_lost, wait_for_recovery),
    ],
)
def test_simulation_matches_recorded_trace(
    name: str, happens: Callable[[Cluster], None], ends: Callable[[Cluster], None]
) -> None:
    cluster = start_cluster(memory_every=2, persist_every=10, watchdog={"timeouts": TIMEOUTS})
    wait_until(cluster, lambda: has_reached_step(cluster, 25))
    happens(cluster)
    ends(cluster)
    assert_matches_trace(name, cluster.events, cluster.pod_transitions)


@pytest.mark.parametrize("name", sorted(file.stem for file in DIRECTORY.glob("*.json")))
def test_simulated_pod_delays_cover_recorded_delays(name: str) -> None:
    for history in load_trace(name)["pods"].values():
        durations = dict(history)
        assert durations["scheduled"] + durations["running"] <= START_SECONDS[1]
        assert durations.get("deleted", 0.0) <= END_SECONDS[1]
