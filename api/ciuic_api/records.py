"""The content of DeepSeekJobRecord objects, in which the operator stores data that is too large for the job status.

Each job has four records. Times are Unix seconds. Structs with `array_like` are encoded by position, so add new fields
at the end. Unknown fields are ignored.
"""

import base64
import enum
import zlib
from typing import Any, TypeVar

import msgspec

from ciuic_api.wire.messages import GpuUsage

from . import API_VERSION, KIND

RECORD_KIND = "DeepSeekJobRecord"
RECORD_PLURAL = "deepseekjobrecords"
MAX_DATA_CHARACTERS = 768 * 1024
MAX_DECODED_BYTES = 32 * 1024**2

T = TypeVar("T")


class RecordKind(enum.StrEnum):
    """The records of a job. They are separate objects because they change at different rates."""

    RANKS = "ranks"
    HISTORY = "history"
    FAILURES = "failures"
    SPEC = "spec"


class AcceptedSpec(msgspec.Struct, frozen=True):
    """The spec that the job's pods were built from. The operator falls back to it if a later edit cannot be used."""

    generation: int
    spec: dict[str, Any]


class Sample(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The training metrics of one step, or the summary of `count` consecutive samples.

    A summary has the time, attempt and step of its last sample, and the mean of each metric.
    """

    time: float
    """The Unix time in seconds."""
    count: int = 1
    """The number of samples that were merged into this one."""
    attempt: int = 0
    """The attempt that reported the step."""
    step: int = 0
    """The training step."""
    loss: float | None = None
    """The training loss. Like each metric below, it is None if it was not reported."""
    max_loss: float | None = None
    """The highest loss in a summary, which keeps spikes visible."""
    eval_loss: float | None = None
    """The loss on the evaluation data."""
    learning_rate: float | None = None
    """The learning rate."""
    gradient_norm: float | None = None
    """The norm of the gradients."""
    max_gradient_norm: float | None = None
    """The highest gradient norm in a summary."""
    tokens_per_second: float | None = None
    """The throughput of the whole job in tokens."""
    steps_per_second: float | None = None
    """The throughput in training steps."""
    nonfinite: bool = False
    """Whether a loss was NaN or infinite. Such values are omitted from the other fields."""
    values: dict[str, float] = {}
    """The metrics that the script has named, such as `accuracy`. A sample has only those reported since the previous
    one."""


class GpuSample(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The metrics of all GPUs of a job at one time, or the summary of `count` consecutive samples."""

    time: float
    count: int = 1
    attempt: int = 0
    summaries: dict[str, float] = {}
    """See `gpu_readings.summarize_gpus`."""


class AttemptStart(msgspec.Struct, frozen=True):
    attempt: int
    time: float
    restored_step: int | None = None


class Commit(msgspec.Struct, frozen=True, array_like=True):
    """A checkpoint that was committed to the store."""

    time: float
    attempt: int
    step: int


class History(msgspec.Struct, frozen=True):
    """The curves of the whole run. All lists are sorted by time."""

    samples: tuple[Sample, ...] = ()
    gpus: tuple[GpuSample, ...] = ()
    attempts: tuple[AttemptStart, ...] = ()
    checkpoints: tuple[Commit, ...] = ()


class RankRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    rank: int
    phase: str
    step: int
    stalled_seconds: int = 0
    """Time since the rank's last progress or, if it reports no progress, since its last activity."""
    compute_seconds: float | None = None
    """The compute time per micro-step, excluding waits for other ranks."""
    exit_code: int | None = None
    gpu: GpuUsage = GpuUsage()


class PodRow(msgspec.Struct, frozen=True, array_like=True):
    slot: int
    name: str
    node: str | None = None
    heartbeat_age_seconds: int | None = None
    """The age of the agent's latest report, or None if the agent has not reported."""
    ranks: tuple[RankRow, ...] = ()


class RankTable(msgspec.Struct, frozen=True):
    """The latest state of every rank."""

    time: float
    attempt: int
    pods: tuple[PodRow, ...] = ()


class StackGroup(msgspec.Struct, frozen=True):
    """Ranks that have the same process state and stack trace."""

    ranks: tuple[int, ...]
    process_state: str = ""
    frames: tuple[str, ...] = ()
    """The frames of the main thread, innermost first."""
    cpu_share: float = 0.0
    """The CPU usage of the busiest rank, where 1.0 is one core."""
    collective: str = ""
    """The last collective that the ranks called, if it was recorded. If they differ, the first few are listed."""
    process: str = ""
    """Names the first of the processes in a Ray job, where `ranks` only tell their pods."""


class RankLines(msgspec.Struct, frozen=True):
    rank: int
    lines: tuple[str, ...] = ()


class Evidence(msgspec.Struct, frozen=True):
    """The stacks and output that the agents collected for a failure or stall. The suspect rank comes first in both
    lists."""

    stalled: bool
    """Whether the ranks were inspected while they were still running."""
    pods: int
    """The number of pods that sent diagnostics."""
    stacks: tuple[StackGroup, ...] = ()
    omitted_ranks: int = 0
    """The number of ranks whose stack traces did not fit."""
    output: tuple[RankLines, ...] = ()


class EarlierStall(msgspec.Struct, frozen=True):
    time: float
    cause: str


class Incident(msgspec.Struct, frozen=True):
    """The failure that ended an attempt or, if there was none, the attempt's latest stall."""

    attempt: int
    time: float
    problem: dict[str, Any]
    """The entry of the failure history or, for a stall, of status.warnings."""
    is_failure: bool
    evidence: Evidence | None = None
    earlier_stalls: tuple[EarlierStall, ...] = ()
    """The attempt's latest stalls before this incident, oldest first."""

    @property
    def reason(self) -> str:
        return str(self.problem.get("reason", ""))

    @property
    def rank(self) -> int | None:
        rank = self.problem.get("rank")
        return rank if isinstance(rank, int) else None


class Failures(msgspec.Struct, frozen=True):
    incidents: tuple[Incident, ...] = ()
    """The newest incidents, oldest first."""


def record_name(job: str, part: RecordKind) -> str:
    return f"{job}.{part}"


def build_record(namespace: str, job: str, job_uid: str, part: RecordKind, content: msgspec.Struct) -> dict[str, Any]:
    """Return the Kubernetes object for a record. It is owned by the job, so it is deleted with the job."""
    owner = {"apiVersion": API_VERSION, "kind": KIND, "name": job, "uid": job_uid}
    return {
        "apiVersion": API_VERSION,
        "kind": RECORD_KIND,
        "metadata": {"namespace": namespace, "name": record_name(job, part), "ownerReferences": [owner]},
        "data": encode_data(content),
    }


def parse_record(body: dict[str, Any], job_uid: str, model: type[T]) -> T | None:
    """Return the content of a record, or None if it is invalid or belongs to an earlier job with the same name."""
    if all(owner.get("uid") != job_uid for owner in body["metadata"].get("ownerReferences") or ()):
        return None
    return decode_data(body.get("data", ""), model, MAX_DECODED_BYTES)


def encode_data(content: object) -> str:
    """Return JSON that is compressed with zlib and encoded in Base64."""
    return base64.b64encode(zlib.compress(msgspec.json.encode(content))).decode()


def decode_data(data: str, model: type[T], max_bytes: int) -> T | None:
    """Reverse `encode_data`. Return None if the content is invalid or too large."""
    try:
        text = zlib.decompressobj().decompress(base64.b64decode(data), max_bytes)
        return msgspec.json.decode(text, type=model)
    except (ValueError, zlib.error, msgspec.DecodeError, RecursionError):
        return None
