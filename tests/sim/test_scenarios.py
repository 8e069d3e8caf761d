"""Handwritten recovery scenarios. The invariants are checked throughout, so tests assert only the outcome."""

from functools import partial

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_operator.watchdog.hang_detection import UNATTRIBUTED_TIMEOUT_FACTOR
from ciuic_operator.watchdog.heartbeats import UNREACHABLE_SECONDS
from ciuic_store import retention
from tests.sim.actions import (
    NEVER,
    advance_clock,
    delete_pod,
    hang,
    has_reached_step,
    kill_rank,
    slot,
    start_cluster,
    wait_until,
)
from tests.sim.cluster import Cluster, make_spec
from tests.sim.invariants import Violation, identity
from tests.sim.pod import COLLECTIVE, STEP_SECONDS
from tests.sim.scenarios import LIMIT_SECONDS, STEPS, TIMEOUTS, run_to_completion


def starts(cluster: Cluster) -> list[tuple[int, CheckpointId | None]]:
    return cluster.invariants.starts


def test_crashes_during_snapshots_do_not_mix_attempts() -> None:
    """Slot 0 snapshots step 16 in attempt 2 and slot 1 in attempt 3. Neither snapshot may be restored."""
    cluster = start_cluster(persist_every=NEVER)
    wait_until(cluster, lambda: has_reached_step(cluster, 5))
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: has_reached_step(cluster, 15, attempt=2))
    _crash_between_snapshots(cluster, CheckpointId(16, 2), first=0, second=1)
    wait_until(cluster, lambda: has_reached_step(cluster, 15, attempt=3))
    _crash_between_snapshots(cluster, CheckpointId(16, 3), first=1, second=0)
    run_to_completion(cluster)
    assert starts(cluster)[2:] == [(3, CheckpointId(15, 2)), (4, CheckpointId(15, 2))]


def _crash_between_snapshots(cluster: Cluster, copy: CheckpointId, first: int, second: int) -> None:
    slot(cluster, first).snapshot_seconds = (0.0, 0.0)
    slot(cluster, second).snapshot_seconds = (0.3, 0.3)
    wait_until(cluster, lambda: copy in slot(cluster, first).memory)
    assert copy not in slot(cluster, second).memory
    kill_rank(cluster, second)


def test_isolated_attempt_keeps_committing_but_deletes_nothing() -> None:
    """The evicted pods still reach S3 and each other, but not the operator."""
    cluster = start_cluster()
    cluster.upload_seconds = (0.1, 0.3)
    wait_until(cluster, lambda: CheckpointId(12, 1) in cluster.store.manifests)
    lost = [actor.uid for actor in cluster.actors.values()]
    for uid in lost:
        cluster.lose_pod(uid)
    cluster.record_fault()
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    kept = len(cluster.deleted)
    run_to_completion(cluster)
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.attempt == 1
    cluster.clock.run(LIMIT_SECONDS, lambda: False)
    assert CheckpointId(STEPS, 1) in cluster.store.manifests, "the old attempt went on to its end"
    assert not [uid for uid, _ in cluster.deleted[kept:] if uid in lost]


def test_restarts_do_not_add_to_the_stored_checkpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    def restart_repeatedly() -> None:
        cluster = start_cluster(memory_every=2, persist_every=2)
        cluster.upload_seconds = (0.1, 0.2)
        for attempt in (1, 2, 3):
            wait_until(cluster, partial(has_reached_step, cluster, 5 * attempt, attempt))
            kill_rank(cluster, 1)
        run_to_completion(cluster)

    restart_repeatedly()
    monkeypatch.setattr(retention, "_find_restored", lambda _, attempts, keep: {link.restored for link in attempts})
    with pytest.raises(Violation, match="checkpoints remain"):
        restart_repeatedly()


def test_graceful_pod_deletion_loses_no_steps() -> None:
    """S3 starts empty. All ranks stop after the same step and upload their shards."""
    cluster = start_cluster(persist_every=NEVER)
    cluster.upload_seconds = (0.5, 1.5)
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    delete_pod(cluster, 1, grace_seconds=30.0)
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    assert cluster.status.lost_steps == 0
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.step >= 10
    run_to_completion(cluster)


