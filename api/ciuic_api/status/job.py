"""The model of `DeepSeekJob.status`, where the operator persists its state for a job."""

import enum
from typing import Annotated, Any

from pydantic import model_validator
from pydantic.alias_generators import to_camel

from ciuic.protocol.named_values import MAX_NAME_CHARACTERS
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import (
    MAX_ADAPTER_NAME_CHARACTERS,
    MAX_ADAPTERS,
    MAX_SENTENCE_CHARACTERS,
    AdapterState,
    CheckpointId,
    Skip,
)
from ciuic_api.launchers import LaunchMode
from ciuic_api.names import MAX_REQUEST_CHARACTERS
from ciuic_api.reasons import WARNINGS
from ciuic_api.schedulers import SCHEDULERS
from ciuic_api.schema import OMIT_IF_EMPTY, Schema, Truncated
from ciuic_api.spec.scheduling import SchedulerName
from ciuic_api.stored_status import unpack_status
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Tier, Transport

from .goodput import Goodput, Stages
from .preflight import PreflightStatus
from .problems import MESSAGE_MAX, JobWarning, Problem
from .resume import MAX_QUARANTINED, RestartPreview, ResumeResult, ResumeStatus, Start
from .saves import SaveRequest, SaveStatus
from .waits import MAX_AWAITED_JOBS, AwaitedJob, Stop, Wait

MAX_LINEAGE_LINKS = 16
RECENT_FAILURES = 8
MAX_REPAIRS = 1024
MAX_STATUS_METRICS = 12
MAX_UPLOADED_SLOTS = 4096
MAX_EXCLUDED_NODES = 8
MAX_SIGNALED_NODES = 24
"""These constants limit the lists in the status. The API server rejects the whole status if a list is too long."""
MAX_FAILURE_HISTORY = 21
"""The failure history holds the RECENT_FAILURES newest failures plus older ones that still count toward a limit."""


class State(enum.StrEnum):
    """The lifecycle state of a job. Each member equals its text in `status.state`, such as `Running`."""

    PENDING = "Pending"
    """Pods are being created or scheduled, are pulling their image, or are running preflight checks."""
    STARTING = "Starting"
    """The ranks of the first attempt are starting."""
    RUNNING = "Running"
    """The ranks are running."""
    RESTARTING = "Restarting"
    """The ranks are being stopped and started again, for example after a failure."""
    SUSPENDING = "Suspending"
    """The job is saving a final checkpoint and deleting its pods, to be suspended or to apply an update."""
    SUSPENDED = "Suspended"
    """The job was stopped or waits for its scheduler. It holds no nodes, and can continue."""
    COMPLETE = "Complete"
    """The job has finished successfully."""
    FAILED = "Failed"
    """The job has failed, and does not run again unless it is retried."""


TERMINAL = frozenset({State.COMPLETE, State.FAILED})
INACTIVE_STATES = (*TERMINAL, State.SUSPENDING, State.SUSPENDED)
"""The operator creates no pods for a job in these states."""


class ObservedCheckpoint(Schema):
    step: int
    """The number of the checkpoint. It is the training step at which it was written, unless `scriptStep` is set."""
    attempt: int
    """The attempt that wrote the checkpoint."""
    tier: Tier
    """The storage tier of the checkpoint: Memory, Directory, Store, or Automatic for an automatic save in the pods."""
    at: str
    """When the operator first observed the checkpoint, in RFC 3339 format."""
    script_step: int | None = None
    """The step that the script had reached, if it is lower than `step`. A script that starts over repeats its steps,
    but each of its checkpoints needs a higher number than the last."""

    @property
    def trained_step(self) -> int:
        return self.step if self.script_step is None else self.script_step


class StoreUsage(Schema):
    """The committed checkpoints of the run in the store, as the job last saw them."""

    count: int
    """The number of checkpoints, including pinned and abandoned ones."""
    size_bytes: int
    """Their total size. Unfinished uploads, outputs, logs and diagnostics are not included."""


