"""Starts simulated jobs, disturbs them and waits for the result."""

from collections.abc import Callable
from typing import Any

from ciuic_api.names import SPARE
from ciuic_api.status.job import State
from ciuic_operator.model.node_signals import Response, Signal, Source
from tests.sim.cluster import Cluster, make_spec
from tests.sim.pod import Ranks, SimulatedPod
from tests.sim.scenarios import LIMIT_SECONDS, STEPS

ELASTIC: dict[str, Any] = {"elastic": {"minNodes": 2, "shrinkAfterSeconds": 5, "growAfterSeconds": 5}}


def fail_node(cluster: Cluster, number: int) -> None:
    cluster.record_fault()
    cluster.fail_node(f"node{number}")


def wait_for_training(cluster: Cluster, nodes: int) -> None:
    attempt = cluster.status.attempt
    wait_until(cluster, lambda: cluster.status.attempt > attempt and cluster.status.state is State.RUNNING)
    assert cluster.size == nodes, cluster.format_log()


UPLOAD_SECONDS = 90.0


def start_training(spare_nodes: int, upload_seconds: float = UPLOAD_SECONDS, nodes: int = 2, **spec: Any) -> Cluster:
    """Start a job that takes no regular checkpoints, so that only the final one of a drain can preserve its steps."""
    cluster = Cluster(seed=1, spec=make_spec(nodes=nodes, steps=NEVER, **spec), honors_grace_period=True)
    cluster.spare_nodes = spare_nodes
    cluster.upload_seconds = (upload_seconds, upload_seconds)
    cluster.memory_every = cluster.persist_every = NEVER
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    return cluster


def assert_resumes_without_loss(cluster: Cluster) -> float:
    """Wait for the next attempt to train, and return the simulated seconds for which training was stopped."""
    old = slot(cluster, 0).ranks
    wait_until(cluster, lambda: (cluster.status.attempt, cluster.status.state) == (2, State.RUNNING))
    assert old is not None and cluster.status.restored is not None, cluster.format_log()
    assert (cluster.status.restored.step, cluster.status.lost_steps) == (old.step, 0)
    assert cluster.status.restarts.disruption == 1
    return cluster.clock.now - old.moved_at


def avoid(cluster: Cluster, *nodes: str) -> None:
    cluster.avoid_nodes = nodes
    cluster.record_fault()


def taint(cluster: Cluster, *nodes: str) -> None:
    cluster.terminating_nodes.update(nodes)
    cluster.record_fault()


FLAG = (Signal(source=Source.CONDITION, name="GpuMemWatch", action=Response.MOVE),)

NEVER = 10_000
"""This interval is longer than any scenario."""


def start_cluster(nodes: int = 2, memory_every: int = 1, persist_every: int = 6, **spec: Any) -> Cluster:
    cluster = Cluster(seed=1, spec=make_spec(nodes=nodes, steps=STEPS, **spec))
    cluster.memory_every = memory_every
    cluster.persist_every = persist_every
    return cluster


def slot(cluster: Cluster, number: int) -> SimulatedPod:
    """Return the newest pod of a slot."""
    return max((a for a in cluster.actors.values() if a.slot == number), key=lambda a: a.incarnation)


def has_reached_step(cluster: Cluster, step: int, attempt: int = 1) -> bool:
    """Return whether every slot has completed the step in the given attempt."""
    ranks = [actor.ranks for actor in cluster.actors.values() if actor.slot != SPARE]
    return len(ranks) == cluster.spec.nodes and all(
        item is not None and item.alive and item.attempt == attempt and item.step >= step for item in ranks
    )


def kill_rank(cluster: Cluster, number: int) -> None:
    assert slot(cluster, number).kill_rank()
    cluster.record_fault()
    cluster.log(f"the rank of slot {number} is killed")


def delete_pod(cluster: Cluster, number: int, grace_seconds: float | None = None) -> None:
    cluster.record_fault()
    cluster.delete_pod(slot(cluster, number).uid, grace_seconds)
    cluster.log(f"the pod of slot {number} is deleted")


def wait_until(cluster: Cluster, condition: Callable[[], bool]) -> None:
    cluster.clock.run(LIMIT_SECONDS, condition)
    assert condition(), cluster.format_log()


def hang(cluster: Cluster, at: str) -> Ranks:
    """Hang the rank of slot 1, which blocks its peers in a collective."""
    wait_until(cluster, lambda: has_reached_step(cluster, 10))
    ranks = slot(cluster, 1).ranks
    assert ranks is not None
    ranks.hangs_at = at
    cluster.record_fault()
    cluster.log(f"slot 1 hangs at {at}")
    return ranks


def advance_clock(cluster: Cluster, seconds: float) -> None:
    until = cluster.clock.now + seconds
    cluster.clock.after(seconds, lambda: None)
    cluster.clock.run(until, lambda: False)