@pytest.mark.parametrize("cause", ["the job is suspended", "the node is terminating"])
def test_drain_between_attempts_uploads_snapshots(cause: str) -> None:
    """S3 starts empty, and no rank is running to write a final checkpoint."""
    cluster = start_cluster(persist_every=NEVER)
    cluster.upload_seconds = (0.5, 1.5)
    cluster.spare_nodes = 1
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: cluster.status.attempt == 2)
    assert len(starts(cluster)) == 1
    before = slot(cluster, 1).uid
    if cause == "the job is suspended":
        cluster.suspended = True
        wait_until(cluster, lambda: cluster.status.state is State.SUSPENDED)
        cluster.suspended = False
    else:
        cluster.terminating_nodes.add(cluster.pods[slot(cluster, 1).uid].node or "")
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.step >= 9 and slot(cluster, 1).uid != before
    run_to_completion(cluster)


@pytest.mark.parametrize("moment", ["after-persist", "after-act"])
@pytest.mark.parametrize("write", ["the stop", "the attempt's number", "the pod's number", "the rank start"])
def test_operator_crash_around_status_write_repeats_nothing(moment: str, write: str) -> None:
    """The operator crashes at each critical write, which random scenarios rarely hit."""
    cluster = start_cluster()
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    delete_pod(cluster, 1)
    status = {
        "the stop": lambda: True,
        "the attempt's number": lambda: cluster.status.stop is not None,
        "the pod's number": lambda: cluster.status.attempt == 2,
        "the rank start": lambda: cluster.status.attempt == 2 and cluster.status.next_incarnation == 4,
    }
    wait_until(cluster, status[write])
    cluster.crash_next = moment
    wait_until(cluster, lambda: cluster.operator is None)
    assert cluster.status.attempt == (1 if write == "the stop" else 2)
    assert cluster.status.ranks_started == (write in ("the stop", "the rank start"))
    run_to_completion(cluster)
    assert [attempt for attempt, _ in starts(cluster)] == [1, 2]
    assert cluster.status.restarts.total == 1


@pytest.mark.parametrize("dies", [False, True], ids=["no fault", "a rank dies"])
def test_ten_minutes_without_an_operator(dies: bool) -> None:
    """Nothing changes for a running job; what fails meanwhile is recovered within 15 s of the operator's return."""
    away_seconds = 600
    returns_within = 15
    cluster = Cluster(seed=1, spec=make_spec(nodes=2, steps=round(1.5 * away_seconds / STEP_SECONDS)))
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    cluster.stop_operator()
    advance_clock(cluster, away_seconds)
    step = round(0.9 * away_seconds / STEP_SECONDS)
    assert has_reached_step(cluster, step) and max(cluster.store.manifests).step >= step, "made, and in the store"
    if dies:
        kill_rank(cluster, 1)
        advance_clock(cluster, 60)
    cluster.start_operator()
    advance_clock(cluster, returns_within)
    assert has_reached_step(cluster, step, attempt=1 + dies)
    assert cluster.status.restarts.total == dies


def test_pod_loss_before_first_commit_reports_restart_from_zero() -> None:
    cluster = start_cluster(persist_every=NEVER)
    wait_until(cluster, lambda: has_reached_step(cluster, 3))
    delete_pod(cluster, 1, grace_seconds=0.0)
    run_to_completion(cluster)
    assert starts(cluster) == [(1, None), (2, None)]
    assert Reason.NO_CHECKPOINT_YET in cluster.reasons


def test_lost_pod_restores_from_peer_replica() -> None:
    """Replicas cover the loss of one pod, but not of two adjacent pods."""
    cluster = start_cluster(nodes=3, persist_every=NEVER, peers=1)
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    delete_pod(cluster, 1, grace_seconds=0.0)
    wait_until(cluster, lambda: has_reached_step(cluster, 20, attempt=2))
    delete_pod(cluster, 1, grace_seconds=0.0)
    delete_pod(cluster, 2, grace_seconds=0.0)
    run_to_completion(cluster)
    (_, first), (_, second), (_, third) = starts(cluster)
    assert first is None and second is not None and second.step >= 7 and third is None


