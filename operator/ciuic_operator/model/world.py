"""A World is the planner's input: the immutable, observed state of one job, with its pods, agents and nodes."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import cached_property
from operator import attrgetter

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import ShellEffect
from ciuic_api.capabilities import Capabilities
from ciuic_api.names import QUOTA_EXCEEDED_TEXT, SPARE, default_run
from ciuic_api.reasons import Reason
from ciuic_api.restart_request import RestartOptions
from ciuic_api.schedulers import select_schedulers
from ciuic_api.schedulers.adapter import AnyScheduler, Group, Request
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.watchdog import Detector, Watchdog
from ciuic_api.status.job import JobStatus, ObservedCheckpoint, Revision, State
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.wire.messages import (
    TERMINATED_EXIT_CODE,
    AgentState,
    CheckpointUse,
    PodWarning,
    RankState,
    Report,
    RunState,
    Tier,
)

from . import addresses
from .addresses import Producer
from .node_signals import Signal
from .phase_timeouts import compute_timeout_seconds

MAX_REPORT_AGE_SECONDS = 5.0
"""An agent's report is stale after this many seconds and no longer proves that its pod is healthy."""
MAX_BUSY_SECONDS = 60.0
"""A connected agent that has uploads left may be silent for this long before a stop no longer waits for it."""
RECONNECT_SECONDS = 15.0
"""After the operator starts, agents have this many seconds to reconnect before missing heartbeats count."""
STUCK_POD_SECONDS = 60.0
"""A pod that still exists this long after its grace period is stuck. The kubelet has sent SIGKILL by then, if it
can."""
DEFAULT_WATCHDOG = Watchdog()


def get_current_step(status: JobStatus) -> int:
    """Return the last completed step in the job status.

    After a rollback, it is lower than the highest step ever reached.
    """
    if status.goodput is None:
        return status.highest_step
    return status.goodput.marks[-1].step - status.goodput.step_offset


def get_counting_origin(status: JobStatus) -> int:
    """Return the job's step at which the counted steps of the current attempt begin."""
    has_failed = status.resume is not None and status.resume.outcome is ResumeOutcome.FAILED
    if status.restored is None or status.counts_saves or has_failed:
        return 0
    return status.restored.step


def to_job_step(status: JobStatus, rank: RankState) -> int:
    """Return the last step that a rank of the current attempt has completed, in the numbering of the job."""
    if rank.relative_step:
        return rank.step + get_counting_origin(status)
    return rank.step


@dataclass(frozen=True, kw_only=True)
class Claims:
    """The devices that the DRA claims of a job's trainer container provide."""

    has_accelerators: bool = False
    """Whether the claims take the place of the accelerator's extended resource."""
    error: str = ""
    """Why no pod can be built, with a remedy. It may end without an edit, and it never stops the pods that exist."""


NO_CLAIMS = Claims()


