"""Records failures and restarts in the status.

The history is bounded, so it keeps the newest entries of each class that the restart policy reads.
"""

from collections.abc import Sequence
from datetime import timedelta

from ciuic_api import signatures
from ciuic_api.reasons import HARDWARE_REASONS, Reason
from ciuic_api.status.goodput import Stages
from ciuic_api.status.job import RECENT_FAILURES, Failure, JobStatus, RecoveryAction
from ciuic_operator.model.goodput import format_timestamp
from ciuic_operator.model.plan import build_problem
from ciuic_operator.model.status import timestamp, update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.saved_progress import list_failures_without_progress, measure_progress
from ciuic_operator.watchdog.faults import Fault

ROLLBACKS_ALLOWED = 2
OLD_CAUSE_CHARACTERS = 300
MEMORY_SIGNATURES = frozenset(
    signature.name
    for signature in (
        signatures.OUT_OF_MEMORY,
        signatures.NODE_OUT_OF_MEMORY,
        signatures.GPU_OUT_OF_MEMORY,
        signatures.GPU_MEMORY_OCCUPIED,
        signatures.GPU_MEMORY_CONTENDED,
    )
)
"""Each of these is an out-of-memory error, whoever has filled the memory."""


def record_failure(world: World, status: JobStatus, fault: Fault) -> JobStatus:
    """Add a fault to the history and count it, unless it is exempt. The count begins again after a newer checkpoint."""
    decide_milliseconds = round(1000 * min(fault.reported_seconds_ago, fault.seconds_ago))
    detect_milliseconds = round(1000 * fault.seconds_ago) - decide_milliseconds
    problem = build_problem(world, fault.reason, fault.to_notice())
    # Node exclusion reads the node, so it is recorded only if the fault blames it.
    problem = problem.model_copy(update={"node": fault.node, "diagnostics_uri": fault.diagnostics_uri})
    progress = measure_progress(world, status)
    entry = Failure(
        **dict(problem),
        at=timestamp(world.now),
        error_type=fault.error_type,
        output=fault.output,
        signature=fault.signature.name if fault.signature is not None else None,
        is_verified=fault.is_verified,
        counts_toward_limit=fault.counts_toward_limit,
        checkpoint=fault.checkpoint,
        step=world.current_step,
        made_progress=progress.is_made,
        incarnation=fault.incarnation,
        attempt=status.attempt,
        failed_at=format_timestamp(world.now - timedelta(seconds=fault.seconds_ago)),
        stages=Stages(detect=detect_milliseconds, decide=decide_milliseconds),
    )
    status = update_status(status, failure_history=append_failure(status.failure_history, entry))
    if progress.is_made:
        status = update_status(status, failures_without_progress=0, repairs=())
    if fault.counts_toward_limit:
        status = count_failure(status)
    return update_status(status, saved_step=progress.saved_step)


def count_failure(status: JobStatus) -> JobStatus:
    """Count one failure toward the restart limit. Nothing else raises that count."""
    return update_status(status, failures_without_progress=status.failures_without_progress + 1)


def count_restart(status: JobStatus, fault: Fault) -> JobStatus:
    """Add the restart for a fault to `status.restarts`."""
    counts = status.restarts
    if not fault.counts_toward_limit:
        kind = "disruption"
    elif fault.reason in HARDWARE_REASONS:
        kind = "hardware"
    else:
        kind = "software"
    updates = {"total": counts.total + 1, kind: getattr(counts, kind) + 1}
    return update_status(status, restarts=counts.model_copy(update=updates))


def list_counted_failures(status: JobStatus) -> list[Failure]:
    """Return the recorded failures that count toward the limit now, oldest first."""
    return [entry for entry in list_failures_without_progress(status) if entry.counts_toward_limit]


def has_lacked_memory(status: JobStatus) -> bool:
    """Return whether any attempt has run out of host or device memory, also before the job was resumed or retried."""
    return any(entry.signature in MEMORY_SIGNATURES for entry in status.failure_history)


def append_failure(history: Sequence[Failure], failure: Failure) -> tuple[Failure, ...]:
    """Add a failure. Older ones are shortened, because the whole status is written every few seconds."""
    return prune_history((*map(_shorten, history), failure))


def _shorten(entry: Failure) -> Failure:
    cause = entry.cause
    if len(cause) > OLD_CAUSE_CHARACTERS:
        cause = f"{cause[: OLD_CAUSE_CHARACTERS - 3]}..."
    return entry.model_copy(update={"cause": cause, "output": ""})


def prune_history(history: Sequence[Failure]) -> tuple[Failure, ...]:
    """Keep the newest entries of each class, so that frequent preemptions cannot push out what the policy reads."""
    indexes = range(len(history))
    keep = set(indexes[-RECENT_FAILURES:])
    keep.update([i for i in indexes if history[i].counts_toward_limit][-RECENT_FAILURES:])
    keep.update([i for i in indexes if history[i].reason == Reason.ROLLED_BACK][-ROLLBACKS_ALLOWED:])
    keep.update([i for i in indexes if history[i].made_progress][-1:])
    keep.update([i for i in indexes if history[i].action is RecoveryAction.TRY_ANOTHER_NODE][-1:])
    keep.update([i for i in indexes if history[i].signature in MEMORY_SIGNATURES][-1:])
    return tuple(history[i] for i in sorted(keep))
