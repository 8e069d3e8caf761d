"""Seeded fault injections. Each returns a description, or None if it found no target."""

import math
from collections.abc import Callable

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import AgentState
from ciuic_operator.model.node_signals import Response, Signal, Source
from tests.sim.cluster import Cluster
from tests.sim.invariants import OBSERVATION_LAG_SECONDS
from tests.sim.pod import COLLECTIVE, STEP_SECONDS, Bug, SimulatedPod, Symptom

RETRY_SECONDS = 2.0
LONG_OUTAGE_SECONDS = 300.0
LONG_STORE_FAULT_SECONDS = (50.0, 600.0)
"""This range includes every timeout for uploads that fail."""


def _list_active_pods(cluster: Cluster) -> list[SimulatedPod]:
    return [
        actor
        for uid, actor in cluster.actors.items()
        if not actor.gone and uid in cluster.pods and not cluster.pods[uid].deleting
    ]


def kill_rank(cluster: Cluster) -> str | None:
    actors = _list_active_pods(cluster)
    actor = cluster.random.choice(actors) if actors else None
    if actor is None or not actor.kill_rank():
        return None
    cluster.record_fault()
    return f"rank of {actor.uid} killed"


def rank_hangs(cluster: Cluster) -> str | None:
    """Hang a rank, either in an identifiable frame or in the same collective as its peers."""
    running = [
        ranks
        for actor in _list_active_pods(cluster)
        if (ranks := actor.ranks) is not None and ranks.alive and ranks.ready
    ]
    if not running:
        return None
    ranks = cluster.random.choice(running)
    ranks.hangs_at = cluster.random.choice(("team/data.py:10 fetch", COLLECTIVE))
    cluster.record_fault()
    return f"a rank of attempt {ranks.attempt} hangs at {ranks.hangs_at}"


def restart_container(cluster: Cluster) -> str | None:
    actors = _list_active_pods(cluster)
    if not actors:
        return None
    actor = cluster.random.choice(actors)
    if cluster.pods[actor.uid].slot != SPARE:
        cluster.record_fault()
    actor.restart_container()
    return f"container of {actor.uid} restarted"


def delete_pod(cluster: Cluster) -> str | None:
    active = [pod for pod in cluster.pods.values() if not pod.deleting]
    if not active:
        return None
    pod = cluster.random.choice(active)
    if pod.slot != SPARE:
        cluster.record_fault()
    cluster.delete_pod(pod.uid)
    return f"pod {pod.name} deleted"


def operator_dies(cluster: Cluster) -> str | None:
    if cluster.operator is None:
        return None
    cluster.stop_operator()
    cluster.clock.after(cluster.random.uniform(0.5, 20), cluster.start_operator)
    return "operator killed"


def operator_dies_around_a_write(cluster: Cluster) -> str | None:
    cluster.crash_next = cluster.random.choice(("after-persist", "after-act"))
    return f"operator will die {cluster.crash_next}"


def store_outage(cluster: Cluster, seconds: tuple[float, float] = (2, 40)) -> str | None:
    if not cluster.store.up:
        return None
    cluster.store.up = False

    def recover() -> None:
        cluster.store.up = True
        cluster.log("store is back")

    cluster.clock.after(cluster.random.uniform(*seconds), recover)
    return "store down"


def long_store_outage(cluster: Cluster) -> str | None:
    cluster.has_lasting_fault = True
    return store_outage(cluster, LONG_STORE_FAULT_SECONDS)


def fill_store(cluster: Cluster) -> str | None:
    def recover() -> None:
        cluster.store.is_full = False
        cluster.log("store has room")

    cluster.store.is_full = cluster.has_lasting_fault = True
    cluster.clock.after(cluster.random.uniform(*LONG_STORE_FAULT_SECONDS), recover)
    return "store full"


def store_outage_and_pod_lost(cluster: Cluster) -> str | None:
    """Stop S3 and delete a pod, so that no complete checkpoint is reachable."""
    if store_outage(cluster) is None:
        return None
    return f"store down, and {delete_pod(cluster)}"


def disconnect_agent(cluster: Cluster) -> str | None:
    actors = _list_active_pods(cluster)
    if not actors:
        return None
    actor = cluster.random.choice(actors)
    uid = actor.uid
    cluster.network.disconnected.add(uid)
    if cluster.size > 1 and not cluster.reachable_peers(actor):  # The pod is now fully isolated.
        cluster.record_fault(Reason.POD_LOST)
    seconds = cluster.random.choice((cluster.random.uniform(2, 60), LONG_OUTAGE_SECONDS))
    cluster.clock.after(seconds, lambda: cluster.network.disconnected.discard(uid))
    return f"{uid} cut off for {seconds:.0f} s"