@dataclass(frozen=True, kw_only=True)
class Job:
    """A Job is a parsed DeepSeekJob, including the settings from its labels and annotations."""

    namespace: str
    name: str
    uid: str
    generation: int
    created_at: datetime
    spec: JobSpec
    """The job spec includes the checkpoint path from the annotation and the default run name."""
    status: JobStatus
    """This is the last persisted status."""
    watchdog: bool
    """True if the watchdog label or a spec.watchdog block is set. Any job restarts after crashes and lost pods."""
    agent_image: str = ""
    """New pods get their agent from this image: the one recorded in the status, or else the operator's current one."""
    uses_trainer_image: bool = False
    """Whether the job runs the chart's trainer image, as opposed to a custom image."""
    is_trainer_repository: bool = False
    """Whether the job's image is any version of the chart's trainer image, so that it needs no root and writes only to
    /tmp."""
    has_explicit_image: bool = False
    has_explicit_run: bool = False
    """Whether the user has set the image and checkpoint.run. Otherwise `spec` has their defaults."""
    revision: Revision | None = None
    """The hashes of the current spec, or None if it cannot be used and `spec` is a substitute."""
    labels: Mapping[str, str] = field(default_factory=dict)
    owner: str | None = None
    """The user that the annotation ciuic.io/owner names. It is a claim, not a proof."""
    take_over: str = ""
    """The annotation ciuic.io/take-over-run gives this UID of the job whose checkpoints may be taken over."""
    avoid_nodes: tuple[str, ...] = ()
    """The user excluded these nodes with the annotation ciuic.io/avoid-nodes."""
    save_request: str = ""
    """The value of the annotation that requests a checkpoint."""
    restart_request: str = ""
    """A change in this value of the annotation ciuic.io/restarted-at requests a restart."""
    restart_options: RestartOptions = field(default_factory=RestartOptions)
    scheduler_annotations: Mapping[str, str] = field(default_factory=dict)
    """The job's annotations that a scheduler adapter reads."""
    deleting: bool = False
    problems: tuple[tuple[Reason, str], ...] = ()
    """These validation errors, each a reason and a message, prevent the job from running."""
    unknown_fields: tuple[str, ...] = ()
    """The fields of the spec that a newer CRD has added. They are ignored."""
    pod_error: str = ""
    """The entry of `problems` that prevents creating pods, even for a job that has run before. Empty if there is
    none."""
    claims: Claims = NO_CLAIMS
    """Unlike the other fields, this is observed in the cluster and not parsed."""

    @property
    def nodes(self) -> int:
        """Return the current number of rank pods. It is below spec.nodes while an elastic job is shrunk."""
        return self.status.nodes or self.spec.nodes

    @property
    def world_size(self) -> int:
        """Return the current number of ranks."""
        return self.nodes * self.spec.ranks_per_node

    def find_slot(self, rank: int) -> int:
        """Return the slot of a rank's pod. A single pod may have more ranks than the spec says."""
        return 0 if self.nodes == 1 else rank // self.spec.ranks_per_node

    @property
    def excluded_nodes(self) -> tuple[str, ...]:
        """Return the nodes that new pods must not use: those excluded by the user, then those excluded after
        failures."""
        failed = [entry.node for entry in self.status.excluded_nodes if entry.required]
        return tuple(dict.fromkeys((*self.avoid_nodes, *failed)))

    @property
    def failed_nodes(self) -> set[str]:
        """Return the nodes that new pods must not use because of a fault, as opposed to a termination or the user's
        choice."""
        return {entry.node for entry in self.status.excluded_nodes if entry.required and not entry.terminating}

    @property
    def deprioritized_nodes(self) -> tuple[str, ...]:
        """Return the nodes that new pods should use only if no other node is available."""
        return tuple(entry.node for entry in self.status.excluded_nodes if not entry.required)

    @cached_property
    def scheduler_request(self) -> Request:
        """Return the job as scheduler adapters see it."""
        request = self.spec.build_scheduler_request(self.labels, self.scheduler_annotations)
        pod_template = {} if self.pod_error else request.pod_template
        return replace(request, nodes=self.nodes, avoid_nodes=self.avoid_nodes, pod_template=pod_template)

    @cached_property
    def schedulers(self) -> tuple[AnyScheduler, ...]:
        """Return the schedulers that must admit the job, in the order in which they do."""
        return select_schedulers(self.scheduler_request)

    @property
    def quota_scheduler(self) -> AnyScheduler | None:
        """Return the scheduler whose quota limits the number of the job's pods, if there is one."""
        for scheduler in self.schedulers:
            if scheduler.has_quota:
                return scheduler
        return None

    @cached_property
    def capabilities(self) -> Capabilities:
        return self.spec.capabilities

    @property
    def results_location(self) -> str | None:
        """Return the directory that gets the job's export or its script's results, if it can have any."""
        return addresses.locate_results(self.spec, default_run(self.namespace, self.name))

    @cached_property
    def input_addresses(self) -> tuple[str, ...]:
        """Return the addresses that the job reads and that another job could write."""
        return tuple(filter(None, map(self._normalize, addresses.list_inputs(self.spec))))

    @cached_property
    def producer(self) -> Producer | None:
        """Return the job as those that read its results see it, or None if no job can read any."""
        address = self._normalize(self.results_location or "")
        if address is None:
            return None
        return Producer(
            name=self.name,
            uid=self.uid,
            created_at=self.created_at,
            address=address,
            awaited=self.awaited_addresses,
            state=self.status.state,
            deleting=self.deleting,
            has_published=self.status.results_uri is not None,
            completed_at=datetime.fromisoformat(completed_at)
            if (completed_at := self.status.completion_time)
            else None,
            is_blocked=self.status.reason == Reason.EARLIER_JOB_BLOCKED,
        )

    @property
    def awaited_addresses(self) -> tuple[str, ...]:
        """Return the inputs of a job that has never started its ranks, also if it is retried with a corrected one."""
        status = self.status
        is_new = status.attempt == 0 or (status.state is State.PENDING and status.last_start_time is None)
        return self.input_addresses if is_new else ()

    def _normalize(self, location: str) -> str | None:
        return addresses.normalize(location, {} if self.pod_error else self.spec.pod_template or {})

    @property
    def is_restart_requested(self) -> bool:
        """Return whether the user has requested a restart that the operator has not handled yet."""
        return self.restart_request not in ("", self.status.handled_restart_request)

    @property
    def has_store(self) -> bool:
        return self.capabilities.has_store

    @property
    def watchdog_config(self) -> Watchdog:
        """Return spec.watchdog, or the default watchdog settings if it is not set."""
        return self.spec.watchdog or DEFAULT_WATCHDOG

    @property
    def local_tier(self) -> Tier:
        """Return where the pods keep checkpoints before they are uploaded."""
        return Tier.DIRECTORY if self.capabilities.has_checkpoint_directory else Tier.MEMORY

    @property
    def makes_automatic_saves(self) -> bool:
        """Return whether the script is asked for automatic saves, if its framework supports them."""
        checkpoint = self.spec.checkpoint
        return (
            self.capabilities.has_checkpoint_directory
            and checkpoint is not None
            and checkpoint.save_overhead_fraction > 0
        )

    @property
    def has_spares(self) -> bool:
        return self.watchdog_config.spares > 0

    def restarts_on(self, detector: Detector) -> bool:
        """Return whether the given fault detector is allowed to restart ranks that are still running."""
        return self.watchdog and self.watchdog_config.restarts_on(detector)


