"""The JSON messages that agents and the operator exchange over one WebSocket per pod.

A Report holds a pod's observed state and a Directive its desired state. Every message is complete, so lost, duplicated
or reordered messages are harmless. `limits` bounds the size of reports and tolerates what a newer version adds.
"""

import enum
import math
from typing import Annotated, Literal

import msgspec

from ciuic.protocol.named_values import MAX_NAME_CHARACTERS, MAX_VALUES
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import (
    MAX_ADAPTERS,
    AdapterUse,
    AutomaticResume,
    CheckpointId,
    Divergence,
    Finding,
    RestoreFailure,
    Rollback,
    StateVerdict,
    StopSave,
)

from .limits import MAX_RANKS, Codec, Name, Sentence, Text, limit
from .lineage import Attempt, Int64
from .preflight import BenchmarkRequest, Interface, Preflight, PreflightMode, ProbeTarget

PATH = "/v1/agent"
HEADER_NAMESPACE = "X-Ciuic-Namespace"
HEADER_JOB = "X-Ciuic-Job"
HEADER_JOB_UID = "X-Ciuic-Job-Uid"
"""The agent identifies its job in these headers, which determine the audience that its bearer token must have.

The server responds with 401 for an invalid token, 403 if the pod is not a current pod of the job, 429 after too many
invalid tokens, and 503 if it cannot verify the token yet. The agent logs the response and retries with backoff,
rereading its token each time.
"""
HEADER_ATTEMPT = "X-Ciuic-Attempt"
HEADER_REPLACED = "X-Ciuic-Replaced"
"""The agent sends the attempt of its latest directive. If the job has begun a later one without this pod, the rejection
has the second header, and the agent kills its ranks. No other rejection affects them."""
REPORT_INTERVAL_SECONDS = 1.0
MAX_REPORT_INTERVAL_SECONDS = 3.0
"""Unless it may be quiet (see `pacing`), an agent reports at least this often, however busy the operator is."""
ROUTINE_STALL_SECONDS = 5.0
"""A report is no longer routine once a rank has made no progress for this long."""
DELETION_CONFIRMATION_SECONDS = 5.0
"""The agent in slot 0 deletes old checkpoints only if the operator confirmed its attempt within this time."""
MAX_CHECKPOINTS = 64
"""Lists of checkpoints have the newest first, and at most this many."""
MAX_INSPECTED_PROCESSES = 24
"""The diagnostics of a pod have the stack traces of at most this many Ray processes."""
MAX_REPORT_BYTES = 256 * 1024
MAX_DIRECTIVE_BYTES = 8 * 1024**2
"""A directive can name a peer for each of 4,096 slots."""
MAX_OUTPUT_LINES = 50
MAX_OUTPUT_LINE_CHARACTERS = 300
"""These limits apply to the output of one rank in a report."""


RANKS_REMAIN = "RanksRemain"
"""This failure reason means that old rank processes still exist a minute after SIGKILL. The pod is replaced."""
AGENT_RESTARTED = "AgentRestarted"
"""This failure reason means that the container restarted while ranks were running in it."""
PEER_FAILED_EXIT_CODE = 76
"""The built-in trainer exits with this code when it cannot continue because another rank has failed."""
CONFIGURATION_EXIT_CODE = 78
"""The built-in trainer exits with this code when only a change of the job's spec or inputs can help."""
USAGE_ERROR = "UsageError"
MISSING_COMMAND = "CommandNotFound"
"""The values of `AgentFailure.error_type` for the two errors that are not exceptions."""
UNKNOWN_SIGNAL_EXIT_CODE = -128
"""A rank has this code if its worker ended without exiting by itself, and a shell has discarded the number of the
signal."""
CRASH_EXIT_CODES = frozenset(code for number in (4, 6, 7, 8, 11) for code in (-number, 128 + number))
"""Linux's SIGILL, SIGABRT, SIGBUS, SIGFPE and SIGSEGV, also as a shell reports them."""
TERMINATED_EXIT_CODE = 143
"""The agent exits with this code on SIGTERM. With 0, the kubelet would mark an evicted pod as succeeded and drop the
eviction reason.
"""

Seconds = Annotated[float, msgspec.Meta(ge=-1e10, le=1e10)]
"""A duration. Decoding rejects values that would overflow date arithmetic or a conversion to milliseconds."""
Frame = Annotated[str, limit(160)]
OutputLine = Annotated[str, limit(MAX_OUTPUT_LINE_CHARACTERS, is_detail=True)]