class PendingRollback(Schema):
    """A return to an older checkpoint, after training diverged or on a user's request. The next attempt carries it
    out."""

    to_step: int
    """The newest step that may be restored."""
    skip: Skip | None = None
    has_nan_weights: bool | None = None
    """If true, a script has NaN weights, and the rollback applies only if it is restarted before it recovers."""


class Quarantined(Schema):
    step: int
    """The training step at which the checkpoint was written."""
    attempt: int
    """The attempt that wrote the checkpoint."""
    message: Annotated[str, Truncated(512)]
    """The error that prevented the checkpoint from being restored."""
    is_automatic: bool | None = None
    """Whether it is an automatic save of a script."""
    is_injected: bool | None = None
    """Whether the error was in a load that an adapter had injected."""


class RestartCounts(Schema):
    total: int = 0
    """The total number of restarts of the job."""
    software: int = 0
    """Restarts after software failures such as crashes and hangs."""
    hardware: int = 0
    """Restarts after GPU faults, lost nodes and network partitions."""
    disruption: int = 0
    """Restarts that do not count toward the restart limit, such as those after drains, preemptions and requests."""
    false_positive: int = 0
    """Restarts for a suspected hang in which the ranks completed another step before they were killed."""


class RecoveryAction(enum.StrEnum):
    TRY_ANOTHER_NODE = "TryAnotherNode"
    RELEASE_PODS = "ReleasePods"
    PASS_OVER_CHECKPOINT = "PassOverCheckpoint"


class Failure(Problem):
    """A problem that ended an attempt, and the cost of recovering from it."""

    at: str
    """When the operator detected the failure, in RFC 3339 format."""
    error_type: Annotated[str, Truncated(128), OMIT_IF_EMPTY] = ""
    """The class of the exception that ended the rank, or UsageError or CommandNotFound."""
    output: Annotated[str, Truncated(MESSAGE_MAX), OMIT_IF_EMPTY] = ""
    """The whole error and the lines before it, as the rank has printed them. Only the newest failure has it."""
    signature: str | None = None
    """The name of the known error, which docs/reference/reasons.md explains. Absent if the error is not a known
    one."""
    is_verified: Annotated[bool, OMIT_IF_EMPTY] = False
    """Whether the GPU driver or the GPU probe has confirmed the error. Otherwise it is known only from the ranks."""
    counts_toward_limit: bool = True
    """Whether the failure counts toward the restart limit. Drains, preemptions and requested restarts do not."""
    checkpoint: CheckpointId | None = None
    """The checkpoint that could not be restored or loaded."""
    action: RecoveryAction | None = None
    """The remedy that the operator has tried in addition to the restart."""
    step: int = 0
    """The last step that the job completed before the failure."""
    made_progress: Annotated[bool, OMIT_IF_EMPTY] = False
    """Whether the job had saved a later step than ever before since its previous failure."""
    incarnation: int | None = None
    """The serial number of the failed pod, which is the last number in its name."""
    attempt: int = 0
    """The attempt that failed."""
    failed_at: str | None = None
    """When the failure occurred according to the agent, in RFC 3339 format with milliseconds."""
    restored: CheckpointId | None = None
    """The checkpoint restored after the failure. If it is absent and `tier` is None, the job restarted at step 0."""
    tier: Tier | None = None
    """The source of the restored checkpoint: Memory, Directory, Peer (a replica in another pod), Store or None. Absent
    until the ranks restart.
    """
    lost_steps: int | None = None
    """Number of completed steps that had to be repeated. Absent unless it is known where training continued."""
    start: Start | None = None
    resume: ResumeResult | None = None
    stages: Stages | None = None
    """The duration of each recovery stage in milliseconds."""
    false_positive: Annotated[bool, OMIT_IF_EMPTY] = False
    """Whether the restart was unnecessary because the ranks made progress again before they were killed."""
    recovered_seconds: int | None = None
    """Time from the failure to the next completed step, or to the start of a script whose steps are not counted. Absent
    if another failure or a suspension came first."""

    @property
    def recovered(self) -> bool:
        return self.recovered_seconds is not None