def find_saved_checkpoint(job: Job, status: JobStatus) -> ObservedCheckpoint | None:
    """Return the newest checkpoint in the job's most durable location: its store, or else its checkpoint directory."""
    if job.has_store:
        return status.last_committed
    return status.last_committed or status.last_checkpoint


@dataclass(frozen=True, kw_only=True)
class Pod:
    """This is the observed state of one of a job's pods, which may be active, terminating or finished."""

    name: str
    uid: str
    slot: int
    """The slot is the pod's index in the job (its node rank), or names.SPARE for a spare pod."""
    incarnation: int
    phase: str = "Pending"
    """The pod phase is Pending, Running, Succeeded, Failed or Unknown."""
    node: str | None = None
    deleting: bool = False
    deletion_grace_seconds: int | None = None
    """The pod is being deleted with this grace period, which can be shorter than the one in its spec."""
    deletion_deadline: datetime | None = None
    """The grace period of a terminating pod ends at this time."""
    created_at: datetime | None = None
    running_since: datetime | None = None
    """When the operator first saw the trainer container run, because a node's clock may be wrong. None unless it
    runs."""
    waiting_reason: str = ""
    """The trainer container is waiting for this reason, such as ContainerCreating or ImagePullBackOff."""
    waiting_message: str = ""
    init_container: str = ""
    """The trainer container is waiting for the init container with this name, which has failed or has not started."""
    init_error: str = ""
    """This describes the last failure of that init container."""
    failed_starts: int = 0
    start_failed_at: datetime | None = None
    """How often that init container, or a trainer container in crash-loop backoff, has failed, and when it last did."""
    is_initializing: bool = False
    """Whether an init container runs that is no sidecar and has not failed."""
    unschedulable: str = ""
    """The scheduler gives this explanation while the PodScheduled condition is False."""
    status_reason: str = ""
    """This is the pod's status.reason, such as Evicted, or else the reason of its DisruptionTarget condition."""
    status_message: str = ""
    """The kubelet explains the pod's status.reason in this message."""
    exit_message: str = ""
    image_digest: str = ""
    """The registry digest of the trainer container's image, or an empty string if it is unknown."""
    oom_killed: bool = False
    """True if the last termination of the trainer container had the reason OOMKilled."""
    exit_code: int | None = None
    """The trainer container's exit code is set only while it is terminated. The kubelet restarts it unless the code is
    0."""
    ran_seconds: float = 0.0
    """The terminated trainer container ran for this many seconds after its last start."""
    has_sidecars: bool = False
    """Whether other containers than the trainer are running, and none of them has GPUs of its own."""
    stop_requested: bool = False
    """Whether a StopPod action has been applied to this pod."""
    restarts: int = 0
    """The kubelet has restarted the trainer container this many times."""
    excluded_nodes: tuple[str, ...] = ()
    """The pod's node affinity excludes these nodes."""
    server_identity: str = ""
    """The pod's agent is configured with this operator URL."""
    quota_index: int = -1
    """The pod's position in the job's quota, or -1 if it has none."""
    gates: tuple[str, ...] = ()
    """The pod is not scheduled until these scheduling gates are removed."""
    gpus: int = 0
    """The number of whole NVIDIA GPUs that the pod's containers request."""
    device_states: tuple[tuple[str, str, str], ...] = ()
    """The resource name, ID and health of each of the pod's devices that the kubelet does not report as Healthy."""
    ascend_devices: tuple[str, ...] = ()
    """The names of the NPUs that Ascend's device plugin has given to the pod, such as Ascend910-3."""

    @property
    def location(self) -> str:
        """Return the pod's name and node, formatted for messages."""
        return f"pod {self.name}, node {self.node or 'none'}"

    @property
    def done(self) -> bool:
        """Return whether the trainer container exited successfully or on request, even if a sidecar is still
        running."""
        return self.exit_code in (0, TERMINATED_EXIT_CODE)

    def is_stuck(self, now: datetime) -> bool:
        """Return whether the pod should have finished terminating long ago."""
        deadline = self.deletion_deadline
        return deadline is not None and now >= deadline + timedelta(seconds=STUCK_POD_SECONDS)

    @property
    def has_terminated(self) -> bool:
        """Return whether all containers have exited for good, so that the pod uses no resources."""
        return self.phase in ("Succeeded", "Failed")

    @cached_property
    def active(self) -> bool:
        return not self.deleting and not self.done and self.phase in ("Pending", "Running", "Unknown")


