"""Decides when a job is asked to save outside its own schedule, and describes the result.

See docs/design/checkpoints.md. The ranks of a script agree on the step among themselves, and they also schedule their
automatic saves. The operator only tells the agents whether a stop should wait for a save, passes on a user's request,
and reports what the ranks have answered. A job that takes snapshots needs no answer: a user's request uploads its next
snapshot.
"""

import math

from ciuic.protocol.records import Finding, StopSave
from ciuic_api.plurals import format_count
from ciuic_api.status.job import INACTIVE_STATES, RECENT_FAILURES, TERMINAL, JobStatus, State
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.status.saves import AutomaticSaveStatus, SaveLimitation, SaveOutcome, SaveRequest, SaveStatus
from ciuic_api.status.waits import StopCause
from ciuic_api.wire.messages import Report, SaveReport
from ciuic_operator.model.goodput import estimate_start_step
from ciuic_operator.model.status import seconds_since, timestamp, update_status
from ciuic_operator.model.world import World
from ciuic_operator.pods.sizing import termination_grace_seconds

from .snapshots import find_uploadable_snapshot, list_pods_to_move, uses_snapshots

REQUEST_TIMEOUT_SECONDS = 3600
UPLOADS_PER_DRAIN = 2
"""The final checkpoint may have to wait for a regular upload that has just begun."""
GPU_SECONDS_PER_FAILURE = 50_000 * 3600
"""Llama 3 had 419 unexpected interruptions on 16,384 GPUs in 54 days (arXiv:2407.21783, section 3.3.4)."""
MIN_OBSERVED_SECONDS = 3600
"""Failures in the first minutes of a job say little about its next days."""

OWN_LOOP = SaveLimitation(
    cause="The script's training loop is not that of a supported framework.",
    remedy="Call ciuic.saves.save_if_requested after each step, or save on SIGTERM.",
)
NO_AUTOMATIC_SAVES = SaveLimitation(
    cause="The script cannot be made to load a checkpoint from outside its own directory.",
    remedy="Save often in the script.",
)
NOT_TRAINING = SaveLimitation(cause="The job is not training.", remedy="Try again when its state is Running.")
NOT_MANAGED = SaveLimitation(cause="The job has no place for checkpoints.", remedy="Set checkpoint.path in a new job.")
NO_AGREEMENT = SaveLimitation(cause="The request did not reach all ranks in time.", remedy="Try again.")
INTERRUPTED = SaveLimitation(cause="The ranks stopped before the checkpoint was complete.", remedy="Try again.")
TIMED_OUT = SaveLimitation(
    cause=f"No checkpoint was stored within {format_count(REQUEST_TIMEOUT_SECONDS // 60, 'minute')}.",
    remedy="Check the job's warnings.",
)


# The save before a stop


def saves_on_request(world: World) -> bool:
    """Return whether a stop makes the ranks save first, by design or because their loop has accepted requests."""
    saves = world.job.status.saves
    return world.job.capabilities.has_managed_loop or (saves is not None and saves.on_request)


def can_save_before_stop(world: World) -> bool:
    """Return whether a script could make a requested save now, or is making one. That needs all of its ranks."""
    status = world.job.status
    if not world.job.capabilities.has_checkpoint_directory or not status.ranks_started or status.state in TERMINAL:
        return False
    if status.resume is not None and status.resume.outcome is ResumeOutcome.FAILED:
        return False
    if world.reconnecting:
        return saves_on_request(world)
    reports = _list_reports(world)
    if len(reports) < world.job.nodes or any(report.failure is not None for report in reports):
        return False
    return any(report.saves and report.saves.stop in (StopSave.POSSIBLE, StopSave.SAVING) for report in reports)


def is_saving_for_stop(world: World) -> bool:
    is_saving = any(report.saves and report.saves.stop is StopSave.SAVING for report in _list_reports(world))
    return is_saving and can_save_before_stop(world)


def prefers_automatic_save(world: World) -> bool:
    """Return whether the save of a drain should go to a peer first, because one stays or the store has been too
    slow."""
    stop = world.job.status.stop
    if not world.job.capabilities.has_checkpoint_directory or (stop is not None and stop.cause is not StopCause.DRAIN):
        return False
    # Not before the drain is recorded: the same directive applies if the whole job is deleted, and then no peer stays.
    if stop is not None and world.job.has_store and _have_staying_peers(world):
        return True
    granted = (pod.deletion_grace_seconds for pod in world.newest_pods.values() if pod.deletion_grace_seconds)
    grace_seconds = min(granted, default=termination_grace_seconds(world.job))
    for report in _list_reports(world):
        upload = report.upload
        needed_seconds = max(UPLOADS_PER_DRAIN * upload.duration_seconds, upload.waiting_seconds)
        if upload.failing_seconds or needed_seconds > grace_seconds:
            return True
    return False