class ExclusionReason(enum.StrEnum):
    REPEATED_FAILURES = "RepeatedFailures"
    GPU_FAULT = "GpuFault"
    NETWORK_PARTITION = "NetworkPartition"
    PREFLIGHT_FAILED = "PreflightFailed"
    POD_NOT_STARTED = "PodNotStarted"
    POD_LOST = "PodLost"
    STRAGGLER = "Straggler"
    TERMINATING = "Terminating"
    FLAGGED = "Flagged"
    UNHEALTHY_DEVICE = "UnhealthyDevice"


class ExcludedNode(Schema):
    """A node that is excluded from scheduling for this job because of failures, a health signal or its termination."""

    node: str
    """The name of the excluded node."""
    reason: ExclusionReason
    """Why the node is excluded. A Terminating or Flagged node stays excluded for as long as it has the signal or
    cordon."""
    message: Annotated[str, Truncated(128)]
    """A human-readable explanation of the node exclusion."""
    until: str
    """When the node exclusion expires, in RFC 3339 format."""
    required: bool = True
    """Whether the exclusion is a hard scheduling requirement. It becomes a preference if no other node can run the
    pod."""

    @property
    def pod_lost(self) -> bool:
        return self.reason is ExclusionReason.POD_LOST

    @property
    def terminating(self) -> bool:
        return self.reason is ExclusionReason.TERMINATING

    @property
    def signaled(self) -> bool:
        """Return whether the exclusion follows what the cluster reports about the node, and not a failure of the
        job."""
        return self.reason in (ExclusionReason.TERMINATING, ExclusionReason.FLAGGED, ExclusionReason.UNHEALTHY_DEVICE)


class RepairAction(enum.StrEnum):
    RESTART_CONTAINER = "RestartContainer"
    REPLACE_POD = "ReplacePod"


class Repair(Schema):
    """A restart of a container or the replacement of a pod, after the container has lost its GPUs."""

    slot: int
    """The index of the pod."""
    action: RepairAction
    """The latest repair in this slot. Each is tried once until the job makes progress."""
    incarnation: int
    """The serial number of the pod that failed."""
    boot: Annotated[str, Truncated(32)]
    """Identifies the agent process, and thus the container, that failed."""
    at: str
    """When the operator ordered the repair, in RFC 3339 format."""


class PhaseDuration(Schema):
    """The p99 time between progress updates of the ranks in one training phase."""

    phase: Phase
    p99_milliseconds: int


class SlowRank(Schema):
    """A straggler: a rank of the built-in trainer that computes more slowly than the others and delays them."""

    rank: int
    """The global rank of the straggler."""
    since: str
    """When the rank was first detected as slow, in RFC 3339 format."""
    percent: int
    """The rank's compute time, including data loading, as a percentage of the median of the other ranks."""
    sustained: bool = False
    """Whether the rank has been slow for at least a minute, which raises the SlowRank warning."""
    load_percent: int = 0
    """The node's load average per CPU, in percent, when the straggler was reported."""
    gpu: Annotated[str | None, Truncated(256)] = None
    """The metrics of the rank's GPU compared with the other GPUs, when the straggler was reported."""


class ConditionType(enum.StrEnum):
    """The conditions summarize the status for generic tools. Helm and Flux read Reconciling and Stalled (kstatus)."""

    RUNNING = "Running"
    SUSPENDED = "Suspended"
    COMPLETE = "Complete"
    FAILED = "Failed"
    RECONCILING = "Reconciling"
    STALLED = "Stalled"
    ADMITTED = "Admitted"
    CHECKPOINT_HEALTHY = "CheckpointHealthy"
    RESUME_VERIFIED = "ResumeVerified"


CONDITION_STATES = {
    ConditionType.RUNNING: (State.RUNNING,),
    ConditionType.SUSPENDED: (State.SUSPENDED,),
    ConditionType.COMPLETE: (State.COMPLETE,),
    ConditionType.FAILED: (State.FAILED,),
    ConditionType.RECONCILING: (State.PENDING, State.STARTING, State.RESTARTING, State.SUSPENDING),
    ConditionType.STALLED: (State.FAILED,),
}
"""Each condition is True in these states. It is absent until it first becomes True, and False in other states
afterward."""


