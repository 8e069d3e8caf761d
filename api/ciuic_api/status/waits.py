"""The parts of a job's status that say what it is waiting for, and why its ranks or pods are being stopped."""

import enum
from typing import Annotated

from ciuic_api.schema import Schema, Truncated

from .problems import Problem

MAX_AWAITED_JOBS = 80
"""A spec has fewer inputs than this."""
MAX_ADDRESS_CHARACTERS = 2048


class Escalation(enum.Enum):
    """The operator's action at the deadline of a wait. All but the first two also raise a warning with an alert."""

    NONE = enum.auto()
    """The wait is open-ended and is not an error."""
    ALERTED = enum.auto()
    """The job's reason is itself a problem that sends an alert."""
    WARN = enum.auto()
    """No action of the operator is both safe and likely to help."""
    REPLACE_PODS = enum.auto()
    """The awaited pods are replaced once, unless they hold a checkpoint that exists nowhere else."""
    GIVE_UP = enum.auto()
    """The rule that waits continues without what it was waiting for."""


class WaitKind(enum.StrEnum):
    """Each kind of wait has a description of what is awaited, a timeout in seconds and an escalation."""

    subject: str
    timeout_seconds: int | None
    escalation: Escalation

    def __new__(cls, value: str, subject: str, timeout_seconds: int | None, escalation: Escalation) -> "WaitKind":
        if (timeout_seconds is None) != (escalation is Escalation.NONE):
            raise TypeError(f"the wait {value} needs both a timeout and an escalation, or neither if it is open-ended")
        member = str.__new__(cls, value)
        member._value_ = value
        member.subject = subject
        member.timeout_seconds = timeout_seconds
        member.escalation = escalation
        return member

    QUEUE = "Queue", "its turn in a queue", None, Escalation.NONE
    JOB = "Job", "the job whose results it reads", None, Escalation.NONE
    NEW_JOB = "NewJob", "the creation of the job whose results it reads", None, Escalation.NONE
    RESUMPTION = "Resumption", "a user to resume it", None, Escalation.NONE
    INTERVENTION = "Intervention", "a problem to be corrected", 0, Escalation.ALERTED
    ADMISSION = "Admission", "its Workload or PodGroup", 300, Escalation.WARN
    OPERATOR = "Operator", "an action of the operator to take effect", 300, Escalation.WARN
    BACKOFF = "Backoff", "the end of its restart backoff", 960, Escalation.WARN
    PODS = "Pods", "its pods to start", 900, Escalation.WARN
    AGENTS = "Agents", "its agents to connect", 600, Escalation.WARN
    QUIESCENCE = "Quiescence", "its pods to stop old ranks and check their checkpoints", 300, Escalation.REPLACE_PODS
    STORE = "Store", "its first pod to read the checkpoint store", 300, Escalation.REPLACE_PODS
    CODE = "Code", "its pods to get its code, data and packages", 1800, Escalation.WARN
    PREFLIGHT = "Preflight", "its preflight measurements", 900, Escalation.WARN
    FIRST_STEP = "FirstStep", "its ranks to start training", 1800, Escalation.WARN
    PROGRESS = "Progress", "its stalled ranks to make progress", 3600, Escalation.WARN
    RESULTS = "Results", "the upload of its results", 1800, Escalation.WARN
    # The rules for the last two give their own deadlines, which depend on the grace period of the pods.
    FINAL_CHECKPOINT = "FinalCheckpoint", "its final checkpoint", 300, Escalation.GIVE_UP
    TERMINATION = "Termination", "a pod to terminate", 600, Escalation.GIVE_UP


class Wait(Schema):
    """The event that the job is waiting for. Absent while it trains and after it has finished."""

    kind: WaitKind
    """The kind of event that the job is waiting for. `message` has the details."""
    since: str
    """When this wait began, in RFC 3339 format."""
    deadline: str | None = None
    """When the operator escalates the wait and sends an alert, in RFC 3339 format. Absent for Queue, Job, NewJob
    and Resumption."""


class AwaitedOutcome(enum.StrEnum):
    PENDING = "Pending"
    SUCCEEDED = "Succeeded"
    SKIPPED = "Skipped"


class AwaitedJob(Schema):
    """A job whose results this one reads. The entry stays if that job is deleted or expires."""

    name: Annotated[str, Truncated(253)]
    """The name of that job."""
    uid: Annotated[str, Truncated(64)]
    """The UID of that job."""
    created_at: str
    """When it was created, in RFC 3339 format. A success before that time does not end the wait."""
    address: Annotated[str, Truncated(MAX_ADDRESS_CHARACTERS)]
    """The directory of its results."""
    outcome: AwaitedOutcome
    """Pending until it has completed with results. Skipped if a user has ended the wait with `restart`."""


class StopCause(enum.StrEnum):
    DRAIN = "Drain"
    REPLACEMENT = "Replacement"
    SUSPENSION = "Suspension"
    UPDATE = "Update"
    PREEMPTION = "Preemption"
    GROWTH = "Growth"
    SHORTAGE = "Shortage"
    BACKOFF = "Backoff"
    RESTART = "Restart"
    DEADLINE = "Deadline"
    FINISH = "Finish"


class DrainedPod(Problem):
    """The pod termination that began a drain. The pod may be gone before the ranks in other pods exit."""

    incarnation: int | None = None
    """The serial number of the pod."""


class Stop(Schema):
    """A planned interruption, for which the job is saving its progress. Absent if there is none."""

    cause: StopCause
    """Why the job stops. Drain: a pod with running ranks is terminating. Replacement: an idle pod must be deleted.
    Preemption: a scheduler has withdrawn the admission. Growth: an elastic job gets more pods. Shortage: the job lacks
    pods, and shrinks or releases the others. Restart: a user has requested one. Deadline: the job has reached its time
    limit. Backoff: the job has failed repeatedly, and releases its pods until its next start."""
    since: str
    """When the stop began, in RFC 3339 format."""
    deadline: str
    """When the operator stops waiting for the checkpoint, in RFC 3339 format. It is extended while a save or an
    upload advances."""
    pod: DrainedPod | None = None