def disconnect_all_agents(cluster: Cluster) -> str | None:
    """Disconnect all agents from the operator while their pods stay healthy."""
    cut = {actor.uid for actor in _list_active_pods(cluster)}
    cluster.network.disconnected |= cut
    cluster.clock.after(cluster.random.uniform(5, 40), lambda: cluster.network.disconnected.difference_update(cut))
    return "all agents are disconnected"


def partition_pods(cluster: Cluster) -> str | None:
    """Isolate some pods from their peers and sometimes also from the operator."""
    actors = _list_active_pods(cluster)
    isolated = [actor.uid for actor in actors if cluster.random.random() < 0.4]
    if not isolated or len(actors) < cluster.size:
        return None
    pairs = {frozenset((uid,)) for uid in isolated}  # This also covers pods created later.
    cut = set(isolated) if cluster.random.random() < 0.7 else set()
    cause = cluster.record_fault(Reason.POD_LOST, Reason.NETWORK_PARTITION, Reason.HANG)
    cluster.network.partitions |= pairs
    cluster.network.disconnected |= cut

    def heal() -> None:
        cluster.network.partitions -= pairs
        cluster.network.disconnected -= cut
        cluster.clock.after(OBSERVATION_LAG_SECONDS, clear_fault)  # Allow time for the operator to notice.

    def clear_fault() -> None:
        cause.is_spent = True

    cluster.clock.after(cluster.random.uniform(5, 60), heal)
    return f"{', '.join(isolated)} reach no other pod{' and no operator' if cut else ''}"


def bad_network(cluster: Cluster) -> str | None:
    network = cluster.network
    network.loss = 0.3
    network.repeat = 0.3
    network.delay_seconds = 0.4

    def recover() -> None:
        network.loss = 0.0
        network.repeat = 0.0
        network.delay_seconds = 0.05

    cluster.clock.after(cluster.random.uniform(5, 30), recover)
    return "messages are lost, late and repeated"


def nodes_unreachable(cluster: Cluster) -> str | None:
    """Make slot 0's node and some or all others unreachable.

    If all are, the old attempt keeps committing past the new attempt's restore point, and the new attempt also fails.
    """
    active = sorted(_list_active_pods(cluster), key=lambda actor: actor.slot)
    all_nodes = cluster.random.random() < 0.7
    lost = [actor for actor in active if all_nodes or actor.slot == 0 or cluster.random.random() < 0.3]
    if not lost:
        return None
    for actor in lost:
        cluster.lose_pod(actor.uid)
    cluster.record_fault()
    if all_nodes:
        cluster.clock.after(cluster.random.uniform(5, 20), lambda: inject_fault(cluster, kill_rank))
    return f"unreachable, but still running: {', '.join(actor.uid for actor in lost)}"


def crash_during_snapshot(cluster: Cluster) -> str | None:
    """Kill a rank during a snapshot, sometimes twice, so that slots have one step from different attempts."""
    cluster.crash_during_snapshot = True
    if cluster.random.random() < 0.5:
        cluster.clock.after(cluster.random.uniform(4, 10), lambda: setattr(cluster, "crash_during_snapshot", True))
    return "a rank will be killed during a snapshot"


def corrupt_snapshots(cluster: Cluster) -> str | None:
    """Corrupt a pod's recent snapshots and kill a rank to force a restore, usually during an S3 outage."""
    running = [
        actor for actor in _list_active_pods(cluster) if actor.memory and actor.local.state is AgentState.RUNNING
    ]
    if not running:
        return None
    actor = cluster.random.choice(running)
    committed = [c for c in cluster.store.manifests if cluster.invariants.is_on_lineage(c)]
    altered = {max(actor.memory)}
    if committed and cluster.random.random() < 0.85:
        altered = {copy for copy in actor.memory if copy >= max(committed)}
        store_outage(cluster)
    actor.memory -= altered
    actor.uploader.pending -= altered
    names = ", ".join(str(copy) for copy in sorted(altered))
    return f"snapshots {names} of {actor.uid} corrupted, and {kill_rank(cluster)}"


def corrupt_newest(cluster: Cluster) -> str | None:
    """Corrupt the newest checkpoint in S3, unless it is the only valid one."""
    good = sorted(
        (c for c in cluster.store.manifests - cluster.corrupt if cluster.invariants.is_on_lineage(c)), reverse=True
    )
    if len(good) < 2:
        return None
    cluster.corrupt.add(good[0])
    cluster.record_fault(Reason.RESTORE_FAILED)
    return f"{good[0]} corrupted in S3"


