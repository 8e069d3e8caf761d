"""Tests for detecting lost pods and network partitions from heartbeats, in jobs with one to six pods."""

from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace as replace_struct

from ciuic_api.reasons import Reason
from ciuic_api.status.job import Failure, ObservedCheckpoint
from ciuic_api.wire.messages import Listener, LogObservation, PeerHealth, Tier, UploadState
from ciuic_operator import planner
from ciuic_operator.model.plan import DeletePod
from ciuic_operator.model.status import timestamp
from ciuic_operator.model.world import Node, World
from ciuic_operator.planner.placement.node_exclusion import needs_free_nodes
from ciuic_operator.watchdog.heartbeats import Partition, find_lost_pods, find_partition_for_stall, get_peer_slots
from tests.support.builders import (
    NOW,
    State,
    exited_report,
    job,
    pod,
    quiesced_report,
    replace,
    restarting,
    spec,
    status,
    training_report,
    world,
)


def make_peer_health(*pairs: tuple[int, float]) -> tuple[PeerHealth, ...]:
    return tuple(PeerHealth(incarnation=number, unreachable_seconds=seconds) for number, seconds in pairs)


def make_ring(
    nodes: int, silent: dict[int, float], missed: dict[int, float], subject: Any = None, **fields: Any
) -> World:
    """Build a ring of pods. The two maps give the seconds since the operator and since peers last reached each slot."""
    pods = tuple(pod(slot) for slot in range(nodes))
    reports = {
        slot: training_report(
            slot, peers=make_peer_health(*((other, missed.get(other, 0.0)) for other in get_peer_slots(slot, nodes)))
        )
        for slot in range(nodes)
    }
    observed = world(subject or job(status(), nodes=nodes), pods, reports, **fields)
    agents = {
        uid: replace(agent, connected=False, heartbeat_age_seconds=silent[slot])
        for slot, uid in enumerate(observed.agents)
        if slot in silent
        for agent in (observed.agents[uid],)
    }
    return replace(observed, agents={**observed.agents, **agents})


@dataclass(frozen=True)
class Case:
    name: str
    world: World
    lost: tuple[int, ...] = ()


THREE = dict.fromkeys((1, 2, 3), 60.0)
NOTIFY_ONLY = replace(job(status()), spec=spec(watchdog={"notifyOnly": ["All"]}))
REPLACES = replace(job(status()), spec=spec(watchdog={"notifyOnly": ["Hang", "GpuFault"]}))
CASES = (
    Case("all pods are reachable", make_ring(3, {}, {})),
    Case("unreachable for operator and peer", make_ring(2, {1: 11.0}, {1: 10.0}), (1,)),
    Case("operator timeout not reached", make_ring(2, {1: 9.0}, {1: 20.0})),
    Case("peer timeout not reached", make_ring(2, {1: 60.0}, {1: 9.0})),
    Case("unreachable only for the operator", make_ring(2, {1: 3600.0}, {})),
    Case("unreachable only for peers", make_ring(3, {}, {1: 3600.0})),
    Case("peers lost contact long before the operator", make_ring(3, {1: 60.0}, {1: 5000.0})),
    Case("peers lost contact shortly before the operator", make_ring(3, {1: 60.0}, {1: 100.0}), (1,)),
    Case("single pod has no peers", make_ring(1, {0: 3600.0}, {})),
    Case("most pods are unreachable", make_ring(3, {1: 60.0, 2: 60.0}, {1: 60.0, 2: 60.0})),
    Case("most pods disconnect in sequence", make_ring(3, {1: 10.2, 2: 9.8}, {1: 60.0, 2: 60.0})),
    Case("two adjacent pods of four", make_ring(4, {1: 60.0, 2: 60.0}, {1: 60.0, 2: 60.0}), (1, 2)),
    Case("a live peer has not reported yet", make_ring(4, {1: 60.0, 2: 60.0}, {1: 60.0})),
    Case("middle pod of three has no live peer", make_ring(6, THREE, THREE), (1, 3)),
    Case("operator has just started", make_ring(2, {1: 11.0}, {1: 11.0}, server_uptime_seconds=14.0)),
    Case("watchdog is off", make_ring(2, {1: 60.0}, {1: 60.0}, subject=job(status(), watchdog=False))),
    Case("watchdog only notifies", make_ring(2, {1: 60.0}, {1: 60.0}, subject=NOTIFY_ONLY)),
    Case("watchdog restarts only for lost pods", make_ring(2, {1: 60.0}, {1: 60.0}, subject=REPLACES), (1,)),
)  # fmt: skip


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_lost_pod_detection(case: Case) -> None:
    assert tuple(item.pod.slot for item in find_lost_pods(case.world)) == case.lost


