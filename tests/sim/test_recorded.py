"""Test that the simulation produces the same events as a real cluster for the same fault."""

from collections.abc import Callable

import pytest

from tests.sim.cluster import END_SECONDS, START_SECONDS, Cluster
from tests.sim.scenarios import TIMEOUTS, go_on
from tests.sim.test_scenarios import begin, delete_pod, hang, kill_rank, slot, trains, wait_until
from tests.support.recorded_traces import FOLDER, must_be, recorded


def suspended_and_resumed(cluster: Cluster) -> None:
    cluster.suspended = True
    wait_until(cluster, lambda: cluster.status.state == "Suspended")
    cluster.suspended = False


def node_lost(cluster: Cluster) -> None:
    uid = slot(cluster, 1).uid
    cluster.network.cut.add(uid)
    cluster.network.apart.add(frozenset((uid,)))
    cluster.hurt()


def trains_on(cluster: Cluster) -> None:
    """Wait only for training to resume, because the lost pod cannot terminate while its node is down."""
    wait_until(cluster, lambda: trains(cluster, 25, attempt=2))


@pytest.mark.parametrize(
    ("name", "happens", "ends"),
    [
        ("nothing", lambda cluster: None, go_on),
        ("killed", lambda cluster: kill_rank(cluster, 1), go_on),
        ("deleted", lambda cluster: delete_pod(cluster, 1), go_on),
        ("hung", lambda cluster: hang(cluster, "train/data.py:10 fetch"), go_on),
        ("suspended", suspended_and_resumed, go_on),
        ("lost", node_lost, trains_on),
    ],
)
def test_simulation_matches_recorded_trace(
    name: str, happens: Callable[[Cluster], None], ends: Callable[[Cluster], None]
) -> None:
    cluster = begin(memory_every=2, persist_every=10, watchdog={"timeouts": TIMEOUTS})
    wait_until(cluster, lambda: trains(cluster, 25))
    happens(cluster)
    ends(cluster)
    must_be(name, cluster.events, cluster.lives)


@pytest.mark.parametrize("name", sorted(file.stem for file in FOLDER.glob("*.json")))
def test_simulated_pod_delays_cover_recorded_delays(name: str) -> None:
    for life in recorded(name)["pods"].values():
        took = dict(life)
        assert took["scheduled"] + took["running"] <= START_SECONDS[1]
        assert took.get("deleted", 0.0) <= END_SECONDS[1]
