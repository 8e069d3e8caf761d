"""Tests that a job gives up its pods while it waits after repeated failures, and loses nothing by it."""

from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.status.waits import WaitKind
from tests.sim.actions import NEVER, advance_clock, wait_until
from tests.sim.cluster import Workload, make_spec
from tests.sim.kueue import QueuedCluster, delete_workload, preempt_job
from tests.sim.pod import Bug, Symptom


def fail_three_times(queue: str | None = None, **spec: Any) -> QueuedCluster:
    """Return a job whose only checkpoint is in memory."""
    cluster = QueuedCluster(seed=1, spec=make_spec(nodes=2, steps=30, **spec), queue=queue, honors_grace_period=True)
    cluster.memory_every = 10
    cluster.persist_every = NEVER
    cluster.spare_nodes = spec.get("watchdog", {}).get("spares", 0)
    cluster.bug = Bug(15, Symptom.EXCEPTION)
    wait_until(cluster, lambda: cluster.status.failures_without_progress == 3)
    return cluster


def wait_for_backoff(cluster: QueuedCluster) -> None:
    wait_until(cluster, lambda: cluster.status.wait is not None and cluster.status.wait.kind is WaitKind.BACKOFF)


def assert_completes_from_its_checkpoint(cluster: QueuedCluster) -> None:
    cluster.bug = None
    wait_until(cluster, lambda: cluster.status.state is State.COMPLETE)
    assert cluster.status.restored is not None and cluster.status.restored.step == 10


@pytest.mark.parametrize("crash", [None, "after-persist", "after-act"])
@pytest.mark.parametrize("spec", [{}, {"watchdog": {"spares": 1}}, {"scheduling": {"gangScheduler": "Volcano"}}])
def test_job_uploads_its_snapshot_and_waits_without_pods(spec: dict[str, Any], crash: str | None) -> None:
    cluster = fail_three_times(**spec)
    cluster.crash_next = crash
    cluster.upload_seconds = (5, 5)
    wait_for_backoff(cluster)
    assert not cluster.list_running_pods()
    assert_completes_from_its_checkpoint(cluster)


def test_job_keeps_its_pods_while_the_upload_fails() -> None:
    cluster = fail_three_times()
    pods = set(cluster.pods)
    cluster.store.up = False
    wait_until(cluster, lambda: "keeps its pods" in cluster.status.message)
    assert set(cluster.pods) == pods
    cluster.store.up = True
    wait_until(cluster, lambda: not cluster.pods)
    assert_completes_from_its_checkpoint(cluster)


@pytest.mark.parametrize("evict", [preempt_job, delete_workload, lambda cluster: None])
def test_waiting_job_gives_back_its_quota_and_keeps_its_count_and_its_next_start(evict: Any) -> None:
    cluster = fail_three_times("team")
    wait_until(cluster, lambda: cluster.status.failures_without_progress == 4)
    before = cluster.status
    evict(cluster)
    wait_for_backoff(cluster)
    advance_clock(cluster, 10)
    after = cluster.status
    assert not cluster.holds_quota and not cluster.list_running_pods()
    assert (after.next_start_time, after.restarts) == (before.next_start_time, before.restarts)
    assert (after.reason, after.failures_without_progress) == (Reason.BACK_OFF, 4)
    assert_completes_from_its_checkpoint(cluster)


SCRATCH_VOLUME = {
    "volumes": [{"name": "scratch", "emptyDir": {}}],
    "containers": [{"name": "trainer", "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}]}],
}


def test_script_with_a_bug_reaches_its_limit_without_holding_pods_or_quota() -> None:
    spec = make_spec(2, 36, workload=Workload.DIRECTORY_SCRIPT, podTemplate={"spec": SCRATCH_VOLUME})
    cluster = QueuedCluster(seed=1, spec=spec, queue="team", script_steps=36)
    cluster.bug = Bug(15, Symptom.EXCEPTION)
    wait_until(cluster, lambda: cluster.status.failures_without_progress == 5)
    advance_clock(cluster, 30)
    assert not cluster.holds_quota and not cluster.list_running_pods()
    for _ in range(40):
        advance_clock(cluster, 60)
    assert (cluster.status.reason, cluster.status.restarts.total) == (Reason.RESTART_LIMIT_EXCEEDED, 6)


def test_suspension_ends_the_wait_and_resets_the_count() -> None:
    cluster = fail_three_times()
    wait_for_backoff(cluster)
    cluster.suspended = True
    wait_until(cluster, lambda: cluster.status.state is State.SUSPENDED)
    cluster.suspended = False
    advance_clock(cluster, 2)
    assert cluster.list_running_pods() and cluster.status.failures_without_progress == 0