@dataclass(frozen=True, kw_only=True)
class Agent:
    """This holds the latest report and the connection state of one pod's agent."""

    pod_uid: str
    report: Report
    connected: bool
    heartbeat_age_seconds: float
    """The time since the last report. It does not increase while the agent may be quiet; see `contact`."""
    stable_seconds: float = 1e9
    """The agent has sent heartbeats without interruption for this many seconds."""

    @property
    def fresh(self) -> bool:
        """Return whether the agent is connected and its latest report is recent enough to describe its current
        state."""
        return self.connected and self.heartbeat_age_seconds <= MAX_REPORT_AGE_SECONDS

    @property
    def is_present(self) -> bool:
        """Return whether the agent of a terminating pod is still there. Storing 100,000 files can delay its reports."""
        is_busy = self.report.state is AgentState.EXITED and not self.report.uploads_done
        return self.fresh or (self.connected and is_busy and self.heartbeat_age_seconds <= MAX_BUSY_SECONDS)


@dataclass(frozen=True, kw_only=True)
class LocalCommand:
    """The facts about a local run's command that hold for one call of `run`."""

    trained_attempt: int | None = None
    """The latest attempt that counts as training. See `local_restarts.has_attempt_trained`."""
    shell_effect: ShellEffect = ShellEffect.PASSES_ON
    """The reaction of the command's shell scripts to a failure of the first training in the latest such attempt."""
    has_saved_after_resume: bool = False
    """Whether the current attempt has got further than an earlier one, according to its unwatched saves."""
    exit_code: int | None = None
    """The command's own code, once it has ended. That of a shell script can differ from those of its workers."""
    is_interrupted: bool = False
    """Whether it was sent a signal or has lost its output, so that its end is neither a fault nor a success."""


@dataclass(frozen=True, kw_only=True)
class Node:
    name: str
    ready: bool
    unreachable: bool
    """True if the node has the unreachable or not-ready NoExecute taint."""
    cordoned: bool = False
    signals: tuple[Signal, ...] = ()
    """The node's health signals, the most urgent first. In a World, these are the ones that concern the job."""
    traits: tuple[str, ...] = ()
    """The node's permanent taints (key:effect) and device types are used to find equivalent nodes."""
    gpus: int = 0
    """The number of NVIDIA GPUs in the node's capacity, including unhealthy ones."""

    @property
    def device_types(self) -> frozenset[str]:
        return frozenset(trait for trait in self.traits if ":" not in trait)

    @property
    def termination(self) -> Signal | None:
        """Return the signal that announces the termination of the node, if there is one."""
        if self.signals and self.signals[0].notice_seconds is not None:
            return self.signals[0]
        return None

    @property
    def fault_signal(self) -> Signal | None:
        """Return the most urgent signal that asks pods to leave although the node is not known to terminate."""
        for signal in self.signals:
            if signal.requires_move and signal.notice_seconds is None:
                return signal
        return None

    @property
    def must_be_left(self) -> bool:
        return any(signal.requires_move for signal in self.signals)

    def could_replace(self, other: "Node") -> bool:
        """Return whether this node has the same device types as another and no additional taints."""
        return other.device_types <= {*self.traits} <= {*other.traits}


@dataclass(frozen=True, kw_only=True)
class SchedulerState:
    """The observed state of one scheduler for one job."""

    group: Group | None = None
    api_error: str | None = None
    """This explains why the scheduler's API cannot be read. It is then unknown whether the group exists."""
    write_error: str | None = None
    """This explains why the last change to the group failed."""


