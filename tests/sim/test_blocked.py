"""A job whose pods wait for a person gives its GPUs and its quota back, and keeps saying why."""

from dataclasses import replace
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_operator.model.status import find_blocking_reason
from ciuic_operator.model.world import World
from tests.sim.actions import advance_clock, delete_pod, has_reached_step, wait_until
from tests.sim.cluster import Operator, make_spec
from tests.sim.kueue import QueuedCluster

TIMEOUT_SECONDS = 120


def make_cluster(queue: str | None = "team", timeout_seconds: int = TIMEOUT_SECONDS, **fields: Any) -> QueuedCluster:
    spec = make_spec(2, 10**6, scheduling={"releaseAfterSeconds": timeout_seconds})
    cluster = QueuedCluster(seed=1, spec=spec, queue=queue, **fields)
    cluster.has_lasting_fault = True
    return cluster


@pytest.mark.parametrize("queue", ["team", None])
@pytest.mark.parametrize("reason", [Reason.WAITING_FOR_STORE, Reason.IMAGE_UNAVAILABLE])
def test_blocked_job_holds_little_and_trains_after_the_repair(queue: str | None, reason: Reason) -> None:
    cluster = make_cluster(queue, image_unavailable=reason is Reason.IMAGE_UNAVAILABLE)
    cluster.store.up = reason is not Reason.WAITING_FOR_STORE
    advance_clock(cluster, TIMEOUT_SECONDS - 10)
    assert len(cluster.pods) == 2
    started_at = cluster.status.start_time
    wait_until(cluster, lambda: not cluster.pods and not cluster.holds_quota)
    holding = []
    for _ in range(180):
        advance_clock(cluster, 10)
        holding.append(bool(cluster.pods) or cluster.holds_quota)
        problem = cluster.status.problem
        assert find_blocking_reason(cluster.status) == reason and problem is not None and problem.reason == reason
    assert 0 < sum(holding) < len(holding) / 4 and cluster.status.start_time == started_at

    cluster.store.up = True
    cluster.image_unavailable = False
    advance_clock(cluster, 660)
    assert (cluster.status.state, cluster.status.restarts.total, cluster.status.release) == (State.RUNNING, 0, None)


def test_any_edit_is_tried_at_once() -> None:
    cluster = make_cluster(image_unavailable=True)
    wait_until(cluster, lambda: cluster.status.release is not None and not cluster.holds_quota)
    cluster.edit(scheduling={"releaseAfterSeconds": 0})
    advance_clock(cluster, 10)
    assert len(cluster.pods) == 2
    advance_clock(cluster, 1200)
    assert len(cluster.pods) == 2 and cluster.admissions == 2, "0 keeps the pods for debugging"


def test_restart_request_is_tried_at_once() -> None:
    cluster = make_cluster(None, image_unavailable=True)
    wait_until(cluster, lambda: cluster.status.release is not None and not cluster.pods)
    cluster.restart_request = "now"
    advance_clock(cluster, 5)
    assert len(cluster.pods) == 2


def test_long_pull_and_wait_for_nodes_release_nothing() -> None:
    for cluster in (make_cluster(pull_seconds=1000), make_cluster(failed_nodes={"node1"})):
        cluster.store.up = False
        advance_clock(cluster, 900)
        assert cluster.status.release is None and cluster.holds_quota


def test_only_copy_of_a_save_keeps_the_pods() -> None:
    cluster = make_cluster()
    wait_until(cluster, lambda: has_reached_step(cluster, 2))
    cluster.store.up = False
    wait_until(cluster, lambda: has_reached_step(cluster, 20))
    cluster.image_unavailable = True
    delete_pod(cluster, 1, grace_seconds=0)
    advance_clock(cluster, 3 * TIMEOUT_SECONDS)
    assert cluster.status.release is None and "only copy" in cluster.status.message


def test_required_queue_cannot_be_left() -> None:
    class StrictCluster(QueuedCluster):
        def world(self, operator: Operator) -> World:
            return replace(super().world(operator), requires_queue=True)

    cluster = StrictCluster(seed=1, spec=make_spec(2, 10**6), queue=None)
    advance_clock(cluster, 30)
    assert not cluster.pods and "requires a queue" in cluster.status.message
    cluster.queue = "team"
    wait_until(cluster, lambda: has_reached_step(cluster, 2))
    cluster.queue = None
    advance_clock(cluster, 120)
    assert not cluster.pods and cluster.status.reason == Reason.INVALID_SPEC
