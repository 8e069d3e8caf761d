"""Short stories told out, each of a situation that the design speaks of; the seeded ones of `test_sim` find the rest.

`truth` watches here as well: a story need only say how it is to end.
"""

from collections.abc import Callable
from typing import Any

import pytest

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.wire.lineage import CheckpointId
from ciuic_operator.diagnosis.heartbeats import UNREACHABLE_SECONDS
from ciuic_operator.planner.recovery.hang import UNATTRIBUTED_TIMEOUT_FACTOR
from tests.sim.cluster import Cluster, make_spec
from tests.sim.invariants import Violation, identity
from tests.sim.pod import COLLECTIVE, STEP_SECONDS, Actor, Ranks
from tests.sim.scenarios import LIMIT_SECONDS, STEPS, TIMEOUTS, go_on

NEVER = 10_000
"""More steps than any story has."""


def begin(nodes: int = 2, memory_every: int = 1, persist_every: int = 6, **spec: Any) -> Cluster:
    cluster = Cluster(seed=1, spec=make_spec(nodes=nodes, steps=STEPS, **spec))
    cluster.memory_every, cluster.persist_every = memory_every, persist_every
    return cluster


def slot(cluster: Cluster, number: int) -> Actor:
    """In its newest pod."""
    return max((a for a in cluster.actors.values() if a.slot == number), key=lambda a: a.incarnation)


def trains(cluster: Cluster, step: int, attempt: int = 1) -> bool:
    """Every slot has made this step in this attempt."""
    ranks = [actor.ranks for actor in cluster.actors.values() if actor.slot != SPARE]
    return len(ranks) == cluster.spec.nodes and all(
        one is not None and one.alive and one.attempt == attempt and one.step >= step for one in ranks
    )


def kill_rank(cluster: Cluster, number: int) -> None:
    assert slot(cluster, number).kill_rank()
    cluster.hurt()
    cluster.note(f"the rank of slot {number} is killed")


def delete_pod(cluster: Cluster, number: int, grace_seconds: float | None = None) -> None:
    cluster.hurt()
    cluster.delete_pod(slot(cluster, number).uid, grace_seconds)
    cluster.note(f"the pod of slot {number} is deleted")


def starts(cluster: Cluster) -> list[tuple[int, CheckpointId | None]]:
    return cluster.truth.released


def wait_until(cluster: Cluster, so: Callable[[], bool]) -> None:
    cluster.clock.run(LIMIT_SECONDS, so)
    assert so(), cluster.tell_story()


def test_two_crashes_around_one_step_mix_nothing() -> None:
    """Slot 0 copies step 16 of attempt 2, slot 1 that of attempt 3: two states of one step, and neither is whole. The agent
    throws away what its next attempt does not come from, and the planner tells copies apart by step and attempt.
    """
    cluster = begin(persist_every=NEVER)
    wait_until(cluster, lambda: trains(cluster, 5))
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: trains(cluster, 15, attempt=2))
    _crash_between_copies(cluster, CheckpointId(16, 2), first=0, second=1)
    wait_until(cluster, lambda: trains(cluster, 15, attempt=3))
    _crash_between_copies(cluster, CheckpointId(16, 3), first=1, second=0)
    go_on(cluster)
    assert starts(cluster)[2:] == [(3, CheckpointId(15, 2)), (4, CheckpointId(15, 2))]


def _crash_between_copies(cluster: Cluster, copy: CheckpointId, first: int, second: int) -> None:
    slot(cluster, first).copy_seconds, slot(cluster, second).copy_seconds = (0.0, 0.0), (0.3, 0.3)
    wait_until(cluster, lambda: copy in slot(cluster, first).memory)
    assert copy not in slot(cluster, second).memory
    kill_rank(cluster, second)


def test_a_cut_off_attempt_commits_on_and_deletes_nothing() -> None:
    """Its pods are given up with their nodes; they reach the store and each other, and no operator."""
    cluster = begin()
    cluster.upload_seconds = (0.1, 0.3)
    wait_until(cluster, lambda: CheckpointId(12, 1) in cluster.store.manifests)
    lost = [actor.uid for actor in cluster.actors.values()]
    for uid in lost:
        cluster.lose_pod(uid)
    cluster.hurt()
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    kept = len(cluster.deleted)
    go_on(cluster)
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.attempt == 1
    cluster.clock.run(LIMIT_SECONDS, lambda: False)
    assert CheckpointId(STEPS, 1) in cluster.store.manifests, "the old attempt went on to its end"
    assert not [uid for uid, _ in cluster.deleted[kept:] if uid in lost]


