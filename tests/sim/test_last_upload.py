"""Scenarios in which something happens after all ranks of a script have succeeded, while its last upload runs."""

from collections.abc import Callable

import pytest

from ciuic_api.status.job import TERMINAL, State
from tests.sim.cluster import Cluster, Workload, make_spec
from tests.sim.kueue import QueuedCluster, preempt_job

STEPS = 60


def run_until(cluster: Cluster, condition: Callable[[], bool]) -> None:
    cluster.clock.run(cluster.clock.now + 900, condition)
    assert condition(), cluster.status


def finish_script(cluster_type: type[Cluster] = Cluster) -> Cluster:
    cluster = cluster_type(seed=1, spec=make_spec(nodes=2, steps=STEPS, workload=Workload.DIRECTORY_SCRIPT))
    cluster.script_steps = cluster.memory_every = cluster.persist_every = STEPS
    cluster.upload_seconds = (30, 30)
    cluster.honors_grace_period = True
    run_until(cluster, lambda: cluster.status.success is not None)
    return cluster


def reach_time_limit(cluster: Cluster) -> None:
    cluster.edit(runPolicy={"activeDeadlineSeconds": int(cluster.clock.now) + 5})


def suspend(cluster: Cluster) -> None:
    cluster.suspended = True


def update(cluster: Cluster) -> None:
    cluster.edit(image="other:1")


def drain_first_pod(cluster: Cluster) -> None:
    cluster.delete_pod(next(pod.uid for pod in cluster.pods.values() if pod.slot == 0))


def drain_all_pods(cluster: Cluster) -> None:
    for uid in list(cluster.pods):
        cluster.delete_pod(uid)


@pytest.mark.parametrize("interrupt", [reach_time_limit, suspend, update, drain_first_pod, drain_all_pods, preempt_job])
def test_interruption_lets_the_upload_end(interrupt: Callable[[Cluster], object]) -> None:
    cluster = finish_script(QueuedCluster)
    interrupt(cluster)
    run_until(cluster, lambda: cluster.status.state in TERMINAL)
    assert (cluster.status.state, cluster.status.attempt) == (State.COMPLETE, 1)
    assert cluster.status.last_committed is not None
    assert cluster.status.last_committed.step == STEPS


def test_script_runs_again_after_the_loss_of_the_only_copy() -> None:
    cluster = finish_script()
    cluster.record_fault()
    actor = next(actor for actor in cluster.actors.values() if actor.slot == 1)
    actor.kill()
    cluster.lose_pod(actor.uid)
    run_until(cluster, lambda: cluster.status.state in TERMINAL)
    assert (cluster.status.state, cluster.status.attempt) == (State.COMPLETE, 2)
