"""Scenarios in which jobs lack nodes or quota, so that they shrink, grow or release their pods."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.status.waits import StopCause
from ciuic_operator.model.status import is_blocked
from ciuic_operator.model.world import World
from ciuic_operator.planner import stop
from ciuic_operator.planner.lifecycle import capacity, release
from tests.sim.actions import ELASTIC, NEVER, advance_clock, fail_node, wait_for_training, wait_until
from tests.sim.clock import Clock
from tests.sim.cluster import Cluster, make_spec
from tests.sim.invariants import Violation
from tests.sim.pod import SimulatedPod

TIMEOUT_SECONDS = 20
RELEASE: dict[str, Any] = {"scheduling": {"releaseAfterSeconds": TIMEOUT_SECONDS}}


def start_training(nodes: int = 3, peers: int = 1, **spec: Any) -> Cluster:
    """Start a job whose newest snapshot exists only in memory."""
    cluster = Cluster(seed=1, spec=make_spec(nodes=nodes, steps=NEVER, peers=peers, **spec))
    cluster.memory_every = 4
    cluster.persist_every = NEVER
    wait_until(cluster, lambda: cluster.status.highest_step >= 10)
    return cluster


def get_restored_step(cluster: Cluster) -> int:
    return cluster.status.restored.step if cluster.status.restored else 0


# --- Elastic jobs


@pytest.mark.parametrize("lost", [0, 1, 2])
def test_job_shrinks_from_its_newest_snapshot_and_grows_without_loss(lost: int) -> None:
    cluster = start_training(**ELASTIC)
    survivors = {uid for uid, pod in cluster.pods.items() if pod.slot != lost}
    fail_node(cluster, lost)
    wait_for_training(cluster, nodes=2)
    assert survivors <= cluster.pods.keys()
    assert get_restored_step(cluster) == 8, "the replica of the lost slot must be uploaded"
    assert cluster.status.message.startswith("All 2 ranks are training on 2 of 3 nodes")
    assert cluster.status.failure_history[-1].recovered
    lost_steps = cluster.status.lost_steps

    cluster.failed_nodes.clear()
    wait_for_training(cluster, nodes=3)
    assert (cluster.status.lost_steps, cluster.status.restarts.total) == (lost_steps, 1)
    advance_clock(cluster, 10)
    assert sorted(pod.slot for pod in cluster.pods.values() if pod.active) == [0, 1, 2]


def test_job_does_not_shrink_if_the_node_returns_in_time() -> None:
    cluster = start_training(elastic={"minNodes": 2})
    fail_node(cluster, 1)
    advance_clock(cluster, 30)
    cluster.failed_nodes.clear()
    wait_until(cluster, lambda: cluster.status.state is State.RUNNING)
    assert (cluster.size, cluster.status.attempt, cluster.status.capacity_wait) == (3, 2, None)


def test_job_skips_sizes_that_expert_parallelism_forbids() -> None:
    spec = make_spec(nodes=4, steps=NEVER, **ELASTIC)
    assert spec.training is not None
    spec = spec.model_copy(update={"training": spec.training.model_copy(update={"expert_parallel": 2})})
    cluster = Cluster(seed=1, spec=spec, failed_nodes={"node0"})
    wait_until(cluster, lambda: cluster.status.state is State.RUNNING)
    advance_clock(cluster, 20)
    assert cluster.size == 2 and Reason.GROWING not in cluster.reasons


def test_growth_is_abandoned_without_loss_if_the_store_is_down() -> None:
    cluster = start_training(**ELASTIC)
    fail_node(cluster, 2)
    wait_for_training(cluster, nodes=2)
    lost_steps = cluster.status.lost_steps
    cluster.store.up = False
    cluster.failed_nodes.clear()
    wait_for_training(cluster, nodes=2)
    assert cluster.status.lost_steps == lost_steps


def test_shrunk_job_resumes_at_full_size_after_a_suspension() -> None:
    cluster = start_training(**ELASTIC)
    fail_node(cluster, 2)
    wait_for_training(cluster, nodes=2)
    cluster.suspended = True
    wait_until(cluster, lambda: cluster.status.state is State.SUSPENDED)
    cluster.suspended = False
    cluster.failed_nodes = set()
    wait_for_training(cluster, nodes=3)


# --- Releasing pods


def test_job_below_its_minimum_size_saves_its_snapshot_and_releases_its_pods() -> None:
    cluster = start_training(nodes=4, elastic={"minNodes": 3}, **RELEASE)
    fail_node(cluster, 0)
    fail_node(cluster, 2)
    wait_until(cluster, lambda: not cluster.pods)
    assert cluster.status.reason == Reason.PODS_RELEASED
    cluster.failed_nodes.clear()
    wait_until(cluster, lambda: cluster.status.state is State.RUNNING)
    assert (get_restored_step(cluster), cluster.status.restarts.total) == (8, 1)


def test_job_keeps_its_pods_and_alerts_while_the_upload_fails() -> None:
    cluster = start_training(**RELEASE)
    cluster.store.up = False
    fail_node(cluster, 1)
    advance_clock(cluster, 90)
    assert cluster.status.reason == Reason.WAITING_FOR_STORE and is_blocked(cluster.status)
    assert Reason.PODS_RELEASED not in cluster.reasons
    cluster.store.up = True
    wait_until(cluster, lambda: not cluster.pods)


def test_pods_are_kept_while_they_pull_their_image() -> None:
    cluster = Cluster(seed=1, spec=make_spec(nodes=2, steps=NEVER, **RELEASE), failed_nodes={"node1"}, pull_seconds=60)
    wait_until(cluster, lambda: cluster.status.reason == Reason.PODS_RELEASED)
    assert cluster.clock.now > 60


def test_timeout_restarts_when_an_autoscaler_adds_a_node() -> None:
    cluster = Cluster(seed=1, spec=make_spec(nodes=4, steps=NEVER, **RELEASE), failed_nodes={"node1", "node2", "node3"})
    for _ in range(3):
        advance_clock(cluster, TIMEOUT_SECONDS - 3)
        cluster.failed_nodes.remove(min(cluster.failed_nodes))
    wait_until(cluster, lambda: cluster.status.state is State.RUNNING)
    assert Reason.PODS_RELEASED not in cluster.reasons


def test_backoff_doubles_between_retries() -> None:
    cluster = Cluster(seed=1, spec=make_spec(nodes=2, steps=NEVER, **RELEASE), failed_nodes={"node1"})
    seconds = []
    for _ in range(3):
        wait_until(cluster, lambda: cluster.status.reason == Reason.PODS_RELEASED)
        released_at = cluster.clock.now
        wait_until(cluster, lambda: cluster.status.reason != Reason.PODS_RELEASED)
        seconds.append(cluster.clock.now - released_at)
    for waited, limit in zip(seconds, (20, 40, 80), strict=True):
        assert limit / 2 - 1 < waited < limit + 1.5, "jitter shortens each backoff by up to half"


def test_edit_ends_the_backoff() -> None:
    cluster = Cluster(seed=1, spec=make_spec(nodes=2, steps=NEVER, **RELEASE), failed_nodes={"node1"})
    wait_until(cluster, lambda: cluster.status.reason == Reason.PODS_RELEASED)
    advance_clock(cluster, 5)
    cluster.edit(podTemplate={"spec": {"nodeSelector": {"pool": "larger"}}})
    advance_clock(cluster, 2)
    assert len(cluster.pods) == 2


def start_deadlock(sizes: list[int], capacity: int, *, quota: bool, **spec: Any) -> list[Cluster]:
    """Start jobs so that each gets one pod and none is left."""
    clock = Clock()
    jobs = list[Cluster]()
    names = {f"node{number}" for number in range(sum(sizes))}
    for number, nodes in enumerate(sizes):
        job_spec = make_spec(nodes=nodes, steps=4, **spec)
        job = Cluster(seed=number, spec=job_spec, clock=clock, name=f"job-{number}", pod_quota=0 if quota else None)
        job.spare_nodes = len(names) - nodes
        job.neighbors = list(jobs)
        for other in jobs:
            other.neighbors.append(job)
        jobs.append(job)
        set_capacity(jobs, names, number + 1, quota=quota)
        assert job.operator is not None
        job.reconcile(job.operator)  # The new job asks for the added quota before the others retry.
        advance_clock(job, 4)
    set_capacity(jobs, names, capacity, quota=quota)
    return jobs


def set_capacity(jobs: list[Cluster], names: set[str], pods: int, *, quota: bool) -> None:
    for job in jobs:
        if quota:
            job.pod_quota = pods
        else:
            job.failed_nodes = set(sorted(names)[pods:])


def finish(jobs: list[Cluster]) -> None:
    wait_until(jobs[0], lambda: all(job.status.state is State.COMPLETE for job in jobs))
    assert all(job.status.restarts.total == 0 for job in jobs)


@pytest.mark.parametrize("quota", [False, True])
@pytest.mark.parametrize("count", [2, 3])
def test_deadlocked_jobs_all_finish(count: int, quota: bool) -> None:
    jobs = start_deadlock([count] * count, count, quota=quota, **RELEASE)
    assert [len([pod for pod in job.pods.values() if quota or pod.node]) for job in jobs] == [1] * count
    finish(jobs)


def test_quota_deadlock_ends_long_before_the_default_timeout() -> None:
    jobs = start_deadlock([2, 2], 2, quota=True)
    finish(jobs)
    assert jobs[0].clock.now < 120


def test_job_that_can_never_fit_does_not_block_the_others() -> None:
    finish(start_deadlock([4, 3, 3], 3, quota=False, **RELEASE)[1:])


# --- Invariants


def assume_saved(world: World, cause: StopCause) -> stop.Assessment:
    return replace(stop.assess_checkpoint(world, cause), outcome=stop.StopResult.SAVED)


def assume_saved_for_growth(world: World, cause: StopCause) -> stop.Assessment:
    is_growing = stop.is_stopping_for(world.job.status, StopCause.GROWTH)
    return assume_saved(world, cause) if is_growing else stop.assess_checkpoint(world, cause)


def shrink_once() -> None:
    test_job_shrinks_from_its_newest_snapshot_and_grows_without_loss(lost=1)


@pytest.mark.parametrize(
    ("owner", "name", "broken", "scenario"),
    [
        (capacity, "assess_checkpoint", assume_saved, test_job_keeps_its_pods_and_alerts_while_the_upload_fails),
        (release, "_may_be_pulling", lambda world, pod: False, test_pods_are_kept_while_they_pull_their_image),
        (capacity, "assess_checkpoint", assume_saved_for_growth, shrink_once),
        (capacity, "next_attempt", lambda world, status: status, shrink_once),
        (SimulatedPod, "resize", lambda pod, nodes: None, shrink_once),
    ],
)
def test_invariants_detect_mutation(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, broken: object, scenario: Callable[[], None]
) -> None:
    monkeypatch.setattr(owner, name, broken)
    with pytest.raises(Violation):
        scenario()


@pytest.mark.parametrize("delay_seconds", [0, 5, 9, 30])
@pytest.mark.parametrize(
    ("lost", "cause", "store_outage_seconds"),
    [
        (0, StopCause.SUSPENSION, 0),
        (0, StopCause.UPDATE, 45),
        (1, StopCause.SUSPENSION, 45),
        (1, StopCause.UPDATE, 0),
        (2, StopCause.SUSPENSION, 45),
        (2, StopCause.UPDATE, 0),
    ],
)
def test_stop_after_a_node_loss_uploads_the_replicated_snapshot(
    lost: int, delay_seconds: int, cause: StopCause, store_outage_seconds: int
) -> None:
    cluster = start_training()
    fail_node(cluster, lost)
    advance_clock(cluster, delay_seconds)
    cluster.store.up = not store_outage_seconds
    if cause is StopCause.SUSPENSION:
        cluster.suspended = True
    else:
        cluster.edit(image="new")
    advance_clock(cluster, store_outage_seconds)
    cluster.store.up = True
    if cause is StopCause.SUSPENSION:
        wait_until(cluster, lambda: cluster.status.state is State.SUSPENDED)
    else:
        wait_until(
            cluster,
            lambda: (
                "new" in cluster.pod_images.values()
                and all(cluster.pod_images[uid] == "new" for uid, pod in cluster.pods.items() if pod.active)
            ),
        )
    assert cluster.status.last_committed is not None and cluster.status.last_committed.step >= 8, cluster.format_log()