def test_a_pod_that_is_asked_to_go_takes_no_step_with_it() -> None:
    """Nothing was in the store before: all ranks stop after one step, and wait for each other's shards."""
    cluster = begin(persist_every=NEVER)
    cluster.upload_seconds = (0.5, 1.5)
    wait_until(cluster, lambda: trains(cluster, 10))
    delete_pod(cluster, 1, grace_seconds=30.0)
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    assert cluster.status.lost_steps == 0
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.step >= 10
    go_on(cluster)


@pytest.mark.parametrize("why", ["the job is suspended", "the node is about to go"])
def test_a_pod_that_goes_while_no_rank_runs_takes_no_step_with_it(why: str) -> None:
    """Nothing was in the store before, and no rank could write a last checkpoint."""
    cluster = begin(persist_every=NEVER)
    cluster.upload_seconds, cluster.spare_nodes = (0.5, 1.5), 1
    wait_until(cluster, lambda: trains(cluster, 10))
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: cluster.status.attempt == 2)
    assert len(starts(cluster)) == 1
    before = slot(cluster, 1).uid
    if why == "the job is suspended":
        cluster.suspended = True
        wait_until(cluster, lambda: cluster.status.state is State.SUSPENDED)
        cluster.suspended = False
    else:
        cluster.leaving.add(cluster.pods[slot(cluster, 1).uid].node or "")
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.step >= 9 and slot(cluster, 1).uid != before
    go_on(cluster)


@pytest.mark.parametrize("moment", ["after-persist", "after-act"])
@pytest.mark.parametrize("of", ["the attempt's number", "the pod's number", "the release"])
def test_an_operator_that_dies_around_its_write_repeats_nothing(moment: str, of: str) -> None:
    """No number twice and no second start are invariants of every story; here the write in question is really hit."""
    cluster = begin()
    wait_until(cluster, lambda: trains(cluster, 10))
    delete_pod(cluster, 1)
    status = {
        "the attempt's number": lambda: True,
        "the pod's number": lambda: cluster.status.attempt == 2,
        "the release": lambda: cluster.status.attempt == 2 and cluster.status.next_incarnation == 3,
    }
    wait_until(cluster, status[of])
    cluster.crash_next = moment
    wait_until(cluster, lambda: cluster.operator is None)
    assert cluster.status.attempt == 2
    assert cluster.status.ranks_started == (of == "the release")
    go_on(cluster)
    assert [attempt for attempt, _ in starts(cluster)] == [1, 2]
    assert cluster.status.restarts.total == 1


@pytest.mark.parametrize("dies", [False, True], ids=["all is well", "a rank dies"])
def test_ten_minutes_without_an_operator(dies: bool) -> None:
    """Nothing changes for a running job; what fails meanwhile is recovered within 15 s of the operator's return."""
    away_seconds, returns_within = 600, 15
    cluster = Cluster(seed=1, spec=make_spec(nodes=2, steps=round(1.5 * away_seconds / STEP_SECONDS)))
    wait_until(cluster, lambda: trains(cluster, 10))
    cluster.stop_operator()
    pass_seconds(cluster, away_seconds)
    step = round(0.9 * away_seconds / STEP_SECONDS)
    assert trains(cluster, step) and max(cluster.store.manifests).step >= step, "made, and in the store"
    if dies:
        kill_rank(cluster, 1)
        pass_seconds(cluster, 60)
    cluster.start_operator()
    pass_seconds(cluster, returns_within)
    assert trains(cluster, step, attempt=1 + dies)
    assert cluster.status.restarts.total == dies


def test_a_pod_that_goes_before_the_first_commit_means_step_0_and_that_is_said() -> None:
    cluster = begin(persist_every=NEVER)
    wait_until(cluster, lambda: trains(cluster, 3))
    delete_pod(cluster, 1, grace_seconds=0.0)
    go_on(cluster)
    assert starts(cluster) == [(1, None), (2, None)]
    assert Reason.NO_CHECKPOINT_YET in cluster.reasons


