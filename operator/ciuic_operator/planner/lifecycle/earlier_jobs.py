"""Keeps a new job without pods and quota until the jobs whose results it reads have completed.

An input belongs to the newest other job of the namespace whose results or export contain it (`model.addresses`). The
jobs of one file appear in any order, so an input that no job has yet is given `GRACE_SECONDS`, if it is named like
results. Other data costs no wait.

The status records that job, because it may be deleted or expire, and its address may hold an earlier run's results.
Only a later success at the address, an edit that removes the input, or a restart request ends a recorded wait.

The rule applies in every pass until the first attempt has its number, and no pod reads an input before that. So a job
that appears a moment later still counts, and the pods that exist by then are deleted. If a job is retried or edited
before its ranks have ever started, the rule applies again until the job has new pods.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.status.waits import AwaitedJob, AwaitedOutcome, WaitKind
from ciuic_operator.model.addresses import OUTPUT_DIRECTORIES, Producer, list_result_addresses
from ciuic_operator.model.plan import Notice, Plan, delete_pods, make_wait_plan
from ciuic_operator.model.status import parse_time, seconds_since, timestamp, update_status
from ciuic_operator.model.world import World

from .validation import find_spec_error

GRACE_SECONDS = 30
RECHECK_SECONDS = 3600.0
"""A change of an awaited job causes a pass at once."""
WAIT_REASONS = (Reason.WAITING_FOR_JOB, Reason.EARLIER_JOB_BLOCKED)


@dataclass(frozen=True)
class InputWait:
    kind: WaitKind
    reason: Reason
    message: str | Notice


def track_earlier_jobs(world: World) -> JobStatus:
    """Record the job that writes each input, and its success. A suspended or invalid job does that too."""
    job = world.job
    status = job.status
    if not _may_wait(world) or status.state in TERMINAL:
        return status
    newest = _index_newest(world)
    known = {record.address: record for record in status.earlier_jobs}
    # A new job may have the request from a copied manifest.
    is_skipped = job.is_restart_requested and status.reason in WAIT_REASONS
    records = {}
    for address in job.input_addresses:
        record = _update_record(_find_record(address, known), _find_producer(address, newest))
        if record is None:
            continue
        if is_skipped and record.outcome is AwaitedOutcome.PENDING:
            record = record.model_copy(update={"outcome": AwaitedOutcome.SKIPPED})
        records[record.address] = record
    return update_status(status, earlier_jobs=tuple(records.values()))


def _update_record(record: AwaitedJob | None, producer: Producer | None) -> AwaitedJob | None:
    if producer is None:
        return record
    if record is None:
        if producer.has_succeeded and producer.deleting:
            return None  # It is probably being replaced, so its success is not the awaited one.
    elif not _supersedes(producer, record):
        return record
    return AwaitedJob(
        name=producer.name,
        uid=producer.uid,
        created_at=timestamp(producer.created_at),
        address=producer.address,
        outcome=AwaitedOutcome.SUCCEEDED if producer.has_succeeded else AwaitedOutcome.PENDING,
    )


def _supersedes(producer: Producer, record: AwaitedJob) -> bool:
    """Return whether a job is news. An older job becomes the newest at its address if the recorded one is deleted."""
    if producer.uid == record.uid:
        return producer.has_succeeded
    recorded_at = parse_time(record.created_at)
    if producer.has_succeeded:
        return (producer.completed_at or producer.created_at) > recorded_at
    return record.outcome is AwaitedOutcome.PENDING or producer.created_at >= recorded_at


def wait_for_earlier_jobs(world: World) -> Plan:
    """Report what the job waits for. Its deadlines start when that has ended."""
    wait = find_input_wait(world)
    assert wait is not None
    actions = delete_pods((pod for pod in world.pods if not pod.deleting), "the job waits for another job")
    seconds = _measure_grace_seconds(world) if wait.kind is WaitKind.NEW_JOB else RECHECK_SECONDS
    plan = make_wait_plan(
        world, wait.kind, wait.reason, wait.message, state=State.PENDING, actions=actions, recheck_after=seconds
    )
    return replace(plan, status=update_status(plan.status, start_time=None, allocated_at=None))


def find_input_wait(world: World) -> InputWait | None:
    """Return why a job may not start yet, after `track_earlier_jobs`. An error in its own spec is reported first."""
    job = world.job
    if not _may_wait(world) or find_spec_error(world):
        return None
    newest = _index_newest(world)
    if pending := [record for record in job.status.earlier_jobs if record.outcome is AwaitedOutcome.PENDING]:
        gone = [
            record for record in pending if record.address not in newest or newest[record.address].uid != record.uid
        ]
        unfinished = [newest[record.address] for record in pending if record not in gone]
        return _check_cycle(world, unfinished, newest) or _describe_wait(world, unfinished, gone)

    known = {record.address: record for record in job.status.earlier_jobs}
    own = job.producer
    unclaimed = []
    for address in job.input_addresses:
        if _find_record(address, known) is not None:
            continue
        if (producer := _find_producer(address, newest)) is not None:
            message = f"Waiting for job {producer.name}, whose results this job reads, to be deleted or replaced."
            return InputWait(WaitKind.JOB, Reason.WAITING_FOR_JOB, message)
        if not (own and address.startswith(own.address)):
            unclaimed.append(address)
    return _wait_for_new_job(world, unclaimed)


def _may_wait(world: World) -> bool:
    job = world.job
    return world.producers is not None and bool(job.awaited_addresses) and not (job.status.attempt and world.pods)


def _index_newest(world: World) -> dict[str, Producer]:
    others = (producer for producer in world.producers or () if producer.uid != world.job.uid)
    return {producer.address: producer for producer in sorted(others, key=lambda producer: producer.precedence)}


def _find_producer(address: str, newest: Mapping[str, Producer]) -> Producer | None:
    candidates = filter(None, map(newest.get, list_result_addresses(address)))
    return max(candidates, key=lambda producer: producer.created_at, default=None)


def _find_record(address: str, known: Mapping[str, AwaitedJob]) -> AwaitedJob | None:
    candidates = filter(None, map(known.get, list_result_addresses(address)))
    return max(candidates, key=lambda record: record.created_at, default=None)


def _describe_wait(world: World, unfinished: Sequence[Producer], gone: Sequence[AwaitedJob]) -> InputWait:
    job = world.job
    exits = (
        "Only a success at its address ends the wait, also if it is deleted or expires. To read something else, edit"
        f" this job's input. To read what is there now, run `kubectl deepseek restart {job.name} -n {job.namespace}`."
    )
    for producer in unfinished:
        subject = f"This job reads the results of job {producer.name}"
        if producer.state is State.FAILED and not producer.deleting:
            return _block(f"{subject}, which has failed.", f"Correct job {producer.name} and restart it. {exits}")
        if producer.state is State.COMPLETE and not producer.deleting:
            remedy = f"Run job {producer.name} again. {exits}"
            return _block(f"{subject}, which has completed without publishing any.", remedy)
    if not gone:
        message = f"Waiting for job {unfinished[0].name} to complete, because this job reads its results."
        if others := [producer.name for producer in unfinished[1:]]:
            message += f" It also waits for {', '.join(others):.500}."
        message += f" {exits}"
        return InputWait(WaitKind.JOB, Reason.WAITING_FOR_JOB, message)
    name = gone[0].name
    cause = f"This job reads the results of job {name}, which was deleted or has expired without a known success."
    remedy = f"Submit job {name} again. {exits}"
    # A job that is submitted again, or that a new operator has not read yet, deserves no alert.
    if job.status.reason != Reason.EARLIER_JOB_BLOCKED and _measure_grace_seconds(world) > 0:
        return InputWait(WaitKind.NEW_JOB, Reason.WAITING_FOR_JOB, f"{cause} {remedy}")
    return _block(cause, remedy)


def _check_cycle(world: World, unfinished: Iterable[Producer], newest: Mapping[str, Producer]) -> InputWait | None:
    """Report the job through which this one waits for itself, if there is one."""
    own = world.job.producer
    if own is None:
        return None
    rival = newest.get(own.address)
    if rival is None or rival.created_at <= own.created_at:
        newest = {**newest, own.address: own}
    chains = {producer.uid: (producer, producer.name) for producer in unfinished}
    queue = list(chains.values())
    for producer, first in queue:
        for address in producer.awaited:
            earlier = _find_producer(address, newest)
            if earlier is own:
                cause = f"This job and job {first} wait for each other's results."
                return _block(cause, "Remove the input from one of the two jobs.")
            if earlier is not None and earlier.uid not in chains:
                chains[earlier.uid] = earlier, first
                queue.append((earlier, first))
    return None


def _block(cause: str, remedy: str) -> InputWait:
    return InputWait(WaitKind.INTERVENTION, Reason.EARLIER_JOB_BLOCKED, Notice(cause, remedy=remedy))


def _measure_grace_seconds(world: World) -> float:
    """Return how much of the time for a job to appear is left."""
    wait = world.job.status.wait
    if wait is None or wait.kind is not WaitKind.NEW_JOB:
        return GRACE_SECONDS
    return GRACE_SECONDS - seconds_since(wait.since, world.now)


def _wait_for_new_job(world: World, unclaimed: list[str]) -> InputWait | None:
    """Give the job that would write an input some time to appear, at the first pass and after a wait for a job."""
    status = world.job.status
    expected = [address for address in unclaimed if set(OUTPUT_DIRECTORIES) & set(address.split("/")[3:])]
    is_due = status.wait is None or status.reason in WAIT_REASONS
    if not expected or not is_due or _measure_grace_seconds(world) <= 0:
        return None
    message = f"Waiting up to {GRACE_SECONDS} s for a job that writes {expected[0]:.300}."
    return InputWait(WaitKind.NEW_JOB, Reason.WAITING_FOR_JOB, message)