def samples_poisoned(cluster: Cluster) -> str | None:
    """Make a future step diverge, which must cause only one rollback.

    Usually a rank is also killed before any checkpoint records the skipped samples.
    """
    ahead = cluster.random.randint(1, 8)
    step = cluster.status.highest_step + ahead
    if step in cluster.poisoned or cluster.is_script:
        return None
    if cluster.random.random() < 0.7:
        seconds = ahead * STEP_SECONDS + cluster.random.uniform(3, 6)
        cluster.clock.after(seconds, lambda: inject_fault(cluster, kill_rank))
    cluster.poisoned.add(step)
    cluster.record_fault(Reason.ROLLED_BACK)
    return f"the samples of step {step} are poisoned"


def plant_bug(cluster: Cluster) -> str | None:
    """Make every attempt fail at a step that is still to come."""
    reached = max((actor.ranks.step for actor in cluster.actors.values() if actor.ranks), default=0)
    cluster.bug = Bug(reached + cluster.random.randint(1, 8), cluster.random.choice(list(Symptom)))
    return f"{cluster.bug} is planted"


def break_load(cluster: Cluster) -> str | None:
    """Make the script unable to load its newest checkpoint, or all that it has so far, and kill a rank."""
    written = sorted(cluster.skips)
    if not written:
        return None
    cluster.unloadable.update(cluster.random.choice((written[-1:], written)))
    return f"{len(cluster.unloadable)} checkpoints cannot be loaded; {kill_rank(cluster)}"


def break_forks(cluster: Cluster) -> str | None:
    cluster.is_fork_broken = True
    return f"warm restarts crash; {kill_rank(cluster)}"


def terminate_node(cluster: Cluster) -> str | None:
    """Taint a node for termination and later replace it with one of the same name."""
    nodes = sorted({pod.node for pod in cluster.pods.values() if pod.node is not None and not pod.deleting})
    if not nodes:
        return None
    node = cluster.random.choice(nodes)
    if any(pod.node == node and pod.slot != SPARE for pod in cluster.pods.values()):
        cluster.record_fault()
    cluster.terminating_nodes.add(node)
    cluster.clock.after(cluster.random.uniform(5, 60), lambda: cluster.terminating_nodes.discard(node))
    return f"{node} is terminating"


def flag_node(cluster: Cluster) -> str | None:
    """Let a health monitor flag a node for a while."""
    nodes = sorted({pod.node for pod in cluster.pods.values() if pod.node is not None and not pod.deleting})
    if not nodes:
        return None
    node = cluster.random.choice(nodes)
    action = cluster.random.choice((Response.LEAVE, Response.MOVE, Response.AVOID))
    if action is not Response.AVOID:
        cluster.record_fault()
    cluster.flagged_nodes[node] = (Signal(source=Source.CONDITION, name="GpuUnhealthy", value="True", action=action),)
    cluster.clock.after(cluster.random.uniform(5, 90), lambda: cluster.flagged_nodes.update({node: ()}))
    return f"{node} is flagged: {action}"


def break_container(cluster: Cluster) -> str | None:
    """Make the ranks of a pod crash until its container is restarted, or sometimes until the pod is replaced."""
    actors = _list_active_pods(cluster)
    if not actors:
        return None
    actor = cluster.random.choice(actors)
    if actor.kill_rank():
        cluster.record_fault()
    actor.broken_boots = cluster.random.choice((actor.boot_count, math.inf))
    # A repair may wait for a backoff, which is expensive to simulate.
    cluster.clock.after(150, lambda: setattr(actor, "broken_boots", 0))
    return f"ranks of {actor.uid} crash until boot {actor.broken_boots} has ended"


def fail_node(cluster: Cluster) -> str | None:
    """Power off a node for long enough that the job may have to shrink or release its pods."""
    pods = [pod for pod in cluster.pods.values() if pod.node is not None and not pod.deleting]
    if not pods:
        return None
    pod = cluster.random.choice(pods)
    node = pod.node or ""
    seconds = cluster.random.uniform(10, 70)
    if pod.slot != SPARE:
        cluster.record_fault()
    cluster.fail_node(node)
    cluster.clock.after(seconds, lambda: cluster.failed_nodes.discard(node))
    return f"{node} is down for {seconds:.0f} s"


def avoid_node(cluster: Cluster) -> str | None:
    """Exclude a node for a while, which moves its pod if another node is free."""
    nodes = sorted({pod.node for pod in cluster.pods.values() if pod.node is not None and not pod.deleting})
    if not nodes:
        return None
    cluster.avoid_nodes = (cluster.random.choice(nodes),)
    cluster.record_fault()
    cluster.clock.after(cluster.random.uniform(5, 60), lambda: setattr(cluster, "avoid_nodes", ()))
    return f"{cluster.avoid_nodes[0]} is avoided"


def block_volume(cluster: Cluster) -> str | None:
    """Block the checkpoint volume of a pod for good, as a stale NFS mount does. Its rank hangs when it saves."""
    actors = [actor for actor in _list_active_pods(cluster) if actor.ranks is not None and actor.ranks.alive]
    if not actors:
        return None
    actor = cluster.random.choice(actors)
    actor.is_volume_blocked = cluster.has_lasting_fault = True
    cluster.record_fault(Reason.HANG)
    return f"the volume of {actor.uid} is blocked"


