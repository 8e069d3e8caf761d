"""Runs the causes of a stop with each kind of workload."""

from collections.abc import Callable

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.status.waits import StopCause
from tests.sim.actions import NEVER, delete_pod, has_reached_step, slot, wait_until
from tests.sim.cluster import Cluster, Workload, make_spec
from tests.sim.faults import request_restart
from tests.sim.kueue import QueuedCluster, preempt_job


def suspend(cluster: Cluster) -> None:
    cluster.suspended = True
    cluster.clock.after(30, lambda: setattr(cluster, "suspended", False))


def move(cluster: Cluster) -> None:
    cluster.avoid_nodes = ("node0",)
    cluster.record_fault()


INTERRUPTIONS: dict[str, tuple[StopCause, Callable[[Cluster], object]]] = {
    "eviction": (StopCause.DRAIN, lambda cluster: delete_pod(cluster, 1)),
    "move": (StopCause.DRAIN, move),
    "suspension": (StopCause.SUSPENSION, suspend),
    "update": (StopCause.UPDATE, lambda cluster: cluster.edit(image="new")),
    "preemption": (StopCause.PREEMPTION, preempt_job),
    "restart": (StopCause.RESTART, request_restart),
}


@pytest.mark.parametrize("workload", Workload, ids=lambda workload: workload.name.lower())
@pytest.mark.parametrize("interruption", INTERRUPTIONS)
def test_stop_loses_no_steps_although_the_operator_crashes(interruption: str, workload: Workload) -> None:
    cause, interrupt = INTERRUPTIONS[interruption]
    cluster_type = QueuedCluster if cause is StopCause.PREEMPTION else Cluster
    spec = make_spec(nodes=2, steps=NEVER, workload=workload)
    cluster = cluster_type(seed=1, spec=spec, script_steps=NEVER, honors_grace_period=True, spare_nodes=1)
    cluster.memory_every = NEVER
    cluster.persist_every = NEVER
    cluster.upload_seconds = (8, 12)
    wait_until(cluster, lambda: has_reached_step(cluster, 5))
    ranks = slot(cluster, 0).ranks
    interrupt(cluster)
    wait_until(cluster, lambda: cluster.status.stop is not None)
    assert cluster.status.stop is not None and cluster.status.stop.cause is cause
    cluster.stop_operator()
    cluster.clock.after(3, cluster.start_operator)
    wait_until(cluster, lambda: (cluster.status.attempt, cluster.status.state) == (2, State.RUNNING))
    status = cluster.status
    assert ranks is not None and status.restored is not None and status.restored.step == ranks.step, (
        cluster.format_log()
    )
    assert (status.stop, status.wait, status.failures_without_progress, cluster.has_wait_alert) == (
        None,
        None,
        0,
        False,
    )


@pytest.mark.parametrize("resumes", [True, False])
@pytest.mark.parametrize("interruption", ["eviction", "suspension"])
def test_resume_is_judged_although_the_operator_crashes(interruption: str, resumes: bool) -> None:
    cluster = Cluster(
        seed=1,
        spec=make_spec(nodes=2, steps=NEVER, workload=Workload.DIRECTORY_SCRIPT),
        script_steps=NEVER,
        resumes=resumes,
    )
    wait_until(cluster, lambda: cluster.status.last_committed is not None)
    INTERRUPTIONS[interruption][1](cluster)
    wait_until(cluster, lambda: cluster.status.resume is not None)
    restored = cluster.status.restored
    if not resumes:
        cluster.record_fault(Reason.RESUME_FAILED)  # The warm start is repeated cold.
    cluster.stop_operator()
    cluster.clock.after(3, cluster.start_operator)
    wait_until(cluster, lambda: resumes or getattr(cluster.status.resume, "attempt", None) == 3)
    wait_until(cluster, lambda: getattr(cluster.status.resume, "outcome", None) is not ResumeOutcome.PENDING)
    wait_until(cluster, lambda: cluster.status.state is not State.RESTARTING)
    status = cluster.status
    expected = ResumeOutcome.LOADED if resumes else ResumeOutcome.FAILED, State.RUNNING
    assert status.resume is not None and (status.resume.outcome, status.state) == expected, cluster.format_log()
    if not resumes:
        assert cluster.status.attempt == 3 and restored in cluster.store.manifests
