"""The observer collects the state of one job into an immutable World for the planner.

Most data comes from the caches and the agent server. The API server is queried only to check whether a run's previous
owner or a pod with a conflicting name still exists, to read the events of a pod that fails to start, and to read DRA
claims.
"""

import asyncio
import logging
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime

from ciuic_api.schedulers.adapter import AnyScheduler
from ciuic_api.status.job import JobStatus
from ciuic_operator.connections.errors import KubeError, NotFound, Unavailable
from ciuic_operator.connections.kube.client import JobKey, PodEvent
from ciuic_operator.connections.kube.informer import ObjectCache
from ciuic_operator.connections.kube.objects import MAX_MESSAGE_CHARACTERS, NodeRecord, PodRecord
from ciuic_operator.model.receivers import Receiver
from ciuic_operator.model.world import Agent, Job, Node, Pod, SchedulerState, World
from ciuic_operator.planner.placement.node_exclusion import needs_free_nodes

from .claims import ClaimCache
from .job_cache import JobCache
from .move_permits import MovePermits
from .node_health import NodeHealth
from .parse_job import ParsedJob
from .run_grants import RunGrants

log = logging.getLogger(__name__)

OWNER_TTL_SECONDS = 5.0
"""The result that a checkpoint run's owner still exists is cached for this long. A negative result never expires."""

STARTING_REASONS = frozenset({"", "ContainerCreating", "PodInitializing"})
EVENT_POLL_SECONDS = 8.0
"""The events of a scheduled pod that has not started are polled at this interval."""
BLOCKING_REASONS = frozenset(
    {
        "FailedAttachVolume",
        "FailedMount",
        "FailedMapVolume",
        "FailedPrepareDynamicResources",
        "NetworkNotReady",
        "FailedCreatePodContainer",
        "FailedCreatePodSandBox",
    }
)
"""These events keep a pod from starting. The kubelet tolerates the causes of other warnings, such as a missing pull
Secret."""
PROGRESS_REASONS = frozenset({"SuccessfulAttachVolume", "AddedInterface", "Pulling", "Pulled", "Created", "Started"})
EVENT_ORDER = dict.fromkeys(BLOCKING_REASONS, 0) | dict.fromkeys(PROGRESS_REASONS, 1) | {"Failed": 2}
"""The events that are read, with their order within one second."""
WARNING_TTL_SECONDS = 150.0
"""A pod warning event expires after this long. The kubelet repeats it at least every two minutes while the problem
lasts."""
REJECTION_TTL_SECONDS = 60.0
"""A pod rejection is remembered for this many seconds. Spare pods are retried only after that; rank pods much
sooner."""


@dataclass(frozen=True, kw_only=True)
class Observation:
    world: World
    parsed: ParsedJob
    """The world was built from this version of the job."""


@dataclass(frozen=True)
class _OwnerLookup:
    """Whether the job that owns a checkpoint run still existed at a given time."""

    uid: str
    alive: bool
    checked_at: float


@dataclass(frozen=True)
class _WarningLookup:
    """The latest event of a pod that fails to start.

    Its age is measured here, because a node's clock may be wrong.
    """

    pod_uid: str
    event: PodEvent | None
    first_seen_at: float
    checked_at: float


class CreationErrors:
    """Carries the errors of pod creations from the executor to the observer, so that the next plan can report them."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._name_conflicts: defaultdict[str, set[str]] = defaultdict(set)
        self._rejections: dict[str, tuple[str, float]] = {}

    def record_name_conflict(self, job_uid: str, pod_name: str) -> None:
        """Record that a pod with another owner already uses the name of a pod that this job needs."""
        self._name_conflicts[job_uid].add(pod_name)

    def clear_name_conflict(self, job_uid: str, pod_name: str) -> None:
        self._name_conflicts[job_uid].discard(pod_name)

    def get_name_conflicts(self, job_uid: str) -> frozenset[str]:
        return frozenset(self._name_conflicts.get(job_uid, ()))

    def set_rejection(self, job_uid: str, message: str) -> None:
        """Record why the API server rejected a job's pod. An empty message clears the error."""
        self._rejections[job_uid] = message, self._clock()

    def get_rejection(self, job_uid: str) -> str:
        message, since = self._rejections.get(job_uid, ("", 0.0))
        return message if self._clock() - since < REJECTION_TTL_SECONDS else ""

    def forget(self, job_uid: str) -> None:
        self._name_conflicts.pop(job_uid, None)
        self._rejections.pop(job_uid, None)