def block_all_volumes(cluster: Cluster) -> str | None:
    """Block the volumes of one pod and of all new ones, so that no replacement helps."""
    if (description := block_volume(cluster)) is None:
        return None
    cluster.blocked_nodes = set(cluster.nodes())
    return f"{description}, and so are those of new pods"


def stick_pod(cluster: Cluster) -> str | None:
    """Delete a pod that stays in Terminating forever."""
    active = [pod for pod in cluster.pods.values() if not pod.deleting and pod.phase == "Running"]
    if not active:
        return None
    pod = cluster.random.choice(active)
    if pod.slot != SPARE:
        cluster.record_fault()
    cluster.stuck_pods.add(pod.uid)
    cluster.has_lasting_fault = True
    cluster.delete_pod(pod.uid)
    return f"pod {pod.name} is deleted, but never terminates"


def suspend(cluster: Cluster) -> str | None:
    """Suspend the job and resume it, possibly before all pods have terminated."""

    def resume() -> None:
        cluster.suspended = False
        cluster.log("resumed")

    if cluster.suspended:
        return None
    cluster.suspended = True
    cluster.clock.after(cluster.random.uniform(0.3, 30), resume)
    return "suspended"


def _set_image(cluster: Cluster, image: str | None) -> None:
    """Apply a valid image. This also corrects an invalid edit, which consists of an image."""
    cluster.spec_error = ""
    cluster.edit(image=image)


def change_image(cluster: Cluster) -> str | None:
    """Edit the image, and sometimes undo the edit before the update has finished."""
    previous = cluster.spec.image
    _set_image(cluster, f"trainer:{cluster.revision.generation}")
    if cluster.random.random() < 0.4:
        cluster.clock.after(cluster.random.uniform(0.1, 10), lambda: _set_image(cluster, previous))
    return f"image changed to {cluster.spec.image}"


def change_resources(cluster: Cluster) -> str | None:
    """Edit the pods' requests, and sometimes undo the edit."""
    previous = cluster.spec.pod_template
    cpus = cluster.revision.generation
    cluster.edit(podTemplate={"spec": {"containers": [{"name": "trainer", "resources": {"requests": {"cpu": cpus}}}]}})
    if cluster.random.random() < 0.4:
        cluster.clock.after(cluster.random.uniform(0.1, 10), lambda: cluster.edit(podTemplate=previous))
    return f"pods request {cpus} CPUs"


def make_invalid_edit(cluster: Cluster) -> str | None:
    """Make an edit that no pod can be built from, and later undo or correct it."""
    if cluster.spec_error:
        return None
    corrected = cluster.random.choice((cluster.spec.image, "trainer:corrected"))

    def correct() -> None:
        _set_image(cluster, corrected)
        cluster.log("the edit is corrected")

    cluster.spec_error = "podTemplate is invalid"
    cluster.edit(image=f"trainer:invalid-{cluster.revision.generation}")
    cluster.clock.after(cluster.random.uniform(1, 90), correct)
    return "invalid edit"


def request_restart(cluster: Cluster) -> str | None:
    cluster.record_fault()
    cluster.restart_request = str(cluster.clock.now)
    return "restart requested"


Fault = Callable[[Cluster], str | None]


def inject_fault(cluster: Cluster, fault: Fault, tries: int = 6) -> None:
    """Inject a fault, trying again later if it has no target yet."""
    description = fault(cluster)
    if description is not None:
        cluster.log(description)
    elif tries > 1:
        cluster.clock.after(RETRY_SECONDS, lambda: inject_fault(cluster, fault, tries - 1))


FAULTS: tuple[Fault, ...] = (
    kill_rank,
    kill_rank,
    rank_hangs,
    rank_hangs,
    delete_pod,
    restart_container,
    operator_dies,
    operator_dies_around_a_write,
    store_outage,
    store_outage_and_pod_lost,
    disconnect_agent,
    disconnect_agent,
    disconnect_all_agents,
    partition_pods,
    partition_pods,
    partition_pods,
    bad_network,
    nodes_unreachable,
    nodes_unreachable,
    nodes_unreachable,
    crash_during_snapshot,
    corrupt_snapshots,
    corrupt_snapshots,
    corrupt_snapshots,
    corrupt_snapshots,
    corrupt_newest,
    samples_poisoned,
    samples_poisoned,
)
EXTERNAL_EVENTS: tuple[Fault, ...] = (
    terminate_node,
    avoid_node,
    suspend,
    suspend,
    request_restart,
    change_image,
    change_image,
)
"""These user actions and cluster events can overlap with the job's own faults."""