def test_a_lost_pod_goes_on_from_its_neighbours_memory() -> None:
    """One pod at a time, before anything was committed; two beside each other take the copies with them."""
    cluster = begin(nodes=3, persist_every=NEVER, peers=1)
    wait_until(cluster, lambda: trains(cluster, 10))
    delete_pod(cluster, 1, grace_seconds=0.0)
    wait_until(cluster, lambda: trains(cluster, 20, attempt=2))
    delete_pod(cluster, 1, grace_seconds=0.0)
    delete_pod(cluster, 2, grace_seconds=0.0)
    go_on(cluster)
    (_, first), (_, second), (_, third) = starts(cluster)
    assert first is None and second is not None and second.step >= 7 and third is None


def test_a_store_that_was_emptied_after_a_commit_ends_the_job() -> None:
    cluster = begin()
    wait_until(cluster, lambda: cluster.status.last_committed is not None)
    cluster.store.manifests.clear()
    cluster.store.shards.clear()
    for number in (0, 1):
        delete_pod(cluster, number)
    cluster.clock.run(LIMIT_SECONDS, lambda: cluster.status.state is State.FAILED)
    assert cluster.status.reason == Reason.CHECKPOINTS_LOST, cluster.tell_story()
    assert starts(cluster) == [(1, None)], "never at step 0"


def test_with_the_store_away_memory_is_enough() -> None:
    cluster = begin()
    wait_until(cluster, lambda: trains(cluster, 20))
    cluster.store.up = False
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: trains(cluster, 22, attempt=2))
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.step >= 19
    cluster.store.up = True
    go_on(cluster)


def test_several_faults_at_once_cost_one_restart() -> None:
    cluster = begin(nodes=4)
    wait_until(cluster, lambda: trains(cluster, 20) and CheckpointId(18, 1) in cluster.store.manifests)
    cluster.stop_operator()
    cluster.store.up = False
    kill_rank(cluster, 0)
    delete_pod(cluster, 1)
    slot(cluster, 2).restart_container()
    cut = slot(cluster, 3).uid
    cluster.network.cut.add(cut)
    cluster.hurt()
    cluster.clock.after(10, cluster.start_operator)
    cluster.clock.after(20, lambda: setattr(cluster.store, "up", True))
    cluster.clock.after(30, lambda: cluster.network.cut.discard(cut))
    go_on(cluster)
    assert [attempt for attempt, _ in starts(cluster)] == [1, 2]
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.step == 18, "with the pod its shards of newer copies went"


def test_a_restart_without_a_cause_of_its_own_is_found() -> None:
    """Also after two faults that cost one restart together."""
    cluster = begin()
    wait_until(cluster, lambda: trains(cluster, 10))
    kill_rank(cluster, 0)
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: trains(cluster, 20, attempt=2))
    cluster.restart_asked = "by nobody in this story"
    with pytest.raises(Violation, match="without a cause"):
        wait_until(cluster, lambda: cluster.status.attempt == 3)


def test_nobody_waits_for_a_pod_to_end() -> None:
    """A lost one may take for ever, and the ranks of the others are ended in their pods."""
    cluster = begin(nodes=3)
    wait_until(cluster, lambda: trains(cluster, 20))
    old, since = slot(cluster, 1), cluster.clock.now
    cluster.hurt()
    cluster.delete_pod(old.uid, grace_seconds=NEVER)
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    assert old.uid in cluster.pods and cluster.clock.now - since < 10
    assert len(cluster.names) == 4, "healthy pods stay"


@pytest.mark.parametrize("number", [0, 1])
def test_a_spare_takes_over_before_a_new_pod_could_run(number: int) -> None:
    cluster = begin(watchdog={"spares": 1})
    cluster.spare_nodes = 1
    wait_until(cluster, lambda: trains(cluster, 20) and cluster.status.spares == "1/1")
    delete_pod(cluster, number)
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    assert cluster.pods["uid-tiny-spare-2"].slot == number, "nobody waited for a new pod"
    wait_until(cluster, lambda: cluster.status.spares == "1/1")
    go_on(cluster)
    assert len(cluster.names) == 4, "two ranks' pods, a spare, and another"


def test_a_spare_that_got_the_only_node_serves_there() -> None:
    """Pods of ranks and spares wait alike, and the scheduler knows no difference."""
    cluster = begin(watchdog={"spares": 2})
    wait_until(cluster, lambda: trains(cluster, 20) and len(cluster.names) == 4)
    delete_pod(cluster, 1)
    go_on(cluster)


