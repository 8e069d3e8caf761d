"""`DeepSeekJob.status`: what the operator persists. Together with pods, agents' reports and S3 it is all the state there is."""

import enum
from typing import Annotated

from ciuic_api.schema import Schema, Truncated
from ciuic_api.spec.watchdog import MAX_RESTARTS
from ciuic_api.wire.messages import FailureKind, Tier
from ciuic_api.wire.phases import Phase

from .goodput import Goodput, Stages

MAX_LINEAGE_LINKS, RECENT_FAILURES, MAX_QUARANTINED, MAX_SKIPS = 16, 8, 8, 8
MAX_EXCLUDED_NODES, MAX_TERMINATING_NODES = 8, 24
"""Entries of the status' lists: the API server refuses a whole status for one too many."""
MAX_FINDINGS = 4
MAX_FAILURE_HISTORY = 20
"""Room for the LEDGER_KEPT newest failures and for the older ones that limits still depend on."""
MESSAGE_MAX, FINGERPRINT_MAX = 2048, 200


class State(enum.StrEnum):
    PENDING = "Pending"
    """Pods are being created, scheduled, pulled, or checked."""
    STARTING = "Starting"
    """The first attempt's ranks start."""
    RUNNING = "Running"
    RESTARTING = "Restarting"
    SUSPENDING = "Suspending"
    SUSPENDED = "Suspended"
    COMPLETE = "Complete"
    FAILED = "Failed"


TERMINAL = frozenset({State.COMPLETE, State.FAILED})
INACTIVE_STATES = (*TERMINAL, State.SUSPENDING, State.SUSPENDED)
"""In which no pod is wanted any more."""


class CheckpointRef(Schema):
    step: int
    attempt: int


class ObservedCheckpoint(Schema):
    step: int
    attempt: int
    tier: Tier
    """memory or s3."""
    at: str
    """RFC 3339."""


class SkippedSamples(Schema):
    first: int
    end: int
    """Places in the order of the samples: first to end - 1."""
    rate_factor: float = 1.0
    """On the learning rate, from the restored step on."""


class LineageLink(Schema):
    attempt: int
    parent: int | None = None
    restored: CheckpointRef | None = None
    skips: Annotated[tuple[SkippedSamples, ...], Truncated(MAX_SKIPS)] = ()
    """What it was told to leave out."""


class PendingRollback(Schema):
    """What the trainer asked for when the model's numbers went wrong, until the next attempt does it."""

    to_step: int
    """The newest step that may be restored."""
    skip: SkippedSamples | None = None


class Quarantined(Schema):
    step: int
    attempt: int
    message: Annotated[str, Truncated(512)]


class RestartCounts(Schema):
    total: int = 0
    software: int = 0
    hardware: int = 0
    """After faults of GPUs. They count against watchdog.restarts as those of software do."""
    disruption: int = 0
    """Pods and nodes that were taken away or lost; free."""
    false_positive: int = 0
    """Of all of them, those of ranks that were said to stand still and completed another step before they were ended."""


class Failure(Schema):
    """The newest failure, as a person wants it told."""

    reason: str
    message: Annotated[str, Truncated(MESSAGE_MAX)]
    slot: int | None = None
    rank: int | None = None
    node: str | None = None
    at: str
    """When it was seen."""
    attempt: int = 0
    """The attempt that failed."""
    diagnostics_uri: Annotated[str | None, Truncated(1280)] = None
    """Where stacks, progress and last lines of the ranks are kept, as JSON, one file per slot."""
    detected_seconds: int | None = None
    """From the failure to seeing it."""
    recovered_seconds: int | None = None
    """From the failure to the next completed step; absent where a suspension came between."""


