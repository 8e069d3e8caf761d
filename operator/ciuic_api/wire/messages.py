"""What agents and the operator say to each other, as JSON over one WebSocket per pod.

A Report says what is so, a Directive what should be so. Both are complete each time: losing, repeating or reordering
one changes nothing. Unknown fields are ignored, so that two neighbouring versions understand each other.
"""

import enum
from typing import Annotated, Literal

import msgspec

from .lineage import Attempt, CheckpointId, Int64, Skip
from .phases import Phase

PATH = "/v1/agent"
HEADER_NAMESPACE = "X-Ciuic-Namespace"
HEADER_JOB = "X-Ciuic-Job"
HEADER_JOB_UID = "X-Ciuic-Job-Uid"
"""The agent names its job object in these three when it connects; they select the audience (names.token_audience) that
its token is reviewed for. The token itself goes into `Authorization: Bearer ...`, read anew from its file for each
connection. The hub answers 401 when the token does not hold, 403 when the pod is not a current one of that job, 429 after
too many invalid tokens, and 503 while it cannot judge; each with a sentence as text. The agent logs it and
tries again after its usual pause."""
REPORT_INTERVAL_SECONDS = 1.0
DELETION_CONFIRMATION_SECONDS = 5.0
"""Slot 0's agent deletes old checkpoints only while its newest directive confirming its attempt is younger than this."""
MAX_REPORT_BYTES = 256 * 1024


RANKS_REMAIN = "RanksRemain"
"""Reason of an AgentFailure: processes of an older attempt are still there a minute after KILL. The pod is replaced."""
AGENT_RESTARTED = "AgentRestarted"
"""Reason of an AgentFailure: the container restarted while ranks of `attempt` ran in it."""
STOPPED_EXIT_CODE = 75
"""Of a rank that ended as asked by TERM, with a last checkpoint."""
PEER_FAILED_EXIT_CODE = 76
"""The built-in trainer exits with this code when it cannot continue because another rank has failed."""
TERMINATED_EXIT_CODE = 143
"""Of an agent that ended as asked by TERM. With 0 the kubelet would call a pod that it evicts complete, and drop its reason."""

Seconds = Annotated[float, msgspec.Meta(ge=-1e10, le=1e10)]
"""A duration. Decoding rejects values that would overflow date arithmetic or a conversion to milliseconds."""


