"""A simulated cluster that runs the real planner.

It models watch lag, pod lifecycles, operator crashes, and lost, delayed or duplicated messages.
"""

import enum
import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from datetime import timedelta
from random import Random
from typing import Any

from msgspec import structs

from ciuic.protocol.records import CheckpointId, Skip
from ciuic_api.names import SPARE, pod_name
from ciuic_api.reasons import Reason
from ciuic_api.spec.alerts import AlertKind
from ciuic_api.spec.job import JobSpec
from ciuic_api.status.job import JobStatus, Revision
from ciuic_api.wire.messages import MAX_REPORT_INTERVAL_SECONDS, Directive, Report
from ciuic_api.wire.pacing import MAX_QUIET_SECONDS, has_speed_changed, needs_pass
from ciuic_operator import planner
from ciuic_operator.connections.agent_server.server import SPEED_CHECK_SECONDS
from ciuic_operator.controller.move_permits import MovePermits
from ciuic_operator.controller.observe import REJECTION_TTL_SECONDS
from ciuic_operator.model.contact import Contact
from ciuic_operator.model.node_signals import Signal
from ciuic_operator.model.plan import ChangeGroup, CreatePod, DeletePod, EmitEvent, Plan, PromoteSpare
from ciuic_operator.model.revision import compute_revision
from ciuic_operator.model.status import seconds_since
from ciuic_operator.model.world import Job, Node, Pod, World
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from ciuic_operator.planner.placement.node_exclusion import needs_free_nodes
from ciuic_operator.pods.sizing import termination_grace_seconds
from ciuic_operator.watchdog.heartbeats import get_peer_slots
from tests.sim.clock import EPOCH, Clock
from tests.sim.invariants import Cause, InvariantChecker, Violation, identity
from tests.sim.pod import STEP_SECONDS, Bug, SimulatedPod
from tests.sim.store import Store
from tests.support import builders
from tests.support.builders import termination
from tests.support.recorded_traces import PodTransitions

START_SECONDS = (0.5, 4.0)
"""The range of delays between a pod's creation and the start of its container."""
END_SECONDS = (0.2, 5.0)
"""The range of delays between a pod's deletion and its removal."""
WAIT_CHECK_SECONDS = 5.0
LONG_WAIT_SECONDS = 30.0
QUOTA_LAG_SECONDS = 0.5
QUOTA_RESYNC_SECONDS = 300.0
NO_STATUS = JobStatus()


@dataclass
class Network:
    """The simulated network, with probabilities for message loss and duplication."""

    loss: float = 0.0
    repeat: float = 0.0
    delay_seconds: float = 0.05
    disconnected: set[str] = field(default_factory=set)
    """The UIDs of pods that cannot reach the operator."""
    partitions: set[frozenset[str]] = field(default_factory=set)
    """Pairs of pods that cannot reach each other. A single-element set isolates that pod from all others."""


@dataclass
class Operator:
    """The in-memory state of one operator process, which a crash discards."""

    pods: dict[str, Pod] = field(default_factory=dict)
    reports: dict[str, Contact] = field(default_factory=dict)
    directives: dict[str, Directive] = field(default_factory=dict)
    started_at: float = 0.0
    refused_at: float = -math.inf
    """When the quota last refused a pod."""
    sleeps_until: float = 0.0
    planned: tuple[object, ...] = ()
    """A quiet job is not planned before that time, unless a report or a change to these objects wakes it."""


