"""Scenarios for a job that fills its namespace's ResourceQuota."""

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from tests.sim.actions import (
    FLAG,
    NEVER,
    advance_clock,
    assert_resumes_without_loss,
    avoid,
    delete_pod,
    fail_node,
    has_reached_step,
    slot,
    start_training,
    taint,
    wait_until,
)
from tests.sim.cluster import Cluster, make_spec


def measure_node_loss(pod_quota: int | None, spares: int = 0) -> float:
    """Return the simulated seconds from the loss of a node until the job trains again and has all of its spares."""
    cluster = Cluster(seed=1, spec=make_spec(nodes=3, steps=NEVER, watchdog={"spares": spares}), pod_quota=pod_quota)
    cluster.spare_nodes = 2
    cluster.has_slow_removal = True
    wait_until(cluster, lambda: has_reached_step(cluster, 80))
    lost_at = cluster.clock.now
    fail_node(cluster, 1)
    wait_until(cluster, lambda: (cluster.status.attempt, cluster.status.state) == (2, State.RUNNING))
    wait_until(cluster, lambda: not spares or cluster.status.ready_spares == 1)
    return cluster.clock.now - lost_at


def test_lost_node_is_replaced_almost_as_soon_as_without_a_quota() -> None:
    assert measure_node_loss(pod_quota=3) < measure_node_loss(pod_quota=None) + 15


def test_pod_of_a_lost_node_does_not_block_the_next_spare() -> None:
    assert measure_node_loss(pod_quota=4, spares=1) < 120


@pytest.mark.parametrize("cause", ["deleted", "avoided", "terminating", "flagged"])
def test_pod_leaves_before_its_replacement_without_losing_a_step(cause: str) -> None:
    cluster = start_training(spare_nodes=1, upload_seconds=40)
    cluster.pod_quota = 2
    if cause == "deleted":
        delete_pod(cluster, 1)
    elif cause == "avoided":
        avoid(cluster, "node1")
    elif cause == "terminating":
        taint(cluster, "node1")
    else:
        cluster.flagged_nodes["node1"] = FLAG
        cluster.record_fault()
    assert assert_resumes_without_loss(cluster) < 60
    assert cause == "deleted" or cluster.pods[slot(cluster, 1).uid].node == "node2"


def test_wait_for_a_terminating_pod_is_not_reported_as_a_configuration_error() -> None:
    cluster = start_training(spare_nodes=1, upload_seconds=40, peers=1)
    cluster.pod_quota = 2
    delete_pod(cluster, 1)
    wait_until(cluster, lambda: "because the quota has no room" in cluster.status.message)
    wait_until(cluster, lambda: cluster.status.state is State.RUNNING)
    assert Reason.POD_CONFIG_ERROR not in cluster.reasons


def test_quota_that_another_workload_has_taken_is_reported() -> None:
    cluster = start_training(spare_nodes=1, upload_seconds=5)
    cluster.pod_quota = 1
    delete_pod(cluster, 1)
    wait_until(cluster, lambda: cluster.status.reason == Reason.POD_CONFIG_ERROR)


def test_pod_that_found_no_other_node_does_not_leave_again() -> None:
    cluster = start_training(spare_nodes=1, upload_seconds=1)
    cluster.pod_quota = 2
    cluster.too_small = True
    cluster.flagged_nodes["node1"] = FLAG
    cluster.record_fault()
    advance_clock(cluster, 400)
    assert (cluster.status.attempt, cluster.status.state) == (2, State.RUNNING)
