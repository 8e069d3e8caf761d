"""Tests for detecting lost pods and network partitions from heartbeats, in jobs with one to six pods."""

from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace as changed

from ciuic_api.reasons import Reason
from ciuic_api.status.job import Failure, ObservedCheckpoint
from ciuic_api.wire.messages import Listener, LogObservation, PeerHealth, Tier, UploadState
from ciuic_operator import planner
from ciuic_operator.core.model import DeletePod, Node, World
from ciuic_operator.core.status import timestamp
from ciuic_operator.diagnosis.heartbeats import Partition, find_lost_pods, find_partition_for_stall, get_peer_slots
from ciuic_operator.planner.placement.node_exclusion import needs_free_nodes
from tests.support.builders import NOW, State, ended, job, pod, quiet, replace, restarting, spec, status, trains, world


def hears(*pairs: tuple[int, float]) -> tuple[PeerHealth, ...]:
    return tuple(PeerHealth(incarnation=number, unreachable_seconds=seconds) for number, seconds in pairs)


def ring_of(nodes: int, silent: dict[int, float], missed: dict[int, float], of: Any = None, **fields: Any) -> World:
    """Build a ring of pods. The two maps give the seconds since the operator and since peers last reached each slot."""
    pods = tuple(pod(slot) for slot in range(nodes))
    reports = {
        slot: trains(slot, peers=hears(*((other, missed.get(other, 0.0)) for other in get_peer_slots(slot, nodes))))
        for slot in range(nodes)
    }
    seen = world(of or job(status(), nodes=nodes), pods, reports, **fields)
    agents = {
        uid: replace(agent, connected=False, heartbeat_age_seconds=silent[slot])
        for slot, uid in enumerate(seen.agents)
        if slot in silent
        for agent in (seen.agents[uid],)
    }
    return replace(seen, agents={**seen.agents, **agents})


@dataclass(frozen=True)
class Case:
    name: str
    world: World
    lost: tuple[int, ...] = ()


THREE = dict.fromkeys((1, 2, 3), 60.0)
TELLS = replace(job(status()), spec=spec(watchdog={"mode": "Notify"}))
REPLACES = replace(job(status()), spec=spec(watchdog={"mode": "Notify", "modes": {"lostPod": "Restart"}}))
CASES = (
    Case("all pods are reachable", ring_of(3, {}, {})),
    Case("unreachable for operator and peer", ring_of(2, {1: 11.0}, {1: 10.0}), (1,)),
    Case("operator timeout not reached", ring_of(2, {1: 9.0}, {1: 20.0})),
    Case("peer timeout not reached", ring_of(2, {1: 60.0}, {1: 9.0})),
    Case("unreachable only for the operator", ring_of(2, {1: 3600.0}, {})),
    Case("unreachable only for peers", ring_of(3, {}, {1: 3600.0})),
    Case("peers lost contact long before the operator", ring_of(3, {1: 60.0}, {1: 5000.0})),
    Case("peers lost contact shortly before the operator", ring_of(3, {1: 60.0}, {1: 100.0}), (1,)),
    Case("single pod has no peers", ring_of(1, {0: 3600.0}, {})),
    Case("most pods are unreachable", ring_of(3, {1: 60.0, 2: 60.0}, {1: 60.0, 2: 60.0})),
    Case("most pods disconnect in sequence", ring_of(3, {1: 10.2, 2: 9.8}, {1: 60.0, 2: 60.0})),
    Case("two adjacent pods of four", ring_of(4, {1: 60.0, 2: 60.0}, {1: 60.0, 2: 60.0}), (1, 2)),
    Case("a live peer has not reported yet", ring_of(4, {1: 60.0, 2: 60.0}, {1: 60.0})),
    Case("middle pod of three has no live peer", ring_of(6, THREE, THREE), (1, 3)),
    Case("operator has just started", ring_of(2, {1: 11.0}, {1: 11.0}, server_uptime_seconds=14.0)),
    Case("watchdog is off", ring_of(2, {1: 60.0}, {1: 60.0}, of=job(status(), watchdog=False))),
    Case("watchdog only notifies", ring_of(2, {1: 60.0}, {1: 60.0}, of=TELLS)),
    Case("watchdog restarts only for lost pods", ring_of(2, {1: 60.0}, {1: 60.0}, of=REPLACES), (1,)),
)  # fmt: skip


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_lost_pod_detection(case: Case) -> None:
    assert tuple(one.pod.slot for one in find_lost_pods(case.world)) == case.lost