@pytest.mark.parametrize(("spare_nodes", "too_small", "moves"), [(0, False, 0), (1, False, 1), (1, True, 0)])
def test_ranks_that_fail_twice_on_a_node_go_to_another(spare_nodes: int, too_small: bool, moves: int) -> None:
    cluster = begin()
    cluster.spare_nodes, cluster.too_small = spare_nodes, too_small
    wait_until(cluster, lambda: trains(cluster, 8))
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: trains(cluster, 14, attempt=2))
    kill_rank(cluster, 1)
    go_on(cluster)
    assert [attempt for attempt, _ in starts(cluster)] == [1, 2, 3] and cluster.moves == moves
    assert [one.required for one in cluster.status.excluded_nodes] == [not too_small] * spare_nodes
    assert len(cluster.names) == (2, 3, 4)[spare_nodes + too_small]


def test_a_fault_before_the_release_costs_no_attempt_of_its_own() -> None:
    cluster = begin(nodes=3)
    wait_until(cluster, lambda: trains(cluster, 14) and cluster.status.last_committed is not None)
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: cluster.status.attempt == 2)
    assert not cluster.status.ranks_started
    delete_pod(cluster, 2)
    go_on(cluster)
    assert cluster.status.restarts.total == 1


def test_a_fault_after_the_release_and_before_the_first_step_is_one_more_attempt() -> None:
    cluster = begin(nodes=3)
    wait_until(cluster, lambda: trains(cluster, 14))
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: trains(cluster, 0, attempt=2))
    kill_rank(cluster, 2)
    go_on(cluster)
    (_, first), (_, second) = starts(cluster)[1:]
    assert first == second == identity(cluster.status.restored), "nothing newer was made in between"


def hang(cluster: Cluster, at: str) -> Ranks:
    """The rank of slot 1 stands still; its peers wait for it in the collective."""
    wait_until(cluster, lambda: trains(cluster, 10))
    ranks = slot(cluster, 1).ranks
    assert ranks is not None
    ranks.hangs_at = at
    cluster.hurt()
    cluster.note(f"slot 1 hangs at {at}")
    return ranks


@pytest.mark.parametrize(
    ("at", "limits", "rank"),
    [
        pytest.param("train/data.py:10 fetch", 1.0, 1, id="stacks-name-the-culprit"),
        pytest.param(COLLECTIVE, UNATTRIBUTED_TIMEOUT_FACTOR, None, id="stacks-name-nobody"),
    ],
)
def test_a_hang_is_ended_after_its_limit_or_three_without_a_culprit(at: str, limits: float, rank: int | None) -> None:
    cluster = begin(nodes=3, watchdog={"timeouts": TIMEOUTS})
    since = hang(cluster, at).moved_at
    wait_until(cluster, lambda: cluster.status.attempt == 2)
    limit_seconds = limits * TIMEOUTS["stepSeconds"]
    assert limit_seconds <= cluster.clock.now - since < limit_seconds + 5
    failure = cluster.status.last_failure
    assert failure is not None
    assert (failure.reason, failure.rank) == (Reason.HANG, rank)
    go_on(cluster)
    assert cluster.status.restarts.total == 1


def cut_off(cluster: Cluster, *slots: int, from_pods: bool = True) -> list[str]:
    """These slots reach no operator and, unless told otherwise, no other pod."""
    alone = [slot(cluster, number).uid for number in slots]
    cluster.network.cut.update(alone)
    if from_pods:
        cluster.network.apart.update(
            frozenset((uid, other)) for uid in alone for other in cluster.actors if other != uid
        )
    cluster.note(f"{alone} are cut off")
    return alone


def pass_seconds(cluster: Cluster, seconds: float) -> None:
    until = cluster.clock.now + seconds
    cluster.clock.after(seconds, lambda: None)
    cluster.clock.run(until, lambda: False)