class Condition(Schema):
    type: str
    """The name of the condition, for example Admitted or Complete."""
    status: str
    """True, False or Unknown."""
    reason: str
    """The cause of the status, as one word in CamelCase."""
    message: Annotated[str, Truncated(MESSAGE_MAX), OMIT_IF_EMPTY] = ""
    """A human-readable explanation of the status."""
    last_transition_time: str
    """The time when the status last changed."""
    observed_generation: int = 0
    """The generation of the job that the condition describes."""


class NamedMetric(Schema):
    """A metric that the script reports or a log rule captures."""

    name: Annotated[str, Truncated(MAX_NAME_CHARACTERS)]
    """The name that the script or the log rule uses."""
    value: str
    """The latest value."""


class AdapterStatus(Schema):
    """An adapter of the startup hook whose framework the command has imported, or that `hook.disabledAdapters`
    names."""

    name: Annotated[str, Truncated(MAX_ADAPTER_NAME_CHARACTERS)]
    """The name of the framework's module."""
    state: AdapterState
    """An Unsupported adapter is not attached, because its framework is too old. A Failed one has raised an error, and
    the program continues without it. Unknown means that no adapter has this name."""
    message: Annotated[str, Truncated(MAX_SENTENCE_CHARACTERS), OMIT_IF_EMPTY] = ""
    """The versions or the error."""


class Figure(enum.StrEnum):
    STEP = "Step"
    LOSS = "Loss"


class TrainingProgress(Schema):
    """Training progress and efficiency."""

    step: int | None = None
    """The current optimizer step, counted across attempts and training stages. Absent until one is known."""
    total_steps: int | None = None
    """The step at which training ends. A custom script has one only if its training framework reports it."""
    settings: Annotated[str, Truncated(200)] | None = None
    """The built-in trainer's kind of training, such as Full or LoRA, and its main settings, including defaults."""
    records_per_epoch: int | None = None
    """The number of records on which the built-in trainer trains, without held-out and skipped ones. Absent for plain
    text."""
    steps_per_epoch: int | None = None
    """The built-in trainer's steps in one pass over the data, at the batch size with which the attempt began."""
    loss: str | None = None
    """The latest training loss."""
    eval_loss: str | None = None
    """The latest evaluation loss."""
    metrics: Annotated[tuple[NamedMetric, ...], Truncated(MAX_STATUS_METRICS), OMIT_IF_EMPTY] = ()
    """The first 12 named metrics. The job's history has all of them."""
    tokens_per_second: int | None = None
    """Training throughput of the whole job."""
    eta_seconds: int | None = None
    """Estimated time until training finishes."""
    approximate_step: bool | None = None
    """If true, `step` is inferred: it is the restored checkpoint's step plus the optimizer steps counted since."""
    from_log: Annotated[tuple[Figure, ...], Truncated(len(Figure)), OMIT_IF_EMPTY] = ()
    """Lists Step and Loss if they are read from the script's log, because nothing else reports them. They are then
    approximate and no heartbeat, and the unsaved steps, the lost steps and the ETTR ignore them."""
    stage: int | None = None
    """The position of the running stage in a script that trains several times. Absent in the first stage."""
    stage_step: int | None = None
    """The step within that stage, as the script's own log shows it."""
    skipped_steps: int = 0
    """Number of completed steps whose optimizer update was skipped."""
    lost_steps: int = 0
    """Total number of completed steps that had to be repeated after restarts."""
    rollbacks: int = 0
    """Number of rollbacks to an older checkpoint because training diverged."""
    ettr: str | None = None
    """Effective training time ratio, such as `0.973`: the time spent on steps that were not lost, divided by the time
    since the ranks first started. Suspensions are excluded. Absent if a script's steps are not counted, or if the job
    completed too quickly to measure it."""
    ettr_last_hour: str | None = None
    """The effective training time ratio over the last hour."""