class FailureRecord(Schema):
    """One failure: for budgets and crash loops, and with what it cost."""

    at: str
    """When it was seen."""
    reason: str
    fingerprint: Annotated[str, Truncated(FINGERPRINT_MAX)]
    kind: FailureKind = FailureKind.OTHER
    """Classification of the error. OutOfMemory never counts against a node."""
    counts_toward_limit: bool
    """False for disruptions, which are free."""
    correlated: bool = False
    """Many jobs, or several nodes of this one, failed at once: no node is blamed."""
    step: int
    """The newest completed step of what it had trained until it failed."""
    slot: int | None = None
    rank: int | None = None
    node: str | None = None
    incarnation: int | None = None
    """Of the pod that ended: the last number in its name."""
    attempt: int = 0
    """The attempt that failed."""
    failed_at: str | None = None
    """When it happened, as far as an agent could say: RFC 3339, with milliseconds."""
    restored: CheckpointRef | None = None
    """What was restored; absent with a tier that is none: step 0."""
    tier: Tier | None = None
    """memory, peer (one pod's from its neighbour's), s3, or none; absent until ranks were let go again."""
    lost_steps: int | None = None
    """Steps that were completed and had to be done again; absent until ranks were let go again."""
    stages: Stages | None = None
    """What the recovery took, stage by stage, in milliseconds."""
    false_positive: bool = False
    """The ranks had moved on before they were ended: there was no need."""
    recovered: bool = False
    """A step was completed again. Stays false where the next failure, or a suspension, cut the recovery short."""
    diagnostics_uri: Annotated[str | None, Truncated(1280)] = None
    """Where it is kept, once another failure has taken the place of this one in `lastFailure`."""


class RestartBackoff(Schema):
    """Before a restart, because the site is at fault or the same failure came again."""

    since: str | None = None
    until: str
    """RFC 3339."""
    message: Annotated[str, Truncated(256)]
    exempt_from_limit: bool = False
    """Many jobs failed at once: the failure is not counted."""
    repeated_failure: bool = False
    """The failure is the job's own, and came twice: a third one ends the job."""


MAX_CORRELATED_BACKOFF_SECONDS = 1800
"""The default of the chart value correlatedFailures.maxBackoffSeconds."""


class CorrelatedFailure(Schema):
    """The backoff that the job has used for failures that it shared with other jobs in its namespace."""

    backoff_seconds: int
    """Total so far. Once it reaches the operator's limit, failures count toward the job's restart limits again."""
    last_restart_time: str
    """When the job last restarted after a correlated failure, in RFC 3339 format."""
    step: int
    """The last completed step at that time."""


class ExclusionReason(enum.StrEnum):
    REPEATED_FAILURES = "RepeatedFailures"
    GPU_FAULT = "GpuFault"
    NETWORK_PARTITION = "NetworkPartition"
    PREFLIGHT_FAILED = "PreflightFailed"
    POD_NOT_STARTED = "PodNotStarted"
    POD_LOST = "PodLost"
    TERMINATING = "Terminating"


class ExcludedNode(Schema):
    """A node that the job's pods keep off: ranks failed there, or it is about to go."""

    node: str
    reason: ExclusionReason
    """Why the node is excluded. A Terminating node stays excluded for as long as it is tainted or cordoned."""
    message: Annotated[str, Truncated(128)]
    until: str
    """RFC 3339; from then on it is like any other."""
    required: bool = True
    """False: no other node took the pod, so this one is only the last choice."""

    @property
    def pod_lost(self) -> bool:
        return self.reason is ExclusionReason.POD_LOST

    @property
    def terminating(self) -> bool:
        return self.reason is ExclusionReason.TERMINATING


class RestartBudget(Schema):
    """The restarts that count toward watchdog.restarts.max."""

    times: Annotated[tuple[str, ...], Truncated(MAX_RESTARTS + 1)]
    """RFC 3339 times of the counted restarts within watchdog.restarts.windowSeconds of the latest one, oldest first."""

    @property
    def used(self) -> int:
        return len(self.times)


class PhaseDuration(Schema):
    """How long ranks stay in one place in a phase: 99 of 100 movements were quicker."""

    phase: Phase
    p99_milliseconds: int


class SlowRank(Schema):
    """The rank that holds up the others because it works slower."""

    rank: int
    since: str
    percent: int
    """What its own part of a micro-step takes, of what that of its peers takes."""
    sustained: bool = False
    """For a minute: it is told."""
    load_percent: int = 0
    """Runnable processes for each CPU of its node when that was told."""


class Condition(Schema):
    type: str
    status: str
    reason: str
    message: Annotated[str, Truncated(MESSAGE_MAX)] = ""
    slot: int | None = None
    """Where it is so, of several places the first; absent: of the whole job."""
    rank: int | None = None
    node: str | None = None
    diagnostics_uri: Annotated[str | None, Truncated(1280)] = None
    """Of ranks that stand still: where their stacks are kept."""
    findings: Annotated[tuple[str, ...], Truncated(MAX_FINDINGS)] = ()
    """Stable identifiers of the problems in the message. They prevent repeated alerts for the same problem."""
    last_transition_time: str
    observed_generation: int = 0