def test_job_fails_if_committed_checkpoints_disappear() -> None:
    cluster = start_cluster()
    wait_until(cluster, lambda: cluster.status.last_committed is not None)
    cluster.store.manifests.clear()
    cluster.store.shards.clear()
    for number in (0, 1):
        delete_pod(cluster, number)
    cluster.clock.run(LIMIT_SECONDS, lambda: cluster.status.state is State.FAILED)
    assert cluster.status.reason == Reason.CHECKPOINTS_LOST, cluster.format_log()
    assert starts(cluster) == [(1, None)], "never at step 0"


def test_job_restores_from_memory_during_s3_outage() -> None:
    cluster = start_cluster()
    wait_until(cluster, lambda: has_reached_step(cluster, 20))
    cluster.store.up = False
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: has_reached_step(cluster, 22, attempt=2))
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.step >= 19
    cluster.store.up = True
    run_to_completion(cluster)


def test_several_faults_at_once_cost_one_restart() -> None:
    cluster = start_cluster(nodes=4)
    wait_until(cluster, lambda: has_reached_step(cluster, 20) and CheckpointId(18, 1) in cluster.store.manifests)
    cluster.stop_operator()
    cluster.store.up = False
    kill_rank(cluster, 0)
    delete_pod(cluster, 1)
    slot(cluster, 2).restart_container()
    cut = slot(cluster, 3).uid
    cluster.network.disconnected.add(cut)
    cluster.record_fault()
    cluster.clock.after(10, cluster.start_operator)
    cluster.clock.after(20, lambda: setattr(cluster.store, "up", True))
    cluster.clock.after(30, lambda: cluster.network.disconnected.discard(cut))
    run_to_completion(cluster)
    assert [attempt for attempt, _ in starts(cluster)] == [1, 2]
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.step == 18, "newer snapshots lost a shard with the pod"


def test_unexplained_restart_violates_invariant() -> None:
    """Two faults that shared one restart do not justify a later restart."""
    cluster = start_cluster()
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    kill_rank(cluster, 0)
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: has_reached_step(cluster, 20, attempt=2))
    cluster.restart_request = "unrecorded request"
    with pytest.raises(Violation, match="without a cause"):
        wait_until(cluster, lambda: cluster.status.attempt == 3)


def test_restart_does_not_wait_for_pod_termination() -> None:
    """A lost pod may never terminate. The other pods restart their ranks in place."""
    cluster = start_cluster(nodes=3)
    wait_until(cluster, lambda: has_reached_step(cluster, 20))
    old = slot(cluster, 1)
    since = cluster.clock.now
    cluster.record_fault()
    cluster.delete_pod(old.uid, grace_seconds=NEVER)
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    assert old.uid in cluster.pods and cluster.clock.now - since < 10
    assert len(cluster.names) == 4, "healthy pods stay"


@pytest.mark.parametrize("number", [0, 1])
def test_a_spare_takes_over_before_a_new_pod_could_run(number: int) -> None:
    cluster = start_cluster(watchdog={"spares": 1})
    cluster.spare_nodes = 1
    wait_until(cluster, lambda: has_reached_step(cluster, 20) and cluster.status.ready_spares == 1)
    delete_pod(cluster, number)
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    assert cluster.pods["uid-tiny-spare-2"].slot == number, "the spare was promoted"
    wait_until(cluster, lambda: cluster.status.ready_spares == 1)
    run_to_completion(cluster)
    assert len(cluster.names) == 4, "two ranks' pods, a spare, and another"


def test_spare_on_the_only_free_node_is_promoted() -> None:
    """The scheduler does not prefer pending rank pods to pending spares."""
    cluster = start_cluster(watchdog={"spares": 2})
    wait_until(cluster, lambda: has_reached_step(cluster, 20) and len(cluster.names) == 4)
    delete_pod(cluster, 1)
    run_to_completion(cluster)