class CheckpointStatus(Schema):
    """The checkpoints that the job has written or restored."""

    last_checkpoint: ObservedCheckpoint | None = None
    """The latest complete checkpoint, either in the memory of all pods or in the store."""
    last_committed: ObservedCheckpoint | None = None
    """The latest checkpoint in the store that the job can resume from. While it is set, the job never restarts at step
    0."""
    run_start: int | None = None
    """The first attempt of the job's run. Absent unless an earlier run has the same name.
    The checkpoints and outputs of lower attempts are kept."""
    stored: StoreUsage | None = None
    restored: CheckpointId | None = None
    """The checkpoint that was restored for the current attempt. `resume` says whether training has continued from
    it."""
    unsaved_steps: int | None = None
    """The number of completed steps that a crash would lose now. Absent unless the job is running and shows its
    step."""
    saves: SaveStatus | None = None
    on_restart: RestartPreview | None = None
    store_limitation: Annotated[str | None, Truncated(MESSAGE_MAX)] = None
    """Describes a guarantee that is weaker on this job's checkpoint store. Absent if there is none."""


class DrainDeadline(Schema):
    """The time that the last drain was given. It is kept to explain lost steps after the pod is gone."""

    attempt: int
    """The attempt that was drained."""
    grace_seconds: int
    """The shortest grace period with which one of its pods was deleted."""


class Revision(Schema):
    """The spec that the job's pods were built from, or with which the job failed."""

    generation: int
    """The metadata.generation of that spec."""
    hashes: Annotated[tuple[str, ...], Truncated(128)] = ()
    """A hash of each editable field that does not have its default value, as `field=hash`."""


class CapacityWait(Schema):
    """The wait for pods that cannot be created or scheduled. Absent while the job has all of its pods."""

    since: str
    """When the job began to wait, last gained a pod or released its pods, in RFC 3339 format."""
    held_pods: int = 0
    """The most pods that the job has had since it last requested them."""
    refused: bool = False
    """Whether the API server refuses to create the missing pods, usually because of a ResourceQuota."""


class Release(Schema):
    """The pods that a job has given up because it could not start. Absent once its ranks have started."""

    count: int
    """How often the job has released its pods."""
    generation: int
    """The job's generation at the last release. An edit ends the backoff."""
    restart_request: Annotated[str | None, Truncated(MAX_REQUEST_CHARACTERS)] = None
    """The job's restart request at the last release. A new one ends the backoff."""
    retry_time: str | None = None
    """When the job may request its pods again, in RFC 3339 format. Absent while it tries."""
    blocker: Problem | None = None
    """The problem that has kept the scheduled pods from starting. Absent if the job has lacked capacity."""
    reached: str = ""
    """The point of its start at which the blocked pod stood. A retry that gets elsewhere has the whole timeout."""


class KnownScript(Schema):
    """The entry script with which the current revision of a job first ran, if its code is not pinned."""

    digest: Annotated[str, Truncated(64)]
    attempt: int
    generation: int


class Success(Schema):
    """The work of the current attempt has finished. The job is Complete once its results are in the store."""

    at: str
    """When the operator saw that the work had finished, in RFC 3339 format."""
    message: Annotated[str, Truncated(MESSAGE_MAX)]
    """How the ranks have ended."""
    uploaded_slots: Annotated[tuple[int, ...], Truncated(MAX_UPLOADED_SLOTS)] = ()
    """The pods that have nothing left to upload, so that their loss does no harm."""
    missing_outputs: Annotated[str | None, Truncated(MESSAGE_MAX)] = None
    """Names the files that one of these pods could not store. The job then fails."""
    missing_slot: int | None = None
    """That pod."""
    uploaded_at: str | None = None
    """When all results were in the store, in RFC 3339 format. The first pod then records there that the run has
    completed."""