class Message(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The base class of all messages between agents and the operator. Fields that have their default are not sent.

    Subclasses inherit `omit_defaults`. They repeat `kw_only`, which msgspec does not inherit, and `frozen` for type
    checkers.
    """


LOADING_PHASES = (Phase.INIT, Phase.DATA, Phase.RESTORE)
"""A rank in one of these phases may not have loaded its checkpoint shard yet."""


class RankState(Message, frozen=True, kw_only=True):
    rank: Int64
    phase: Phase = Phase.INIT
    step: Int64 = 0
    """The number of optimizer steps that the rank has completed."""
    micro_step: Int64 = 0
    stalled_seconds: Seconds = 0.0
    """Time since the rank's last progress. For a custom script, collectives, forward passes and I/O count too."""
    no_output_seconds: Seconds = 0.0
    """Time since the rank last wrote output or showed activity. It is 0 for ranks that report their progress."""
    exit_code: Int64 | None = None
    """The exit code is None while the process runs, and the negated signal number if a signal killed it."""
    compute_seconds: Seconds = 0.0
    """The rank's compute time per micro-step, excluding waits for other ranks, or 0 if unknown."""
    total_steps: Int64 = 0
    """The step at which the built-in trainer ends, or 0 if it is not known yet."""
    epoch_records: Int64 = 0
    """The built-in trainer's records per epoch, or 0 if they are unknown or its data is plain text."""
    epoch_steps: Int64 = 0
    first_step: Int64 | None = None
    """The step from which a custom script resumed, if it is known."""
    relative_step: bool = False
    """Whether `step` counts from the start of the process instead of the start of the run."""
    instrumented: bool = False
    """Whether the startup hook observes the rank's collectives and forward passes."""
    has_run_model: bool = False
    """Whether the hook has seen a forward pass of the rank in this attempt."""
    stopped: bool = False
    """Whether a process of a custom script is stopped by a signal."""
    printing: bool = False
    """Whether a custom script keeps writing output although it makes no progress."""
    main_thread_ended: bool = False
    """Whether the main thread of a custom script has ended while its process is still running."""
    group_timeout_seconds: Seconds = 0.0
    """The process group timeout of a custom script if it is above its framework's default, and otherwise 0."""


class PhaseTime(Message, frozen=True, kw_only=True):
    """Statistics of the time between progress updates in one training phase, for the ranks of one pod."""

    phase: Phase
    count: Int64
    """The largest number of duration samples that any rank of the pod has recorded."""
    p99_seconds: Seconds
    """The p99 phase duration of the pod's slowest rank."""
    pause_seconds: Seconds = 0.0
    """The longest recent save or evaluation. For steps, it is the longest single slow step between two normal ones."""


class Collective(Message, frozen=True, kw_only=True):
    """A collective operation as recorded by PyTorch's flight recorder on one rank."""

    group: Name
    """The backend and name of the process group, such as `nccl:0`. Each backend numbers its collectives separately."""
    number: Int64
    """The sequence number in the process group, starting at 1. Calls with the same number are matched across ranks."""
    operation: Name
    """The name of the collective, such as all_reduce or broadcast."""
    completed: bool = False


class Transfer(Message, frozen=True, kw_only=True):
    """An unfinished send or receive, as recorded by PyTorch's flight recorder on one rank."""

    is_send: bool = False
    peer: Int64 | None = None
    """The global rank at the other end, if it is known."""


class Stack(Message, frozen=True, kw_only=True):
    """The stack trace and process state of a stalled rank."""

    rank: Int64
    process: Name = ""
    """Names a driver or an actor of a Ray job. `rank` is then the first rank of its pod."""
    group: Name = ""
    """Identifies the default process group of that process, if it has one."""
    process_state: Name = ""
    """The process state from /proc: R (running), S (sleeping), D (waiting for I/O), T (stopped) or Z (zombie)."""
    cpu_share: float = 0.0
    """The CPU usage of the process while it was sampled, where 1.0 is one core."""
    busy_children: bool = False
    """Whether a child process was running or waiting for I/O."""
    has_traffic_counters: bool = False
    """Whether the kernel shows the TCP traffic of the process, so that a stall means that no data moves."""
    frames: Annotated[tuple[Frame, ...], limit(12, is_detail=True)] = ()
    """The main thread's frames as `file:line function`, innermost first. Empty if the stack could not be read."""
    collectives: Annotated[tuple[Collective, ...], limit(256, keeps_end=True, is_detail=True)] = ()
    """The first incomplete collective and the latest collectives of each process group, if they were recorded."""
    transfers: Annotated[tuple[Transfer, ...], limit(8)] = ()


class RankOutput(Message, frozen=True, kw_only=True):
    """The last lines that a stalled or failed rank printed, with secrets removed."""

    rank: Int64
    lines: Annotated[tuple[OutputLine, ...], limit(MAX_OUTPUT_LINES, keeps_end=True, is_detail=True)] = ()
    signature: Name = ""
    """The name of a hardware error in the rank's recent output, if there is one."""


class Diagnostics(Message, frozen=True, kw_only=True):
    """A summary of the diagnostics that an agent collected after a stall or a rank failure."""

    attempt: Int64
    request_id: Int64 = 0
    """The ID of the operator's diagnostics request, or 0 if the agent collected them because a rank exited."""
    stacks: Annotated[tuple[Stack, ...], limit(MAX_RANKS)] = ()
    output: Annotated[tuple[RankOutput, ...], limit(MAX_RANKS)] = ()
    """It is omitted once the ranks of a later attempt are running, to keep heartbeats small."""
    uri: Annotated[str, limit(2048)] = ""
    """The s3:// URI of the full diagnostics. It is empty if they could not be uploaded."""


class AgentFailure(Message, frozen=True, kw_only=True):
    """A failure that prevents the current attempt from continuing in this pod."""

    reason: Name
    message: Text
    rank: Int64 | None = None
    exit_code: Int64 | None = None
    """This is None for a rank that has announced its abort and is still running."""
    cause: Text = ""
    """The last log line that looks like an error message, if any."""
    at_seconds_ago: Seconds = 0.0
    signature: Name = ""
    """The name of the entry in `ciuic_api.signatures` that matches the error, if any."""
    peer: Name = ""
    """The IP address that a communication error names as the other end."""
    adapter: Name = ""
    """The local RDMA device that it names."""
    source_line: Text = ""
    """The innermost frame of the user's code in the traceback, as `path:line`. A native crash adds its function."""
    error_type: Name = ""
    """The class of the exception that has ended the rank, as a traceback prints it, or USAGE_ERROR or MISSING_COMMAND.
    It never depends on the exception's message, and is empty if it is unknown."""
    output: Text = ""
    """The whole error and the lines before it, as the rank has printed them."""


class StoreState(enum.StrEnum):
    OK = "ok"
    UNREACHABLE = "unreachable"
    """The store did not respond or returned a 5xx status. A retry may succeed."""
    REFUSED = "refused"
    """The credentials are wrong, the bucket is missing, or the run cannot be used. The user must fix this."""


class Owner(Message, frozen=True, kw_only=True):
    uid: Name
    cluster: Name
    namespace: Name = ""
    name: Name = ""
    attempt: Int64 = 0
    is_released: bool = False
    """Whether the job has stopped, and has recorded that another one may continue the run."""


class RunState(Message, frozen=True, kw_only=True):
    """The owner, attempts and checkpoints of the run in the store, as scanned by the agent in slot 0."""

    store: StoreState
    message: Text = ""
    has_create_if_absent: bool = True
    """Whether the store can refuse to overwrite an object."""
    owner: Owner | None = None
    run_start: Int64 = 0
    """The first attempt of the current run, or 0 if no other run precedes it. Lower attempts are left out here."""
    has_completed: bool = False
    """Whether the owner has completed. It is only looked up before the job's first attempt."""
    attempts: Annotated[tuple[Attempt, ...], limit(32, keeps_end=True)] = ()
    """The 32 newest attempt records found in the store."""
    manifests: Annotated[tuple[CheckpointId, ...], limit(MAX_CHECKPOINTS)] = ()
    """The 8 newest checkpoints of each lineage whose shards all exist in the store with the expected size."""
    automatic_manifests: Annotated[tuple[CheckpointId, ...], limit(MAX_CHECKPOINTS)] = ()
    """The automatic saves among them."""
    refused: Annotated[tuple[Sentence, ...], limit(16)] = ()
    """The rejected checkpoint manifests, each with the reason for its rejection."""
    compatibility_key: Name = ""
    """The compatibility key of the newest checkpoint manifest. It is empty if there is no manifest."""
    changed_settings: Annotated[tuple[Text, ...], limit(16)] = ()
    """The first few differences between the run's stored fingerprint and this job's."""
    scanned_attempt: Int64 = 0
    """The attempt for which the store was scanned, even if the scan failed. The scan starts after the previous
    attempt's ranks have exited in this pod, because an earlier result could miss checkpoints.
    """
    claimed_attempt: Int64 = 0
    """The latest attempt for which this agent claimed the run."""
    highest_attempt: Int64 = 0
    """The highest attempt that has uploaded anything to the run. It is only looked up before the job's first
    attempt."""


class RestoreWait(Message, frozen=True, kw_only=True):
    """A checkpoint download is slow or temporarily failing. The agent keeps trying and starts no ranks meanwhile."""

    seconds: Seconds
    message: Text
    denied_seconds: Seconds = 0.0
    """How long the store has denied every try. It is 0 unless the last denial has just happened."""


class WarningReason(enum.StrEnum):
    """The trainer's warnings, which become findings in `status.warnings`. Unknown ones appear as TrainerWarning."""

    STEP_SKIPPED = "StepSkipped"
    LEARNING_RATE_LOWERED = "LearningRateLowered"
    PRECISION_UNAVAILABLE = "PrecisionUnavailable"
    RECORDS_TOO_LONG = "RecordsTooLong"
    SNAPSHOT_MEMORY_LOW = "SnapshotMemoryLow"
    RECORDS_SKIPPED = "RecordsSkipped"
    COLUMNS_UNUSED = "ColumnsUnused"
    DATA_PITFALL = "DataPitfall"
    DIVERGING = "Diverging"
    WARMUP_TOO_LONG = "WarmupTooLong"
    KERNEL_UNAVAILABLE = "KernelUnavailable"
    BEST_CHECKPOINT_MISSING = "BestCheckpointMissing"


class PodWarning(Message, frozen=True, kw_only=True):
    """A warning for the user, from a rank or from the agent."""

    reason: Name
    message: Text
    step: Int64 = 0
    """The number of completed steps when a rank issued the warning."""
    is_from_agent: bool = False
    """Whether the agent has found the problem itself. A rank can choose any reason, but it cannot set this field."""


Loss = float | Literal["nan", "inf", "-inf"]
"""Non-finite loss values are sent as strings because JSON cannot represent them as numbers."""


class NamedValue(Message, frozen=True, kw_only=True):
    """The latest value of a metric that the script or a log rule has named."""

    name: Annotated[str, limit(MAX_NAME_CHARACTERS)]
    value: Loss
    step: Int64 = 0
    """The step at which it was reported. It tells a new, equal value from a repeated report."""


class Metrics(Message, frozen=True, kw_only=True):
    """Training metrics from the latest step that rank 0 completed."""

    step: Int64
    loss: Loss | None = None
    tokens_per_second: float | None = None
    steps_per_second: float | None = None
    eval_loss: Loss | None = None
    learning_rate: float | None = None
    gradient_norm: Loss | None = None
    skipped_steps: Int64 = 0
    """The number of completed steps whose optimizer update was skipped."""
    save_milliseconds: Int64 = 0
    """The time for which saves have paused the training process since it started."""
    values: Annotated[tuple[NamedValue, ...], limit(MAX_VALUES)] = ()
    is_step_from_log: bool = False
    """Whether only a log rule provides `step`. It then places the metrics in charts, but is no evidence of progress."""
    is_step_named: bool = False
    """Whether the log names that step. Otherwise it is the number of matching lines."""


MAX_LOGGED_LOSSES = 32


class LoggedLoss(Message, frozen=True, kw_only=True):
    """A number in the log that looks like the training loss. It is only shown, and no decision may depend on it.

    If `metrics.loss` is set, this gives the earlier step that measured it.
    """

    number: Int64
    """The position among the attempt's losses, from 1."""
    step: Int64
    is_step_from_log: bool = True
    is_step_named: bool = False
    """Whether the log names that step. Otherwise it is the hook's count, or `number`."""
    loss: Loss
    seconds_ago: Seconds = 0.0


def encode_number(number: float) -> Loss:
    if math.isfinite(number):
        return number
    if math.isnan(number):
        return "nan"
    return "inf" if number > 0 else "-inf"


class StoredCheckpoints(Message, frozen=True, kw_only=True):
    """The committed checkpoints of a run, including those that earlier jobs wrote."""

    count: Int64
    size_bytes: Int64


class UploadState(Message, frozen=True, kw_only=True):
    committed: CheckpointId | None = None
    """The latest checkpoint that this agent committed to the store in the current attempt. Only slot 0 commits."""
    pending: Int64 = 0
    failing_seconds: Seconds = 0.0
    """How long checkpoint uploads have been failing continuously or standing still on a blocked volume, or else 0."""
    progressing: bool = False
    """Whether the store has accepted part of a shard since the last failure. A large shard can take an hour to
    complete."""
    waiting_seconds: Seconds = 0.0
    """How long uploads have been pending without one completing."""
    size_bytes: Int64 = 0
    """The size of this pod's part of the last checkpoint that it uploaded, or 0 if there is none."""
    bytes_per_second: Annotated[float, msgspec.Meta(ge=0, le=1e18)] = 0.0
    """The speed of that upload."""
    message: Sentence = ""
    stored: StoredCheckpoints | None = None
    """The content of the store when this agent last applied retention, or None if it has not in this attempt."""

    @property
    def duration_seconds(self) -> float:
        """Return how long the last checkpoint took to upload, or 0 if there is none."""
        return self.size_bytes / self.bytes_per_second if self.bytes_per_second >= 1 else 0.0


class Publication(Message, frozen=True, kw_only=True):
    """The copy of a successful script's stored files to plain objects."""

    is_done: bool = False
    idle_seconds: Seconds = 0.0
    """The time since the copy last advanced."""
    uri: Sentence = ""
    """The address of the published results. It is empty if there are none."""
    error: Sentence = ""
    omitted_save_bytes: Int64 = 0
    """The size of the newest save if it was too large."""
    omitted_files: Int64 = 0
    omitted_example: Sentence = ""
    """The quoted name of one of those files."""


class LoadFailure(Message, frozen=True, kw_only=True):
    """An exception inside the load of the restored checkpoint. Its type means no I/O, network, device or memory
    trouble."""

    error: Sentence
    is_injected: bool
    """Whether an adapter has made the script load the checkpoint. Otherwise the load is the script's own."""


class ResumeEvidence(Message, frozen=True, kw_only=True):
    """Everything that one pod has observed about whether the script continues from the restored checkpoint."""

    checkpoint: CheckpointId
    is_confirmed: bool = False
    """Whether the save was seen to finish. Otherwise its files had merely stopped changing."""
    may_be_torn: bool = False
    """Whether a failure has followed the save so soon that nothing shows whether it was finished."""
    was_read: bool | None = None
    """Whether the hook has seen a process in this pod load the checkpoint, or None if a load may have gone
    unnoticed."""
    unloaded_ranks: Annotated[tuple[Int64, ...], limit(MAX_RANKS)] = ()
    """The ranks of this pod that were not seen to load the checkpoint, although another one was."""
    saved_step: Int64 | None = None
    """The real step that the checkpoint holds, or a lower bound. It is None if the step was only inferred."""
    first_steps: Annotated[dict[Int64, Int64], limit(4 * MAX_RANKS)] = {}
    """The real step at which each rank began to train in the checkpoint's stage. Counted steps are not included."""
    is_stage_known: bool = True
    """False if a library has reported `first_steps` without a stage. Step 0 may then be that of the script's next
    stage."""
    has_continued: bool = False
    """Whether the script has completed a step or a save since it started, so that it is no longer loading."""
    is_other_stage: bool = False
    """Whether the script is training in a stage other than the checkpoint's, and has not yet reached that one."""
    is_stage_skipped: bool = False
    """Whether the checkpoint's stage had finished, and the script has gone on to a new one without loading it."""
    load_failure: LoadFailure | None = None
    """The error or the wrong weights of an injected load, or the error of the script's own load if it has ended the
    process."""
    state: StateVerdict | None = None
    """How the training state compares with the saved one, or None if no rank of this pod has compared it."""
    state_cause: Sentence = ""
    defect: Finding | None = None
    """The part of the training that the script has lost by continuing from this checkpoint, as its adapter knew at the
    save."""
    is_batch_equal: bool | None = None
    """Whether each rank's first batch equals the one that followed the save, or None if none was compared."""


class ScriptCheckpoint(Message, frozen=True, kw_only=True):
    """A checkpoint in a script's directory, as the script would be told about it after a restart."""

    path: Text
    """The declared save, or the file that a plain loop can resume from. It is empty if neither is known."""
    has_resume_args: bool = True
    """Whether `checkpoint.resumeArgs` apply to it."""
    step: Int64 | None = None
    framework: Name = ""
    """The framework whose training loop has saved it, if an adapter can pass it to that loop."""
    is_mirrored: bool = False
    """Whether files have merely changed, and no save was declared or observed."""


class CheckpointUse(Message, frozen=True, kw_only=True):
    """Whether a custom script saves and loads the checkpoints that the job manages."""

    running_seconds: Seconds = 0.0
    detected: bool = False
    """Whether the script has started a Hugging Face Trainer or saved a checkpoint."""
    problem: Sentence = ""
    """Explains why checkpoints are not saved, if the cause is known."""
    findings: Annotated[tuple[Finding, ...], limit(8)] = ()
    resume: ResumeEvidence | None = None
    """This is None unless the attempt has restored a checkpoint."""
    newest: ScriptCheckpoint | None = None
    """The last one that this attempt has saved, or else the restored one."""
    directory: Text = ""
    """The first directory that the script has named. The pod's successor looks there for the checkpoints on its
    volume."""
    excess_steps: Int64 = 0
    """How far the newest checkpoint's number is ahead of its real step. Numbers rise even if a script repeats its
    saves."""
    step_is_known: bool = True
    """False if the newest checkpoint's number only counts saves, because neither the script nor a name shows a step."""
    stage: Int64 = 0
    """The position of the running training stage, from 1, or 0 if no stage is known."""
    stage_offset: Int64 = 0
    """The job's step at which that stage began. The framework's own step is lower by this number."""
    adapter: Name = ""
    """The framework of that stage, if its adapter would pass it a checkpoint after a restart."""
    has_training_ended: bool = False
    """Whether an adapter has seen that stage finish."""
    has_ignored_checkpoint: bool = False
    """Whether the hook has ended the script because of `Directive.must_resume`."""
    other_training: Sentence = ""
    """Says how a training that has begun in the place of the unfinished, restored one differs from it."""
    has_other_facts: bool = False
    """Whether it differs only in its model or data, so that `Directive.accepts_changes` would resume it."""
    displaced_offset: Int64 = 0
    """With `other_training`, the job's step at which the unfinished training began. All of its steps are lost."""
    overridden_edit: Sentence = ""
    """The change of an edit, such as "other data", if the script was ended because a resume would override it."""
    refused_start: Finding | None = None
    """Why the ranks were not started: the script needs the path of its model, and the checkpoint does not tell it."""
    needs_new_seed: bool = False
    """Whether the script waits for a restart, because its seed is that of a training which it has skipped."""
    unprotected_save: Sentence = ""
    """The path of a save that the script has left on the pod's own disk, outside all directories that are stored."""
    omitted_results: Sentence = ""
    """Names the files outside the script's directories that the pod has left out of its results."""
    has_no_outputs: bool = False
    """Whether the script has finished and has left no file in its output directories."""
    has_outputs: bool = False
    """Whether any attempt in this pod has left a file for the store."""
    has_stored_results: bool = False
    """Whether the pod's ranks have succeeded and no file would be lost with it, although other pods may still run."""


class SaveReport(Message, frozen=True, kw_only=True):
    """The answer of a script's training loop to requests for saves, and the state of its automatic saves."""

    stop: StopSave = StopSave.IMPOSSIBLE
    accepts_requests: bool = False
    limitation: Finding | None = None
    """Explains why requests are not accepted, or only at some steps."""
    answered_id: Name = ""
    """The directive's `save_request`, once the ranks have saved for it or have given up."""
    answered_step: Int64 | None = None
    """The step that they have saved, or None if they could not agree on one."""
    has_automatic_saves: bool = False
    """Whether the loop can save outside the script's directory."""
    automatic_obstacle: Finding | None = None
    has_long_pauses: bool = False
    """Whether a rank could not pool a file of its last automatic save."""
    interval_seconds: Seconds = 0.0
    cost_seconds: Seconds = 0.0
    """The time for which the last automatic save has paused the training."""
    total_seconds: Seconds = 0.0
    """The time that automatic saves have taken out of `training_seconds`."""
    training_seconds: Seconds = 0.0


class Preparation(Message, frozen=True, kw_only=True):
    """The progress of a pod that is getting the job's code and installing its requirements."""

    message: Sentence = ""
    """The current activity, without a final period. It is empty between two tries."""
    detail: Sentence = ""
    """The progress of that activity, such as pip's last line. Between two tries, it is the furthest point so far."""
    problem: Finding | None = None
    """The reason why the last try has failed. The agent keeps trying."""
    is_permanent: bool = False
    """Whether the problem will remain until the user changes the job."""


class AgentState(enum.StrEnum):
    QUIESCED = "quiesced"
    """No ranks are running in the pod, and the agent is ready to start new ones."""
    KILLING = "killing"
    RESTORING = "restoring"
    RUNNING = "running"
    STOPPING = "stopping"
    """The agent is stopping gracefully: the ranks write a final checkpoint and the agent uploads it."""
    EXITED = "exited"
    """All of the pod's ranks in the current attempt have exited, successfully or not."""


class GpuFault(Message, frozen=True, kw_only=True):
    """One error that the NVIDIA driver reports for a GPU of the pod, a failed GPU probe, or an unresponsive driver."""

    gpu: Int64
    xid: Int64 = 0
    """The NVIDIA Xid code of a critical error since the attempt started, or 0 if there was none."""
    recovery: Int64 = 0
    """The action (nvmlDeviceGpuRecoveryAction_t) that is required before the GPU can be used again."""
    unresponsive: bool = False
    """Whether the GPU driver has not responded for 10 seconds. If so, the GPU index is meaningless."""
    signature: Name = ""
    """The name of the entry in `ciuic_api.signatures` for a definite error that the GPU probe has found."""
    detail: Text = ""
    """The probe's observation, as a clause without a final period. It names the GPU if the error concerns only one."""


class Throttle(enum.StrEnum):
    """The reason why a GPU runs below its maximum clock speed."""

    THERMAL = "thermal"
    POWER_BRAKE = "power_brake"
    HARDWARE = "hardware"
    CLOCK_SETTING = "clock_setting"
    POWER_CAP = "power_cap"
    """The GPU is at its power limit, which is normal under a heavy load."""


class GpuUsage(Message, frozen=True, kw_only=True):
    """The latest metrics of one GPU. A value that the driver does not provide is None. See `gpu_readings.py`."""

    busy_percent: Int64 | None = None
    used_bytes: Int64 | None = None
    total_bytes: Int64 | None = None
    temperature_celsius: Int64 | None = None
    power_watts: Int64 | None = None
    clock_mhz: Int64 | None = None
    throttle: Throttle | None = None
    """The most serious reason for which the GPU is throttled."""
    uncorrected_errors: Int64 | None = None
    """The number of uncorrected ECC errors since the driver was loaded."""
    idle_seconds: Seconds = 0.0
    """How long every sample has shown almost no utilization."""
    busy_seconds: Seconds = 0.0
    """How long every sample has shown almost full utilization."""


class LogPattern(Message, frozen=True, kw_only=True):
    """The part of a rule in spec.watchdog.logRules that an agent needs to match log lines."""

    name: str
    pattern: str
    stop: str = ""
    report_absence: bool = False
    """Whether the agent also reports that no log line has matched the pattern."""


class LogObservation(Message, frozen=True, kw_only=True):
    """The matches of one log rule in the output of this pod's ranks during the current attempt."""

    name: Name
    pattern: Annotated[str, limit(4096)] = ""
    """The pattern that the agent searched for. The rule in the spec may have changed since."""
    watched_seconds: Seconds
    """How long the agent has searched for the pattern, since the ranks started or the rule was added."""
    seen_seconds_ago: Seconds | None = None
    """The age of the latest matching log line, or None if no line has matched."""
    rank: Int64 = 0
    line: Sentence = ""
    """The first matching log line, truncated. `rank` is the rank that printed it."""
    signature: Name = ""
    peer: Name = ""
    adapter: Name = ""
    """These have the same meaning as in `AgentFailure`, and are taken from the first matching line before
    truncation."""
    first_seconds_ago: Seconds = 0.0
    stopped: bool = False
    """A line matched the rule's stop pattern."""


class Listener(Message, frozen=True, kw_only=True):
    """The endpoint at which an agent accepts connections from its peers."""

    address: Name
    """The agent listens on this `address:port`."""
    certificate: Name
    """The hexadecimal SHA-256 fingerprint of the agent's TLS certificate. Peers reject any other certificate."""
    shard_port: Annotated[int, msgspec.Meta(ge=0, le=65535)] = 0
    """Snapshots are served on this port of the same address."""


class Peer(Message, frozen=True, kw_only=True):
    """A peer pod to which the agent sends heartbeats."""

    slot: Int64
    incarnation: Int64
    listener: Listener | None = None
    """The peer's endpoint, or None if it has not reported since the operator started. Agents then keep the last one."""


class PeerHealth(Message, frozen=True, kw_only=True):
    incarnation: Int64
    unreachable_seconds: Seconds
    """How long the peer has not answered heartbeats, or 0 if it answered the last one."""


class Transport(enum.StrEnum):
    """How collective operations move data between pods."""

    RDMA = "RDMA"
    SOCKET = "Socket"


class TransportUse(Message, frozen=True, kw_only=True):
    """The transport that this pod's ranks use in the current attempt."""

    transport: Transport
    cause: Text = ""
    """Explains why the ranks use sockets although RDMA was requested, and what to do."""
    is_gpu_direct: bool | None = None
    """Whether the adapters write directly to GPU memory, or None if NCCL's log does not show it."""


class EntryScript(Message, frozen=True, kw_only=True):
    """The script that a command names, as it was when the attempt started in this pod."""

    path: Name
    digest: Annotated[str, limit(64)]


class Launch(Message, frozen=True, kw_only=True):
    """Describes how a custom command has started its own workers in this pod."""

    launcher: Name = ""
    """The name of the launcher, such as torchrun. It is empty if none was recognized."""
    world_size: Int64 = 0
    """The world size of the workers, or 0 if it is not known yet."""
    other_world_size: Int64 = 0
    """The world size with which another stage of the command trains, if that is not the size of the job."""
    needs_rank: bool = False
    """Whether a program has crashed for lack of the variables that only workers get."""
    needs_pods: bool = False
    """Whether the launcher waits for more nodes than the job has."""


class ForkPoint(Message, frozen=True, kw_only=True):
    """Whether a pod can fork the ranks of the next attempt from parents that have done their imports."""

    obstacle: Text | None = None
    """A sentence that says why it cannot."""


class Actor(Message, frozen=True, kw_only=True):
    """A Ray actor that has died or raised an error."""

    name: Name
    """The name of its class."""
    pid: Int64
    address: Name = ""
    """The IP address of its pod, if another pod reports it."""
    has_died: bool = False
    seconds_ago: Seconds = 0.0
    out_of_memory: Text = ""
    """Describes the kernel's OOM kill, if there was one in the pod when the actor died."""

    @property
    def label(self) -> str:
        return f"The Ray actor {self.name} (pid {self.pid})"


class RayState(Message, frozen=True, kw_only=True):
    """The state of a pod whose work is done by Ray. Each of its ranks then shows the state of the whole pod."""

    dead_actors: Annotated[tuple[Actor, ...], limit(16)] = ()
    """The actors that have recently died in this pod. That alone is no failure, because the program may replace
    them."""
    failed_actor: Actor | None = None
    """The actor that the error of the failed driver names."""


MAX_SCRIPT_STEPS = 16


class Report(Message, frozen=True, kw_only=True):
    """The complete observed state of a pod, which its agent sends to the operator. It also serves as a heartbeat."""

    boot: Name
    """An ID that changes each time the agent process starts."""
    sequence: Int64
    incarnation: Int64
    attempt: Int64
    state: AgentState
    ranks: Annotated[tuple[RankState, ...], limit(MAX_RANKS)] = ()
    failure: AgentFailure | None = None
    launch: Launch | None = None
    ray: RayState | None = None
    entry_script: EntryScript | None = None
    """This is reported only for code that is not pinned."""
    hook_missing: bool = False
    """Whether a worker has loaded PyTorch without the startup hook."""
    adapters: Annotated[tuple[AdapterUse, ...], limit(MAX_ADAPTERS)] = ()
    command_idle_seconds: Seconds | None = None
    """Time since the pod's command last wrote output or did I/O, if it still runs after all of its workers
    succeeded."""
    transport: TransportUse | None = None
    local_checkpoints: Annotated[tuple[CheckpointId, ...], limit(MAX_CHECKPOINTS)] = ()
    """The snapshots in this pod's memory tier that are complete and verified for all of its ranks."""
    replica_checkpoints: Annotated[tuple[CheckpointId, ...], limit(MAX_CHECKPOINTS)] = ()
    """The snapshots of the previous slot for which this pod holds a complete replica."""
    automatic_checkpoints: Annotated[tuple[CheckpointId, ...], limit(2 * MAX_CHECKPOINTS)] = ()
    """The automatic saves among the local checkpoints and the replicas."""
    is_collecting: bool = False
    """Whether the agent may still find a checkpoint among the files that the ranks have written."""
    nodes: Int64 = 0
    """The size of the elastic job for which the snapshots and replicas were written, or 0 if the job is not elastic."""
    handoff_slot: Int64 | None = None
    """The slot whose final snapshot this pod began to copy as a spare. `local_checkpoints` then belong to that slot."""
    importing: bool = False
    """Whether the parents of the next ranks are still importing modules, which would delay their start."""
    fork_point: ForkPoint | None = None
    """This is absent if the pod never forks its ranks, and while it is unknown whether running ranks allow it."""
    replication_failing_seconds: Seconds = 0.0
    """How long every transfer of a new replica has failed."""
    run: RunState | None = None
    """The state of the run in the store. Only the agent in slot 0 reports it."""
    restore_failed: RestoreFailure | None = None
    restore_wait: RestoreWait | None = None
    preflight: Preflight | None = None
    """The result of the preflight checks, or None until they have finished."""
    preparation: Preparation | None = None
    """This is reported while the pod prepares the job's code, which delays `preflight`."""
    rendezvous: Name | None = None
    """The `address:port` at which rank 0 will host the rendezvous if this pod has slot 0."""
    listener: Listener | None = None
    peers: Annotated[tuple[PeerHealth, ...], limit(8)] = ()
    phase_times: Annotated[tuple[PhaseTime, ...], limit(32)] = ()
    diagnostics: Diagnostics | None = None
    """The diagnostics that the agent collected most recently."""
    log: Annotated[tuple[LogObservation, ...], limit(48)] = ()
    """The results for log patterns that have matched or whose absence must be reported."""
    gpu_faults: Annotated[tuple[GpuFault, ...], limit(4 * MAX_RANKS)] = ()
    gpus: Annotated[tuple[GpuUsage, ...], limit(MAX_RANKS)] = ()
    """The metrics of the pod's GPUs, in index order. They are omitted while the driver does not respond."""
    load: float = 0.0
    """The node's one-minute load average per CPU."""
    metrics: Metrics | None = None
    logged_losses: Annotated[tuple[LoggedLoss, ...], limit(MAX_LOGGED_LOSSES)] = ()
    """Only the pod of rank 0 sends these, and only while `metrics` has no loss."""
    settings: Sentence | None = None
    """The built-in trainer's summary of its settings. Only the pod of rank 0 sends it."""
    rollback: Rollback | None = None
    """The rollback that the ranks of this attempt requested before exiting."""
    divergence: Divergence | None = None
    warnings: Annotated[tuple[PodWarning, ...], limit(32)] = ()
    """The problems that the agent sees now, and then the latest warning for each reason from this attempt's ranks."""
    upload: UploadState = UploadState()
    checkpoint_use: CheckpointUse | None = None
    """This is reported once a custom script with a checkpoint path has been started."""
    script_steps: Annotated[dict[Int64, Int64], limit(MAX_SCRIPT_STEPS)] = {}
    """The script's own step for the number of each recent checkpoint, if that number is higher."""
    saves: SaveReport | None = None
    """This is reported once a training loop in this pod has accepted or declined requests for saves."""
    terminating: bool = False
    """Whether the pod is terminating. The agent stops its ranks, finishes pending uploads and exits."""
    are_ranks_writing: bool = False
    """Whether ranks that were asked to stop no longer train, and are writing or sending data."""
    upload_idle_seconds: Seconds | None = None
    """The time since one of this pod's own snapshots was last waiting for upload, or None if none has been seen."""
    uploads_done: bool = False
    """Whether the ranks have exited and every pending upload has either been committed or failed permanently."""
    must_record_completion: bool = False
    """Whether this pod writes the run's summary to the store, and has not yet written that the job is Complete."""
    publication: Publication | None = None
    """Slot 0 of a script reports this from the time at which it learns that the job is Complete."""
    quiet_seconds: Seconds = 0.0
    """For this long, the agent sends another report only if something changes or the operator asks for one."""

    def list_agent_warnings(self, reason: str) -> list[str]:
        """Return the messages of the warnings with this reason that the agent has raised itself."""
        return [warning.message for warning in self.warnings if warning.is_from_agent and warning.reason == reason]

    @property
    def is_routine(self) -> bool:
        """Return whether the ranks are training and nothing points to a fault.

        Only routine reports may be slowed down.
        """
        if self.state is not AgentState.RUNNING or self.terminating or self.failure or self.gpu_faults or self.rollback:
            return False
        for rank in self.ranks:
            if rank.exit_code is not None or rank.stalled_seconds >= ROUTINE_STALL_SECONDS:
                return False
        return not any(peer.unreachable_seconds for peer in self.peers)


class Tier(enum.StrEnum):
    """The storage tier that a checkpoint is restored from."""

    MEMORY = "Memory"
    DIRECTORY = "Directory"
    """The checkpoint directory of a custom script. Only the status distinguishes it from the memory tier."""
    AUTOMATIC = "Automatic"
    """An automatic save of a custom script, in the memory or on the disk of the pods. Only the status uses this
    value."""
    PEER = "Peer"
    STORE = "Store"
    NONE = "None"
    """There was no checkpoint to restore. This value only appears in the failure history."""


class Restore(Message, frozen=True, kw_only=True):
    checkpoint: CheckpointId
    tier: Tier
    """The source of this pod's shards: its own memory, a peer's replica, or the store. The agent falls back to the
    store if a snapshot fails its checksum.
    """
    is_automatic: bool = False
    base: CheckpointId | None = None
    """The script's own checkpoint, which is restored to its directory together with an automatic save."""


class Handoff(Message, frozen=True, kw_only=True):
    """The final snapshot of a terminating pod, which a spare copies before it takes over the slot."""

    slot: int
    checkpoint: CheckpointId
    source: Listener


class PinOrders(Message, frozen=True, kw_only=True):
    """The verdicts on a script's restored checkpoints, by which slot 0 pins and releases them."""

    pending: CheckpointId | None = None
    unverified: CheckpointId | None = None
    verified: CheckpointId | None = None
    abandoned: tuple[CheckpointId, ...] = ()
    """The checkpoints that the script could not load."""
    finite_step: int | None = None
    """The script has diverged after this step. Only the agent knows which checkpoint up to it has reached the store."""


class RetentionPolicy(Message, frozen=True, kw_only=True):
    """Specifies which checkpoints are retained in the store, as set in `spec.checkpoint.keep`."""

    last: int = 3
    every_steps: int = 0
    follows_script: bool = True
    """Whether the store also keeps the saves that a script's framework keeps. It does unless `keep` is set."""
    pins: PinOrders = PinOrders()


class FinalState(Message, frozen=True, kw_only=True):
    """The state, reason and message of a job that has finished or is being suspended."""

    state: str
    reason: str = ""
    message: str = ""


class Directive(Message, frozen=True, kw_only=True):
    """The complete desired state of a pod, which the operator sends to its agent."""

    attempt: int
    run: bool
    slot: int
    """The pod's index in the job, or names.SPARE for a spare pod. An assigned slot changes only together with
    `nodes`."""
    nodes: int = 0
    """The number of rank pods in this attempt of an elastic job, or 0 if the job is not elastic."""
    parent: int | None = None
    run_start: int = 0
    """The first attempt of the job's run, or 0 if no other run precedes it."""
    rendezvous: str = ""
    per_node: bool = False
    """Whether the command runs once in the pod and starts the ranks itself."""
    is_warm: bool = False
    """Whether a custom command continues from its fork points. Otherwise it is killed and run again."""
    keeps_warm: bool = False
    """Whether a pod that has not run the custom command starts it up to its fork points, and a stop keeps the
    parents."""
    may_fork: bool = True
    """Whether the workers of a custom command may leave parents at their fork points."""
    keeps_mode: bool = False
    """Whether the launch mode is final, so that a program without a launcher cannot change it."""
    starts_ray: bool = False
    """Whether the pod starts a Ray node, and runs the command only if it has slot 0."""
    has_driver_succeeded: bool = False
    """Whether the command in slot 0 of a Ray job has succeeded, so that the other pods must end their nodes."""
    restore: Restore | None = None
    """The checkpoint to restore. If it is None and `run` is true, the ranks start at step 0."""
    automatic_resume: AutomaticResume = AutomaticResume.ENABLED
    """Whether the hook may make a framework load the restored checkpoint."""
    rolls_back: bool = True
    """Whether the built-in trainer requests a rollback when skipping steps does not help."""
    has_lacked_memory: bool = False
    """Whether an earlier attempt has lacked host or device memory. The built-in trainer then recomputes every layer."""
    handoff: Handoff | None = None
    peers: tuple[Peer, ...] = ()
    listeners: tuple[Listener | None, ...] = ()
    """The endpoints of all pods of a script, in slot order. Only slot 0 still gets them once its ranks have started."""
    directory: str = ""
    """The last `CheckpointUse.directory` of slot 0."""
    token: str = ""
    """The token with which the agents of an attempt authenticate to each other, and from which Ray's token is
    derived."""
    path_key: str = ""
    """The key with which agents sign the checkpoint directories that a script reports. All jobs of a namespace have the
    same one. It is empty if the job saves to no directory."""
    lineage: tuple[Attempt, ...] = ()
    """The ancestors of the current attempt, and the attempt itself once its checkpoint has been selected."""
    claim: bool = False
    """Whether the agent in slot 0 must claim the run for this attempt."""
    take_over: str = ""
    """The UID of a job that is no longer active and whose run this job may take over."""
    stop: bool = False
    """Whether to send SIGTERM to the ranks and upload their final checkpoint, for example to suspend the job."""
    grace_seconds: int = 30
    """The time that ranks get after SIGTERM in a drain, or that the uploads of a finished job get."""
    stop_seconds: int = 0
    """Ranks are killed this long after a planned stop has begun. It grows while they save, and is 0 in a drain."""
    save_seconds: int = 0
    """The time that a script has for a requested save before a stop sends SIGTERM. In a drain, it must begin within
    `grace_seconds`. This is 0 unless the job could make one now, so a terminating pod also knows it without the
    operator."""
    prefers_automatic: bool = False
    """Whether that save should be an automatic one, because a peer can take it sooner than the store."""
    saves_and_waits: bool = False
    """Whether a local command saves and then waits while this is set, because a signal is about to be passed on."""
    has_trained: bool = False
    """Whether a local command has trained before. Its resume arguments then apply even without a known checkpoint."""
    must_resume: bool = False
    """Whether the hook ends a script that is about to train without the restored checkpoint."""
    accepts_changes: bool = False
    """Whether the hook resumes a script even if its model, data or learning rate is not that of the checkpoint."""
    failure_interval_seconds: int = 0
    """The expected time between two failures, from which the ranks choose the interval of their automatic saves."""
    save_cost_seconds: float = 0.0
    """The pause of the job's last automatic save in any attempt, or 0 if there was none."""
    save_request: str = ""
    """Identifies a user's request for a save, until it has been answered."""
    wait_for_peers: bool = False
    """Whether a terminating agent must keep running, because other pods may complete a checkpoint that needs its
    part."""
    are_all_collecting: bool = False
    """Whether every slot has a pod whose last report had `is_collecting`. A peer that does not answer is then slow, and
    not known to be gone."""
    save: CheckpointId | None = None
    """An in-memory snapshot that must be uploaded to the store because pods that hold it are about to be deleted."""
    save_replicas: bool = False
    """Whether this pod also uploads its replicas of `save`, because the previous slot has lost its own shards."""
    keep: RetentionPolicy = RetentionPolicy()
    """The retention policy by which slot 0 deletes old checkpoints. It can change while the job runs."""
    diagnostics_request_id: int = 0
    """The agent collects diagnostics once for each request ID. 0 means that none are requested."""
    log_patterns: tuple[LogPattern, ...] = ()
    """The patterns that the agent searches for in the ranks' output."""
    preflight_mode: PreflightMode = PreflightMode.REQUIRE
    interface: Interface | None = None
    """The interface of slot 0 that `network.interface: Auto` selected. Each pod uses its own on the same network."""
    probes: tuple[ProbeTarget, ...] = ()
    benchmark: BenchmarkRequest | None = None
    routine_interval_seconds: float = REPORT_INTERVAL_SECONDS
    """The time between routine reports. It grows with the number of agents."""
    idle_limit_seconds: float = 0.0
    """The agent may be quiet until a rank has been inactive for this long. This is 0 unless the job is plainly
    healthy."""
    quiet_seconds: float = 0.0
    """The time between the keepalives of a quiet agent. It grows with the number of agents."""
    restart_boot: str = ""
    """The agent with this boot ID must exit with an error, so that the kubelet restarts its container."""
    finish: bool = False
    """Whether the job has finished and the agent must exit with code 0."""
    outcome: FinalState | None = None
    """The job's result. Slot 0 writes it to the run's archive."""
    failed_pods: tuple[tuple[int, int], ...] = ()
    """The attempt and the slot of each recent failure. Only slot 0 gets them, and keeps these logs when it trims the
    archive."""
    step_origin: int = 0
    """The job's step at which the counted steps of this attempt begin."""

    @property
    def is_complete(self) -> bool:
        return self.outcome is not None and self.outcome.state == "Complete"


encode = msgspec.json.Encoder().encode
_REPORTS = Codec(Report, drops_unknown_parts=True)
decode_report = _REPORTS.decode
# A directive is followed completely or not at all. Without its `restore`, for example, the ranks would start at step 0.
decode_directive = Codec(Directive, drops_unknown_parts=False).decode


def encode_report(report: Report) -> bytes:
    """Return a report as JSON, truncated to its limits.

    Redact it first, because a part of a secret is not recognized.
    """
    return _REPORTS.encode(report, MAX_REPORT_BYTES - 1)