@pytest.mark.parametrize(("spare_nodes", "too_small", "moves"), [(0, False, 0), (1, False, 1), (1, True, 0)])
def test_ranks_that_fail_twice_on_a_node_go_to_another(spare_nodes: int, too_small: bool, moves: int) -> None:
    cluster = start_cluster()
    cluster.spare_nodes = spare_nodes
    cluster.too_small = too_small
    wait_until(cluster, lambda: has_reached_step(cluster, 8))
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: has_reached_step(cluster, 14, attempt=2))
    kill_rank(cluster, 1)
    run_to_completion(cluster)
    assert [attempt for attempt, _ in starts(cluster)] == [1, 2, 3] and cluster.moves == moves
    assert [item.required for item in cluster.status.excluded_nodes] == [not too_small] * spare_nodes
    assert len(cluster.names) == (2, 3, 4)[spare_nodes + too_small]


def test_fault_before_ranks_start_adds_no_attempt() -> None:
    cluster = start_cluster(nodes=3)
    wait_until(cluster, lambda: has_reached_step(cluster, 14) and cluster.status.last_committed is not None)
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: cluster.status.attempt == 2)
    assert not cluster.status.ranks_started
    delete_pod(cluster, 2)
    run_to_completion(cluster)
    assert cluster.status.restarts.total == 1


def test_fault_before_first_step_adds_an_attempt() -> None:
    cluster = start_cluster(nodes=3)
    wait_until(cluster, lambda: has_reached_step(cluster, 14))
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: has_reached_step(cluster, 0, attempt=2))
    kill_rank(cluster, 2)
    run_to_completion(cluster)
    (_, first), (_, second) = starts(cluster)[1:]
    assert first == second == identity(cluster.status.restored), "nothing newer was made in between"


@pytest.mark.parametrize(
    ("at", "limits", "rank"),
    [
        pytest.param("train/data.py:10 fetch", 1.0, 1, id="suspect-rank"),
        pytest.param(COLLECTIVE, UNATTRIBUTED_TIMEOUT_FACTOR, None, id="no-suspect-rank"),
    ],
)
def test_hang_timeout_is_longer_without_a_suspect_rank(at: str, limits: float, rank: int | None) -> None:
    cluster = start_cluster(nodes=3, watchdog={"timeouts": TIMEOUTS})
    since = hang(cluster, at).moved_at
    wait_until(cluster, lambda: cluster.status.attempt == 2)
    limit_seconds = limits * TIMEOUTS["stepSeconds"]
    assert limit_seconds <= cluster.clock.now - since < limit_seconds + 5
    failure = cluster.status.last_failure
    assert failure is not None
    assert (failure.reason, failure.rank) == (Reason.HANG, rank)
    run_to_completion(cluster)
    assert cluster.status.restarts.total == 1


def disconnect(cluster: Cluster, *slots: int, from_pods: bool = True) -> list[str]:
    """Disconnect slots from the operator and, by default, from all other pods."""
    isolated = [slot(cluster, number).uid for number in slots]
    cluster.network.disconnected.update(isolated)
    if from_pods:
        cluster.network.partitions.update(
            frozenset((uid, other)) for uid in isolated for other in cluster.actors if other != uid
        )
    cluster.log(f"{isolated} are cut off")
    return isolated


def test_isolated_pod_causes_one_restart_within_20_seconds() -> None:
    cluster = start_cluster(nodes=3)
    cluster.spare_nodes = 1
    wait_until(cluster, lambda: has_reached_step(cluster, 14) and CheckpointId(12, 1) in cluster.store.manifests)
    (lost,) = disconnect(cluster, 1)
    cluster.record_fault()
    started_at = cluster.clock.now
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    assert cluster.clock.now - started_at < 20
    assert cluster.status.last_failure is not None and cluster.status.last_failure.reason == Reason.POD_LOST
    run_to_completion(cluster)
    assert cluster.status.restarts.total == 1
    assert lost in cluster.unreachable, "the isolated pod kept running"
    assert [item.node for item in cluster.status.excluded_nodes] == ["node1"] and cluster.moves == 1


