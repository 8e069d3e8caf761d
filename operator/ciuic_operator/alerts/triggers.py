"""What is worth telling in the change from one persisted status to the next. Pure; called by `desk`.

A change, not a state: a status that was there before this operator process began has been told by the one before.
"""

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from functools import partial
from typing import Any

from ciuic_api.reasons import Reason
from ciuic_api.spec.alerts import AlertKind
from ciuic_api.status.job import ENDING, TERMINAL, Condition, Failure, JobStatus, LedgerEntry, State
from ciuic_operator.core.model import Job, reached
from ciuic_operator.core.status import held, seconds_since

from .model import Alert

NEEDS_SOMEBODY = frozenset(
    {
        Reason.INVALID_SPEC,
        Reason.WATCHDOG_CONTRADICTION,
        Reason.MEMORY_TIER_TOO_SMALL,
        Reason.WAITING_FOR_OLD_PODS,
        Reason.UNSCHEDULABLE,
        Reason.IMAGE_UNAVAILABLE,
        Reason.POD_CONFIG_ERROR,
        Reason.POD_FAILED,
        Reason.AGENT_UNREACHABLE,
        Reason.PREFLIGHT_FAILED,
        Reason.GPU_FAULT,
        Reason.SITE_FAULT,
        Reason.WAITING_FOR_STORE,
        Reason.WAITING_FOR_CHECKPOINT,
        Reason.STORE_REFUSED,
        Reason.RUN_OWNED,
        Reason.RUN_OWNED_ELSEWHERE,
    }
)
"""With one of these a job that has not ended waits, and mostly waits for ever."""

CONDITIONS = (
    AlertKind.CHECKPOINT_STALE,
    AlertKind.STALLED,
    AlertKind.LOG_RULE,
    AlertKind.GPU_FAULT,
    AlertKind.RESOURCES_SHORT,
    AlertKind.SLOW_RANK,
    AlertKind.PRECISION_UNAVAILABLE,
    AlertKind.SPARE_NOT_READY,
    AlertKind.AGENT_UNREACHABLE,
    AlertKind.AGENTS_ELSEWHERE,
    AlertKind.PODS_APART,
)
"""Told when the condition of the same name begins to hold, and when it ceases to."""
TOLD_ONCE = (AlertKind.LOG_RULE, AlertKind.GPU_FAULT, AlertKind.PRECISION_UNAVAILABLE)
"""Of which it is no news that they hold no more: other ranks run, or the rule or the pod is gone. What joins is told."""
OF_AN_ATTEMPT = (AlertKind.STALLED, AlertKind.AGENT_UNREACHABLE, AlertKind.SLOW_RANK, AlertKind.PODS_APART)
"""They end with it: nothing moves or is heard again by itself."""


def waits(status: JobStatus) -> bool:
    """Whether an alert of kind Waiting about this job is still true. A restart, which is told as such, may have the same reason."""
    return (
        status.state not in (*TERMINAL, State.RUNNING)
        and status.reason in NEEDS_SOMEBODY
        and not status.announces_restart
    )


def restarts(status: JobStatus) -> bool:
    """Whether an alert of kind Restarting about this job is still true: the attempt after a failure does not train yet."""
    failure = status.last_failure
    if failure is None or failure.recovered_seconds is not None or status.attempt != failure.attempt + 1:
        return False
    return status.state not in ENDING


