"""What is known at one instant (World) and what is decided (Plan). Frozen values, no behaviour beyond look-ups.

Built by `observe`, read by `planner`, carried out by `execute`.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from operator import attrgetter
from typing import Any

from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.watchdog import Detector, Watchdog, WatchdogMode
from ciuic_api.status.job import MAX_CORRELATED_BACKOFF_SECONDS, JobStatus
from ciuic_api.wire.messages import TERMINATED_EXIT_CODE, Directive, Report
from ciuic_api.wire.phases import Phase

from .phase_timeouts import limit_seconds

FRESH_SECONDS = 5.0
"""A report that is older says nothing of what is not in it."""
RECONNECT_SECONDS = 15.0
"""After its start the operator gives agents this long to connect before their silence says anything."""


def reached(status: JobStatus) -> int:
    """The newest step of the lineage that was completed: less than the highest there ever was, after a rollback."""
    return status.goodput.marks[-1].step if status.goodput is not None else status.highest_step


@dataclass(frozen=True, kw_only=True)
class Job:
    namespace: str
    name: str
    uid: str
    generation: int
    created_at: datetime
    spec: JobSpec
    """With the annotation's checkpoint path and the default run filled in."""
    status: JobStatus
    """As last persisted; what could not be read of it is an InvalidSpec problem, never a fresh start."""
    watchdog: bool
    """Whether the label or a spec.watchdog block turns restarts on."""
    take_over: str = ""
    """UID named in the annotation ciuic.io/take-over-run."""
    avoid_nodes: tuple[str, ...] = ()
    """Nodes named in the annotation ciuic.io/avoid-nodes."""
    restart_asked: str = ""
    """Value of the annotation ciuic.io/restarted-at."""
    deleting: bool = False
    problems: tuple[tuple[Reason, str], ...] = ()
    """What makes the spec impossible to run, found while parsing."""
    pod_error: str = ""
    """The entry of `problems` that prevents creating pods, even for a job that has run before. Empty if there is none."""

    @property
    def keeps_off(self) -> tuple[str, ...]:
        """Nodes that no new pod may use, whoever said so: a person first, then the failures there."""
        failed = [one.node for one in self.status.excluded_nodes if one.required]
        return tuple(dict.fromkeys((*self.avoid_nodes, *failed)))

    @property
    def uses_last(self) -> tuple[str, ...]:
        """Nodes that new pods use when there is no other."""
        return tuple(one.node for one in self.status.excluded_nodes if not one.required)

    @property
    def has_store(self) -> bool:
        """Whether checkpoints go to S3."""
        return self.spec.checkpoint is not None and self.spec.checkpoint.path is not None

    @property
    def watching(self) -> Watchdog:
        """spec.watchdog, or its defaults."""
        return self.spec.watchdog or Watchdog()

    def ends_living_ranks(self, judgement: Detector) -> bool:
        """Whether it is enough to restart ranks that have not ended by themselves."""
        return self.watchdog and self.watching.get_mode(judgement) is WatchdogMode.RESTART


@dataclass(frozen=True, kw_only=True)
class Pod:
    """One rank pod of the job, living or ending."""

    name: str
    uid: str
    slot: int
    """Or names.SPARE."""
    incarnation: int
    phase: str = "Pending"
    """Pending | Running | Succeeded | Failed | Unknown"""
    node: str | None = None
    deleting: bool = False
    created_at: datetime | None = None
    running_since: datetime | None = None
    """Its trainer container; None while that does not run."""
    waiting_reason: str = ""
    """Of the trainer container: ContainerCreating, ImagePullBackOff, CreateContainerConfigError, ..."""
    waiting_message: str = ""
    unschedulable: str = ""
    """The scheduler's message while PodScheduled is False."""
    status_reason: str = ""
    """Pod status reason, for example Evicted; or DisruptionTarget's reason."""
    status_message: str = ""
    """The kubelet's words beside it."""
    exit_message: str = ""
    oom_killed: bool = False
    """True if the last termination of the trainer container had the reason OOMKilled."""
    exit_code: int | None = None
    """Of its trainer container, while that neither runs nor waits: after any other than 0 the kubelet is about to restart it."""
    ran_seconds: float = 0.0
    """Until then, after its last start."""
    restarts: int = 0
    """Restarts of the trainer container."""
    avoids: tuple[str, ...] = ()
    """Nodes that it was made to keep off."""
    hub: str = ""
    """Where its agent was told to connect, and whom to trust."""

    @property
    def place(self) -> str:
        """As messages say where something happened."""
        return f"slot {self.slot}, pod {self.name}, node {self.node or 'none'}"

    @property
    def done(self) -> bool:
        """Its trainer container has ended well or as asked, and is not waited for. A sidecar may keep the pod running."""
        return self.exit_code in (0, TERMINATED_EXIT_CODE)

    @cached_property
    def alive(self) -> bool:
        return not self.deleting and not self.done and self.phase in ("Pending", "Running", "Unknown")