@dataclass
class Cluster:
    seed: int
    spec: JobSpec
    random: Random = field(init=False)
    clock: Clock = field(default_factory=Clock)
    store: Store = field(default_factory=Store)
    network: Network = field(default_factory=Network)
    status: JobStatus = field(default_factory=JobStatus)
    version: int = 0
    pods: dict[str, Pod] = field(default_factory=dict)
    actors: dict[str, SimulatedPod] = field(default_factory=dict)
    unreachable: dict[str, SimulatedPod] = field(default_factory=dict)
    """Pods on unreachable nodes. They still reach S3 and each other, but not the operator."""
    invariants: InvariantChecker = field(default_factory=InvariantChecker)
    operator: Operator | None = None
    spare_nodes: int = 0
    """The number of nodes in addition to one per slot."""
    too_small: bool = False
    """Whether the spare nodes are too small to fit a pod."""
    terminating_nodes: set[str] = field(default_factory=set)
    """Nodes that have a termination taint and accept no new pods."""
    flagged_nodes: dict[str, tuple[Signal, ...]] = field(default_factory=dict)
    """The health signals of nodes. These nodes still accept pods."""
    move_permits: MovePermits = field(default_factory=lambda: MovePermits(min_seconds=0, max_pods=1000))
    deleting: bool = False
    """Whether the job is deleted, but a finalizer keeps it."""
    stuck_pods: set[str] = field(default_factory=set)
    """The UIDs of pods that never finish terminating. Their processes are killed, but Kubernetes does not learn of
    it."""
    blocked_nodes: set[str] = field(default_factory=set)
    """Nodes on which new pods cannot read their checkpoint volume."""
    has_lasting_fault: bool = False
    """Whether a fault was injected that lasts for minutes, or ends only through the escalation of a wait."""
    script_steps: int = 0
    """The step at which a custom script ends."""
    saves_on_sigterm: bool = True
    """Whether a custom script saves a checkpoint once all of its ranks have received SIGTERM. Otherwise it just
    dies."""
    resumes: bool = True
    """Whether a script loads the restored checkpoint. Otherwise it starts at step 0."""
    failed_nodes: set[str] = field(default_factory=set)
    """Nodes that are down."""
    neighbors: list["Cluster"] = field(default_factory=list)
    """Other jobs in the namespace, which share this job's clock, nodes and quota."""
    name: str = "tiny"
    """The simulated time at which the job was created."""
    pod_quota: int | None = None
    """The most unfinished pods that the namespace's ResourceQuota allows. Terminating pods count until they are
    removed."""
    has_slow_removal: bool = False
    """Whether the pod of a lost node stays for as long as the quota controller counts it. Otherwise its node soon
    returns."""
    quota_freed_at: float = -math.inf
    """When a pod was last removed. The quota controller needs a moment to notice that."""
    pull_seconds: float = 0.0
    """The time that each pod needs to pull its image."""
    sizes: dict[int, int] = field(default_factory=dict)
    """The number of pods of each attempt."""
    suspended: bool = False
    """The current value of runPolicy.suspend."""
    restart_request: str = ""
    spec_error: str = ""
    """A problem that the operator finds in the current spec."""
    revision: Revision = field(init=False)
    pod_images: dict[str, str | None] = field(default_factory=dict)
    """The image that each pod was created with, by UID."""
    avoid_nodes: tuple[str, ...] = ()
    honors_grace_period: bool = False
    """Whether a deleted pod gets its full grace period. Otherwise it is killed within seconds."""
    watch_lag_seconds: float = 0.2
    watch_stalled_until: float = 0.0
    """Watch events are delayed until this time."""
    image_unavailable: bool = False
    """Whether image pulls fail for new pods."""
    clock_offset_seconds: float = 0.0
    """The offset of the operator's clock from simulated time."""
    memory_every: int = 2
    persist_every: int = 6
    """The number of steps between checkpoint uploads."""
    upload_seconds: tuple[float, float] = (0.3, 2.5)
    crash_next: str | None = None
    """The point at which the operator crashes during its next urgent plan: after-persist or after-act."""
    names: set[str] = field(default_factory=set)
    corrupt: set[CheckpointId] = field(default_factory=set)
    """Checkpoints in the store whose shards fail their checksum."""
    deleted: list[tuple[str, CheckpointId]] = field(default_factory=list)
    """The pod UID and checkpoint of each deletion by the retention policy."""
    poisoned: set[int] = field(default_factory=set)
    """Steps whose samples make the loss diverge unless they are skipped."""
    bug: Bug | None = None
    unloadable: set[CheckpointId] = field(default_factory=set)
    """Checkpoints whose load raises an exception in the script."""
    is_fork_broken: bool = False
    """Whether a script crashes after each warm restart."""
    makes_automatic_saves: bool = False
    """Whether a script's snapshots between its own saves are taken, as automatic saves."""
    skips: dict[CheckpointId, frozenset[Skip]] = field(default_factory=dict)
    """The skipped sample ranges stored in each checkpoint."""
    crash_during_snapshot: bool = False
    """Whether to kill a rank when only some slots have written the next snapshot."""
    moves: int = 0
    """The number of pods that ran on a node other than their slot's original one."""
    received_reports: int = 0
    passes: int = 0
    quiet_seconds: float = MAX_QUIET_SECONDS
    takeovers: int = 0
    """The number of spare promotions."""
    reasons: set[str] = field(default_factory=set)
    """Every reason that has appeared in the status."""
    alerts: dict[str, bool] = field(default_factory=dict)
    """Every kind of alert that was sent, and whether it is still firing."""
    events: dict[tuple[str, str], None] = field(default_factory=dict)
    """The distinct (reason, message) events, in order of first occurrence."""
    pod_transitions: PodTransitions = field(default_factory=dict)
    """The state transitions of every pod."""
    event_log: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.random = Random(self.seed)
        self.revision = compute_revision(self.spec, 1)
        self.start_operator()
        self._collectives()
        self._check_waits()

    def edit(self, **fields: Any) -> None:
        """Change fields of the spec, as `kubectl apply` does."""
        self.spec = JobSpec.model_validate(self.spec.to_json() | fields)
        self.revision = compute_revision(self.spec, self.revision.generation + 1)

    def add_previous_run(self, steps: tuple[int, ...]) -> None:
        """Add checkpoints at the given steps, as if a deleted job had written them."""
        self.store.add_previous_run(steps, self.spec.nodes)
        self.invariants.starts.append((1, None))

    @property
    def steps(self) -> int:
        return self.script_steps if self.spec.training is None else self.spec.training.get_steps()

    @property
    def is_script(self) -> bool:
        return self.spec.training is None

    @property
    def has_directory(self) -> bool:
        """Whether checkpoints are files on each pod's own disk. All of them are uploaded, and none is replicated."""
        return self.spec.capabilities.has_checkpoint_directory

    def get_size(self, attempt: int) -> int:
        return self.sizes.get(attempt, self.spec.nodes)

    @property
    def size(self) -> int:
        """The current number of slots."""
        return self.status.nodes or self.spec.nodes

    @property
    def replicates(self) -> bool:
        has_peers = self.spec.training is not None and self.spec.training.snapshots.peers > 0
        return self.spec.nodes > 1 and has_peers and not self.has_directory

    def _collectives(self) -> None:
        """Advance by one step each attempt whose ranks are ready in all slots."""
        groups: dict[int, dict[int, SimulatedPod]] = {}
        for actor in (*self.actors.values(), *self.unreachable.values()):
            ranks = actor.ranks
            if not actor.gone and ranks is not None and ranks.alive and ranks.ready and not ranks.hangs_at:
                groups.setdefault(ranks.attempt, {})[actor.slot] = actor
        for attempt, group in groups.items():
            step = min(actor.ranks.step for actor in group.values() if actor.ranks)
            if len(group) == self.get_size(attempt) and step < self.steps and self.can_communicate(group.values()):
                if self.bug is not None and step + 1 == self.bug.step:
                    group[max(group)].hit_bug(self.bug)
                    continue
                diverges = step + 1 in self.poisoned
                for actor in group.values():
                    if diverges and not actor.skips_step(step + 1):
                        actor.diverge(step + 1)
                    else:
                        actor.completed(step + 1)
        self.clock.after(STEP_SECONDS * self.random.uniform(0.8, 1.2), self._collectives)

    def _check_waits(self) -> None:
        self.invariants.check_wait(self)
        self.clock.after(WAIT_CHECK_SECONDS, self._check_waits)

    @property
    def is_queued(self) -> bool:
        """Whether the job is waiting for a scheduler to admit it."""
        return False

    @property
    def holds_quota(self) -> bool:
        return False

    @property
    def has_wait_alert(self) -> bool:
        """Whether an alert tells the user that the job is not training."""
        return any(self.alerts.get(kind) for kind in (AlertKind.WAITING, Reason.WAIT_OVERDUE, Reason.NO_PROGRESS))

    def can_communicate(self, group: Iterable[SimulatedPod]) -> bool:
        uids = {actor.uid for actor in group}
        return len(uids) < 2 or not any(partition <= uids for partition in self.network.partitions)

    def find_peer(self, actor: SimulatedPod, step: int) -> SimulatedPod | None:
        """Return the peer at the given ring offset, or None if it is unreachable."""
        slot = (actor.slot + step) % actor.nodes
        peers = [other for other in self.reachable_peers(actor) if other.slot == slot]
        return max(peers, key=lambda other: other.incarnation, default=None)

    def reachable_peers(self, actor: SimulatedPod) -> list[SimulatedPod]:
        """Return a pod's reachable ring peers, even if its agent does not know its slot yet."""
        slot = self._slot_of(actor)
        near = get_peer_slots(slot, self.size) if slot in range(self.size) else ()
        adjacent = [other for other in self.actors.values() if self._slot_of(other) in near]
        return [other for other in adjacent if not other.gone and self.can_communicate((actor, other))]

    def _slot_of(self, actor: SimulatedPod) -> int:
        pod = self.pods.get(actor.uid)
        return pod.slot if pod is not None else actor.slot

    # --- the operator's process -------------------------------------------------------------------------------

    def start_operator(self) -> None:
        """Start an operator that has a current pod list and no reports."""
        self.operator = operator = Operator(pods=dict(self.pods), started_at=self.clock.now)
        self.log("operator starts")
        self._tick(operator)

    def stop_operator(self) -> None:
        self.operator = None
        self.log("operator gone")

    def _tick(self, operator: Operator) -> None:
        if self.operator is operator:
            self.reconcile(operator)
            self.clock.after(self._get_tick_seconds(), lambda: self._tick(operator))

    def _get_tick_seconds(self) -> float:
        """Reconcile less often while a job is finished or has waited for long, which makes that cheap to simulate."""
        wait = self.status.wait
        since = wait.since if wait is not None else self.status.completion_time
        if seconds_since(since, self.clock.datetime) <= LONG_WAIT_SECONDS:
            return 0.25
        has_timer = self.status.capacity_wait is not None
        if self.status.reason == Reason.BACK_OFF:
            return 5.0
        return 1.0 if has_timer else 3.0

    def world(self, operator: Operator) -> World:
        now = self.clock.now
        agents = {
            uid: contact.describe(uid, now, connected=contact.measure_age_seconds(now) <= MAX_REPORT_INTERVAL_SECONDS)
            for uid, contact in operator.reports.items()
        }
        nodes = self.nodes()
        world = World(
            now=self.clock.datetime + timedelta(seconds=self.clock_offset_seconds),
            job=self.job(),
            pods=tuple(operator.pods.values()),
            agents=agents,
            nodes=nodes,
            cluster=builders.CLUSTER,
            owner_alive=False,  # an earlier job's object is gone
            pod_rejection="exceeded quota" if self.clock.now - operator.refused_at < REJECTION_TTL_SECONDS else "",
            server_uptime_seconds=self.clock.now - operator.started_at,
        )
        free = self._free() if needs_free_nodes(world) else ()
        delays = self.move_permits.request(world, self.clock.now)
        return replace(world, free_nodes={name: nodes[name] for name in free}, move_delays=delays)

    def job(self) -> Job:
        spec = self.spec  # The operator caches what it derives from a spec for as long as the object stays the same.
        if spec.run_policy.suspend != self.suspended:
            spec = spec.model_copy(
                update={"run_policy": spec.run_policy.model_copy(update={"suspend": self.suspended})}
            )
        return Job(
            namespace="team",
            name=self.name,
            uid=builders.UID,
            generation=self.revision.generation,
            created_at=EPOCH,
            spec=spec,
            status=self.status,
            revision=self.revision,
            problems=((Reason.INVALID_SPEC, self.spec_error),) if self.spec_error else (),
            pod_error=self.spec_error,
            restart_request=self.restart_request,
            avoid_nodes=self.avoid_nodes,
            deleting=self.deleting,
            has_explicit_run=True,  # A scenario with an earlier run expects the job to continue it.
            watchdog=True,
        )

    def nodes(self) -> dict[str, Node]:
        names = (f"node{number}" for number in range(self.spec.nodes + self.spare_nodes))
        signals = self.flagged_nodes | dict.fromkeys(self.terminating_nodes, termination())
        return {name: Node(name=name, ready=True, unreachable=False, signals=signals.get(name, ())) for name in names}

    def reconcile(self, operator: Operator) -> None:
        """Observe, plan, persist, act and send directives, in the same order as the real controller."""
        world = self.world(operator)
        objects = replace(world.job, status=NO_STATUS), world.pods, world.nodes, world.schedulers
        if self.clock.now < operator.sleeps_until and objects == operator.planned:
            return
        plan = planner.plan(world)
        self.passes += 1
        operator.sleeps_until = self.clock.now + plan.recheck_after if plan.idle_limit_seconds else 0.0
        operator.planned = objects
        if plan.status != self.status:
            self.persist(world, plan)
            if plan.urgent and self.crash_next == "after-persist":
                self.crash_next = None
                self.stop_operator()
                self.clock.after(self.random.uniform(0.5, 10), self.start_operator)
                return
        for action in plan.actions:
            if isinstance(action, CreatePod):
                self.create_pod(operator, action)
            elif isinstance(action, EmitEvent):
                self.events.setdefault((action.reason, action.message))
            elif isinstance(action, ChangeGroup):
                self.change_group(action)
            elif isinstance(action, PromoteSpare):
                self.promote_spare(operator, action)
            elif isinstance(action, DeletePod) and action.uid in self.pods:
                self.delete_pod(action.uid)
                if action.grace_seconds == 0:
                    self._force_delete_pod(action.uid)
            elif isinstance(action, DeletePod):
                operator.pods.pop(action.uid, None)  # The API server returned 404.
        if plan.urgent and self.crash_next == "after-act":
            self.crash_next = None
            self.stop_operator()
            self.clock.after(self.random.uniform(0.5, 10), self.start_operator)
            return
        for uid, contact in operator.reports.items():
            if uid not in plan.directives or not plan.directives[uid].idle_limit_seconds:
                contact.end_quiet(self.clock.now)
        for uid, planned in plan.directives.items():
            directive = structs.replace(planned, quiet_seconds=self.quiet_seconds)
            if operator.directives.get(uid) != directive:
                operator.directives[uid] = directive
                self.send_directive(uid, directive)

    def change_group(self, action: ChangeGroup) -> None:
        raise Violation(f"{action} in a cluster without schedulers")

    def persist(self, world: World, plan: Plan) -> None:
        self.invariants.check(self, world, plan)
        before = self.status
        after = plan.status
        self.sizes[after.attempt] = after.nodes or self.spec.nodes
        if after.attempt > before.attempt:
            self.log(f"attempt {after.attempt}: {plan.reason} {plan.message}")
        if after.ranks_started and not before.ranks_started:
            self.log(f"attempt {after.attempt} starts from {identity(after.restored)}")
        if after.state is not before.state or (plan.reason is Reason.PODS_RELEASED and after.message != before.message):
            self.log(f"{after.state}: {plan.message}")
        if after.reason != before.reason:
            self.reasons.add(after.reason)
        self.status = after
        self.version = self.version + 1
        if (after.reason, after.warnings, after.wait) != (before.reason, before.warnings, before.wait):
            for alert in detect_alerts(replace(world.job, status=after), before, world.now):
                self.alerts[alert.kind] = not alert.resolved

    # --- pods -------------------------------------------------------------------------------------------------

    def create_pod(self, operator: Operator, action: CreatePod) -> None:
        used = len(self._list_unfinished_pods()) + (self.clock.now - self.quota_freed_at < QUOTA_LAG_SECONDS)
        if self.pod_quota is not None and used >= self.pod_quota:
            operator.refused_at = self.clock.now
            return
        operator.refused_at = -math.inf
        has_spares = bool(self.spec.watchdog and self.spec.watchdog.spares)
        name = pod_name("tiny", action.slot, action.incarnation, has_spares=has_spares)
        if name in self.names:
            raise Violation(f"pod {name} is created twice")
        if self.spec_error:
            raise Violation(f"pod {name} is built from an invalid spec")
        self.names.add(name)
        uid = f"uid-{name}"
        job = self.job()
        fields: dict[str, Any] = {"phase": "Pending", "node": None, "created_at": self.clock.datetime}
        if action.quota_index is not None:
            fields["quota_index"] = action.quota_index
        pod = builders.pod(
            action.slot, action.incarnation, name=name, uid=uid, excluded_nodes=job.excluded_nodes, **fields
        )
        self.pods[uid] = pod
        self.pod_images[uid] = job.spec.image
        self._record_transition(uid)
        operator.pods[uid] = pod  # The create response arrives before the watch event.
        seconds = self.random.uniform(*START_SECONDS)
        self.clock.after(seconds / 2, lambda: self._schedule(uid, job.deprioritized_nodes, seconds / 2))

    def promote_spare(self, operator: Operator, action: PromoteSpare) -> None:
        """Assign a slot to a spare pod. Its agent learns the slot from a later directive."""
        pod = self.pods.get(action.uid)
        if pod is None:
            return
        if pod.slot in range(self.size):
            raise Violation(f"{pod.name} of slot {pod.slot} is given slot {action.slot}")
        self.takeovers += 1
        self.change_pod(replace(pod, slot=action.slot, incarnation=action.incarnation))
        operator.pods[pod.uid] = self.pods[pod.uid]
        if pod.uid in self.actors:
            self.actors[pod.uid].incarnation = action.incarnation  # Peers identify the pod by this number.

    def _free(self) -> list[str]:
        """Return the nodes that can accept a pod. A lost node is replaced by one with the same name."""
        taken = {pod.node for pod in self._list_unfinished_pods() if not pod.deleting}
        unavailable = taken | self.terminating_nodes | self.failed_nodes
        return [name for name in self.nodes() if name not in unavailable]

    def _list_unfinished_pods(self) -> list[Pod]:
        return [pod for job in (self, *self.neighbors) for pod in job.pods.values() if pod.phase != "Succeeded"]

    def _schedule(self, uid: str, uses_last: tuple[str, ...], seconds: float) -> None:
        """Assign a pod to a node, retrying until one is available."""
        pod = self.pods.get(uid)
        if pod is None or pod.deleting:
            return
        large = list(self.nodes())[: self.spec.nodes] if self.too_small else list(self.nodes())
        fit = [name for name in self._free() if name in large and name not in pod.excluded_nodes]
        if not fit or not self.has_room_for_gang(len(fit)):
            if not pod.unschedulable:
                self.change_pod(replace(pod, unschedulable="no node fits"))
            self.clock.after(1.0, lambda: self._schedule(uid, uses_last, seconds))
            return
        node = min(fit, key=lambda name: (name in uses_last, name != f"node{pod.slot}"))
        self.change_pod(replace(pod, node=node, unschedulable=""))
        self.clock.after(seconds + self.pull_seconds, lambda: self.start_pod(uid))

    def has_room_for_gang(self, free_nodes: int) -> bool:
        return True

    def start_pod(self, uid: str) -> None:
        pod = self.pods.get(uid)
        if pod is None or pod.deleting:
            return
        if self.image_unavailable:
            self.change_pod(replace(pod, waiting_reason="ImagePullBackOff", waiting_message="not found"))
            self.clock.after(2.0, lambda: self.start_pod(uid))
            return
        started_at = self.clock.datetime
        self.change_pod(replace(pod, phase="Running", running_since=started_at, waiting_reason="", waiting_message=""))
        if pod.slot != SPARE and pod.node != f"node{pod.slot}":
            self.moves += 1
        self.actors[uid] = SimulatedPod(self, uid, pod.slot, pod.incarnation)
        self.actors[uid].is_volume_blocked = pod.node in self.blocked_nodes
        self.actors[uid].boot()

    def change_pod(self, pod: Pod) -> None:
        self.pods[pod.uid] = pod
        self._send_watch_event(pod.uid)

    def delete_pod(self, uid: str, grace_seconds: float | None = None) -> None:
        pod = self.pods.get(uid)
        if pod is None or pod.deleting:
            return
        actor = self.actors.get(uid)
        if actor is not None and uid in self.network.disconnected and not self.reachable_peers(actor):
            self.lose_pod(uid)  # its kubelet is cut off, too
            return
        if self.honors_grace_period and actor is not None and not actor.gone:
            grace_seconds = grace_seconds or termination_grace_seconds(self.job())
            pod = replace(pod, deletion_grace_seconds=int(grace_seconds))
        self._mark_terminating(pod)
        if actor is not None:
            actor.terminate()
        self.clock.after(
            self.random.uniform(*END_SECONDS) if grace_seconds is None else grace_seconds, lambda: self._remove_pod(uid)
        )

    def lose_pod(self, uid: str) -> None:
        """Evict a pod from an unreachable node while its processes keep running."""
        pod = self.pods.get(uid)
        if pod is None or pod.deleting:
            return
        actor = self.actors.pop(uid, None)
        if actor is not None:
            self.unreachable[uid] = actor
        self._mark_terminating(pod)
        seconds = self.random.uniform(0.2, 30.0)
        if self.has_slow_removal:
            seconds = 2 * termination_grace_seconds(self.job()) + QUOTA_RESYNC_SECONDS
        self.clock.after(seconds, lambda: self._remove_pod(uid))

    def _force_delete_pod(self, uid: str) -> None:
        """Remove a pod from the API server. Its processes continue until its kubelet has ended them."""
        if (actor := self.actors.pop(uid, None)) is not None:
            self.unreachable[uid] = actor
            self.clock.after(termination_grace_seconds(self.job()), actor.kill)
        self.stuck_pods.discard(uid)
        self._remove_pod(uid)

    def _mark_terminating(self, pod: Pod) -> None:
        grace_seconds = pod.deletion_grace_seconds or termination_grace_seconds(self.job())
        deadline = self.clock.datetime + timedelta(seconds=grace_seconds)
        self.change_pod(replace(pod, deleting=True, deletion_deadline=deadline))

    def fail_node(self, node: str) -> None:
        """Power off a node. Its pod stops without a final checkpoint."""
        self.failed_nodes.add(node)
        for pod in [pod for pod in self.pods.values() if pod.node == node]:
            if pod.uid in self.actors:
                self.actors[pod.uid].kill()
            self.lose_pod(pod.uid)

    def on_snapshot(self, actor: SimulatedPod) -> None:
        """Inject a pending crash after a slot has written a snapshot."""
        if not self.crash_during_snapshot:
            return
        snapshot = max(actor.memory)
        late = [other for other in self.actors.values() if other.uid != actor.uid and snapshot not in other.memory]
        if late and self.random.choice(late).kill_rank():
            self.crash_during_snapshot = False
            self.record_fault()
            self.log(f"a rank is killed after {actor.uid} copied {snapshot}, with {len(late)} slots left to copy it")

    def agent_exits(self, uid: str) -> None:
        """Mark a pod as Succeeded unless it is being deleted."""
        pod = self.pods.get(uid)
        if pod is not None and not pod.deleting:
            self.change_pod(replace(pod, phase="Succeeded"))
        elif self.honors_grace_period:
            self.clock.after(END_SECONDS[0], lambda: self._remove_pod(uid))

    def _remove_pod(self, uid: str) -> None:
        if uid not in self.stuck_pods and self.pods.pop(uid, None) is not None:
            self.quota_freed_at = self.clock.now
        actor = self.actors.pop(uid, None)
        if actor is not None:
            actor.kill()
        self._send_watch_event(uid)

    def _record_transition(self, uid: str) -> None:
        pod = self.pods.get(uid)
        history = self.pod_transitions.setdefault(uid.removeprefix("uid-tiny-"), [])
        if pod is None or pod.deleting:
            state = "deleted" if pod is None else "terminating"
        else:
            state = {"Pending": "created" if pod.node is None else "scheduled", "Running": "running"}.get(pod.phase, "")
        if state and (not history or history[-1][0] != state):
            history.append((state, self.clock.now))

    def _send_watch_event(self, uid: str) -> None:
        """Deliver a pod change to the current operator after the watch lag."""
        self._record_transition(uid)
        operator = self.operator

        def event() -> None:
            if operator is None or self.operator is not operator:
                return
            pod = self.pods.get(uid)
            if pod is None:
                operator.pods.pop(uid, None)
                operator.reports.pop(uid, None)
            else:
                operator.pods[uid] = pod

        stall_seconds = max(0.0, self.watch_stalled_until - self.clock.now)
        self.clock.after(stall_seconds + self.random.uniform(0, self.watch_lag_seconds), event)

    # --- messages ---------------------------------------------------------------------------------------------

    def report(self, uid: str, report: Report) -> None:
        """Deliver an agent's report to the operator and reply with the current directive."""

        def arrive() -> None:
            operator = self.operator
            actor = self.actors.get(uid)
            if operator is None or uid in self.network.disconnected or actor is None:
                return
            if report.boot != actor.boot_id:
                return  # a connection ends with its process
            known = operator.reports.get(uid)
            directive = operator.directives.get(uid)
            if known is not None and known.report.boot == report.boot and known.report.sequence > report.sequence:
                return
            if known is None or (known.report.boot, known.report.sequence) != (report.boot, report.sequence):
                idle_limit_seconds = directive.idle_limit_seconds if directive is not None else 0.0
                if known is None or needs_pass(known.report, report, idle_limit_seconds):
                    operator.sleeps_until = 0.0
                elif has_speed_changed(known.report, report):
                    operator.sleeps_until = min(operator.sleeps_until, self.clock.now + SPEED_CHECK_SECONDS)
                contact = operator.reports.setdefault(uid, Contact.begin(report, self.clock.now))
                contact.record(report, self.clock.now, may_be_quiet=idle_limit_seconds > 0)
                self.received_reports += 1
            if directive is not None:
                self.send_directive(uid, directive)

        for _ in range(self._draw_delivery_count()):
            self.clock.after(self._delay(), arrive)

    def send_directive(self, uid: str, directive: Directive) -> None:
        def arrive() -> None:
            actor = self.actors.get(uid)
            if actor is not None and uid not in self.network.disconnected:
                actor.receive_directive(directive)

        for _ in range(self._draw_delivery_count()):
            self.clock.after(self._delay(), arrive)

    def _draw_delivery_count(self) -> int:
        if self.random.random() < self.network.loss:
            return 0
        return 2 if self.random.random() < self.network.repeat else 1

    def _delay(self) -> float:
        return self.random.expovariate(1 / self.network.delay_seconds) if self.network.delay_seconds else 0.0

    def record_fault(self, *reasons: Reason) -> Cause:
        """Record a fault that justifies one restart: of this attempt, or of any attempt for the given reasons."""
        self.invariants.causes.append(Cause(self.clock.now, self.status.attempt, frozenset(reasons)))
        return self.invariants.causes[-1]

    def log(self, text: str) -> None:
        self.event_log.append(f"{self.clock.now:8.2f} {text}")

    def format_log(self) -> str:
        return "\n".join(self.event_log[-60:])


class Workload(enum.Enum):
    TRAINER = enum.auto()
    DIRECTORY_SCRIPT = enum.auto()


def make_spec(nodes: int, steps: int, peers: int = 0, workload: Workload = Workload.TRAINER, **fields: Any) -> JobSpec:
    """Build a spec. The steps of a script are not part of it; set `Cluster.script_steps` too."""
    checkpoint: dict[str, Any] = {"path": "s3://ckpt/runs", "run": "team/tiny"}
    if workload is Workload.TRAINER:
        training = {"steps": steps, "snapshots": {"peers": peers}}
        return builders.spec(nodes, training=training, checkpoint=checkpoint, **fields)
    fields.setdefault("hook", {"prefork": "Enabled"})  # Such a job still starts cold whenever it has a doubt.
    return builders.spec(nodes, command=["python", "train.py"], checkpoint=checkpoint, **fields)