@pytest.mark.parametrize("slots", [(1,), (0, 1, 2)], ids=["one pod", "all pods"])
def test_losing_only_the_operator_connection_causes_no_restart(slots: tuple[int, ...]) -> None:
    cluster = start_cluster(nodes=3)
    wait_until(cluster, lambda: has_reached_step(cluster, 3))
    cut = disconnect(cluster, *slots, from_pods=False)
    advance_clock(cluster, 25)
    cluster.network.disconnected.difference_update(cut)
    run_to_completion(cluster)
    assert cluster.status.restarts.total == 0


def test_disconnected_pod_is_replaced_at_next_restart() -> None:
    """The pod is not lost, because its peers reach it, but it cannot receive the next directive."""
    cluster = start_cluster(nodes=3)
    wait_until(cluster, lambda: has_reached_step(cluster, 3))
    (disconnected,) = disconnect(cluster, 1, from_pods=False)
    advance_clock(cluster, 2)
    kill_rank(cluster, 2)
    since = cluster.clock.now
    wait_until(cluster, lambda: has_reached_step(cluster, 20, attempt=2))
    assert cluster.clock.now - since < UNREACHABLE_SECONDS + 20
    assert disconnected not in cluster.pods and cluster.status.restarts.total == 1
    run_to_completion(cluster)


def test_disconnected_pod_with_the_only_snapshots_is_kept() -> None:
    cluster = start_cluster(nodes=3, persist_every=NEVER)
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    (disconnected,) = disconnect(cluster, 1, from_pods=False)
    advance_clock(cluster, 5)
    kill_rank(cluster, 2)
    advance_clock(cluster, 3 * UNREACHABLE_SECONDS)
    cluster.network.disconnected.clear()
    run_to_completion(cluster)
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.step >= 10 and disconnected in cluster.pods


def test_pods_that_reconnect_gradually_are_kept() -> None:
    """A rank fails while all agents are disconnected for longer than the timeout."""
    cluster = start_cluster(nodes=3)
    wait_until(cluster, lambda: has_reached_step(cluster, 10) and bool(cluster.store.manifests))
    disconnect(cluster, 0, 1, 2, from_pods=False)
    kill_rank(cluster, 0)
    advance_clock(cluster, UNREACHABLE_SECONDS + 10)
    pods = set(cluster.pods)
    for uid in sorted(cluster.network.disconnected):
        cluster.network.disconnected.discard(uid)
        advance_clock(cluster, 10)
    run_to_completion(cluster)
    assert set(cluster.pods) == pods and cluster.status.restarts.total == 1


def test_job_completes_despite_a_disconnected_pod() -> None:
    cluster = start_cluster(nodes=3)
    wait_until(cluster, lambda: has_reached_step(cluster, 3))
    disconnect(cluster, 1, from_pods=False)
    run_to_completion(cluster)
    assert cluster.status.restarts.total == 0 and CheckpointId(STEPS, 1) in cluster.store.manifests


def test_lost_node_is_excluded_even_if_all_others_were_lost_before() -> None:
    """The other nodes have recovered, and Kubernetes still reports the newly lost node as ready."""
    cluster = start_cluster(nodes=2)
    cluster.spare_nodes = 1
    for attempt in (2, 3):
        wait_until(cluster, lambda: has_reached_step(cluster, 0, attempt - 1))  # noqa: B023
        advance_clock(cluster, 15)
        left = cluster.pods[slot(cluster, 1).uid].node
        disconnect(cluster, 1)
        cluster.record_fault()
        wait_until(cluster, lambda: cluster.status.attempt == attempt)  # noqa: B023
        since = cluster.clock.now
        wait_until(cluster, lambda: has_reached_step(cluster, 0, attempt))  # noqa: B023
        assert cluster.pods[slot(cluster, 1).uid].node != left
        assert cluster.clock.now - since < 10