@pytest.mark.parametrize(
    ("description", "subject", "result"),
    [
        ("all reach each other", make_ring(3, {}, {}), None),
        ("one missed ping", make_ring(3, {}, {1: 5.0}), None),
        ("began long before the stall", make_ring(3, {}, {1: 500.0}), None),
        ("began long after the stall", make_ring(3, {}, {1: 25.0}), None),
        ("one pod is isolated", make_ring(3, {}, {1: 40.0}), Partition(slots=(0, 1), isolated_slot=1)),
        ("two pods are symmetric", make_ring(2, {}, {1: 40.0}), Partition(slots=(0, 1), isolated_slot=None)),
        (
            "all pods are isolated",
            make_ring(3, {}, {0: 40.0, 1: 40.0, 2: 40.0}),
            Partition(slots=(0, 1), isolated_slot=None),
        ),
        (
            "two of six pods are isolated",
            make_ring(6, {}, {1: 40.0, 2: 40.0}),
            Partition(slots=(0, 1), isolated_slot=None),
        ),
        ("pod is also unreachable for the operator", make_ring(4, {1: 40.0}, {1: 40.0}), None),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_partition_detection(description: str, subject: World, result: Partition | None) -> None:
    assert find_partition_for_stall(subject, since_seconds=40.0, timeout_seconds=30.0) == result


def test_pod_is_not_lost_if_one_peer_reaches_it() -> None:
    subject = make_ring(3, {1: 60.0}, {1: 60.0})
    reachable = training_report(2, peers=make_peer_health((1, 0.0), (0, 0.0)))
    subject = replace(
        subject, agents={**subject.agents, "pod-2-2": replace(subject.agents["pod-2-2"], report=reachable)}
    )
    assert find_lost_pods(subject) == ()


def test_peer_without_the_pod_address_cannot_confirm_its_loss() -> None:
    """This happens to a new pod shortly after an operator restart."""
    subject = make_ring(3, {1: 60.0}, {1: 60.0})
    assert find_lost_pods(subject)
    unknowing = replace(subject.agents["pod-2-2"], report=training_report(2))
    assert find_lost_pods(replace(subject, agents={**subject.agents, "pod-2-2": unknowing})) == ()


def test_no_pod_is_lost_while_the_network_recovers() -> None:
    """Half of the pods have reconnected but have not reached their peers yet."""
    subject = make_ring(2, {1: 40.0}, {1: 40.0})
    back = replace(subject.agents["pod-0-0"], stable_seconds=9.0)
    assert (
        find_lost_pods(subject) and find_lost_pods(replace(subject, agents={**subject.agents, "pod-0-0": back})) == ()
    )


def test_recently_reconnected_peer_cannot_confirm_a_loss() -> None:
    subject = make_ring(6, {1: 60.0, 2: 60.0}, {1: 60.0, 2: 60.0})
    back = replace(subject.agents["pod-0-0"], stable_seconds=9.0)
    assert (
        find_lost_pods(subject) and find_lost_pods(replace(subject, agents={**subject.agents, "pod-0-0": back})) == ()
    )


def test_restarted_operator_relies_on_peer_reports() -> None:
    subject = make_ring(2, {}, {1: 60.0}, server_uptime_seconds=16.0)
    restarted = replace(subject, agents={"pod-0-0": subject.agents["pod-0-0"]})
    assert [item.pod.slot for item in find_lost_pods(restarted)] == [1]


def test_peer_outage_from_long_before_operator_startup_is_ignored() -> None:
    """Kubernetes would already have reported a pod that was lost so long ago."""
    subject = make_ring(2, {}, {1: 5000.0}, server_uptime_seconds=16.0)
    assert find_lost_pods(replace(subject, agents={"pod-0-0": subject.agents["pod-0-0"]})) == ()


def test_a_container_that_waits_for_its_restart_is_not_lost() -> None:
    subject = make_ring(2, {1: 60.0}, {1: 60.0})
    assert find_lost_pods(replace(subject, pods=(pod(0), pod(1, waiting_reason="CrashLoopBackOff")))) == ()


def test_a_container_that_has_just_started_is_not_lost() -> None:
    """The pod was unreachable only because its container was waiting to restart."""
    subject = make_ring(2, {1: 60.0}, {1: 60.0})
    for seconds, lost in ((0.5, []), (11.0, [1])):
        since = subject.now - timedelta(seconds=seconds)
        result = find_lost_pods(replace(subject, pods=(pod(0), pod(1, restarts=2, running_since=since))))
        assert [item.pod.slot for item in result] == lost


def test_pod_lost_before_ranks_start_excludes_its_node() -> None:
    nodes = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "node1", "free")}
    subject = make_ring(2, {1: 11.0}, {1: 11.0}, subject=job(restarting()), free_nodes={"free": nodes["free"]})
    plan = planner.plan(replace(subject, nodes=nodes))
    assert plan.reason is Reason.POD_LOST and [item.node for item in plan.status.excluded_nodes] == ["node1"]