def get_run(reports: Mapping[int, Report]) -> RunState | None:
    """Return the state of the checkpoint run in the store. Only the agent in slot 0 scans it."""
    return reports[0].run if 0 in reports else None


def find_ray_leader(reports: Iterable[Report]) -> Report | None:
    """Return the report that has the step of a Ray job: a driver's real step, or else the highest count of any
    actor."""
    candidates = [report for report in reports if report.ray is not None and report.ranks]

    def order(report: Report) -> tuple[bool, int]:
        rank = report.ranks[0]
        return rank.step > 0 and not rank.relative_step, rank.step

    return max(candidates, key=order, default=None)


def find_completed_step(reports: Iterable[Report]) -> int | None:
    """Return the latest step that all ranks have completed, given reports of one attempt, or None if they list no
    ranks.

    Ranks are never more than one step apart, so a larger difference only means that some reports are older. A crash
    is reported at once, so its step can be ahead of all other reports.
    """
    reports = list(reports)
    if (leader := find_ray_leader(reports)) is not None:
        reports = [leader]
    ranks = [rank for report in reports for rank in report.ranks]
    steps = [rank.step for rank in ranks]
    if not steps:
        return None
    crashed_step = min((rank.step for rank in ranks if rank.exit_code), default=0)
    return max(min(steps), max(steps) - 1, crashed_step)