@pytest.mark.parametrize(
    ("why", "of", "found"),
    [
        ("all reach each other", ring_of(3, {}, {}), None),
        ("one missed ping", ring_of(3, {}, {1: 5.0}), None),
        ("began long before the stall", ring_of(3, {}, {1: 500.0}), None),
        ("began long after the stall", ring_of(3, {}, {1: 25.0}), None),
        ("one pod is isolated", ring_of(3, {}, {1: 40.0}), Partition(slots=(0, 1), isolated_slot=1)),
        ("two pods are symmetric", ring_of(2, {}, {1: 40.0}), Partition(slots=(0, 1), isolated_slot=None)),
        (
            "all pods are isolated",
            ring_of(3, {}, {0: 40.0, 1: 40.0, 2: 40.0}),
            Partition(slots=(0, 1), isolated_slot=None),
        ),
        (
            "two of six pods are isolated",
            ring_of(6, {}, {1: 40.0, 2: 40.0}),
            Partition(slots=(0, 1), isolated_slot=None),
        ),
        ("pod is also unreachable for the operator", ring_of(4, {1: 40.0}, {1: 40.0}), None),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_partition_detection(why: str, of: World, found: Partition | None) -> None:
    assert find_partition_for_stall(of, since_seconds=40.0, timeout_seconds=30.0) == found


def test_pod_is_not_lost_if_one_peer_reaches_it() -> None:
    of = ring_of(3, {1: 60.0}, {1: 60.0})
    hearing = trains(2, peers=hears((1, 0.0), (0, 0.0)))
    of = replace(of, agents={**of.agents, "pod-2-2": replace(of.agents["pod-2-2"], report=hearing)})
    assert find_lost_pods(of) == ()


def test_peer_without_the_pod_address_cannot_confirm_its_loss() -> None:
    """This happens to a new pod shortly after an operator restart."""
    of = ring_of(3, {1: 60.0}, {1: 60.0})
    assert find_lost_pods(of)
    unknowing = replace(of.agents["pod-2-2"], report=trains(2))
    assert find_lost_pods(replace(of, agents={**of.agents, "pod-2-2": unknowing})) == ()


def test_no_pod_is_lost_while_the_network_recovers() -> None:
    """Half of the pods have reconnected but have not reached their peers yet."""
    of = ring_of(2, {1: 40.0}, {1: 40.0})
    back = replace(of.agents["pod-0-0"], stable_seconds=9.0)
    assert find_lost_pods(of) and find_lost_pods(replace(of, agents={**of.agents, "pod-0-0": back})) == ()


def test_recently_reconnected_peer_cannot_confirm_a_loss() -> None:
    of = ring_of(6, {1: 60.0, 2: 60.0}, {1: 60.0, 2: 60.0})
    back = replace(of.agents["pod-0-0"], stable_seconds=9.0)
    assert find_lost_pods(of) and find_lost_pods(replace(of, agents={**of.agents, "pod-0-0": back})) == ()


def test_restarted_operator_relies_on_peer_reports() -> None:
    of = ring_of(2, {}, {1: 60.0}, server_uptime_seconds=16.0)
    deaf = replace(of, agents={"pod-0-0": of.agents["pod-0-0"]})
    assert [one.pod.slot for one in find_lost_pods(deaf)] == [1]


def test_peer_outage_from_long_before_operator_startup_is_ignored() -> None:
    """Kubernetes would already have reported a pod that was lost so long ago."""
    of = ring_of(2, {}, {1: 5000.0}, server_uptime_seconds=16.0)
    assert find_lost_pods(replace(of, agents={"pod-0-0": of.agents["pod-0-0"]})) == ()


def test_a_container_that_waits_for_its_restart_is_not_lost() -> None:
    of = ring_of(2, {1: 60.0}, {1: 60.0})
    assert find_lost_pods(replace(of, pods=(pod(0), pod(1, waiting_reason="CrashLoopBackOff")))) == ()


def test_a_container_that_has_just_started_is_not_lost() -> None:
    """The pod was unreachable only because its container was waiting to restart."""
    of = ring_of(2, {1: 60.0}, {1: 60.0})
    for seconds, lost in ((0.5, []), (11.0, [1])):
        since = of.now - timedelta(seconds=seconds)
        found = find_lost_pods(replace(of, pods=(pod(0), pod(1, restarts=2, running_since=since))))
        assert [one.pod.slot for one in found] == lost


def test_pod_lost_before_ranks_start_excludes_its_node() -> None:
    nodes = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "node1", "free")}
    of = ring_of(2, {1: 11.0}, {1: 11.0}, of=job(restarting()), free_nodes={"free": nodes["free"]})
    plan = planner.plan(replace(of, nodes=nodes))
    assert plan.reason is Reason.POD_LOST and [one.node for one in plan.status.excluded_nodes] == ["node1"]


