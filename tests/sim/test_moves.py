"""Scenarios for drains with a slow store and for planned moves."""

from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import Tier
from ciuic_operator.model.status import find_warning
from ciuic_operator.planner.placement import spares
from tests.sim.actions import (
    UPLOAD_SECONDS,
    advance_clock,
    assert_resumes_without_loss,
    avoid,
    delete_pod,
    has_reached_step,
    slot,
    start_training,
    taint,
    wait_until,
)


@pytest.fixture
def no_extra_pods(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spares, "may_create_extra_pods", lambda world: False)


@pytest.mark.usefixtures("no_extra_pods")
@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize(("peers", "tier"), [(0, Tier.STORE), (1, Tier.PEER)])
def test_slow_drain_without_an_extra_pod_loses_no_steps(number: int, peers: int, tier: Tier) -> None:
    cluster = start_training(spare_nodes=1, peers=peers)
    delete_pod(cluster, number)
    assert (assert_resumes_without_loss(cluster) < UPLOAD_SECONDS) == bool(peers)
    assert (cluster.status.failure_history[-1].tier, cluster.takeovers) == (tier, 0)


@pytest.mark.usefixtures("no_extra_pods")
def test_terminating_slot_0_waits_to_commit_the_shard_of_a_slower_pod() -> None:
    cluster = start_training(spare_nodes=0)
    slot(cluster, 0).upload_seconds = (1.0, 1.0)
    delete_pod(cluster, 0)
    assert_resumes_without_loss(cluster)


@pytest.mark.parametrize(("nodes", "number"), [(1, 0), (2, 0), (2, 1)])
def test_replacement_copies_and_uploads_a_snapshot_that_misses_the_grace_period(nodes: int, number: int) -> None:
    cluster = start_training(spare_nodes=1, nodes=nodes)
    delete_pod(cluster, number, grace_seconds=30)
    assert assert_resumes_without_loss(cluster) < 30
    wait_until(cluster, lambda: cluster.status.last_committed is not None)


@pytest.mark.usefixtures("no_extra_pods")
def test_loss_from_a_shortened_grace_period_is_reported() -> None:
    cluster = start_training(spare_nodes=0)
    delete_pod(cluster, 1, grace_seconds=10)
    wait_until(cluster, lambda: cluster.status.lost_steps > 0)
    (message,) = [text for reason, text in cluster.events if reason == Reason.GRACE_PERIOD_TOO_SHORT]
    assert f"lost {cluster.status.lost_steps} steps" in message and "of 10 s. The pod requests 300 s" in message
    failure = cluster.status.last_failure
    assert failure is not None and message in f"{failure.cause} {failure.remedy}"


@pytest.mark.parametrize(("upload_seconds", "warns"), [(90, False), (200, True)])
def test_uploads_that_do_not_fit_the_grace_period_are_reported(upload_seconds: int, warns: bool) -> None:
    condition = find_warning(start_training(0, upload_seconds).status, Reason.GRACE_PERIOD_TOO_SHORT)
    assert (condition is not None and "terminationGracePeriodSeconds to 800" in condition.describe()) == warns


@pytest.mark.parametrize("request_move", [avoid, taint])
@pytest.mark.parametrize("nodes", [("node0",), ("node1",), ("node0", "node1")])
def test_planned_move_stops_training_only_for_the_switch(request_move: Any, nodes: tuple[str, ...]) -> None:
    cluster = start_training(spare_nodes=2, upload_seconds=20)
    request_move(cluster, *nodes)
    assert assert_resumes_without_loss(cluster) < 7
    active = [pod.node for pod in cluster.pods.values() if not pod.deleting]
    assert len(active) == 2 and not {*active} & {*nodes}


def test_avoided_node_keeps_training_until_there_is_capacity() -> None:
    cluster = start_training(spare_nodes=0)
    avoid(cluster, "node1")
    advance_clock(cluster, 70)
    assert has_reached_step(cluster, 100) and find_warning(cluster.status, Reason.REPLACEMENT_NOT_READY)
    cluster.spare_nodes = 1
    assert_resumes_without_loss(cluster)


def test_canceled_move_deletes_the_replacement() -> None:
    cluster = start_training(spare_nodes=0)
    avoid(cluster, "node1")
    wait_until(cluster, lambda: len(cluster.pods) == 3)
    cluster.avoid_nodes = ()
    wait_until(cluster, lambda: len(cluster.pods) == 2)
    assert (cluster.status.attempt, cluster.status.ready_spares) == (1, None)


@pytest.mark.parametrize(("spare_nodes", "upload_seconds"), [(0, 1), (1, 90)], ids=["no capacity", "no time"])
def test_terminating_node_is_drained_without_a_ready_replacement(spare_nodes: int, upload_seconds: int) -> None:
    cluster = start_training(spare_nodes, upload_seconds)
    old = slot(cluster, 1)
    tainted_at = cluster.clock.now
    taint(cluster, "node1")
    wait_until(cluster, lambda: cluster.pods[old.uid].deleting)
    assert len(cluster.actors) == 2 and cluster.clock.now - tainted_at < 5
    cluster.spare_nodes = 1
    assert_resumes_without_loss(cluster)


@pytest.mark.parametrize("victim", ["operator", "replacement"])
def test_crash_during_a_handoff_loses_no_steps(victim: str) -> None:
    cluster = start_training(spare_nodes=1)
    avoid(cluster, "node1")
    wait_until(cluster, lambda: any(actor.handoff_slot == 1 for actor in cluster.actors.values()))
    if victim == "operator":
        cluster.stop_operator()
        cluster.clock.after(40, cluster.start_operator)
    else:
        cluster.delete_pod(next(uid for uid, actor in cluster.actors.items() if actor.handoff_slot == 1))
    assert_resumes_without_loss(cluster)