def test_losing_contact_with_most_pods_causes_no_restart() -> None:
    cluster = start_cluster(nodes=3)
    wait_until(cluster, lambda: has_reached_step(cluster, 3))
    disconnect(cluster, 1, 2)
    advance_clock(cluster, 60)
    assert cluster.status.restarts.total == 0
    cluster.network.disconnected.clear()
    cluster.network.partitions.clear()
    run_to_completion(cluster)
    assert cluster.status.restarts.total == 0


def test_new_operator_waits_before_declaring_a_pod_lost() -> None:
    """Peer reports reveal the loss even though the pod never connected to this operator."""
    cluster = start_cluster(nodes=3)
    wait_until(cluster, lambda: has_reached_step(cluster, 3))
    cluster.stop_operator()
    disconnect(cluster, 1)
    cluster.record_fault()
    advance_clock(cluster, 30)
    cluster.start_operator()
    advance_clock(cluster, 14)
    assert cluster.status.attempt == 1
    wait_until(cluster, lambda: cluster.status.attempt == 2)
    run_to_completion(cluster)
    assert cluster.status.restarts.total == 1


def test_rollback_skips_bad_samples_permanently() -> None:
    """The samples stay skipped after a second restore from a checkpoint that predates the rollback."""
    cluster = start_cluster(persist_every=NEVER)
    cluster.poisoned.add(20)
    cluster.record_fault(Reason.ROLLED_BACK)
    wait_until(cluster, lambda: has_reached_step(cluster, 18, attempt=2))
    cluster.memory_every = NEVER
    wait_until(cluster, lambda: has_reached_step(cluster, 19, attempt=2))
    kill_rank(cluster, 1)
    run_to_completion(cluster)
    assert starts(cluster) == [(1, None), (2, CheckpointId(18, 1)), (3, CheckpointId(18, 1))]
    assert cluster.status.rollbacks == 1 and cluster.status.last_failure is not None


def test_recovery_from_a_full_network_outage_causes_no_restart() -> None:
    """Agents reconnect one by one, and the first ones still report their peers as unreachable."""
    cluster = start_cluster(nodes=4)
    wait_until(cluster, lambda: has_reached_step(cluster, 3))
    disconnect(cluster, 0, 1, 2, 3)
    advance_clock(cluster, 30)
    for uid in sorted(cluster.network.disconnected):
        cluster.network.disconnected.discard(uid)
        advance_clock(cluster, 1.5)
    cluster.network.partitions.clear()
    run_to_completion(cluster)
    assert cluster.status.restarts.total == 0


@pytest.mark.parametrize("dies", [False, True], ids=["no fault", "a pod is deleted"])
def test_job_completes_despite_stalled_watch(dies: bool) -> None:
    """The operator learns from agents and from answers to its own calls what the watch does not show."""
    cluster = start_cluster()
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    cluster.watch_stalled_until = cluster.clock.now + 60
    if dies:
        delete_pod(cluster, 1, grace_seconds=0.0)
    run_to_completion(cluster)
    assert cluster.status.restarts.total == dies


def test_replacement_pod_waits_for_missing_image() -> None:
    cluster = start_cluster()
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    cluster.image_unavailable = True
    delete_pod(cluster, 1)
    advance_clock(cluster, 120)
    assert cluster.status.reason == Reason.IMAGE_UNAVAILABLE, cluster.format_log()
    cluster.image_unavailable = False
    run_to_completion(cluster)
    # The drain's replacement cannot start, so one more pod has tried to find another node.
    assert len(cluster.names) == 4 and cluster.status.restarts.total == 1


@pytest.mark.parametrize("seconds", [-3600.0, 3600.0])
def test_recovery_survives_clock_jumps(seconds: float) -> None:
    """The clock jumps and then returns, and a rank fails after each change."""
    cluster = start_cluster()
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    cluster.clock_offset_seconds = seconds
    advance_clock(cluster, 5)
    assert cluster.status.attempt == 1
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: has_reached_step(cluster, 25, attempt=2))
    cluster.clock_offset_seconds = 0.0
    kill_rank(cluster, 0)
    run_to_completion(cluster)
    assert cluster.status.restarts.total == 2