def raised(job: Job, before: JobStatus, now: datetime) -> Iterator[Alert]:
    """`job.status` is what was persisted after `before`."""
    after = job.status
    alert = _about(job, now)
    # A script's steps are its own affair.
    step, committed, restored = None, None, None
    if job.spec.training is not None:
        step = reached(after)
        committed = after.last_committed.step if after.last_committed is not None else 0
        restored = after.restored.step if after.restored is not None else 0
    failures = _unbroken(after.ledger)
    failed_at = failures[0].step if failures and step is not None else None
    failure = after.last_failure
    restarted = after.restarts.total > before.restarts.total
    pods_end = after.state in ENDING

    if restarted and failure is not None:
        yield alert(kind=AlertKind.RESTARTING, step=step, **_told_of(failure))
    if step is not None and after.reason == Reason.NO_CHECKPOINT_YET and before.reason != after.reason:
        yield alert(kind=AlertKind.NO_CHECKPOINT_YET, step=failed_at, kept_step=restored)
    if failure is not None and failure.recovered_seconds is not None and not _same_recovery(failure, before):
        yield alert(
            kind=AlertKind.RECOVERED,
            step=failed_at,
            kept_step=restored,
            **(_told_of(failure) | {"seconds": _stood_seconds(failures, failure.recovered_seconds, now)}),
        )
    if waits(after) and (before.reason != after.reason or not waits(before)):
        yield alert(kind=AlertKind.WAITING)
    if waits(before) and not waits(after):
        yield alert(kind=AlertKind.WAITING, over=True, quiet=after.state in TERMINAL, message="")
    if restarts(before) and not restarts(after):
        yield alert(kind=AlertKind.RESTARTING, over=True, quiet=True, message="")
    for kind in CONDITIONS:
        known, holds = held(before, kind), held(after, kind)
        if holds and (
            not known or known.reason != holds.reason or (kind in TOLD_ONCE and _has_new_finding(known, holds))
        ):
            # The place is that of the first sentence, which may have been told before.
            is_same = known is not None and kind in TOLD_ONCE and known.slot == holds.slot
            placed = {"message": holds.message} if is_same else _placed(holds)
            yield alert(kind=kind, reason=str(kind), step=step, kept_step=committed, **placed)
        elif known and not holds and kind not in TOLD_ONCE:
            # What the end of the pods has ended was not put right. Uploads go on until then.
            gone = pods_end and kind is not AlertKind.CHECKPOINT_STALE
            ended = after.attempt != before.attempt or not before.released
            quiet = gone or (ended and kind in OF_AN_ATTEMPT)
            over = partial(alert, over=True, quiet=quiet, message="")
            yield over(kind=kind, reason=str(kind), step=step, kept_step=committed)
    if after.state in TERMINAL and before.state is not after.state:
        # After a resume the first is anew.
        begun = (after.started_at, after.account.since if after.account is not None else None)
        seconds = int(max(seconds_since(one, now) for one in begun if one is not None))
        if after.state is State.COMPLETE:
            yield alert(kind=AlertKind.COMPLETE, step=step, seconds=seconds)
        else:
            # Older failures were recovered from: only the one that ended the job says where.
            where = _told_of(failure) if failure is not None and failure.at == after.finished_at else {}
            told = where | {"reason": after.reason, "message": after.message, "seconds": seconds}
            kept = committed if after.reason != Reason.CHECKPOINTS_LOST else None
            yield alert(kind=AlertKind.FAILED, step=step, kept_step=kept, **told)


def left_standing(job: Job, now: datetime) -> Iterator[Alert]:
    """The ends of what a job that is deleted has told."""
    status, policy = job.status, job.spec.run_policy
    kinds = [kind for kind in CONDITIONS if kind not in TOLD_ONCE and held(status, kind)]
    if waits(status):
        kinds.append(AlertKind.WAITING)
    if restarts(status):
        kinds.append(AlertKind.RESTARTING)
    # Whom its time to live deletes, maybe nobody has looked at yet.
    if status.state is State.FAILED and policy.ttl_seconds_after_finished is None:
        kinds.append(AlertKind.FAILED)
    for kind in kinds:
        yield _about(job, now)(kind=kind, over=True, quiet=True, message="")


def _about(job: Job, now: datetime) -> Callable[..., Alert]:
    status = job.status
    return partial(
        Alert,
        job_uid=job.uid,
        namespace=job.namespace,
        job=job.name,
        at=now,
        reason=status.reason,
        message=status.message,
        attempt=status.attempt,
        restarts=status.restarts.total,
    )


def _unbroken(ledger: Sequence[LedgerEntry]) -> list[LedgerEntry]:
    """The failures of which no attempt has recovered in between, the newest last."""
    found: list[LedgerEntry] = []
    for entry in reversed(ledger):
        if found and (entry.recovered or entry.attempt != found[0].attempt - 1):
            break
        found.insert(0, entry)
    return found


def _stood_seconds(failures: Sequence[LedgerEntry], newest_seconds: int, now: datetime) -> int:
    first = failures[0].failed_at if len(failures) > 1 else None
    return newest_seconds if first is None else int(seconds_since(first, now))


def _told_of(failure: Failure) -> dict[str, Any]:
    return {"reason": failure.reason, **_placed(failure)}


def _placed(one: Failure | Condition) -> dict[str, Any]:
    return {"message": one.message, "slot": one.slot, "rank": one.rank, "node": one.node, "evidence": one.evidence}


def _same_recovery(failure: Failure, before: JobStatus) -> bool:
    known = before.last_failure
    return known is not None and (known.at, known.recovered_seconds) == (failure.at, failure.recovered_seconds)


def _has_new_finding(before: Condition, after: Condition) -> bool:
    return not set(after.findings) <= set(before.findings)