def test_a_pod_that_nobody_hears_costs_one_restart_within_20_seconds() -> None:
    cluster = begin(nodes=3)
    cluster.spare_nodes = 1
    wait_until(cluster, lambda: trains(cluster, 14) and CheckpointId(12, 1) in cluster.store.manifests)
    (lost,) = cut_off(cluster, 1)
    cluster.hurt()
    began = cluster.clock.now
    wait_until(cluster, lambda: len(starts(cluster)) == 2)
    assert cluster.clock.now - began < 20
    assert cluster.status.last_failure is not None and cluster.status.last_failure.reason == Reason.POD_LOST
    go_on(cluster)
    assert cluster.status.restarts.total == 1
    assert lost in cluster.unreachable, "it lived on, and harmed nothing"
    assert [one.node for one in cluster.status.excluded_nodes] == ["node1"] and cluster.moves == 1


@pytest.mark.parametrize("slots", [(1,), (0, 1, 2)], ids=["one pod", "all pods"])
def test_a_cut_between_pods_and_operator_alone_changes_nothing(slots: tuple[int, ...]) -> None:
    cluster = begin(nodes=3)
    wait_until(cluster, lambda: trains(cluster, 3))
    cut = cut_off(cluster, *slots, from_pods=False)
    pass_seconds(cluster, 25)
    cluster.network.cut.difference_update(cut)
    go_on(cluster)
    assert cluster.status.restarts.total == 0


def test_a_pod_that_the_operator_never_hears_again_is_made_anew_when_ranks_have_to_start() -> None:
    """Its neighbours hear it, so that it is not lost, and nobody can tell it of the next attempt."""
    cluster = begin(nodes=3)
    wait_until(cluster, lambda: trains(cluster, 3))
    (deaf,) = cut_off(cluster, 1, from_pods=False)
    pass_seconds(cluster, 2)
    kill_rank(cluster, 2)
    since = cluster.clock.now
    wait_until(cluster, lambda: trains(cluster, 20, attempt=2))
    assert cluster.clock.now - since < UNREACHABLE_SECONDS + 20
    assert deaf not in cluster.pods and cluster.status.restarts.total == 1
    go_on(cluster)


def test_a_pod_that_is_not_heard_keeps_the_only_copies() -> None:
    cluster = begin(nodes=3, persist_every=NEVER)
    wait_until(cluster, lambda: trains(cluster, 10))
    (deaf,) = cut_off(cluster, 1, from_pods=False)
    pass_seconds(cluster, 5)
    kill_rank(cluster, 2)
    pass_seconds(cluster, 3 * UNREACHABLE_SECONDS)
    cluster.network.cut.clear()
    go_on(cluster)
    restored = starts(cluster)[1][1]
    assert restored is not None and restored.step >= 10 and deaf in cluster.pods


def test_pods_that_are_heard_again_one_after_the_other_all_stay() -> None:
    """Nobody reached the operator for longer than it waits for a pod, and a rank died meanwhile."""
    cluster = begin(nodes=3)
    wait_until(cluster, lambda: trains(cluster, 10) and bool(cluster.store.manifests))
    cut_off(cluster, 0, 1, 2, from_pods=False)
    kill_rank(cluster, 0)
    pass_seconds(cluster, UNREACHABLE_SECONDS + 10)
    pods = set(cluster.pods)
    for uid in sorted(cluster.network.cut):
        cluster.network.cut.discard(uid)
        pass_seconds(cluster, 10)
    go_on(cluster)
    assert set(cluster.pods) == pods and cluster.status.restarts.total == 1


def test_a_job_ends_without_the_word_of_a_pod_that_is_not_heard() -> None:
    cluster = begin(nodes=3)
    wait_until(cluster, lambda: trains(cluster, 3))
    cut_off(cluster, 1, from_pods=False)
    go_on(cluster)
    assert cluster.status.restarts.total == 0 and CheckpointId(STEPS, 1) in cluster.store.manifests


def test_a_lost_node_is_left_at_once_also_when_all_others_have_been_lost_before() -> None:
    """They are back, and Kubernetes calls the one that has just gone ready for a while."""
    cluster = begin(nodes=2)
    cluster.spare_nodes = 1
    for attempt in (2, 3):
        wait_until(cluster, lambda: trains(cluster, 0, attempt - 1))  # noqa: B023
        pass_seconds(cluster, 15)
        left = cluster.pods[slot(cluster, 1).uid].node
        cut_off(cluster, 1)
        cluster.hurt()
        wait_until(cluster, lambda: cluster.status.attempt == attempt)  # noqa: B023
        since = cluster.clock.now
        wait_until(cluster, lambda: trains(cluster, 0, attempt))  # noqa: B023
        assert cluster.pods[slot(cluster, 1).uid].node != left
        assert cluster.clock.now - since < 10