@dataclass(frozen=True, kw_only=True)
class Agent:
    """What the hub knows of one pod's agent."""

    pod_uid: str
    report: Report
    connected: bool
    heard_seconds_ago: float
    steady_seconds: float = 1e9
    """For how long it has been heard without a pause."""

    @property
    def fresh(self) -> bool:
        """Whether what its report does not say is not so. Without that, silence is no fact."""
        return self.connected and self.heard_seconds_ago <= FRESH_SECONDS


@dataclass(frozen=True, kw_only=True)
class Node:
    name: str
    ready: bool
    unreachable: bool
    """Carries the unreachable or not-ready NoExecute taint."""
    cordoned: bool = False
    leaving: str = ""
    """The taint by which somebody says that it is about to go; empty while nobody does."""
    likeness: tuple[str, ...] = ()
    """Its lasting taints, as key:effect, and its kinds of devices."""


@dataclass(frozen=True, kw_only=True)
class Fleet:
    """The active jobs of one namespace."""

    jobs: int = 0
    failing: int = 0
    """How many of them had made progress and then failed within the last minute."""


def completed_step(reports: Iterable[Report]) -> int | None:
    """The newest step that every rank has completed, of reports of one attempt; None when they tell of no rank.

    No rank is ahead of another by more than one: what a report of some moment ago says can be older than that.
    """
    steps = [rank.step for report in reports for rank in report.ranks]
    return max(min(steps), max(steps) - 1) if steps else None


@dataclass(frozen=True, kw_only=True)
class World:
    now: datetime
    job: Job
    pods: tuple[Pod, ...] = ()
    agents: Mapping[str, Agent] = field(default_factory=dict)
    """By pod UID. Only of pods that are this job's."""
    nodes: Mapping[str, Node] = field(default_factory=dict)
    cluster: str = ""
    """Identity of this cluster: the UID of its kube-system namespace."""
    receivers: frozenset[str] = frozenset()
    """The job's namespace may use the alert receivers with these names."""
    owner_alive: bool | None = None
    """Whether a job with the UID named by the run's owner lives in this cluster, from a live read; None: not asked."""
    foreign_pods: tuple[str, ...] = ()
    """Names of pods of ours that exist under another owner UID: an older job of this name still ends."""
    free_nodes: Mapping[str, Node] = field(default_factory=dict)
    """Nodes that are ready and hold no rank pod of any job. Looked up where a pod is lost or ranks failed of late only."""
    fleet: Fleet = Fleet()
    """The jobs in this job's namespace."""
    max_correlated_backoff_seconds: int = MAX_CORRELATED_BACKOFF_SECONDS
    """The limit on a job's total backoff for a correlated failure; 0 turns the backoff off."""
    refused: str = ""
    """The server's words when it refused a pod of this job last (quota, an admission policy); empty since it took one."""
    held_up: Mapping[str, str] = field(default_factory=dict)
    """By pod UID: what the kubelet said lately of a pod that it does not get to start."""
    hub: str = ""
    """Where this operator's hub is, and its authority, as pods are told them."""
    secret: bytes = field(default=b"", repr=False)
    """Known to operators of this installation alone. What agents prove to each other is derived from it."""
    hub_started_seconds_ago: float = 1e9
    """How long this operator process has been listening. Shortly after its start, silence means nothing."""

    @cached_property
    def living(self) -> tuple[Pod, ...]:
        """Pods that neither ended nor are being deleted, the oldest of each slot first."""
        living = [pod for pod in self.pods if pod.alive]
        living.sort(key=attrgetter("incarnation"))  # twice by a number is quicker than once by a pair
        living.sort(key=attrgetter("slot"))
        return tuple(living)

    @cached_property
    def current(self) -> Mapping[int, Pod]:
        """The living pod of each slot, the newest if there are several. In the order of slots, as all that follows from it."""
        return {pod.slot: pod for pod in self.living if pod.slot != SPARE}

    @cached_property
    def newest(self) -> Mapping[int, Pod]:
        """The newest pod of each slot, whether it lives or not."""
        return {pod.slot: pod for pod in sorted(self.pods, key=attrgetter("incarnation"))}

    @cached_property
    def spares(self) -> tuple[Pod, ...]:
        """Living pods that wait for a slot, the oldest first."""
        return tuple([pod for pod in self.living if pod.slot == SPARE])

    @cached_property
    def heard(self) -> Mapping[int, Agent]:
        """The agent of each slot's living pod, if it has been heard since this operator started."""
        agents = self.agents
        return {slot: agents[pod.uid] for slot, pod in self.current.items() if pod.uid in agents}

    @cached_property
    def reports(self) -> Mapping[int, Report]:
        """The newest report of each slot's living pod."""
        return {slot: agent.report for slot, agent in self.heard.items()}

    @cached_property
    def unheard(self) -> Mapping[int, Pod]:
        """By slot, living pods whose agents have not been heard since this operator started."""
        if len(self.heard) == len(self.current):
            return {}
        return {slot: pod for slot, pod in self.current.items() if slot not in self.heard}

    @property
    def reconnecting(self) -> bool:
        """Whether this operator has just started and does not hear all agents yet: what it is not told may be as it was."""
        return self.hub_started_seconds_ago < RECONNECT_SECONDS and bool(self.unheard)

    @cached_property
    def silent(self) -> Mapping[int, Agent]:
        """By slot, agents of living pods that were heard and are not now."""
        return {slot: agent for slot, agent in self.heard.items() if not agent.fresh}

    @cached_property
    def running(self) -> list[Report]:
        """The newest reports that tell of the released attempt."""
        status = self.job.status
        return (
            [report for report in self.reports.values() if report.attempt == status.attempt]
            if status.ranks_started
            else []
        )

    @cached_property
    def completed(self) -> int | None:
        """The newest step that every rank of the released attempt has completed; None when nothing is heard of one."""
        return completed_step(self.running)

    @cached_property
    def reached(self) -> int:
        """As the status says it, or further by what has been heard since."""
        status = self.job.status
        return max(reached(status), self.completed or 0) if status.goodput is not None else status.highest_step

    def limit_seconds(self, phase: Phase) -> float:
        """How long a rank may stand still in it."""
        job = self.job
        return limit_seconds(
            phase, job.status.phase_durations, job.watching.timeouts, scripted=job.spec.training is None
        )

    @cached_property
    def quiet_seconds(self) -> float:
        """Since when no rank has moved, or printed where it does not tell that it moves: one often prints for all."""
        ranks = (rank for report in self.running for rank in report.ranks if rank.exit_code is None)
        return min((max(rank.stalled_seconds, rank.no_output_seconds) for rank in ranks), default=0.0)

    @cached_property
    def speaking(self) -> Mapping[int, Report]:
        """Reports that tell of lines which log rules look for: of most large jobs none does."""
        return {slot: report for slot, report in self.reports.items() if report.log}

    @cached_property
    def elsewhere(self) -> tuple[Pod, ...]:
        """Living pods whose agents look for another installation of the operator: they will never connect to this one."""
        return tuple(pod for pod in self.unheard.values() if pod.hub != self.hub)

    def with_status(self, status: JobStatus) -> "World":
        """The same instant with another status. What was looked up of pods and agents is taken along, not looked up again."""
        other = replace(self, job=replace(self.job, status=status))
        before = self.job.status
        is_same = (status.attempt, status.ranks_started) == (before.attempt, before.ranks_started)
        same = (*LOOKED_UP, *OF_THE_ATTEMPT) if is_same else LOOKED_UP
        other.__dict__.update({name: self.__dict__[name] for name in same if name in self.__dict__})
        return other