@dataclass(kw_only=True, eq=False, repr=False)
class Observer:
    """Builds the World of a job from the caches, the agent server and a few lookups in the API server."""

    jobs: JobCache
    pods: ObjectCache[PodRecord]
    nodes: ObjectCache[NodeRecord]
    agents: Callable[[str], Mapping[str, Agent]]
    """This callback returns a job's agents by pod UID."""
    server_uptime: Callable[[], float]
    list_jobs: Callable[[], Awaitable[tuple[int, tuple[JobKey, ...]]]]
    read_pod: Callable[[str, str], Awaitable[PodRecord]]
    pod_events: Callable[[str, str], Awaitable[tuple[PodEvent, ...]]]
    schedulers: Callable[[Job], Awaitable[Mapping[AnyScheduler, SchedulerState]]]
    claims: ClaimCache
    node_health: NodeHealth
    move_permits: MovePermits
    creation_errors: CreationErrors
    cluster: str
    receivers: tuple[Receiver, ...]
    queue_namespaces: tuple[str, ...] = ()
    server_identity: str
    secret: bytes
    now: Callable[[], datetime]
    """The planner's clock. `clock` measures only the age of cached lookups."""
    path_secret: bytes = b""
    has_listed_pods: Callable[[str], bool] = lambda namespace: True
    """This callback returns whether the pod cache is complete for a namespace."""
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._run_grants = RunGrants(self.jobs.list_jobs, self.jobs.finished.values())
        self._owners: dict[str, _OwnerLookup] = {}
        """The latest lookup of each job. Jobs share no entries, because an untrusted agent names the owner."""
        self._list_lock = asyncio.Lock()
        self._started_lists = 0
        self._listed_uids: tuple[int, frozenset[str]] = 0, frozenset()
        """The number of the last successful list of all jobs, and its result."""
        self._warning_cache: dict[str, _WarningLookup] = {}

    async def observe(self, uid: str) -> Observation | None:
        """Collect the current state of the job with this UID, or return None if it no longer exists.

        The reconciler calls this at the start of each pass. Raises KubeError if a necessary lookup fails.
        """
        resources = await self.observe_resources(uid)
        if resources is None:
            return None
        job = resources.parsed.job
        agents = self.agents(uid)
        world = replace(
            resources.world,
            agents={pod.uid: agents[pod.uid] for pod in resources.world.pods if pod.uid in agents},
            cluster=self.cluster,
            receivers=frozenset(receiver.name for receiver in self.receivers if receiver.allows(job.namespace)),
            requires_queue=job.namespace in self.queue_namespaces,
            pod_rejection=self.creation_errors.get_rejection(uid),
            server_identity=self.server_identity,
            secret=self.secret,
            path_secret=self.path_secret,
            server_uptime_seconds=self.server_uptime(),
        )
        # These lookups depend on what has been collected so far. Most passes need none of them.
        world = replace(
            world,
            free_nodes=self._find_free_nodes(world),
            move_delays=self.move_permits.request(world, self.clock()),
            owner_alive=await self._check_run_owner(world),
            foreign_pods=await self._find_foreign_pods(job, world.now),
        )
        if job.awaited_addresses:
            world = replace(world, producers=self.jobs.producers.list_producers(job))
        world = await self._add_startup_event(world)
        if holder := self._run_grants.request(world):
            world = replace(world, run_holder=holder)
        return Observation(world=world, parsed=resources.parsed)

    async def observe_resources(self, uid: str) -> Observation | None:
        """Collect only the job, its pods and its groups, which is enough to stop it.

        Return None if it no longer exists.
        """
        parsed = self.jobs.get(uid)
        if parsed is None:
            return None
        if not self.has_listed_pods(parsed.job.namespace):  # An empty cache would look as if all pods were lost.
            raise Unavailable(f"the pods of namespace {parsed.job.namespace} have not been listed yet")
        schedulers = await self.schedulers(parsed.job)
        claims = await self.claims.observe(parsed.job, lacks_pods=not parsed.job.status.ranks_started)
        if claims != parsed.job.claims:
            parsed = replace(parsed, job=replace(parsed.job, claims=claims))
        labeled = self.pods.by_index("job", (parsed.job.namespace, parsed.job.name))
        owned = (record.pod for record in labeled if record.belongs_to(parsed.job))
        pods = tuple(sorted(owned, key=lambda pod: (pod.slot, pod.incarnation)))
        nodes = self._get_job_nodes(pods, parsed.job.status)
        world = World(now=self.now(), job=parsed.job, pods=pods, nodes=nodes, schedulers=schedulers)
        return Observation(world=world, parsed=parsed)

    def forget(self, job_uid: str) -> None:
        """Drop the cached lookups of a deleted job."""
        self._owners.pop(job_uid, None)
        self.claims.forget(job_uid)
        self._run_grants.release(job_uid)
        self.move_permits.forget(job_uid)
        self._warning_cache.pop(job_uid, None)

    def _get_job_nodes(self, pods: Iterable[Pod], status: JobStatus) -> dict[str, Node]:
        """Return the nodes that run the job's pods and the nodes that it excludes because of their state."""
        occupants: dict[str, list[Pod]] = {entry.node: [] for entry in status.excluded_nodes if entry.signaled}
        for pod in pods:
            if pod.node is not None:
                on_node = occupants.setdefault(pod.node, [])
                if not pod.has_terminated:
                    on_node.append(pod)
        return {
            name: self.node_health.assess(record.node, on_node)
            for name, on_node in occupants.items()
            for record in self.nodes.by_index("name", name)
        }

    def _find_free_nodes(self, world: World) -> dict[str, Node]:
        if not needs_free_nodes(world):
            return {}
        free = {}
        for record in self.nodes:
            node = self.node_health.assess(record.node)
            is_usable = node.ready and not (node.unreachable or node.cordoned or node.must_be_left)
            if is_usable and not self._is_occupied(node.name):
                free[node.name] = node
        return free

    def _is_occupied(self, node: str) -> bool:
        """Return whether any DeepSeekJob has an unfinished pod on the node."""
        managed = filter(self.jobs.is_managed, self.pods.by_index("node", node))
        return any(not record.pod.has_terminated for record in managed)

    async def _check_run_owner(self, world: World) -> bool | None:
        """Return whether the other job in this cluster that owns the checkpoint run still exists, or None if not
        checked."""
        agent = world.slot_agents.get(0)
        if agent is None or agent.report.run is None:
            return None
        owner = agent.report.run.owner
        if owner is None or owner.uid == world.job.uid or owner.cluster != world.cluster:
            return None
        if (cached := self._owners.get(world.job.uid)) is not None:
            recent = self.clock() - cached.checked_at < OWNER_TTL_SECONDS
            if cached.uid == owner.uid and (recent or not cached.alive):
                return cached.alive
            if recent:
                return None  # An agent that keeps naming new owners must not cause a list call for each one.
        uids = await self._list_job_uids()
        labeled = self.pods.by_index("job", (owner.namespace, owner.name))
        # A deleted job's pods may still save its last checkpoint.
        terminating = any(entry.owner == owner.uid and not self._is_defunct(entry.pod, world.now) for entry in labeled)
        alive = terminating or owner.uid in uids
        self._owners[world.job.uid] = _OwnerLookup(owner.uid, alive, self.clock())
        return alive

    async def _list_job_uids(self) -> frozenset[str]:
        """Return the UIDs of all jobs from a list that starts after this call. All waiting callers share that list."""
        started_before = self._started_lists
        async with self._list_lock:
            if self._listed_uids[0] <= started_before:
                self._started_lists += 1
                _, keys = await self.list_jobs()
                self._listed_uids = self._started_lists, frozenset(key.uid for key in keys)
        return self._listed_uids[1]

    async def _add_startup_event(self, world: World) -> World:
        """Add what the latest event of the first pod that fails to start says. Others usually share its cause."""
        job = world.job
        stuck = [pod for pod in world.current_pods.values() if _is_stuck_starting(pod, world.now)]
        if not stuck:
            self._warning_cache.pop(job.uid, None)
            return world
        pod = min(stuck, key=lambda pod: pod.slot)
        now = self.clock()
        lookup = self._warning_cache.get(job.uid) or _WarningLookup(pod.uid, None, now, -math.inf)
        if now - lookup.checked_at >= EVENT_POLL_SECONDS:
            try:
                event = _find_newest_event(await self.pod_events(job.namespace, pod.uid))
                if (pod.uid, event) != (lookup.pod_uid, lookup.event):
                    lookup = _WarningLookup(pod.uid, event, now, now)
            except KubeError as error:  # This affects only the status message, so keep the old warning and retry later.
                log.debug(f"{job.namespace}/{job.name}: cannot list the events of pod {pod.name}: {error}")
            self._warning_cache[job.uid] = replace(lookup, checked_at=self.clock())
        event = lookup.event
        if event is not None and event.type != "Warning":
            return replace(world, is_pulling_again=event.reason == "Pulling" and lookup.pod_uid == pod.uid)
        # The pod's status is about to show an error of its image or container, with a better reason.
        if event is None or event.reason == "Failed" or now - lookup.first_seen_at >= WARNING_TTL_SECONDS:
            return world
        message = f"{event.reason}: {event.message}"[:MAX_MESSAGE_CHARACTERS]
        return replace(world, startup_warnings={lookup.pod_uid: message})

    async def _find_foreign_pods(self, job: Job, now: datetime) -> tuple[str, ...]:
        """Return the names of pods with another owner that carry this job's name label or use a pod name that it
        needs."""
        others = [r.pod for r in self.pods.by_index("job", (job.namespace, job.name)) if r.owner != job.uid]
        foreign = {pod.name for pod in others if not self._is_defunct(pod, now)}
        for name in sorted(self.creation_errors.get_name_conflicts(job.uid) - foreign):
            try:
                pod = await self.read_pod(job.namespace, name)
            except NotFound:
                self.creation_errors.clear_name_conflict(job.uid, name)
                continue
            if pod.owner == job.uid or self._is_defunct(pod.pod, now):
                self.creation_errors.clear_name_conflict(job.uid, name)
            else:
                foreign.add(name)
        return tuple(sorted(foreign))

    def _is_defunct(self, pod: Pod, now: datetime) -> bool:
        """Return whether a pod has finished, is stuck or is terminating on a lost node, so that a job need not wait for
        it."""
        if pod.has_terminated or pod.is_stuck(now):
            return True
        if not pod.deleting or pod.node is None:
            return False
        return all(record.node.unreachable for record in self.nodes.by_index("name", pod.node))


def _find_newest_event(events: Iterable[PodEvent]) -> PodEvent | None:
    """Return a scheduled pod's latest event that is an error or shows progress."""
    dated = [
        (event.last_timestamp, EVENT_ORDER[event.reason], event)
        for event in events
        if event.last_timestamp is not None and event.reason in EVENT_ORDER
    ]
    if not dated:
        return None
    return max(dated, key=lambda entry: entry[:2])[2]


def _is_stuck_starting(pod: Pod, now: datetime) -> bool:
    """Return whether a scheduled pod is slow to start and its status does not show what the kubelet is doing."""
    is_unclear = pod.waiting_reason in (*STARTING_REASONS, "ErrImagePull", "ImagePullBackOff")
    is_waiting = pod.phase == "Pending" and pod.node is not None and is_unclear and not pod.is_initializing
    return is_waiting and pod.created_at is not None and (now - pod.created_at).total_seconds() > EVENT_POLL_SECONDS