class JobStatus(Schema):
    observed_generation: int = 0
    state: State = State.PENDING
    state_since: str | None = None
    """When `state` last changed."""
    reason: str = ""
    message: Annotated[str, Truncated(MESSAGE_MAX)] = ""
    attempt: int = 0
    """Life of the whole process group that is directed now; only grows within the run."""
    ranks_started: bool = False
    """The agents of `attempt` have been told to run. Persisted before they are told."""
    parent: int | None = None
    """The attempt whose checkpoints this one continues."""
    restored: CheckpointRef | None = None
    """What `attempt` started from; absent: step 0."""
    lineage: Annotated[tuple[LineageLink, ...], Truncated(MAX_LINEAGE_LINKS)] = ()
    """Newest links of the chain of attempts that were released; older ones are in S3."""
    rollback: PendingRollback | None = None
    rollbacks: int = 0
    """How often the job went back to an older checkpoint because the model's numbers went wrong."""
    skipped_steps: int = 0
    """Completed steps on the lineage whose update was not applied."""
    quarantined: Annotated[tuple[Quarantined, ...], Truncated(MAX_QUARANTINED)] = ()
    """Checkpoints that could not be restored, and are not used again."""
    next_incarnation: int = 0
    """Number of the next pod. Persisted before the pod is created."""
    step: int | None = None
    """Absent: not known yet, or a command, whose steps are not known."""
    total_steps: int | None = None
    highest_step: int = 0
    """Highest step that all ranks have completed. It goes down when the job restarts from an earlier checkpoint."""
    min_uptime_reached: bool = False
    """Ranks have run for ten minutes on end: of a command, whose steps are not known, it is all that speaks for it."""
    loss: str | None = None
    eval_loss: str | None = None
    tokens_per_second: int | None = None
    eta_seconds: int | None = None
    ready: str = ""
    """Pods whose agent is connected, of all: `7/8`."""
    spares: str | None = None
    """Spare pods that could take a slot at once, of those wanted: `1/1`. Absent: none is wanted."""
    restarts: RestartCounts = RestartCounts()
    last_checkpoint: ObservedCheckpoint | None = None
    """Newest checkpoint that every slot holds in memory, or that is in S3."""
    last_committed: ObservedCheckpoint | None = None
    """Newest manifest in S3 that the attempt could go on from. While it is set, the job never starts at step 0."""
    last_failure: Failure | None = None
    announces_restart: bool = False
    """True while `reason` and `message` describe the failure that caused a restart, not something the job waits for."""
    failure_history: Annotated[tuple[FailureRecord, ...], Truncated(MAX_FAILURE_HISTORY)] = ()
    """The newest failures and older ones that still count toward a limit, oldest first. See `kubectl deepseek history`."""
    goodput: Goodput | None = None
    """What ETTR is reckoned from. Of the built-in trainer only: the steps of a script are not known."""
    ettr: str | None = None
    """Share of the time since ranks were first let go, suspensions left out, that went into steps the model has: `0.973`."""
    ettr_last_hour: str | None = None
    """The same of the last hour."""
    lost_steps: int = 0
    """Steps that were completed and had to be done again, all restarts together."""
    budget: RestartBudget | None = None
    correlated_failure: CorrelatedFailure | None = None
    backoff: RestartBackoff | None = None
    """While it is set, what failed waits for its restart."""
    excluded_nodes: Annotated[tuple[ExcludedNode, ...], Truncated(MAX_EXCLUDED_NODES + MAX_TERMINATING_NODES)] = ()
    """Nodes that pods keep off after failures there; those of the annotation ciuic.io/avoid-nodes are beside it."""
    phase_durations: Annotated[tuple[PhaseDuration, ...], Truncated(16)] = ()
    """What deadlines are computed from."""
    phase_durations_hash: str = ""
    """Digest of what the paces belong to: another model, world or image has others."""
    slow_rank: SlowRank | None = None
    diagnostics_request_id: int = 0
    """Of the newest evidence that agents were asked for."""
    diagnostics_request_time: str | None = None
    """Since when agents are asked for it, because no rank moves."""
    handled_restart_request: Annotated[str, Truncated(64)] = ""
    """Value of the annotation ciuic.io/restarted-at that ranks were restarted for, or had not run yet for."""
    image: Annotated[str | None, Truncated(1024)] = None
    """The image of the rank pods. A new default in the chart takes effect only after the job is suspended and resumed."""
    pod_template_hash: str | None = None
    """Of podTemplate and image when the attempt's pods were first created."""
    start_time: str | None = None
    completion_time: str | None = None
    conditions: Annotated[tuple[Condition, ...], Truncated(24)] = ()