class InternalState(Schema):
    """Opaque state of the operator. It can change in any release. `kubectl deepseek status` shows what matters."""

    ranks_started: bool = False
    """Whether the agents may start the ranks of the current attempt. It is persisted before they are instructed."""
    next_incarnation: int = 0
    """The serial number of the next pod. It is persisted before the pod is created."""
    handled_restart_request: Annotated[str, Truncated(MAX_REQUEST_CHARACTERS)] = ""
    """The last value of the annotation ciuic.io/restarted-at that the operator has handled."""
    revision: Revision | None = None
    has_early_edit: bool = False
    """Whether an edit from before the first checkpoint is not applied yet. It can still be corrected or undone."""
    superseded_attempt: int = 0
    """The last attempt before an edit has made the job start over. Later attempts have higher numbers."""
    accepts_changes: bool = False
    """Whether the user has chosen to resume a script with another model, data or rate. Editing the program ends it."""
    stop: Stop | None = None
    finished_slots: Annotated[tuple[int, ...], Truncated(MAX_UPLOADED_SLOTS)] = ()
    """The pods that have succeeded and stored their files while others still work. The attempt can do without them."""
    success: Success | None = None
    start: Start | None = None
    last_start_time: str | None = None
    """When the ranks were last started, or a failed start of a pod was last counted, in RFC 3339 format."""
    next_start_time: str | None = None
    """When the ranks may start again after a repeated failure, in RFC 3339 format."""
    failed_starts: int = 0
    """The counted failures of init containers and agents since the ranks were last started."""
    has_trained: bool = False
    """Whether this job has ever completed a step or a save."""
    has_outputs: bool | None = None
    """Whether any attempt of a command has left a file for the store. Absent while that is unknown."""
    capacity_wait: CapacityWait | None = None
    release: Release | None = None
    repairs: Annotated[tuple[Repair, ...], Truncated(MAX_REPAIRS)] = ()
    """The containers and pods that were replaced since the job last made progress."""
    preflight: PreflightStatus | None = None
    slow_rank: SlowRank | None = None
    highest_step: int = 0
    """Highest step that all ranks have completed. It goes down when the job restarts from an earlier checkpoint."""
    goodput: Goodput | None = None
    """The timing data from which the effective training time ratio is computed."""
    save_request: SaveRequest | None = None
    discovered_directory: str | None = None
    """The first checkpoint directory that the script has named."""
    unprotected_save: str | None = None
    """The first save that the script has left where it is lost with its pod."""
    counts_saves: bool | None = None
    """If true, checkpoints are numbered 1, 2, 3 instead of by step, because the script shows no step."""
    wait_series_since: str | None = None
    """When the first of the consecutive waits without an alert began, in RFC 3339 format. Their total is limited
    too."""
    quarantined: Annotated[tuple[Quarantined, ...], Truncated(MAX_QUARANTINED)] = ()
    """Checkpoints that could not be restored or loaded. They are pinned, and not used again."""
    abandoned_attempt: int = 0
    """The checkpoints of the attempts up to this one are not restored, because injected loads have failed."""
    parent: int | None = None
    """The attempt that the current attempt continues from."""
    lineage: Annotated[tuple[Attempt, ...], Truncated(MAX_LINEAGE_LINKS)] = ()
    """The most recent attempts that led to the current one. Older ones are recorded in the store."""
    rollback: PendingRollback | None = None
    saved_generation: int | None = None
    """The metadata.generation of the spec in the job's DeepSeekJobRecord."""
    first_image: Annotated[str | None, Truncated(1024)] = None
    """The default image with which a script ran before it was first resumed. The checksum of its program keeps this
    one, so that a new default does not look like an edit."""
    class_settings: str | None = None
    """The settings that the job's class had when the job got it, as JSON."""
    class_error: Annotated[str | None, Truncated(1024)] = None
    """Why the new job cannot get its class. It does not start until the job or the class is corrected."""
    known_script: KnownScript | None = None
    drain_deadline: DrainDeadline | None = None
    unused_attempts: int = 0
    """The number of attempts just before the current one that were superseded by a change of size before they
    started."""
    schedulers: Annotated[tuple[SchedulerName, ...], Truncated(len(SCHEDULERS))] = ()
    """The schedulers in which the job may have a Workload or PodGroup. An entry is persisted before one is created."""
    min_uptime_reached: bool = False
    """Whether the ranks have run for 10 minutes without interruption. This shows that the job can work, but is no
    progress."""
    announces_restart: bool = False
    """True while `reason` and `message` describe the failure that caused a restart, not something the job waits for."""
    failures_without_progress: int = 0
    """The failures that count toward watchdog.restarts.max."""
    allocated_at: str | None = None
    """When all pods first had nodes since `startTime`, in RFC 3339 format. The time limit counts from here."""
    saved_step: int = 0
    """The highest step that was saved before the last failure. A checkpoint of a later step is progress."""
    phase_durations: Annotated[tuple[PhaseDuration, ...], Truncated(16)] = ()
    """The measured phase durations from which hang timeouts are computed."""
    longest_pause_seconds: int | None = None
    """The longest known save or evaluation. It limits how far the learned step timeout can shrink."""
    phase_durations_hash: str = ""
    """Hash of the settings that the phase durations were measured with, such as the model, world size and image."""
    diagnostics_request_id: int = 0
    """The ID of the latest request to the agents to collect diagnostics."""
    diagnostics_request_time: str | None = None
    """When the operator last requested diagnostics for the current stall, in RFC 3339 format."""
    earlier_stacks_hash: str | None = None
    """Hash of the first complete stack traces of the current stall. It is set when they are requested again, and is
    empty if no earlier read was complete."""