@dataclass(frozen=True, kw_only=True)
class World:
    """A World is everything that the planner knows about one job and its cluster at one point in time."""

    now: datetime
    job: Job
    pods: tuple[Pod, ...] = ()
    agents: Mapping[str, Agent] = field(default_factory=dict)
    """The agents of this job's pods are keyed by pod UID."""
    nodes: Mapping[str, Node] = field(default_factory=dict)
    cluster: str = ""
    """The UID of the kube-system namespace identifies this cluster."""
    receivers: frozenset[str] = frozenset()
    """The job's namespace may use the alert receivers with these names."""
    requires_queue: bool = False
    """Whether the job's namespace may run jobs only through Kueue."""
    owner_alive: bool | None = None
    """True if the other job that owns the checkpoint run still exists in this cluster. None if this was not checked."""
    run_holder: str | None = None
    """The name of another job in the namespace that was granted the checkpoint run before this job could claim it."""
    producers: tuple[Producer, ...] | None = None
    """The jobs whose results a new job reads, and some of those for which they wait. None for any other job."""
    foreign_pods: tuple[str, ...] = ()
    """These pods have another owner but conflict with this job, usually because a deleted job had the same name."""
    free_nodes: Mapping[str, Node] = field(default_factory=dict)
    """These nodes are ready and run no pod of any DeepSeekJob. They are listed only after a lost pod or a recent
    failure."""
    move_delays: Mapping[str, float] = field(default_factory=dict)
    """The pods with these UIDs may not leave their flagged nodes for at least so many seconds."""
    schedulers: Mapping[AnyScheduler, SchedulerState] = field(default_factory=dict)
    """The state of each scheduler that the job uses, or in which it may still have a group."""
    pod_rejection: str = ""
    """The API server rejected the last pod creation with this message, for example over a quota. Empty after a
    success."""
    startup_warnings: Mapping[str, str] = field(default_factory=dict)
    """This maps the UID of a pod that fails to start to the event that blocks it."""
    is_pulling_again: bool = False
    """Whether the kubelet is pulling an image. After a failed pull, the pod's status shows that error meanwhile."""
    server_identity: str = ""
    """New pods are configured with this operator URL."""
    secret: bytes = field(default=b"", repr=False)
    """Only the operator knows this secret. The keys that agents use to authenticate each other are derived from it."""
    path_secret: bytes = field(default=b"", repr=False)
    """The keys with which agents sign checkpoint directories are derived from this one, which is never rotated."""
    server_uptime_seconds: float = 1e9
    """The operator has accepted agent connections for this many seconds. Heartbeats may be missing shortly after
    startup."""
    is_slowed: bool = False
    """Whether the job's namespace is over its limits. The operator may then read its reports late."""
    is_attended: bool = False
    """Whether a person has started the job as a command, and can repeat that command after an early failure."""
    local_command: LocalCommand | None = None
    """This is set if that person has given a command of their own, which is restarted only to continue."""

    @property
    def is_started_by_command(self) -> bool:
        """Whether messages may name options of `run`. Only that command uploads code."""
        return self.is_attended or self.job.spec.code is not None

    @cached_property
    def active_pods(self) -> tuple[Pod, ...]:
        """Return the pods that are neither finished nor terminating, sorted by slot and then oldest first."""
        active = [pod for pod in self.pods if pod.active]
        active.sort(key=attrgetter("incarnation"))  # Two stable integer sorts are faster than one tuple sort.
        active.sort(key=attrgetter("slot"))
        return tuple(active)

    @cached_property
    def current_pods(self) -> Mapping[int, Pod]:
        """Return the newest active pod of each slot, in slot order."""
        nodes = self.job.nodes
        return {pod.slot: pod for pod in self.active_pods if pod.slot != SPARE and pod.slot < nodes}

    @cached_property
    def finished_slots(self) -> frozenset[int]:
        """Return the slots that the running attempt no longer needs. Nothing that happens to their pods is a fault."""
        return frozenset(self.job.status.finished_slots)

    @cached_property
    def working_slots(self) -> frozenset[int]:
        return frozenset(range(self.job.nodes)) - self.finished_slots

    @property
    def working_agents(self) -> Mapping[int, Agent]:
        """Return `slot_agents` without those of finished slots."""
        if not self.finished_slots:
            return self.slot_agents
        return {slot: agent for slot, agent in self.slot_agents.items() if slot not in self.finished_slots}

    @property
    def succeeded_ranks(self) -> list[int]:
        """Return the ranks that have exited with code 0, including those whose pods are gone."""
        size = self.job.spec.ranks_per_node
        finished = {slot * size + index for slot in self.finished_slots for index in range(size)}
        return sorted(finished.union(rank.rank for rank in self.ranks if rank.exit_code == 0))

    @property
    def surplus_pods(self) -> tuple[Pod, ...]:
        """Return the active pods whose slots no longer exist because the job has shrunk."""
        nodes = self.job.nodes
        return tuple(pod for pod in self.active_pods if pod.slot >= nodes)

    @cached_property
    def newest_pods(self) -> Mapping[int, Pod]:
        """Return the newest pod of each slot, including finished and terminating pods."""
        return {pod.slot: pod for pod in sorted(self.pods, key=attrgetter("incarnation"))}

    @cached_property
    def spares(self) -> tuple[Pod, ...]:
        """Return the active spare pods, oldest first."""
        return tuple([pod for pod in self.active_pods if pod.slot == SPARE])

    @cached_property
    def reachable_spares(self) -> tuple[Pod, ...]:
        """Return the spares that send heartbeats and are neither terminating nor on an excluded node."""
        reachable = []
        for pod in self.spares:
            agent = self.agents.get(pod.uid)
            is_alive = agent is not None and agent.fresh and not agent.report.terminating
            if is_alive and pod.node not in self.job.excluded_nodes:
                reachable.append(pod)
        return tuple(reachable)

    @cached_property
    def handoff_spares(self) -> Mapping[int, Pod]:
        """Return the spares that have begun to copy the final snapshot of a vacant slot, keyed by that slot."""
        spares = {}
        for pod in self.reachable_spares:
            slot = self.agents[pod.uid].report.handoff_slot
            if slot is not None and slot in range(self.job.nodes) and slot not in self.current_pods:
                spares[slot] = pod
        return spares

    @property
    def handoff_reports(self) -> Mapping[int, Report]:
        """Return the reports of the spares that hold a snapshot of a vacant slot, keyed by that slot."""
        reports = {slot: self.agents[pod.uid].report for slot, pod in self.handoff_spares.items()}
        return {slot: report for slot, report in reports.items() if report.local_checkpoints}

    @cached_property
    def slot_agents(self) -> Mapping[int, Agent]:
        """Return the agents of active pods that have reported since the operator started, keyed by slot."""
        agents = self.agents
        return {slot: agents[pod.uid] for slot, pod in self.current_pods.items() if pod.uid in agents}

    @cached_property
    def terminating_agents(self) -> Mapping[int, Agent]:
        """Return, by slot, the connected agents of terminating pods that have no replacement yet.

        They can still upload.
        """
        agents = {}
        for pod in self.pods:
            if not pod.deleting or pod.slot not in range(self.job.nodes) or self.newest_pods[pod.slot] is not pod:
                continue
            agent = self.agents.get(pod.uid)
            if agent is not None and agent.is_present:
                agents[pod.slot] = agent
        return agents

    @property
    def terminating_reports(self) -> dict[int, Report]:
        """Return the latest reports of `terminating_agents`, keyed by slot."""
        return {slot: agent.report for slot, agent in self.terminating_agents.items()}

    @cached_property
    def reports(self) -> Mapping[int, Report]:
        """Return the latest agent report of each active pod, keyed by slot."""
        return {slot: agent.report for slot, agent in self.slot_agents.items()}

    @cached_property
    def unreported_pods(self) -> Mapping[int, Pod]:
        """Return the active pods whose agents have not reported since the operator started, keyed by slot."""
        if len(self.slot_agents) == len(self.current_pods):
            return {}
        return {slot: pod for slot, pod in self.current_pods.items() if slot not in self.slot_agents}

    @property
    def reconnecting(self) -> bool:
        """Return whether the operator has just started and is still waiting for agents to reconnect."""
        return self.server_uptime_seconds < RECONNECT_SECONDS and bool(self.unreported_pods)

    @cached_property
    def stale_agents(self) -> Mapping[int, Agent]:
        """Return the agents of active pods that have disconnected or stopped sending heartbeats, keyed by slot."""
        return {slot: agent for slot, agent in self.slot_agents.items() if not agent.fresh}

    @cached_property
    def attempt_reports(self) -> list[Report]:
        """Return the latest agent reports of the current attempt, or an empty list if its ranks have not started."""
        status = self.job.status
        if not status.ranks_started:
            return []
        return [report for report in self.reports.values() if report.attempt == status.attempt]

    @cached_property
    def rank_warnings(self) -> Mapping[str, PodWarning]:
        """Return the latest warning of the current attempt's ranks for each reason, from any pod."""
        latest: dict[str, PodWarning] = {}
        for report in self.attempt_reports:
            for warning in report.warnings:
                if warning.is_from_agent:
                    continue
                if warning.reason not in latest or warning.step > latest[warning.reason].step:
                    latest[warning.reason] = warning
        return latest

    @cached_property
    def checkpoint_uses(self) -> list[CheckpointUse]:
        """Return what each pod of the current attempt has observed about a script's checkpoints, in slot order."""
        return [report.checkpoint_use for report in self.attempt_reports if report.checkpoint_use is not None]

    @cached_property
    def reported_step(self) -> int | None:
        """Return `completed_step` as the ranks number it."""
        return find_completed_step(self.attempt_reports)

    @cached_property
    def counts_steps(self) -> bool:
        """Return whether the steps of the current attempt are counted from zero, because the script reports none."""
        leader = find_ray_leader(self.attempt_reports)
        ranks = self.ranks if leader is None else leader.ranks
        return any(rank.relative_step for rank in ranks)

    @property
    def completed_step(self) -> int | None:
        """Return the latest step that all ranks of the current attempt have completed, or None if no rank has
        reported."""
        if self.reported_step is None or not self.counts_steps:
            return self.reported_step
        return self.reported_step + get_counting_origin(self.job.status)

    @cached_property
    def current_step(self) -> int:
        """Return the job's last completed step, from its status or from more recent agent reports."""
        status = self.job.status
        # The goodput record of a custom script may add up the steps of several attempts.
        if status.goodput is None or not self.job.capabilities.has_managed_loop:
            return status.highest_step
        return max(get_current_step(status), self.completed_step or 0)

    @cached_property
    def ranks(self) -> list[RankState]:
        """Return the reported state of every rank of the current attempt."""
        return [rank for report in self.attempt_reports for rank in report.ranks]

    @cached_property
    def total_steps(self) -> int | None:
        """Return the step at which training ends.

        It is None for a custom script, and until ranks convert `epochs` to steps.
        """
        training = self.job.spec.training
        if training is None:
            return None
        return training.steps or max((rank.total_steps for rank in self.ranks), default=0) or None

    @property
    def uses_ray(self) -> bool:
        """Return whether Ray does the work of the current attempt, so that its ranks stand for pods and not for
        processes."""
        return any(report.ray is not None for report in self.attempt_reports)

    @property
    def has_driver_succeeded(self) -> bool:
        """Return whether the command in slot 0 of a Ray job has succeeded without being asked to stop."""
        head = self.reports.get(0)
        status = self.job.status
        if head is None or head.ray is None or head.attempt != status.attempt or head.terminating or status.stop:
            return False
        return {rank.exit_code for rank in head.ranks} == {0}

    @cached_property
    def has_halted_rank(self) -> bool:
        """Return whether any rank is stopped by a signal, has exited successfully or has lost its main thread."""
        return bool(self.succeeded_ranks) or any(rank.stopped or rank.main_thread_ended for rank in self.ranks)

    @property
    def ranks_per_pod(self) -> int:
        """Return the number of ranks in each pod. The custom command of a single pod decides that itself."""
        if self.job.nodes == 1 and not self.job.capabilities.has_managed_loop and self.ranks:
            return len(self.ranks)
        return self.job.spec.ranks_per_node

    @property
    def rank_count(self) -> int:
        return self.job.nodes * self.ranks_per_pod

    @property
    def has_attempt_stepped(self) -> bool:
        """Return whether the current attempt has completed any step, saved or not, even by starting over."""
        return (self.reported_step or 0) > max((rank.first_step or 0 for rank in self.ranks), default=0)

    @property
    def awaits_script_step(self) -> bool:
        """Return whether a custom script reported steps in an earlier attempt, but has not yet in this one."""
        status = self.job.status
        if self.job.capabilities.has_managed_loop or status.goodput is None:
            return False
        return 0 < status.goodput.attempt < status.attempt and not self.has_attempt_stepped

    def get_leader_report(self, attempt: int) -> Report | None:
        """Return the latest report of slot 0, unless it belongs to another attempt."""
        report = self.reports.get(0)
        if report is None or report.attempt != attempt:
            return None
        return report

    def get_node(self, pod: Pod) -> Node | None:
        """Return a pod's node, or None if the pod is not scheduled or its node no longer exists."""
        return self.nodes.get(pod.node or "")

    def is_on_lost_node(self, pod: Pod) -> bool:
        node = self.get_node(pod)
        return pod.node is not None and (node is None or node.unreachable)

    def is_gone(self, pod: Pod) -> bool:
        """Return whether a terminating pod counts as deleted, because its node is lost or it is stuck.

        The job carries on without such a pod. This is safe even if its processes still run: pod names are never reused,
        and checkpoints that it writes from now on are outside the lineage.
        """
        return pod.deleting and (self.is_on_lost_node(pod) or pod.is_stuck(self.now))

    @property
    def exceeds_quota(self) -> bool:
        """Return whether a ResourceQuota has refused the last pod. The API server has no reason code for that."""
        return QUOTA_EXCEEDED_TEXT in self.pod_rejection

    @property
    def is_quota_bound(self) -> bool:
        """Return whether a queue or a ResourceQuota leaves no room for a replacement before the old pod is gone."""
        return self.job.quota_scheduler is not None or self.exceeds_quota

    def get_group(self, scheduler: AnyScheduler) -> Group | None:
        """Return the job's Workload or PodGroup in a scheduler, or None if it is not known to have one."""
        state = self.schedulers.get(scheduler)
        return state.group if state is not None else None

    @property
    def quota_size(self) -> int:
        """Return the number of pods that the job's quota covers, or 0 if it is not known to have one."""
        scheduler = self.job.quota_scheduler
        if scheduler is None:
            return 0
        group = self.get_group(scheduler)
        return group.size if group is not None else 0

    def phase_timeout_seconds(self, phase: Phase) -> float:
        """Return how many seconds a rank may spend in the given phase without making progress."""
        job = self.job
        return compute_timeout_seconds(
            phase,
            job.status.phase_durations,
            job.watchdog_config.timeouts,
            has_phases=job.capabilities.has_managed_loop,
        )

    @cached_property
    def inactive_seconds(self) -> float:
        """Return the seconds since any rank last made progress.

        Log output counts for ranks that do not report progress.
        """
        ranks = (rank for rank in self.ranks if rank.exit_code is None)
        return min((max(rank.stalled_seconds, rank.no_output_seconds) for rank in ranks), default=0.0)

    @cached_property
    def log_reports(self) -> Mapping[int, Report]:
        """Return the agent reports that contain log rule observations, keyed by slot."""
        return {slot: report for slot, report in self.reports.items() if report.log}

    @cached_property
    def other_operator_pods(self) -> tuple[Pod, ...]:
        """Return the active pods that can never connect because they are configured for another operator
        installation."""
        return tuple(pod for pod in self.unreported_pods.values() if pod.server_identity != self.server_identity)

    def with_status(self, status: JobStatus) -> "World":
        """Return a copy of the observed state with a different job status, reusing cached properties that remain
        valid."""
        if status is self.job.status:
            return self
        other = replace(self, job=replace(self.job, status=status))
        before = self.job.status
        if status.nodes != before.nodes:
            return other
        reusable: tuple[str, ...] = STATUS_INDEPENDENT_CACHES
        if (status.attempt, status.ranks_started) == (before.attempt, before.ranks_started):
            reusable += PER_ATTEMPT_CACHES
        other.__dict__.update({name: self.__dict__[name] for name in reusable if name in self.__dict__})
        return other


STATUS_INDEPENDENT_CACHES = (
    "active_pods",
    "current_pods",
    "newest_pods",
    "spares",
    "slot_agents",
    "terminating_agents",
    "reports",
    "unreported_pods",
    "stale_agents",
    "log_reports",
)
PER_ATTEMPT_CACHES = (
    "attempt_reports",
    "checkpoint_uses",
    "ranks",
    "reported_step",
    "counts_steps",
    "inactive_seconds",
)