def _have_staying_peers(world: World) -> bool:
    """Return whether each leaving pod has its replica in a pod that stays."""
    staying = {slot for slot, report in world.reports.items() if not report.terminating}
    staying -= {pod.slot for pod in list_pods_to_move(world)}
    nodes = world.job.nodes
    return all(slot in staying or (slot + 1) % nodes in staying for slot in range(nodes))


def _list_reports(world: World) -> list[Report]:
    """Return the reports of the current attempt, including those of terminating pods."""
    reports = world.terminating_reports | dict(world.reports)
    return [report for report in reports.values() if report.attempt == world.job.status.attempt]


# The interval of automatic saves


def estimate_failure_interval_seconds(world: World) -> int:
    """Return the expected time between two failures that leave no time to save.

    It is the published time for this number of GPUs, unless the job has recently failed more often.
    """
    status = world.job.status
    interval_seconds = GPU_SECONDS_PER_FAILURE / world.job.world_size
    recent = status.failure_history[-RECENT_FAILURES:]
    count = 0
    for entry in recent:
        if entry.counts_toward_limit or entry.lost_steps:
            count += 1
    if count:
        since = recent[0].at
        if len(recent) < RECENT_FAILURES:  # No failure has left the history yet.
            since = min(since, status.start_time or since)
        observed_seconds = max(MIN_OBSERVED_SECONDS, seconds_since(since, world.now))
        interval_seconds = min(interval_seconds, observed_seconds / count)
    # A power of 2 is precise enough, and does not change the directives in every pass.
    return 1 << round(math.log2(interval_seconds))


def get_save_cost_milliseconds(status: JobStatus) -> int | None:
    """Return the measured pause of an automatic save, which may be from an earlier attempt."""
    if status.saves is None or status.saves.automatic is None:
        return None
    return status.saves.automatic.cost_milliseconds


# The status


def update_saves(world: World) -> JobStatus:
    """Return the status with the script's answers, the progress of a user's request, and the work that is not saved."""
    status = world.job.status
    answers = [report.saves for report in world.attempt_reports if report.saves is not None]
    if answers:
        status = update_status(status, saves=_describe_saves(world, answers))
    elif _has_own_loop(world):
        status = update_status(status, saves=SaveStatus(on_request=False, limitation=OWN_LOOP))
    request = _advance_request(world.with_status(status), answers)
    return update_status(status, save_request=request, unsaved_steps=_count_unsaved_steps(world))


def _has_own_loop(world: World) -> bool:
    """Return whether a script trains although no process has answered. An adapter answers before the first step."""
    is_complete = len(world.attempt_reports) == world.job.nodes
    return world.job.capabilities.has_checkpoint_directory and is_complete and world.has_attempt_stepped


def _describe_saves(world: World, answers: list[SaveReport]) -> SaveStatus:
    limitation = next((answer.limitation for answer in answers if answer.limitation), None)
    if not all(answer.accepts_requests for answer in answers):
        return SaveStatus(on_request=False, limitation=_to_limitation(limitation))
    automatic = _describe_automatic_saves(world, answers)
    return SaveStatus(on_request=True, limitation=_to_limitation(limitation), automatic=automatic)


def _describe_automatic_saves(world: World, answers: list[SaveReport]) -> AutomaticSaveStatus | None:
    checkpoint = world.job.spec.checkpoint
    before = world.job.status.saves
    first = answers[0]
    if checkpoint is None or not checkpoint.save_overhead_fraction:
        return None
    for answer in answers:
        if answer.automatic_obstacle:
            return AutomaticSaveStatus(limitation=_to_limitation(answer.automatic_obstacle))
    if not first.has_automatic_saves:
        return AutomaticSaveStatus(limitation=NO_AUTOMATIC_SAVES)
    if not first.interval_seconds:
        return before.automatic if before is not None else None
    interval_seconds = max(1, round(first.interval_seconds))
    cost_milliseconds = math.ceil(1000 * first.cost_seconds) or get_save_cost_milliseconds(world.job.status)
    if not first.training_seconds:
        return AutomaticSaveStatus(interval_seconds=interval_seconds, cost_milliseconds=cost_milliseconds)
    return AutomaticSaveStatus(
        interval_seconds=interval_seconds,
        cost_milliseconds=cost_milliseconds,
        overhead_percent=f"{min(100, 100 * first.total_seconds / first.training_seconds):.1f}",
        long_pauses=any(answer.has_long_pauses for answer in answers) or None,
    )