def test_log_error_caused_by_a_lost_pod_does_not_fail_the_job() -> None:
    rule = {"name": "nccl", "pattern": "NCCL error", "action": "Fail"}
    line = LogObservation(
        name="nccl", pattern="NCCL error", watched_seconds=900.0, seen_seconds_ago=0.3, first_seconds_ago=0.3
    )
    of = ring_of(2, {1: 3.0}, {1: 3.0}, of=replace(job(status()), spec=spec(watchdog={"logRules": [rule]})))
    first = of.agents["pod-0-0"]
    agents = {**of.agents, "pod-0-0": replace(first, report=changed(first.report, log=(line,)))}
    assert planner.plan(replace(of, agents=agents)).status.state is State.RUNNING
    heard = {uid: replace(agent, connected=True, heartbeat_age_seconds=0.1) for uid, agent in agents.items()}
    assert planner.plan(replace(of, agents=heard)).status.state is State.FAILED


def test_lost_pod_ends_the_attempt_before_it_is_replaced() -> None:
    node = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "node1", "spare")}
    of = replace(ring_of(2, {1: 12.0}, {1: 11.0}), nodes=node, free_nodes={"spare": node["spare"]})
    plan = planner.plan(of)
    assert (plan.reason, plan.status.attempt, plan.status.ranks_started) == (Reason.POD_LOST, 2, False)
    assert plan.message == (
        "pod tiny-1-1 (slot 1, node node1) was heard neither by the operator nor by its neighbours for 11 s;"
        " the new one goes to another node"
    )
    assert [one.node for one in plan.status.excluded_nodes] == ["node1"]
    assert plan.status.restarts.disruption == 1 and plan.status.budget is None
    assert not [one for one in plan.actions if isinstance(one, DeletePod)], "the attempt must be persisted first"
    after = planner.plan(of.with_status(plan.status))
    (gone,) = [one for one in after.actions if isinstance(one, DeletePod)]
    assert (gone.name, gone.grace_seconds) == ("tiny-1-1", None), "never by force"


def test_node_with_other_reachable_pods_is_not_excluded() -> None:
    """Excluding the node would also displace its healthy pods."""
    node = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "spare")}
    of = replace(ring_of(2, {1: 12.0}, {1: 11.0}), nodes=node, free_nodes={"spare": node["spare"]})
    plan = planner.plan(replace(of, pods=(pod(0), pod(1, node="node0"))))
    assert plan.reason is Reason.POD_LOST and plan.status.excluded_nodes == ()


@pytest.mark.parametrize(("unheard", "looked"), [(5.0, False), (7.0, True)])
def test_free_nodes_are_listed_before_the_heartbeat_timeout(unheard: float, looked: bool) -> None:
    """Otherwise the first replacement pod could be scheduled on the failed node."""
    assert needs_free_nodes(ring_of(2, {1: unheard}, {1: unheard})) == looked


