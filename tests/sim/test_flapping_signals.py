"""Scenarios for health signals that come and go, or appear on many nodes."""

from ciuic_api.status.job import State
from ciuic_operator.controller.move_permits import MOVE_SECONDS, MovePermits
from tests.sim.actions import FLAG, advance_clock, kill_rank, start_training, taint, wait_until
from tests.sim.cluster import Cluster


def start_limited_job() -> Cluster:
    cluster = start_training(spare_nodes=3, upload_seconds=1, nodes=3)
    cluster.move_permits = MovePermits(min_seconds=60, max_pods=2)
    return cluster


def list_nodes(cluster: Cluster) -> set[str | None]:
    return {pod.node for pod in cluster.pods.values() if pod.active}


def test_flapping_signal_creates_and_moves_no_pod() -> None:
    cluster = start_limited_job()
    for _ in range(3):
        cluster.flagged_nodes = {"node1": FLAG}
        advance_clock(cluster, 45)
        cluster.flagged_nodes = {}
        advance_clock(cluster, 1)
    assert (cluster.status.attempt, cluster.status.next_incarnation) == (1, 3)


def test_lasting_signals_move_pods_in_turns() -> None:
    cluster = start_limited_job()
    cluster.flagged_nodes = dict.fromkeys(("node0", "node1", "node2"), FLAG)
    cluster.record_fault()
    advance_clock(cluster, MOVE_SECONDS)
    assert (cluster.status.attempt, list_nodes(cluster) & {*cluster.flagged_nodes}) == (2, {"node2"})
    wait_until(cluster, lambda: list_nodes(cluster) == {"node3", "node4", "node5"})


def test_failure_and_termination_leave_a_flagged_node_at_once() -> None:
    for has_failed in (True, False):
        cluster = start_limited_job()
        cluster.flagged_nodes = {"node1": FLAG}
        flagged_at = cluster.clock.now
        if has_failed:
            kill_rank(cluster, 1)
        else:
            taint(cluster, "node1")
        while (cluster.status.attempt, cluster.status.state) != (2, State.RUNNING):
            advance_clock(cluster, 1)
            assert cluster.clock.now - flagged_at < 30
        assert "node1" not in list_nodes(cluster)