def _to_limitation(finding: Finding | None) -> SaveLimitation | None:
    if finding is None:
        return None
    return SaveLimitation(cause=finding.cause, remedy=finding.remedy or None)


def _count_unsaved_steps(world: World) -> int | None:
    status = world.job.status
    step = status.observed_step
    if world.job.spec.checkpoint is None or status.state is not State.RUNNING or step is None:
        return None
    if status.last_checkpoint is not None:
        return max(0, step - status.last_checkpoint.trained_step)
    start_step = _find_start_step(world)
    if status.restored is not None or start_step is None:
        return None
    return max(0, step - start_step)


def _find_start_step(world: World) -> int | None:
    """Return the step at which training has begun without a checkpoint. A script may count from any number."""
    status = world.job.status
    if world.job.capabilities.has_managed_loop or world.counts_steps or status.stage or status.goodput is None:
        return 0
    first_steps = [rank.first_step for rank in world.ranks if rank.first_step is not None]
    return min(first_steps, default=estimate_start_step(status.goodput))


# A user's request


def get_pending_request(status: JobStatus) -> SaveRequest | None:
    request = status.save_request
    if request is None or request.outcome is not SaveOutcome.PENDING:
        return None
    return request


def _advance_request(world: World, answers: list[SaveReport]) -> SaveRequest | None:
    job = world.job
    status = world.job.status
    request = status.save_request
    if job.save_request and (request is None or request.id != job.save_request):
        step = status.step if uses_snapshots(job) else None
        request = SaveRequest(id=job.save_request, since=timestamp(world.now), attempt=status.attempt, step=step)
        if not job.has_store and not job.capabilities.has_checkpoint_directory:
            return _fail(request, NOT_MANAGED)
        if not status.ranks_started or status.state in INACTIVE_STATES or (uses_snapshots(job) and step is None):
            return _fail(request, NOT_TRAINING)
    if request is None or request.outcome is not SaveOutcome.PENDING:
        return request

    durable = status.last_committed if job.has_store else status.last_checkpoint
    if request.step is not None and durable is not None and durable.step >= request.step:
        return request.model_copy(update={"outcome": SaveOutcome.SAVED, "step": durable.step})
    if seconds_since(request.since, world.now) > REQUEST_TIMEOUT_SECONDS:
        return _fail(request, TIMED_OUT)
    if status.attempt != request.attempt or status.state in (*TERMINAL, State.SUSPENDED):
        newest = status.last_checkpoint
        may_be_uploaded = request.step is not None and newest is not None and newest.step >= request.step
        if not may_be_uploaded or status.state in INACTIVE_STATES:
            return _fail(request, INTERRUPTED)
    if uses_snapshots(job):
        return _select_snapshot(world, request)
    if request.step is None:
        return _read_answer(status, request, answers)
    return request


def _select_snapshot(world: World, request: SaveRequest) -> SaveRequest:
    """Choose the first snapshot that includes the requested step, and another one if it is overwritten too early."""
    if request.snapshot and all(request.snapshot in report.local_checkpoints for report in world.reports.values()):
        return request
    snapshot = find_uploadable_snapshot(world)
    if snapshot is not None and snapshot.step < (request.step or 0):
        snapshot = None
    return request.model_copy(update={"snapshot": snapshot})


def _read_answer(status: JobStatus, request: SaveRequest, answers: list[SaveReport]) -> SaveRequest:
    if status.saves is not None and not status.saves.on_request:
        return _fail(request, status.saves.limitation or OWN_LOOP)
    steps = [answer.answered_step for answer in answers if answer.answered_id == request.id]
    saved_steps = [step for step in steps if step is not None]
    if saved_steps:
        return request.model_copy(update={"step": max(saved_steps)})
    if steps:
        return _fail(request, NO_AGREEMENT)
    return request


def _fail(request: SaveRequest, limitation: SaveLimitation) -> SaveRequest:
    return request.model_copy(update={"outcome": SaveOutcome.FAILED, "limitation": limitation})