STATUS_GROUPS: dict[str, type[Schema]] = {
    "progress": TrainingProgress,
    "checkpoints": CheckpointStatus,
    "internal": InternalState,
}
"""The fields that JobStatus inherits from each of these classes are nested under the given key in the Kubernetes
API."""
_GROUP_BY_KEY = {to_camel(name): group for group, model in STATUS_GROUPS.items() for name in model.model_fields}


def group_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Return camelCase status fields nested as in the Kubernetes API, for example `loss` under `progress`."""
    nested = {key: value for key, value in fields.items() if key not in _GROUP_BY_KEY}
    for key, value in fields.items():
        if key in _GROUP_BY_KEY:
            nested.setdefault(_GROUP_BY_KEY[key], {})[key] = value
    return nested


def flatten_fields(nested: dict[str, Any]) -> dict[str, Any]:
    """Reverse `group_fields`, also for a packed status."""
    fields = dict(unpack_status(nested))
    for group in STATUS_GROUPS:
        if isinstance(fields.get(group), dict):
            fields.update(fields.pop(group))
    return fields


class JobStatus(TrainingProgress, CheckpointStatus, InternalState):
    """The observed state of the job."""

    observed_generation: int = 0
    """The metadata.generation that this status is based on."""
    state: State = State.PENDING
    """The lifecycle state of the job."""
    state_since: str | None = None
    """When `state` last changed, in RFC 3339 format."""
    reason: str = ""
    """A machine-readable reason for the state. See docs/reference/reasons.md."""
    message: Annotated[str, Truncated(MESSAGE_MAX)] = ""
    """A human-readable explanation of the state. For a problem, it gives the cause, the location and the remedy."""
    problem: Problem | None = None
    """The problem that `reason` names. Absent while the job starts, trains or stops normally."""
    wait: Wait | None = None
    earlier_jobs: Annotated[tuple[AwaitedJob, ...], Truncated(MAX_AWAITED_JOBS), OMIT_IF_EMPTY] = ()
    """The jobs whose results this one reads. It does not start while one of them is Pending."""
    attempt: int = 0
    """The number of the current attempt. It increases each time the ranks are restarted or resumed."""
    launch_mode: LaunchMode | None = None
    """Whether the custom command runs once per rank (PerRank) or once per pod (PerNode). Absent until it first
    starts."""
    adapters: Annotated[tuple[AdapterStatus, ...], Truncated(MAX_ADAPTERS), OMIT_IF_EMPTY] = ()
    """The framework adapters of the latest attempt that has reported any."""
    transport: Transport | None = None
    """How collectives move data between pods. It is Socket if any pod uses TCP, and absent if unknown or with one
    pod."""
    gpu_direct_rdma: bool | None = None
    """Whether NCCL uses GPUDirect RDMA in all pods. Absent unless the transport is RDMA and NCCL's log shows it."""
    nodes: int | None = None
    """The number of rank pods while an elastic job has fewer than spec.nodes. Otherwise it is absent."""
    ready_pods: int = 0
    """The number of rank pods with a connected agent."""
    ready_spares: int | None = None
    """The number of spare pods that are ready. Absent if none are requested."""
    restarts: RestartCounts = RestartCounts()
    """The number of restarts, by cause."""
    failure_history: Annotated[tuple[Failure, ...], Truncated(MAX_FAILURE_HISTORY)] = ()
    """The newest failures and older ones that still count toward a limit, oldest first. The causes of all but the
    last are shortened."""
    resume: ResumeStatus | None = None
    excluded_nodes: Annotated[
        tuple[ExcludedNode, ...], Truncated(MAX_EXCLUDED_NODES + MAX_SIGNALED_NODES), OMIT_IF_EMPTY
    ] = ()
    """Nodes that the operator has excluded for this job, in addition to those in the annotation
    ciuic.io/avoid-nodes."""
    class_name: Annotated[str | None, Truncated(253)] = None
    """The DeepSeekJobClass from which the job has its settings. Absent if it has none."""
    image: Annotated[str | None, Truncated(1024)] = None
    """The image of the rank pods. A new default in the chart takes effect when the job is updated or resumed."""
    agent_image: Annotated[str | None, Truncated(1024)] = None
    """The image that provides the agent. A new chart value takes effect when the job is updated or resumed."""
    start_time: str | None = None
    """When the job was started, or last resumed, updated or retried, in RFC 3339 format."""
    completion_time: str | None = None
    """When the job completed or failed, in RFC 3339 format."""
    results_uri: Annotated[str | None, Truncated(2048)] = None
    """The directory with the exported model or the plain result files of a completed job, such as
    `s3://BUCKET/PREFIX/NAMESPACE/NAME/results/`. It is absent if the job has neither."""
    warnings: Annotated[tuple[JobWarning, ...], Truncated(len(WARNINGS))] = ()
    """The current problems that do not change the job's state, with at most one entry for each reason. The most
    important one is first, and `kubectl get` shows it."""
    conditions: Annotated[tuple[Condition, ...], Truncated(len(ConditionType))] = ()
    """The state, admission, checkpoint health and resume, for `kubectl wait`. See docs/reference/reasons.md."""

    @property
    def retry_time(self) -> str | None:
        """When a job that has released its pods asks for new ones, in RFC 3339 format. None for any other job."""
        return self.release.retry_time if self.release else None

    @property
    def observed_step(self) -> int | None:
        """The step, unless only the log names it."""
        return None if Figure.STEP in self.from_log else self.step

    @property
    def restored_step(self) -> int | None:
        """The step that training had reached in the restored checkpoint, or None if none was restored."""
        if self.restored is None:
            return None
        for known in filter(None, (self.last_checkpoint, self.last_committed)):
            if CheckpointId(known.step, known.attempt) == self.restored:
                return known.trained_step
        return self.restored.step

    @property
    def last_failure(self) -> Failure | None:
        return self.failure_history[-1] if self.failure_history else None

    @model_validator(mode="before")
    @classmethod
    def _flatten_groups(cls, data: Any) -> Any:
        return flatten_fields(data) if isinstance(data, dict) else data

    @property
    def previous_attempt(self) -> int:
        """The attempt whose end led to the current one."""
        return self.attempt - self.unused_attempts - 1

    def to_json(self) -> dict[str, Any]:
        """Serialize the status for `pack_status`: in groups, and without internal fields that have their default."""
        internal = set(InternalState.model_fields)
        fields = self.model_dump(mode="json", by_alias=True, exclude_none=True, exclude=internal)
        fields |= self.model_dump(
            mode="json", by_alias=True, exclude_none=True, exclude_defaults=True, include=internal
        )
        return {group: {} for group in STATUS_GROUPS} | group_fields(fields)