class Message(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Base of everything on the wire."""


LOADING_PHASES = (Phase.INIT, Phase.DATA, Phase.RESTORE)
"""Phases of a rank that may not have its shard yet."""


class RankState(Message, frozen=True, kw_only=True, omit_defaults=True):
    rank: Int64
    phase: Phase = Phase.INIT
    step: Int64 = 0
    """Completed optimizer steps."""
    micro_step: Int64 = 0
    stalled_seconds: Seconds = 0.0
    no_output_seconds: Seconds = 0.0
    """Since when it has printed nothing, of one that does not tell where it is; 0 of all others."""
    exit_code: Int64 | None = None
    """None while it lives; negative for a signal, as subprocess says it."""
    compute_seconds: Seconds = 0.0
    """What it does itself in a micro-step, without its waits for others; 0: not known."""


class PhaseTime(Message, frozen=True, kw_only=True, omit_defaults=True):
    """How long the ranks of this pod have stayed in one place in a phase, by their own count."""

    phase: Phase
    count: Int64
    """Of the rank that did so most often."""
    p99_seconds: Seconds
    """Of the slowest rank."""


class Collective(Message, frozen=True, kw_only=True, omit_defaults=True):
    """An operation that all ranks of a process group have to call, as torch recorded it in one of them."""

    group: str
    """The process group's backend and name, as `nccl:0`: a group may have several, and each counts its own calls."""
    number: Int64
    """The first of the group is 1. Equal numbers meet."""
    operation: str
    """all_reduce, broadcast ..."""
    completed: bool = False


class Stack(Message, frozen=True, kw_only=True, omit_defaults=True):
    """Where a rank is that does not move."""

    rank: Int64
    process_state: str = ""
    """As /proc says it: R, S, D (in the kernel, mostly disk or network storage), T (stopped), Z."""
    cpu_share: float = 0.0
    """CPU seconds per second while it was looked at; 1.0 is one core."""
    frames: tuple[str, ...] = ()
    """`file:line function` of the main thread, innermost first; empty where it can not be read."""
    collectives: tuple[Collective, ...] = ()
    """Of each process group the first call that is not over and the newest ones; empty where they are not recorded."""


class Diagnostics(Message, frozen=True, kw_only=True, omit_defaults=True):
    """What was kept of a failure: of ranks that did not move, or of one that ended badly."""

    attempt: Int64
    request_id: Int64 = 0
    """The one that the directive asked for; 0: taken unasked, because a rank ended."""
    stacks: tuple[Stack, ...] = ()
    uri: str = ""
    """Where all of it can be read: an s3:// address, or empty when it could not be uploaded."""


class FailureKind(enum.StrEnum):
    """The agent's classification of an error."""

    OTHER = "Other"
    OUT_OF_MEMORY = "OutOfMemory"
    """An allocation failed, or the container reached its memory limit. This could happen on any node."""
    NODE_OUT_OF_MEMORY = "NodeOutOfMemory"
    """The kernel killed a process although the container had not reached a memory limit."""
    PEER_FAILED = "PeerFailed"
    """The rank failed because another rank did."""


class AgentFailure(Message, frozen=True, kw_only=True, omit_defaults=True):
    """Why the attempt cannot go on in this pod."""

    reason: str
    message: str
    rank: Int64 | None = None
    exit_code: Int64 | None = None
    cause: str = ""
    """The last log line that looks like an error's own sentence, if there is one."""
    fingerprint: str = ""
    """Equal for equal failures: reason, exit code and the last error line without its numbers."""
    at_seconds_ago: Seconds = 0.0
    kind: FailureKind = FailureKind.OTHER


class PreflightProblem(Message, frozen=True, kw_only=True, omit_defaults=True):
    code: str
    message: str
    advice: str = ""
    """How to correct the spec, if the spec rather than the node is at fault."""

    @property
    def full_message(self) -> str:
        return f"{self.message}; {self.advice}" if self.advice else self.message


class Preflight(Message, frozen=True, kw_only=True, omit_defaults=True):
    problems: tuple[PreflightProblem, ...] = ()


class StoreState(enum.StrEnum):
    OK = "ok"
    UNREACHABLE = "unreachable"
    """No answer, or 5xx: worth waiting for."""
    REFUSED = "refused"
    """Wrong credentials, no such bucket, or conditional writes not supported: somebody has to act."""


class Owner(Message, frozen=True, kw_only=True, omit_defaults=True):
    uid: str
    cluster: str
    namespace: str = ""
    name: str = ""
    attempt: Int64 = 0


class RunState(Message, frozen=True, kw_only=True, omit_defaults=True):
    """What slot 0's agent sees of the run in S3."""

    store: StoreState
    message: str = ""
    owner: Owner | None = None
    attempts: tuple[Attempt, ...] = ()
    """Attempt records found, newest 32."""
    manifests: tuple[CheckpointId, ...] = ()
    """Verified as far as a listing and heads can tell: every shard there, with its size. Newest 8 of each lineage."""
    refused: tuple[str, ...] = ()
    """Manifests that were refused, each with its reason."""
    compatibility_key: str = ""
    """Of the newest manifest, as `ciuic_api.training.compatibility` writes it; empty when there is none."""
    scanned_attempt: Int64 = 0
    """The attempt for which the run was looked at, after the ranks of the one before had ended here: what was seen
    earlier says nothing about what a restore can use. Also set when the store did not answer."""
    claimed_attempt: Int64 = 0
    """The attempt up to which this agent wrote OWNER.json."""
    highest_attempt: Int64 = 0
    """That has uploaded anything; looked up while the job has no attempt of its own."""


class RestoreFailure(Message, frozen=True, kw_only=True, omit_defaults=True):
    checkpoint: CheckpointId
    message: str


class RestoreWait(Message, frozen=True, kw_only=True, omit_defaults=True):
    """Nothing is wrong with the checkpoint, and it can not be had now, or takes long: the agent goes on, and no rank starts."""

    seconds: Seconds
    message: str


class Rollback(Message, frozen=True, kw_only=True, omit_defaults=True):
    """Asked for by the built-in trainer: the model's numbers went wrong, and from the newest checkpoint they would again."""

    message: str
    to_step: Int64 | None = None
    """The newest step that is not suspect; None: no checkpoint would help, the job is to stop."""
    skip: Skip | None = None


class WarningReason(enum.StrEnum):
    """The warnings from ranks that the operator turns into conditions. Warnings with other reasons are only logged."""

    STEP_SKIPPED = "StepSkipped"
    LEARNING_RATE_LOWERED = "LearningRateLowered"
    PRECISION_UNAVAILABLE = "PrecisionUnavailable"


class RankWarning(Message, frozen=True, kw_only=True, omit_defaults=True):
    """What a rank wants a person to know."""

    reason: str
    message: str
    step: Int64 = 0
    """After how many completed steps."""


Loss = float | Literal["nan", "inf", "-inf"]
"""JSON has no numbers for the last three."""


class Metrics(Message, frozen=True, kw_only=True, omit_defaults=True):
    """From rank 0's newest completed step."""

    step: Int64
    loss: Loss | None = None
    tokens_per_second: float | None = None
    steps_per_second: float | None = None
    eval_loss: Loss | None = None
    skipped_steps: Int64 = 0
    """Of the completed ones: their update was not applied."""


class UploadState(Message, frozen=True, kw_only=True, omit_defaults=True):
    committed: CheckpointId | None = None
    """Newest manifest that this agent wrote (slot 0) in this attempt."""
    pending: Int64 = 0
    failing_seconds: Seconds = 0.0
    """How long uploads have been failing without a success; 0 when they do not."""
    progressing: bool = False
    """Since the last failure S3 has taken a part of a shard: of a large one that may be all for an hour."""
    waiting_seconds: Seconds = 0.0
    """How long nothing has come to S3 while something waits for it."""
    message: str = ""


class AgentState(enum.StrEnum):
    QUIESCED = "quiesced"
    """No rank of any attempt runs here; ready to be told `run`."""
    KILLING = "killing"
    RESTORING = "restoring"
    RUNNING = "running"
    STOPPING = "stopping"
    """Told to stop gracefully: ranks write a last checkpoint, it is uploaded."""
    EXITED = "exited"
    """The ranks of `attempt` ran here and have all ended: see exit codes and failure."""


class GpuFault(Message, frozen=True, kw_only=True, omit_defaults=True):
    """What NVIDIA's driver says against one GPU of the pod, or that it says nothing. A GPU has one for each of its errors."""

    gpu: Int64
    xid: Int64 = 0
    """A critical error since the attempt began, by NVIDIA's number; 0: there was none."""
    recovery: Int64 = 0
    """nvmlDeviceGpuRecoveryAction_t: what has to be done before the GPU can be used again."""
    unresponsive: bool = False
    """The driver has not answered for 10 s, of whichever GPU: `gpu` says nothing then."""


class LogPattern(Message, frozen=True, kw_only=True, omit_defaults=True):
    """One of spec.watchdog.logRules, as far as an agent needs it."""

    name: str
    pattern: str
    stop: str = ""
    report_absence: bool = False
    """That there is no such line is worth a word, too."""


class LogObservation(Message, frozen=True, kw_only=True, omit_defaults=True):
    """What the ranks of this pod have printed that a rule looks for, in the attempt that is reported."""

    name: str
    pattern: str = ""
    """What was looked for: the rule may say another thing by now."""
    watched_seconds: Seconds
    """Since when it is looked for: the start of the ranks, or of the rule."""
    seen_seconds_ago: Seconds | None = None
    """The newest line; None: there was none."""
    rank: Int64 = 0
    line: str = ""
    """The first line that matched, cut, and the rank that printed it."""
    kind: FailureKind = FailureKind.OTHER
    """Classification of that line before it was cut."""
    first_seconds_ago: Seconds = 0.0
    stopped: bool = False
    """A line matched the rule's stop pattern."""


class Listener(Message, frozen=True, kw_only=True, omit_defaults=True):
    """Where an agent answers its neighbours."""

    address: str
    """`address:port`"""
    certificate: str
    """SHA-256 of its certificate, in hexadecimal: whoever shows another is somebody else."""


class Peer(Message, frozen=True, kw_only=True, omit_defaults=True):
    """A pod that the agent pings."""

    slot: Int64
    incarnation: Int64
    listener: Listener | None = None
    """None: the operator has not heard the pod since its own start. Agents keep what they were told before."""


class PeerHealth(Message, frozen=True, kw_only=True, omit_defaults=True):
    incarnation: Int64
    unreachable_seconds: Seconds
    """For how long it has been asked in vain; 0 when it answered last time."""


class Report(Message, frozen=True, kw_only=True, omit_defaults=True):
    boot: str
    """New with each start of the agent process."""
    sequence: Int64
    incarnation: Int64
    attempt: Int64
    state: AgentState
    ranks: tuple[RankState, ...] = ()
    failure: AgentFailure | None = None
    local_checkpoints: tuple[CheckpointId, ...] = ()
    """Complete and verified in this pod's memory tier, for all of its ranks."""
    replica_checkpoints: tuple[CheckpointId, ...] = ()
    """Complete copies of all shards of the slot before this one."""
    run: RunState | None = None
    """From slot 0 only."""
    restore_failed: RestoreFailure | None = None
    restore_wait: RestoreWait | None = None
    preflight: Preflight | None = None
    """None until it has been made."""
    rendezvous: str | None = None
    """`address:port` at which rank 0 of `attempt` could listen, if this were slot 0."""
    listener: Listener | None = None
    peers: tuple[PeerHealth, ...] = ()
    phase_times: tuple[PhaseTime, ...] = ()
    diagnostics: Diagnostics | None = None
    """The newest that was kept."""
    log: tuple[LogObservation, ...] = ()
    """For the patterns of the directive that a line has matched, or that are waited for."""
    resource_pressure: tuple[str, ...] = ()
    """What the pod is about to run out of: sentences that go on from its name."""
    gpu_faults: tuple[GpuFault, ...] = ()
    load: float = 0.0
    """Runnable processes for each CPU of the node, over the last minute."""
    metrics: Metrics | None = None
    rollback: Rollback | None = None
    """Asked for by ranks of `attempt`, which end then."""
    warnings: tuple[RankWarning, ...] = ()
    """The newest of each reason, by ranks of `attempt`."""
    upload: UploadState = UploadState()
    terminating: bool = False
    """The pod was asked to end: it stops its ranks, uploads what is left, and goes."""
    uploads_done: bool = False
    """After the ranks ended or stopped: everything that was to be uploaded is committed, or cannot be."""


class Tier(enum.StrEnum):
    """The place that a checkpoint is restored from."""

    MEMORY = "memory"
    PEER = "peer"
    S3 = "s3"
    NONE = "none"
    """There was no checkpoint to restore. This value only appears in the failure history."""


class Restore(Message, frozen=True, kw_only=True, omit_defaults=True):
    checkpoint: CheckpointId
    tier: Tier
    """Where this slot takes its shards from: its own memory, that of the next slot, or S3. The agent falls back to S3 when a
    copy in memory fails its checksum."""


class RetentionPolicy(Message, frozen=True, kw_only=True, omit_defaults=True):
    """`spec.checkpoint.keep`."""

    last: int = 3
    every_steps: int = 0


class Directive(Message, frozen=True, kw_only=True, omit_defaults=True):
    attempt: int
    run: bool
    slot: int
    """names.SPARE: wait for one. A slot that was given is never taken back."""
    parent: int | None = None
    rendezvous: str = ""
    restore: Restore | None = None
    """None together with `run` means: start at step 0."""
    peers: tuple[Peer, ...] = ()
    token: str = ""
    """By which agents of one attempt know each other when they copy checkpoints; empty where they do not."""
    lineage: tuple[Attempt, ...] = ()
    """The links that lead to `attempt`, itself included once its restore is decided."""
    claim: bool = False
    """Slot 0 writes OWNER.json for this attempt."""
    take_over: str = ""
    """UID of a dead owner whose run may be taken."""
    stop: bool = False
    """Stop gracefully: TERM, last checkpoint, upload. For suspend, and for a job that is over and whose pods stay."""
    grace_seconds: int = 30
    save: CheckpointId | None = None
    """Bring the copies of this checkpoint to S3, too: they were made for restarts alone, and pods that hold them are to go."""
    keep: RetentionPolicy = RetentionPolicy()
    """May change while the job runs; slot 0 deletes by it."""
    diagnostics_request_id: int = 0
    """Collect evidence under this number, once; 0: none is wanted."""
    log_patterns: tuple[LogPattern, ...] = ()
    """What is to be looked for in the ranks' lines."""
    finish: bool = False
    """All is done: the agent ends with exit code 0."""


encode = msgspec.json.Encoder().encode
decode_report = msgspec.json.Decoder(Report).decode
decode_directive = msgspec.json.Decoder(Directive).decode
