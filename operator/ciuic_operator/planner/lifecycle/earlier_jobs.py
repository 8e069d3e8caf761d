"""Keeps a new job without pods and quota until the jobs whose results it reads have completed.

An input belongs to the newest other job of the namespace whose results or export contain it (`model.addresses`). The
jobs of one file appear in any order, so an input that no job has yet is given `GRACE_SECONDS`, if it is named like
results or its job has just disappeared. Other data costs no wait.

The rule applies in every pass until the first attempt has its number, and no pod reads an input before that. So a job
that appears a moment later still counts, and the pods that exist by then are deleted. If a job is retried or edited
before its ranks have ever started, the rule applies again until the job has new pods.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import accumulate

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.status.waits import WaitKind
from ciuic_api.training.spec import EXPORT_DIRECTORY
from ciuic_operator.model.addresses import RESULTS_DIRECTORY, Producer
from ciuic_operator.model.plan import Notice, Plan, delete_pods, make_wait_plan
from ciuic_operator.model.status import seconds_since, update_status
from ciuic_operator.model.world import World

from .validation import find_spec_error

GRACE_SECONDS = 30
RECHECK_SECONDS = 3.0
MAX_CHAIN_JOBS = 32
"""The search for jobs that wait for each other visits this many, so that a tenant cannot make a pass slow."""


@dataclass(frozen=True)
class InputWait:
    kind: WaitKind
    reason: Reason
    message: str | Notice


def wait_for_earlier_jobs(world: World) -> Plan:
    """Report what the job waits for. Its deadlines start when that has ended."""
    wait = find_input_wait(world)
    assert wait is not None
    actions = delete_pods((pod for pod in world.pods if not pod.deleting), "the job waits for another job")
    plan = make_wait_plan(
        world, wait.kind, wait.reason, wait.message, state=State.PENDING, actions=actions, recheck_after=RECHECK_SECONDS
    )
    return replace(plan, status=update_status(plan.status, start_time=None, allocated_at=None))


def find_input_wait(world: World) -> InputWait | None:
    """Return why a job may not start yet. An error in its own spec is reported first."""
    job = world.job
    if (
        world.producers is None
        or not job.awaited_addresses
        or (job.status.attempt and world.pods)
        or find_spec_error(world)
    ):
        return None
    # Times have a resolution of a second. Of two equally new jobs, the unfinished one counts.
    others = [producer for producer in world.producers if producer.uid != job.uid]
    others.sort(key=lambda producer: (producer.created_at, not _is_done(producer), producer.name))
    newest = {producer.address: producer for producer in others}

    found = {address: _find_producer(address, newest) for address in job.input_addresses}
    unfinished = [producer for producer in found.values() if producer is not None and not _is_done(producer)]
    if unfinished:
        return _check_cycle(world, unfinished, newest) or _describe_wait(unfinished)
    own = job.producer
    unclaimed = [address for address in found if not found[address] and not (own and address.startswith(own.address))]
    return _wait_for_new_job(world, unclaimed, has_producer=any(found.values()))


def _find_producer(address: str, newest: Mapping[str, Producer]) -> Producer | None:
    parents = accumulate(f"{part}/" for part in address.split("/")[:-1])
    candidates = [newest[parent] for parent in parents if parent in newest]
    return max(candidates, key=lambda producer: producer.created_at, default=None)


def _is_done(producer: Producer) -> bool:
    return producer.state is State.COMPLETE and producer.has_published and not producer.deleting


def _describe_wait(unfinished: list[Producer]) -> InputWait:
    for producer in unfinished:
        subject = f"This job reads the results of job {producer.name}"
        if producer.state is State.FAILED and not producer.deleting:
            remedy = (
                f"Correct job {producer.name} and restart it. This job starts after it. To delete job {producer.name},"
                " delete this job first, or it reads the results of an earlier run."
            )
            return _block(f"{subject}, which has failed.", remedy)
        if producer.state is State.COMPLETE and not producer.deleting:
            remedy = f"Run job {producer.name} again, or delete it to read what is in {producer.address}."
            return _block(f"{subject}, which has completed without publishing any.", remedy)
    first = unfinished[0]
    message = f"Waiting for job {first.name} to complete, because this job reads its results."
    if first.deleting:
        message = f"Waiting for job {first.name}, whose results this job reads, to be deleted or replaced."
    return InputWait(WaitKind.JOB, Reason.WAITING_FOR_JOB, message)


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
            if earlier is not None and earlier.uid not in chains and len(chains) < MAX_CHAIN_JOBS:
                chains[earlier.uid] = earlier, first
                queue.append((earlier, first))
    return None


def _block(cause: str, remedy: str) -> InputWait:
    return InputWait(WaitKind.INTERVENTION, Reason.EARLIER_JOB_BLOCKED, Notice(cause, remedy=remedy))


def _wait_for_new_job(world: World, unclaimed: list[str], *, has_producer: bool) -> InputWait | None:
    """Give the job that would write an input some time to appear, at the first pass and after a wait for a job."""
    status = world.job.status
    expected = [address for address in unclaimed if {RESULTS_DIRECTORY, EXPORT_DIRECTORY} & set(address.split("/")[3:])]
    if status.wait is None:
        is_due = bool(expected)
    elif status.wait.kind is WaitKind.NEW_JOB:
        is_due = seconds_since(status.wait.since, world.now) < GRACE_SECONDS
    else:
        has_waited = status.reason in (Reason.WAITING_FOR_JOB, Reason.EARLIER_JOB_BLOCKED)
        is_due = has_waited and (bool(expected) or not has_producer)
    if not is_due or not unclaimed:
        return None
    message = f"Waiting up to {GRACE_SECONDS} s for a job that writes {(expected or unclaimed)[0]:.300}."
    return InputWait(WaitKind.NEW_JOB, Reason.WAITING_FOR_JOB, message)
