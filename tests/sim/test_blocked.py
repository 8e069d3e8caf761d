"""A job whose pods wait for a person gives its GPUs and its quota back, and keeps saying why."""

from dataclasses import dataclass, field, replace
from typing import Any

import pytest
from msgspec import structs

from ciuic.protocol.records import Finding
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.wire.messages import Preparation, RestoreWait
from ciuic_operator.model.status import find_blocking_reason
from ciuic_operator.model.world import World
from tests.sim.actions import advance_clock, delete_pod, has_reached_step, wait_until
from tests.sim.cluster import Operator, make_spec
from tests.sim.kueue import QueuedCluster
from tests.support import builders

TIMEOUT_SECONDS = 120
OUTAGE = Finding(cause="The store answers with 503.")


@dataclass
class ObservedCluster(QueuedCluster):
    """Lets a test change what the operator sees of every pod and report."""

    pod_fields: dict[str, Any] = field(default_factory=dict)
    report_fields: dict[str, Any] = field(default_factory=dict)
    event: str = ""

    def world(self, operator: Operator) -> World:
        world = super().world(operator)
        return replace(
            world,
            pods=tuple(replace(pod, **self.pod_fields) for pod in world.pods),
            agents={
                uid: replace(agent, report=structs.replace(agent.report, **self.report_fields))
                for uid, agent in world.agents.items()
            },
            startup_warnings={pod.uid: self.event for pod in world.pods if self.event},
        )


def make_cluster(queue: str | None = "team", peers: int = 0, **fields: Any) -> ObservedCluster:
    spec = make_spec(2, 10**6, peers, scheduling={"releaseAfterSeconds": TIMEOUT_SECONDS})
    cluster = ObservedCluster(seed=1, spec=spec, queue=queue, **fields)
    cluster.has_lasting_fault = True
    return cluster


def preparing(**fields: Any) -> dict[str, Any]:
    return {"preflight": None, "preparation": Preparation(**fields)}


def measure_holding_seconds(cluster: QueuedCluster) -> float:
    """Wait for the next pods, and return how long the job holds them."""
    wait_until(cluster, lambda: bool(cluster.pods) and not cluster.status.retry_time)
    started_at = cluster.clock.now
    wait_until(cluster, lambda: bool(cluster.status.retry_time))
    return cluster.clock.now - started_at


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


@pytest.mark.parametrize(
    "fault",
    [
        {"image_unavailable": True},
        {"image_unavailable": True, "pod_fields": {"waiting_reason": "CreateContainerConfigError"}},
        {
            "image_unavailable": True,
            "pod_fields": {"waiting_reason": "ContainerCreating"},
            "event": "FailedMount: no Secret",
        },
        {"report_fields": preparing(problem=OUTAGE)},
    ],
)
def test_lasting_error_is_released_on_time_and_sooner_in_a_retry(fault: dict[str, Any]) -> None:
    cluster = make_cluster(**fault)
    assert TIMEOUT_SECONDS - 5 <= measure_holding_seconds(cluster) <= TIMEOUT_SECONDS + 15
    assert measure_holding_seconds(cluster) <= 45


@pytest.mark.parametrize(
    "work",
    [
        {"pull_seconds": 400, "pod_fields": {"is_initializing": True}, "event": "FailedMount: an old error"},
        {"report_fields": preparing(message="Downloading the code")},
        {"report_fields": preparing(message="Downloading the code", problem=OUTAGE)},
    ],
)
def test_download_is_never_released(work: dict[str, Any]) -> None:
    cluster = make_cluster(**work)
    cluster.store.up = False
    advance_clock(cluster, 3 * TIMEOUT_SECONDS)
    cluster.store.up = True
    cluster.report_fields = {}
    wait_until(cluster, lambda: has_reached_step(cluster, 2))
    assert (len(cluster.names), cluster.admissions) == (2, 1)


def test_retry_that_gets_further_has_the_whole_timeout() -> None:
    cluster = make_cluster(report_fields=preparing(problem=OUTAGE, detail="1 GiB"))
    measure_holding_seconds(cluster)
    cluster.report_fields = preparing(problem=OUTAGE, detail="90 GiB")
    assert measure_holding_seconds(cluster) >= TIMEOUT_SECONDS - 5


def deny_restore(cluster: QueuedCluster, lost_slots: tuple[int, ...]) -> int:
    """Let new pods meet a store that denies their restore. Return the step of its checkpoint."""
    wait_until(cluster, lambda: cluster.status.last_committed is not None)
    cluster.store.denies_reads = True
    for slot in lost_slots:
        delete_pod(cluster, slot, grace_seconds=0)
    wait_until(cluster, lambda: cluster.status.reason == Reason.WAITING_FOR_STORE)
    return max(cluster.store.manifests).step


@pytest.mark.parametrize("lost_slots", [(0, 1), (1,)])
def test_denied_restore_is_released_even_if_other_ranks_wait(lost_slots: tuple[int, ...]) -> None:
    cluster = make_cluster(memory_every=6)
    step = deny_restore(cluster, lost_slots)
    assert any(actor.ranks for actor in cluster.actors.values() if not actor.gone) == (len(lost_slots) == 1)
    restarts = cluster.status.restarts.total
    assert measure_holding_seconds(cluster) <= TIMEOUT_SECONDS
    wait_until(cluster, lambda: not cluster.pods and not cluster.holds_quota)
    assert measure_holding_seconds(cluster) < TIMEOUT_SECONDS - 30
    assert find_blocking_reason(cluster.status) == Reason.WAITING_FOR_STORE

    cluster.store.denies_reads = False
    wait_until(cluster, lambda: cluster.status.state is State.RUNNING)
    status = cluster.status
    assert status.restored is not None
    assert (status.restored.step, status.restarts.total, status.release) == (step, restarts, None)


def test_denied_restore_of_a_script_is_released() -> None:
    checkpoint = {"path": "s3://ckpt/runs", "run": "team/tiny", "directory": "/output"}
    scheduling = {"releaseAfterSeconds": TIMEOUT_SECONDS}
    spec = builders.spec(2, command=["python", "train.py"], checkpoint=checkpoint, scheduling=scheduling)
    cluster = QueuedCluster(seed=1, spec=spec, script_steps=10**6)
    cluster.has_lasting_fault = True
    deny_restore(cluster, (0, 1))
    assert measure_holding_seconds(cluster) <= TIMEOUT_SECONDS


def test_slow_restore_is_never_released() -> None:
    cluster = make_cluster()
    deny_restore(cluster, (0, 1))
    cluster.report_fields = {"restore_wait": RestoreWait(seconds=1000, message="it is still being loaded")}
    advance_clock(cluster, 3 * TIMEOUT_SECONDS)
    assert (cluster.status.release, cluster.admissions) == (None, 1)


@pytest.mark.parametrize("image_unavailable", [True, False])
@pytest.mark.parametrize("peers", [0, 1])
def test_only_a_complete_save_keeps_the_pods(peers: int, image_unavailable: bool) -> None:
    cluster = make_cluster(peers=peers)
    wait_until(cluster, lambda: cluster.status.last_committed is not None)
    cluster.store.up = False
    wait_until(cluster, lambda: has_reached_step(cluster, 30))
    cluster.image_unavailable = image_unavailable
    delete_pod(cluster, 1, grace_seconds=0)
    advance_clock(cluster, 3 * TIMEOUT_SECONDS)
    assert (cluster.status.release is None) == bool(peers), "only a replica completes the survivor's snapshot"
    assert ("only copy" in cluster.status.message) == (bool(peers) and image_unavailable)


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