def test_most_pods_at_once_are_no_fault_of_theirs() -> None:
    cluster = begin(nodes=3)
    wait_until(cluster, lambda: trains(cluster, 3))
    cut_off(cluster, 1, 2)
    pass_seconds(cluster, 60)
    assert cluster.status.restarts.total == 0
    cluster.network.cut.clear()
    cluster.network.apart.clear()
    go_on(cluster)
    assert cluster.status.restarts.total == 0


def test_a_fresh_operator_listens_before_it_calls_a_pod_lost() -> None:
    """Also of a pod that it has never heard: its neighbours remember where it was."""
    cluster = begin(nodes=3)
    wait_until(cluster, lambda: trains(cluster, 3))
    cluster.stop_operator()
    cut_off(cluster, 1)
    cluster.hurt()
    pass_seconds(cluster, 30)
    cluster.start_operator()
    pass_seconds(cluster, 14)
    assert cluster.status.attempt == 1
    wait_until(cluster, lambda: cluster.status.attempt == 2)
    go_on(cluster)
    assert cluster.status.restarts.total == 1


def test_a_model_that_diverged_goes_on_before_that_and_never_meets_those_samples_again() -> None:
    """Nor after another failure, from the checkpoint that was made before they were known."""
    cluster = begin(persist_every=NEVER)
    cluster.poisoned.add(20)
    cluster.hurt(Reason.ROLLED_BACK)
    wait_until(cluster, lambda: trains(cluster, 18, attempt=2))
    cluster.memory_every = NEVER
    wait_until(cluster, lambda: trains(cluster, 19, attempt=2))
    kill_rank(cluster, 1)
    go_on(cluster)
    assert starts(cluster) == [(1, None), (2, CheckpointId(18, 1)), (3, CheckpointId(18, 1))]
    assert cluster.status.rollbacks == 1 and cluster.status.last_failure is not None


def test_a_whole_network_that_comes_back_costs_nothing() -> None:
    """The operator hears the pods again one after the other, and the first of them have not had an answer from the rest."""
    cluster = begin(nodes=4)
    wait_until(cluster, lambda: trains(cluster, 3))
    cut_off(cluster, 0, 1, 2, 3)
    pass_seconds(cluster, 30)
    for uid in sorted(cluster.network.cut):
        cluster.network.cut.discard(uid)
        pass_seconds(cluster, 1.5)
    cluster.network.apart.clear()
    go_on(cluster)
    assert cluster.status.restarts.total == 0


@pytest.mark.parametrize("dies", [False, True], ids=["all is well", "a pod is deleted"])
def test_a_watch_that_stands_still(dies: bool) -> None:
    """The operator learns from agents and from answers to its own calls what the watch does not show."""
    cluster = begin()
    wait_until(cluster, lambda: trains(cluster, 10))
    cluster.watch_stands_until = cluster.clock.now + 60
    if dies:
        delete_pod(cluster, 1, grace_seconds=0.0)
    go_on(cluster)
    assert cluster.status.restarts.total == dies


def test_an_image_that_is_gone_is_waited_for() -> None:
    cluster = begin()
    wait_until(cluster, lambda: trains(cluster, 10))
    cluster.image_gone = True
    delete_pod(cluster, 1)
    pass_seconds(cluster, 120)
    assert cluster.status.reason == Reason.IMAGE_UNAVAILABLE, cluster.tell_story()
    cluster.image_gone = False
    go_on(cluster)
    assert len(cluster.names) == 3 and cluster.status.restarts.total == 1


@pytest.mark.parametrize("seconds", [-3600.0, 3600.0])
def test_a_clock_that_jumps(seconds: float) -> None:
    """There and back, with a failure each time."""
    cluster = begin()
    wait_until(cluster, lambda: trains(cluster, 10))
    cluster.clock_off_seconds = seconds
    pass_seconds(cluster, 5)
    assert cluster.status.attempt == 1
    kill_rank(cluster, 1)
    wait_until(cluster, lambda: trains(cluster, 25, attempt=2))
    cluster.clock_off_seconds = 0.0
    kill_rank(cluster, 0)
    go_on(cluster)
    assert cluster.status.restarts.total == 2