LOOKED_UP = ("living", "current", "newest", "spares", "heard", "reports", "unheard", "silent", "speaking")
OF_THE_ATTEMPT = ("running", "completed", "quiet_seconds")


@dataclass(frozen=True, kw_only=True)
class CreatePod:
    slot: int
    """Or names.SPARE."""
    incarnation: int


@dataclass(frozen=True, kw_only=True)
class GiveSlot:
    """A spare becomes the pod of a slot, under a new number: whatever the slot had before is older."""

    name: str
    uid: str
    slot: int
    incarnation: int


@dataclass(frozen=True, kw_only=True)
class DeletePod:
    name: str
    uid: str
    """Precondition: never delete a namesake."""
    grace_seconds: int | None = None
    why: str = ""


@dataclass(frozen=True, kw_only=True)
class EmitEvent:
    """An event on the job. The execution drops repeats of the same reason and message."""

    reason: Reason
    message: str
    warning: bool = False


@dataclass(frozen=True, kw_only=True)
class DeleteJob:
    """The job's time to live after its end is over."""


Action = CreatePod | GiveSlot | DeletePod | EmitEvent | DeleteJob


@dataclass(frozen=True, kw_only=True)
class Plan:
    reason: Reason
    message: str
    status: JobStatus
    """The whole status as it should be. Written before any action, with the resourceVersion it was decided on."""
    urgent: bool = False
    """Whether status must be written now and succeed before actions and directives; otherwise it may be coalesced."""
    actions: tuple[Action, ...] = ()
    directives: Mapping[str, Directive] = field(default_factory=dict)
    """By pod UID. A pod that is not named here gets no directive."""
    recheck_after: float = 30.0
    """Seconds after which to plan again if nothing wakes the job before."""


PodBody = dict[str, Any]
