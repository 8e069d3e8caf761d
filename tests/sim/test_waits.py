"""Scenarios with faults that never end by themselves: blocked volumes, stuck pods and agents that never connect."""

from collections.abc import Callable

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.status.waits import WaitKind
from ciuic_operator.model.status import find_warning
from ciuic_operator.planner import waits
from tests.sim.actions import NEVER, advance_clock, delete_pod, has_reached_step, kill_rank, slot, wait_until
from tests.sim.cluster import Cluster, Workload, make_spec
from tests.sim.invariants import Violation
from tests.sim.kueue import EVICTION_SECONDS, QueuedCluster, delete_workload


def start_training(workload: Workload = Workload.TRAINER, cluster_type: type[Cluster] = Cluster) -> Cluster:
    """Start a job whose checkpoint of step 6 is in the store."""
    cluster = cluster_type(seed=1, spec=make_spec(nodes=2, steps=NEVER, workload=workload), script_steps=NEVER)
    cluster.memory_every = 6
    wait_until(cluster, lambda: has_reached_step(cluster, 7) and cluster.status.last_committed is not None)
    return cluster


def block_and_restart(cluster: Cluster) -> None:
    slot(cluster, 1).is_volume_blocked = True
    kill_rank(cluster, 1)


def wait_for_attempt(cluster: Cluster, attempt: int) -> None:
    wait_until(cluster, lambda: (cluster.status.attempt, cluster.status.state) == (attempt, State.RUNNING))


def test_pod_with_a_blocked_volume_is_reported_and_replaced() -> None:
    cluster = start_training(Workload.DIRECTORY_SCRIPT)
    healthy = slot(cluster, 0).uid
    block_and_restart(cluster)
    wait_until(cluster, lambda: cluster.has_wait_alert)
    warning = find_warning(cluster.status, Reason.WAIT_OVERDUE)
    assert warning is not None and warning.pod == "tiny-1-1" and "checkpoint volume" in (warning.remedy or "")
    wait_for_attempt(cluster, 2)
    assert healthy in cluster.pods and not cluster.has_wait_alert and cluster.status.wait is None
    assert cluster.status.restored is not None and cluster.status.restored.step >= 6


def test_blocked_pod_is_kept_while_it_holds_the_only_copy_of_a_checkpoint() -> None:
    cluster = start_training()
    cluster.memory_every = 1
    cluster.persist_every = NEVER
    wait_until(cluster, lambda: has_reached_step(cluster, 30))
    pods = set(cluster.pods)
    block_and_restart(cluster)
    advance_clock(cluster, 330)
    assert cluster.has_wait_alert and set(cluster.pods) == pods


def test_blocked_pods_are_replaced_only_once() -> None:
    cluster = start_training()
    cluster.blocked_nodes = set(cluster.nodes())
    block_and_restart(cluster)
    advance_clock(cluster, 650)
    assert cluster.has_wait_alert and cluster.status.next_incarnation == 3


def update(cluster: Cluster) -> None:
    cluster.edit(image="new")


def evict(cluster: Cluster) -> None:
    delete_pod(cluster, 1)


@pytest.mark.parametrize(("cluster_type", "interrupt"), [(Cluster, update), (QueuedCluster, evict)])
def test_job_continues_without_a_pod_that_never_terminates(
    cluster_type: type[Cluster], interrupt: Callable[[Cluster], None]
) -> None:
    cluster = start_training(cluster_type=cluster_type)
    cluster.stuck_pods.add(slot(cluster, 1).uid)
    interrupt(cluster)
    advance_clock(cluster, 60)
    assert cluster.status.wait is not None and cluster.status.wait.kind is WaitKind.TERMINATION
    wait_for_attempt(cluster, 2)
    warning = find_warning(cluster.status, Reason.POD_STUCK)
    assert warning is not None and (warning.pod, warning.node) == ("tiny-1-1", "node1")
    assert cluster.alerts[Reason.POD_STUCK] and Reason.WAIT_OVERDUE not in cluster.alerts


def block_unsaved_snapshot(cluster: Cluster) -> None:
    """Block a volume that holds a snapshot that is newer than the stored checkpoint."""
    cluster.memory_every = 1
    cluster.persist_every = NEVER
    wait_until(cluster, lambda: has_reached_step(cluster, 30))
    slot(cluster, 1).is_volume_blocked = True


def test_blocked_upload_does_not_extend_an_eviction() -> None:
    cluster = start_training(cluster_type=QueuedCluster)
    block_unsaved_snapshot(cluster)
    delete_workload(cluster)
    pods = set(cluster.pods)
    cluster.clock.run(EVICTION_SECONDS, lambda: pods.isdisjoint(cluster.pods))
    assert pods.isdisjoint(cluster.pods), cluster.format_log()


def test_blocked_upload_defers_an_update() -> None:
    cluster = start_training()
    block_unsaved_snapshot(cluster)
    update(cluster)
    pods = set(cluster.pods)
    advance_clock(cluster, 600)
    assert cluster.has_wait_alert and cluster.status.stop is None and set(cluster.pods) == pods, cluster.format_log()


def test_agents_that_never_connect_send_an_alert() -> None:
    cluster = Cluster(seed=1, spec=make_spec(nodes=2, steps=NEVER))
    cluster.network.disconnected = {"uid-tiny-0-0", "uid-tiny-1-1"}
    advance_clock(cluster, 90)
    assert cluster.has_wait_alert and cluster.status.reason == Reason.AGENT_UNREACHABLE


def test_queued_job_says_so_and_sends_no_alert() -> None:
    cluster = QueuedCluster(seed=1, spec=make_spec(nodes=2, steps=NEVER), has_quota=False)
    advance_clock(cluster, 400)
    wait = cluster.status.wait
    assert wait is not None and (wait.kind, wait.deadline, cluster.alerts) == (WaitKind.QUEUE, None, {})


def test_invariant_detects_a_wait_without_an_alert(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waits, "_has_missed_deadline", lambda world, wait: False)
    cluster = start_training()
    block_and_restart(cluster)
    with pytest.raises(Violation, match="no alert"):
        advance_clock(cluster, 400)