def test_log_error_caused_by_a_lost_pod_does_not_fail_the_job() -> None:
    rule = {"name": "nccl", "pattern": "NCCL error", "action": "Fail"}
    line = LogObservation(
        name="nccl", pattern="NCCL error", watched_seconds=900.0, seen_seconds_ago=0.3, first_seconds_ago=0.3
    )
    subject = make_ring(2, {1: 3.0}, {1: 3.0}, subject=replace(job(status()), spec=spec(watchdog={"logRules": [rule]})))
    first = subject.agents["pod-0-0"]
    agents = {**subject.agents, "pod-0-0": replace(first, report=replace_struct(first.report, log=(line,)))}
    assert planner.plan(replace(subject, agents=agents)).status.state is State.RUNNING
    connected = {uid: replace(agent, connected=True, heartbeat_age_seconds=0.1) for uid, agent in agents.items()}
    assert planner.plan(replace(subject, agents=connected)).status.state is State.FAILED


def test_lost_pod_ends_the_attempt_before_it_is_replaced() -> None:
    node = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "node1", "spare")}
    subject = replace(make_ring(2, {1: 12.0}, {1: 11.0}), nodes=node, free_nodes={"spare": node["spare"]})
    plan = planner.plan(subject)
    assert (plan.reason, plan.status.attempt, plan.status.ranks_started) == (Reason.POD_LOST, 2, False)
    assert plan.message == (
        "The pod has sent no heartbeat to the operator or to its peers for 11 s."
        " The replacement pod will run on another node. Restart 1 of 6."
        " Location: pod tiny-1-1, node node1. If this recurs, check the node."
    )
    assert [item.node for item in plan.status.excluded_nodes] == ["node1"]
    assert plan.status.restarts.hardware == 1 and plan.status.failures_without_progress == 1
    assert not [item for item in plan.actions if isinstance(item, DeletePod)], "the attempt must be persisted first"
    after = planner.plan(subject.with_status(plan.status))
    (gone,) = [item for item in after.actions if isinstance(item, DeletePod)]
    assert (gone.name, gone.grace_seconds) == ("tiny-1-1", None), "never by force"


def test_node_with_other_reachable_pods_is_not_excluded() -> None:
    """Excluding the node would also displace its healthy pods."""
    node = {name: Node(name=name, ready=True, unreachable=False) for name in ("node0", "spare")}
    subject = replace(make_ring(2, {1: 12.0}, {1: 11.0}), nodes=node, free_nodes={"spare": node["spare"]})
    plan = planner.plan(replace(subject, pods=(pod(0), pod(1, node="node0"))))
    assert plan.reason is Reason.POD_LOST and plan.status.excluded_nodes == ()


@pytest.mark.parametrize(("disconnected", "listed"), [(5.0, False), (7.0, True)])
def test_free_nodes_are_listed_before_the_heartbeat_timeout(disconnected: float, listed: bool) -> None:
    """Otherwise the first replacement pod could be scheduled on the failed node."""
    assert needs_free_nodes(make_ring(2, {1: disconnected}, {1: disconnected})) == listed


