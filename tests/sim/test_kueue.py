"""Scenarios for jobs in a Kueue queue. The simulated Kueue checks the quota throughout."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.schedulers.kueue import Readiness
from ciuic_api.status.job import State
from ciuic_operator.model.status import find_warning
from ciuic_operator.planner.lifecycle import admission
from ciuic_operator.planner.placement import quota
from tests.sim.actions import (
    ELASTIC,
    NEVER,
    advance_clock,
    delete_pod,
    fail_node,
    has_reached_step,
    kill_rank,
    slot,
    wait_for_training,
    wait_until,
)
from tests.sim.cluster import make_spec
from tests.sim.faults import Fault
from tests.sim.invariants import Violation
from tests.sim.kueue import QueuedCluster, delete_workload, preempt_job
from tests.sim.scenarios import Scenario, find_violation


def start_training(**spec: Any) -> QueuedCluster:
    """Start a job that takes no regular checkpoints, so that only a final one can preserve its steps."""
    cluster = QueuedCluster(seed=1, spec=make_spec(nodes=2, steps=NEVER, **spec), honors_grace_period=True)
    cluster.spare_nodes = 3
    cluster.memory_every = NEVER
    cluster.persist_every = NEVER
    wait_until(cluster, lambda: has_reached_step(cluster, 20))
    return cluster


def assert_resumes_without_loss(cluster: QueuedCluster, admissions: int, restarts: int) -> None:
    wait_until(cluster, lambda: (cluster.status.attempt, cluster.status.state) == (2, State.RUNNING))
    assert cluster.status.restored is not None and cluster.status.restored.step >= 20
    assert (cluster.status.lost_steps, cluster.admissions, cluster.status.restarts.total) == (0, admissions, restarts)


def delete_slow_pod(cluster: QueuedCluster) -> None:
    """Delete a pod that keeps terminating long after its agent has exited, as with a slow sidecar."""
    cluster.honors_grace_period = False
    delete_pod(cluster, 1, grace_seconds=50)


def test_time_in_the_queue_does_not_count_toward_deadlines() -> None:
    policy = {"startupDeadlineSeconds": 20, "activeDeadlineSeconds": 30}
    cluster = QueuedCluster(seed=1, spec=make_spec(nodes=2, steps=10, runPolicy=policy), has_quota=False)
    advance_clock(cluster, 60)
    assert (cluster.status.reason, cluster.pods) == (Reason.QUEUED, {})
    cluster.has_quota = True
    wait_until(cluster, lambda: cluster.workload is not None and cluster.workload.finished)
    assert cluster.status.state is State.COMPLETE


@pytest.mark.parametrize("crash", [None, "after-persist", "after-act"])
def test_preempted_job_saves_releases_and_resumes(crash: str | None) -> None:
    cluster = start_training()
    cluster.has_quota = False
    cluster.crash_next = crash
    cluster.upload_seconds = (20, 20)
    preempt_job(cluster)
    wait_until(cluster, lambda: cluster.status.message == "Waiting in queue team: insufficient quota.")
    assert Reason.REQUEUING in cluster.reasons and not cluster.pods
    cluster.has_quota = True
    assert_resumes_without_loss(cluster, admissions=2, restarts=0)


@pytest.mark.parametrize("spares", [0, 1])
def test_deleted_pod_is_replaced_within_the_quota(spares: int) -> None:
    cluster = start_training(watchdog={"spares": spares})
    delete_slow_pod(cluster)
    assert_resumes_without_loss(cluster, admissions=1, restarts=1)
    wait_until(cluster, lambda: sum(pod.active for pod in cluster.pods.values()) == 2 + spares)
    assert cluster.pods[slot(cluster, 1).uid].quota_index == 1 + spares
    assert cluster.workload is not None and cluster.workload.readiness.is_ready
    assert spares or cluster.workload.readiness is Readiness.RECOVERED


def test_planned_move_uses_no_extra_pod() -> None:
    cluster = start_training()
    cluster.avoid_nodes = ("node1",)
    cluster.record_fault()
    assert_resumes_without_loss(cluster, admissions=1, restarts=1)


def test_leaving_a_node_that_kueue_assigned_needs_a_new_admission() -> None:
    cluster = start_training()
    assert cluster.workload is not None
    cluster.workload = replace(cluster.workload, assigned_nodes=frozenset({"node0", "node1"}))
    cluster.avoid_nodes = ("node1",)
    assert_resumes_without_loss(cluster, admissions=2, restarts=0)


def test_added_spares_wait_for_the_next_admission() -> None:
    cluster = start_training()
    cluster.edit(watchdog={"spares": 2})
    advance_clock(cluster, 10)
    ignored = find_warning(cluster.status, Reason.SPEC_IGNORED)
    assert ignored is not None and "watchdog.spares is 2, but Kueue admitted 0 spares" in ignored.cause
    assert (len(cluster.pods), cluster.status.next_incarnation, cluster.status.attempt) == (2, 2, 1)
    cluster.suspended = True
    wait_until(cluster, lambda: cluster.workload is None)
    cluster.suspended = False
    wait_until(cluster, lambda: cluster.status.ready_spares == 2)


@pytest.mark.parametrize("change", ["resources", "queue", "no queue", "deleted Workload"])
def test_change_is_admitted_again(change: str) -> None:
    cluster = start_training()
    if change == "resources":
        container = {"name": "trainer", "resources": {"requests": {"cpu": "8"}}}
        cluster.edit(podTemplate={"spec": {"containers": [container]}})
    elif change == "deleted Workload":
        delete_workload(cluster)
    else:
        cluster.queue = "other" if change == "queue" else None
    assert_resumes_without_loss(cluster, admissions=1 + bool(cluster.queue), restarts=0)
    assert (cluster.workload is None) == (cluster.queue is None) == (not cluster.status.schedulers)


def test_elastic_job_shrinks_and_grows_within_one_admission() -> None:
    cluster = QueuedCluster(seed=1, spec=make_spec(nodes=3, steps=NEVER, peers=1, **ELASTIC))
    wait_until(cluster, lambda: cluster.status.highest_step >= 10)
    fail_node(cluster, 1)
    wait_for_training(cluster, nodes=2)
    cluster.failed_nodes.clear()
    wait_for_training(cluster, nodes=3)
    assert cluster.admissions == 1


def test_simulation_detects_a_replacement_above_the_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = start_training()
    monkeypatch.setattr(quota, "list_quota_holders", lambda world: list(world.active_pods))
    delete_slow_pod(cluster)
    with pytest.raises(Violation, match="exceeds the quota"):
        advance_clock(cluster, 60)


def finish_and_keep_pods(cluster: QueuedCluster) -> None:
    cluster.edit(runPolicy={"cleanPodPolicy": "None"}, watchdog={"restarts": {"max": 0}})
    cluster.memory_every = 1
    cluster.upload_seconds = (20, 20)
    advance_clock(cluster, 3)
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: cluster.status.state is State.FAILED)


def toggle_suspension(cluster: QueuedCluster) -> None:
    """Each change of the cause would begin a new stop with a new deadline."""
    cluster.store.up = False
    cluster.suspended = not cluster.suspended
    cluster.clock.after(100, lambda: toggle_suspension(cluster))


SITUATIONS: dict[str, Callable[[QueuedCluster], object]] = {
    "finished": finish_and_keep_pods,
    "kept by a finalizer": lambda cluster: setattr(cluster, "deleting", True),
    "suspended again and again": toggle_suspension,
    "stuck pod": lambda cluster: cluster.stuck_pods.add(slot(cluster, 1).uid),
    "invalid edit": lambda cluster: setattr(cluster, "spec_error", "podTemplate is invalid"),
}


@pytest.mark.parametrize(
    ("situation", "evict"), [*((name, preempt_job) for name in SITUATIONS), ("finished", delete_workload)]
)
def test_evicted_job_gives_up_its_pods_and_quota(situation: str, evict: Fault) -> None:
    cluster = start_training()
    SITUATIONS[situation](cluster)
    cluster.has_quota = False
    evict(cluster)
    wait_until(cluster, lambda: not cluster.holds_quota)
    if situation == "finished":
        assert cluster.status.state is State.FAILED and cluster.store.manifests, "its last snapshot is uploaded first"


def test_simulation_detects_a_job_that_ignores_an_eviction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "handle_eviction", lambda world: None)
    violation = find_violation(Scenario(seed=1, nodes=1, steps=6, has_queue=True, keeps_finished_pods=True).start())
    assert violation is not None and "after an eviction" in violation


def test_simulation_detects_pods_that_were_not_admitted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "covers_new_pods", lambda job, scheduler, group: True)
    cluster = start_training()
    cluster.edit(podTemplate={"spec": {"nodeSelector": {"pool": "other"}}})
    with pytest.raises(Violation, match="but Kueue admitted"):
        advance_clock(cluster, 60)