@pytest.mark.parametrize(
    ("unheard", "missed", "attempt", "reason"),
    [(6.0, 0.0, 2, Reason.RANK_FAILED), (5.2, 2.5, 1, Reason.TRAINING), (7.0, 6.0, 2, Reason.POD_LOST)],
)
def test_unreachable_pod_is_blamed_for_failures_of_other_ranks(
    unheard: float, missed: float, attempt: int, reason: Reason
) -> None:
    """Ranks fail within seconds of losing a peer, so a shorter heartbeat timeout applies after a failure."""
    of = ring_of(2, {1: unheard}, {1: missed})
    failed = replace(of.agents["pod-0-0"], report=ended(0, 1, peers=hears((1, missed))))
    fading = of.agents["pod-1-1"]
    plan = planner.plan(replace(of, agents={"pod-0-0": failed, "pod-1-1": fading}))
    assert (plan.status.attempt, plan.reason) == (attempt, reason)
    well = replace(
        of, agents={"pod-0-0": failed, "pod-1-1": replace(fading, connected=True, heartbeat_age_seconds=0.1)}
    )
    assert planner.plan(well).reason is Reason.RANK_FAILED
    if reason is Reason.POD_LOST:
        assert plan.status.last_failure is not None and plan.status.last_failure.slot == 1
        assert plan.status.budget is None and plan.status.restarts.disruption == 1


def test_directives_include_peer_addresses() -> None:
    listeners = {slot: Listener(address=f"10.0.0.{slot}:1", certificate="aa") for slot in range(3)}
    reports = {slot: quiet(slot, 2, listener=listeners[slot]) for slot in range(3)}
    of = world(job(restarting(), nodes=3), tuple(pod(slot) for slot in range(3)), reports)
    told = planner.plan(of).directives["pod-0-0"].peers
    assert [(one.slot, one.incarnation, one.listener) for one in told] == [(1, 1, listeners[1]), (2, 2, listeners[2])]
    unheard = replace(of, agents={uid: agent for uid, agent in of.agents.items() if uid != "pod-1-1"})
    assert planner.plan(unheard).directives["pod-0-0"].peers[0].listener is None


@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_surplus_pods_after_scale_down_have_no_peers(nodes: int) -> None:
    pods = tuple(pod(slot) for slot in range(5))
    of = world(job(restarting(), nodes=nodes), pods, {slot: quiet(slot, 2) for slot in range(5)})
    told = planner.plan(of).directives
    assert {one.slot for one in told["pod-0-0"].peers} == set(get_peer_slots(0, nodes))
    assert told["pod-4-4"].peers == ()


def test_peers_are_adjacent_slots_in_a_ring() -> None:
    assert [get_peer_slots(slot, 1) for slot in range(1)] == [()]
    assert [get_peer_slots(slot, 2) for slot in range(2)] == [(1,), (0,)]
    assert [get_peer_slots(slot, 4) for slot in range(4)] == [(1, 3), (2, 0), (3, 1), (0, 2)]


@pytest.mark.parametrize(
    ("unheard", "needed_for", "committed", "uploads_fail_for", "replaced"),
    [
        (61.0, 61.0, True, 0.0, True),
        (59.0, 3600.0, True, 0.0, False),
        (3600.0, 59.0, True, 0.0, False),
        (61.0, 61.0, False, 0.0, False),
        (601.0, 601.0, False, 0.0, True),
        (61.0, 61.0, True, 90.0, False),
        (601.0, 601.0, True, 90.0, True),
    ],
)
def test_pod_unreachable_only_for_the_operator_gets_a_grace_period(
    unheard: float, needed_for: float, committed: bool, uploads_fail_for: float, replaced: bool
) -> None:
    """The period starts at the latest failure. It is longer if the pod's snapshots are not backed up in S3."""
    failed_at = timestamp(NOW - timedelta(seconds=needed_for))
    found = status(
        State.RESTARTING,
        2,
        ranks_started=False,
        state_since="2026-11-29T00:00:00Z",
        last_failure=Failure(reason="RankKilled", message="", at=failed_at),
        last_committed=ObservedCheckpoint(step=10, attempt=1, tier=Tier.S3, at=failed_at) if committed else None,
    )
    of = ring_of(3, {1: unheard}, {}, job(found, nodes=3))
    upload = UploadState(failing_seconds=uploads_fail_for)
    agents = {uid: replace(agent, report=changed(agent.report, upload=upload)) for uid, agent in of.agents.items()}
    pods = tuple(replace(pod, running_since=NOW - timedelta(days=1)) for pod in of.pods)
    plan = planner.plan(replace(of, agents=agents, pods=pods))
    assert [one.name for one in plan.actions if isinstance(one, DeletePod)] == ["tiny-1-1"] * replaced
    assert plan.reason is Reason.AGENT_UNREACHABLE or unheard < 60