@pytest.mark.parametrize(
    ("disconnected", "missed", "attempt", "reason"),
    [(6.0, 0.0, 2, Reason.RANK_FAILED), (5.2, 2.5, 1, Reason.TRAINING), (7.0, 6.0, 2, Reason.POD_LOST)],
)
def test_unreachable_pod_is_blamed_for_failures_of_other_ranks(
    disconnected: float, missed: float, attempt: int, reason: Reason
) -> None:
    """Ranks fail within seconds of losing a peer, so a shorter heartbeat timeout applies after a failure."""
    subject = make_ring(2, {1: disconnected}, {1: missed})
    failed = replace(subject.agents["pod-0-0"], report=exited_report(0, 1, peers=make_peer_health((1, missed))))
    unreachable = subject.agents["pod-1-1"]
    plan = planner.plan(replace(subject, agents={"pod-0-0": failed, "pod-1-1": unreachable}))
    assert (plan.status.attempt, plan.reason) == (attempt, reason)
    healthy = replace(
        subject, agents={"pod-0-0": failed, "pod-1-1": replace(unreachable, connected=True, heartbeat_age_seconds=0.1)}
    )
    assert planner.plan(healthy).reason is Reason.RANK_FAILED
    if reason is Reason.POD_LOST:
        assert plan.status.last_failure is not None and plan.status.last_failure.slot == 1
        assert plan.status.failures_without_progress == 1 and plan.status.restarts.hardware == 1


def test_directives_include_peer_addresses() -> None:
    listeners = {slot: Listener(address=f"10.0.0.{slot}:1", certificate="aa") for slot in range(3)}
    reports = {slot: quiesced_report(slot, 2, listener=listeners[slot]) for slot in range(3)}
    subject = world(job(restarting(), nodes=3), tuple(pod(slot) for slot in range(3)), reports)
    sent = planner.plan(subject).directives["pod-0-0"].peers
    assert [(item.slot, item.incarnation, item.listener) for item in sent] == [
        (1, 1, listeners[1]),
        (2, 2, listeners[2]),
    ]
    disconnected = replace(subject, agents={uid: agent for uid, agent in subject.agents.items() if uid != "pod-1-1"})
    assert planner.plan(disconnected).directives["pod-0-0"].peers[0].listener is None


@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_surplus_pods_after_scale_down_have_no_peers(nodes: int) -> None:
    pods = tuple(pod(slot) for slot in range(5))
    subject = world(job(restarting(), nodes=nodes), pods, {slot: quiesced_report(slot, 2) for slot in range(5)})
    sent = planner.plan(subject).directives
    assert {item.slot for item in sent["pod-0-0"].peers} == set(get_peer_slots(0, nodes))
    assert "pod-4-4" not in sent


def test_peers_are_adjacent_slots_in_a_ring() -> None:
    assert [get_peer_slots(slot, 1) for slot in range(1)] == [()]
    assert [get_peer_slots(slot, 2) for slot in range(2)] == [(1,), (0,)]
    assert [get_peer_slots(slot, 4) for slot in range(4)] == [(1, 3), (2, 0), (3, 1), (0, 2)]


@pytest.mark.parametrize(
    ("disconnected", "needed_for", "committed", "uploads_fail_for", "replaced"),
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
    disconnected: float, needed_for: float, committed: bool, uploads_fail_for: float, replaced: bool
) -> None:
    """The period starts at the latest failure. It is longer if the pod's snapshots are not backed up in S3."""
    failed_at = timestamp(NOW - timedelta(seconds=needed_for))
    result = status(
        State.RESTARTING,
        2,
        ranks_started=False,
        state_since="2026-11-29T00:00:00Z",
        failure_history=(Failure(reason="RankKilled", cause="", at=failed_at),),
        last_committed=ObservedCheckpoint(step=10, attempt=1, tier=Tier.STORE, at=failed_at) if committed else None,
    )
    subject = make_ring(3, {1: disconnected}, {}, job(result, nodes=3))
    upload = UploadState(failing_seconds=uploads_fail_for)
    agents = {
        uid: replace(agent, report=replace_struct(agent.report, upload=upload)) for uid, agent in subject.agents.items()
    }
    pods = tuple(replace(pod, running_since=NOW - timedelta(days=1)) for pod in subject.pods)
    plan = planner.plan(replace(subject, agents=agents, pods=pods))
    assert [item.name for item in plan.actions if isinstance(item, DeletePod)] == ["tiny-1-1"] * replaced
    assert plan.reason is Reason.AGENT_UNREACHABLE or disconnected < 60
