"""Scenarios for `runPolicy.activeDeadlineSeconds`, which behaves like the time limit of Slurm."""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from tests.sim.actions import NEVER, advance_clock, has_reached_step, wait_until
from tests.sim.cluster import Cluster, make_spec


def create_job() -> Cluster:
    """Return a job that takes no regular checkpoints, so that only a final one can preserve its steps."""
    cluster = Cluster(seed=1, spec=make_spec(nodes=2, steps=NEVER, runPolicy={"activeDeadlineSeconds": 60}))
    cluster.memory_every = NEVER
    cluster.persist_every = NEVER
    return cluster


def test_job_saves_at_its_limit_and_a_restart_gets_the_full_time() -> None:
    cluster = create_job()
    for request in ("first", "second"):
        wait_until(cluster, lambda: cluster.status.state is State.RUNNING)
        advance_clock(cluster, 30)
        assert cluster.status.state is State.RUNNING
        wait_until(cluster, lambda: cluster.status.reason == Reason.DEADLINE_EXCEEDED)
        saved = cluster.status.last_committed
        assert saved is not None and saved.step >= cluster.status.highest_step > 0
        cluster.restart_request = request
    assert cluster.status.lost_steps == 0


def test_wait_for_nodes_does_not_count() -> None:
    cluster = create_job()
    cluster.failed_nodes = {"node1"}
    advance_clock(cluster, 200)
    assert cluster.status.state is State.PENDING
    cluster.failed_nodes.clear()
    wait_until(cluster, lambda: has_reached_step(cluster, 5))


def test_limit_that_is_raised_during_the_save_restarts_the_ranks() -> None:
    cluster = create_job()
    cluster.upload_seconds = (20, 20)
    wait_until(cluster, lambda: cluster.status.stop is not None)
    cluster.record_fault()
    cluster.edit(runPolicy={"activeDeadlineSeconds": 3600})
    wait_until(cluster, lambda: (cluster.status.attempt, cluster.status.state) == (2, State.RUNNING))
    assert cluster.status.lost_steps == 0
