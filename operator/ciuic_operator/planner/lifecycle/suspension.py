"""Takes all pods away from a job and gives it new ones: suspension, resumption, updates and the retry of a failed job.

`release_pods` saves a final checkpoint through the stop protocol, deletes the pods and waits until they are gone. The
state is Suspending meanwhile, whatever the cause. The job always resumes as a new attempt, even if the cause went away
before any pod was deleted, because its ranks have been asked to stop. Pods of two specs never train together. See
docs/design/control-loop.md.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.spec.mutability import REPLACES_PODS, RUN_FIELDS
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.status.problems import RETRY_NOT_REQUESTED
from ciuic_api.status.waits import StopCause, WaitKind
from ciuic_operator.model.goodput import record_suspension
from ciuic_operator.model.plan import (
    Action,
    EmitEvent,
    Notice,
    Plan,
    clear_stall,
    delete_pods,
    keep_state,
    make_plan,
    make_wait_plan,
    next_attempt,
)
from ciuic_operator.model.revision import has_early_edit, has_program_edit, list_changed_fields, list_outdated_fields
from ciuic_operator.model.status import (
    find_warning,
    join_sentences,
    parse_time,
    set_observed_generation,
    timestamp,
    update_status,
)
from ciuic_operator.model.world import Job, World
from ciuic_operator.planner.checkpoints.snapshots import UploadHealth
from ciuic_operator.planner.placement.pods import get_termination_deadline
from ciuic_operator.planner.recovery.divergence import find_rollback_request, record_rollback
from ciuic_operator.planner.recovery.load_fallback import reconsider_checkpoints
from ciuic_operator.planner.recovery.manual_restart import accept_restart_request
from ciuic_operator.planner.stop import POLICIES, StopResult, assess_checkpoint, wait_for_checkpoint

from .last_upload import is_completing
from .validation import find_spec_problem

KEPT_FIELDS = (
    "observed_generation",
    "state",
    "state_since",
    "conditions",
    "ready_pods",
    "restarts",
    "failure_history",
    "class_name",
    "class_settings",
    "schedulers",
    "excluded_nodes",
    "next_incarnation",
    "diagnostics_request_id",
    "revision",
    "saved_generation",
    "handled_restart_request",
    "earlier_jobs",
)
"""These fields of the status describe the job and not its run, so they are kept when it starts over."""


def suspend_job(world: World) -> Plan:
    """Suspend a job: stop its ranks, wait for the final checkpoint to be uploaded, then delete its pods."""
    world = world.with_status(update_status(world.job.status, next_start_time=None))
    if (plan := release_pods(world, StopCause.SUSPENSION, "Suspending the job.")) is not None:
        return plan
    message = (
        f"The job is suspended. To continue, run `kubectl deepseek resume {world.job.name} -n {world.job.namespace}`."
    )
    status = clear_stall(world, world.job.status)  # The pods may have been gone before the suspension.
    return make_wait_plan(
        world,
        WaitKind.RESUMPTION,
        Reason.SUSPENDED,
        message,
        status=status,
        state=State.SUSPENDED,
        recheck_after=3600.0,
    )


def release_pods(world: World, cause: StopCause, summary: str) -> Plan | None:
    """Take the next step toward deleting all pods after a final checkpoint. Return None once the pods are gone.

    `summary` is a sentence that begins each status message.
    """
    status = world.job.status
    reason = POLICIES[cause].reason
    pods = [pod for pod in world.pods if not world.is_gone(pod)]
    if not pods or (status.state is State.SUSPENDED and all(pod.deleting for pod in pods)):
        return None
    rollback = find_rollback_request(world)
    if rollback is not None and status.rollback is None:
        status = record_rollback(status, rollback)
    world = world.with_status(clear_stall(world, status))
    assessment = assess_checkpoint(world, cause)
    remaining = [pod for pod in pods if not pod.deleting]
    if remaining and assessment.outcome is StopResult.PENDING:
        return wait_for_checkpoint(world, assessment, summary, state=State.SUSPENDING, reason=reason)
    message = join_sentences(summary, assessment.message, "Deleting the pods.")
    actions: tuple[Action, ...] = delete_pods(remaining, f"the job releases its pods ({cause})")
    if remaining and assessment.outcome is StopResult.IMPOSSIBLE:
        actions += (EmitEvent(reason=reason, message=message, is_problem=True),)
    if not remaining:
        message = join_sentences(summary, f"Waiting for pod {pods[0].name} to terminate.")
    return make_wait_plan(
        world,
        WaitKind.TERMINATION,
        reason,
        message,
        status=update_status(world.job.status, stop=assessment.stop),
        state=State.SUSPENDING,
        deadline=get_termination_deadline(pods),
        actions=actions,
    )


def resume_backoff(world: World) -> Plan | None:
    """Keep the count and the next start of a job that has given up or lost its admission while it waited.

    If a new admission reset the count, a job with a bug would never end.
    """
    status = world.job.status
    if status.next_start_time is None and status.release is None:
        return None
    if status.attempt > 0:
        status = update_status(next_attempt(world, status), unused_attempts=status.unused_attempts + 1)
    status = update_status(status, allocated_at=None)
    state = State.PENDING if status.next_start_time is None else State.RESTARTING
    return make_plan(world, status, state, Reason.RESUMED, "The job is admitted again.", urgent=True)


def resume_job(world: World, cause: str = "") -> Plan:
    """Resume a job with a new attempt, because a stopped attempt is never started again. `cause` begins the message."""
    status = world.job.status
    if status.state is State.SUSPENDING and status.ranks_started and len(world.current_pods) < world.job.nodes:
        # Some pods are already terminating, so what remains of the stop is a drain.
        assessment = assess_checkpoint(world, StopCause.DRAIN)
        if assessment.outcome is StopResult.PENDING:
            return wait_for_checkpoint(world, assessment, "A pod is terminating.", reason=Reason.SUSPENDING)
    if status.attempt > 0:
        status = next_attempt(world, status)
    status = update_status(
        status,
        start_time=timestamp(world.now),
        allocated_at=None,
        first_image=status.first_image or _find_default_image(world.job),
        image=None,
        agent_image=None,
        failures_without_progress=0,
        failed_starts=0,
        next_start_time=None,
        saved_step=0,
        stop=None,
    )
    message = f"Resuming the job as attempt {status.attempt}." if status.attempt else "Starting the job."
    return make_plan(world, status, State.PENDING, Reason.RESUMED, f"{cause} {message}".lstrip(), urgent=True)


def _find_default_image(job: Job) -> str | None:
    """Return the image that a script's pods have had, if it is known to be the chart's default."""
    if job.spec.training is not None or job.has_explicit_image or has_program_edit(job):
        return None
    return job.status.image


# Updates and retries


def apply_update(world: World) -> Plan | None:
    """Save a final checkpoint, delete all pods and resume, if the pods were built from an earlier spec."""
    fields = list_outdated_fields(world.job)
    if not fields or must_defer_change(world) or is_completing(world):
        return None
    names = ", ".join(fields)
    plan = release_pods(world, StopCause.UPDATE, f"Replacing all pods to apply the change to {names}.")
    if plan is not None:
        return plan
    if find_spec_problem(world.job) is not None:
        return None  # The job is refused until the edit is corrected or undone.
    world = world.with_status(_forget_edited_run(reconsider_checkpoints(world.job.status)))
    return _adopt_spec(world, resume_job(world, f"Applied the change to {names}."))


def retry_failed_job(world: World) -> Plan | None:
    """Start a new attempt of a failed job that the user has restarted, or has corrected before it trained.

    Its history is kept.
    """
    job = world.job
    status = world.job.status
    if not _is_retry_pending(job):
        return None
    if assess_checkpoint(world, StopCause.FINISH).outcome is StopResult.PENDING:
        return None
    # The job stays Failed until its pods are gone. In any other state, they could upload a snapshot of a diverged
    # model.
    if not all(map(world.is_gone, world.pods)):
        remaining = (pod for pod in world.pods if not pod.deleting)
        return keep_state(world, actions=delete_pods(remaining, "the job is retried"))
    status = update_status(reconsider_checkpoints(status), completion_time=None)
    if status.goodput is not None and job.status.completion_time is not None:
        status = update_status(
            status, goodput=record_suspension(status.goodput, parse_time(job.status.completion_time))
        )
    if status.reason == Reason.CHECKPOINTS_LOST:  # The user may have repaired the files.
        status = update_status(status, quarantined=())
    status = _forget_edited_run(status)
    if _is_new_run_requested(job):
        status = update_status(_forget_run(status), run_start=job.status.attempt + 1)
    plan = resume_job(world.with_status(status), f"Retrying the failed job because {_describe_retry_request(job)}.")
    if plan.status.state is not State.PENDING:
        return keep_state(world)
    return _adopt_spec(world, plan)


def _forget_edited_run(status: JobStatus) -> JobStatus:
    """Start over after an early edit."""
    return _forget_run(status) if status.has_early_edit else status


def _forget_run(status: JobStatus) -> JobStatus:
    """Return the status of a job that, like a new one, checks its run in the store before it numbers an attempt."""
    kept = {name: getattr(status, name) for name in KEPT_FIELDS}
    return JobStatus(**kept, superseded_attempt=max(status.attempt, status.superseded_attempt))


def _is_new_run_requested(job: Job) -> bool:
    is_refused = job.status.reason == Reason.RUN_HAS_OTHER_SETTINGS and job.status.attempt > 0
    return is_refused and job.is_restart_requested and job.restart_options.is_new_run


def _is_retry_pending(job: Job) -> bool:
    if job.status.state is not State.FAILED or job.spec.run_policy.suspend:
        return False
    return _describe_retry_request(job) is not None and find_spec_problem(job) is None


def hold_observed_generation(job: Job, status: JobStatus) -> JobStatus:
    """Keep the old generation until a retry begins.

    Otherwise Helm and Flux would conclude that the corrected spec failed.
    """
    if status.state is State.FAILED and _is_retry_pending(job):
        return set_observed_generation(status, job.status.observed_generation)
    return status


def record_revision(job: Job, status: JobStatus) -> JobStatus:
    """Record the current spec in the status, unless it contains a change that has not been acted on."""
    recorded = status.revision
    current = job.revision
    if current is None or recorded == current:
        return status
    changed = list_changed_fields(recorded, current)
    if job.status.state is State.FAILED and changed:
        return status
    if any(field in REPLACES_PODS or field in RUN_FIELDS for field in changed):
        return status
    return update_status(status, revision=current)


def describe_deferred_update(world: World) -> str | None:
    """Explain why an edit or a retry is not being carried out, or return None."""
    job = world.job
    status = world.job.status
    if status.state is State.FAILED:
        is_unreadable = job.revision is None  # Such an edit cannot be compared with the spec that failed.
        is_edited = is_unreadable or bool(list_changed_fields(status.revision, job.revision))
        if (is_edited or job.is_restart_requested) and (problem := find_spec_problem(job)):
            return join_sentences(f"The job is not retried because its spec is invalid: {problem[1]}")
        return None
    names = ", ".join(list_outdated_fields(job))
    if not names:
        return None
    if status.state in TERMINAL:
        return f"The job completed before the change to {names} was applied. Delete the job and apply it again."
    if _can_keep_pods(world) and (obstacle := _describe_obstacle(job)):
        return join_sentences(f"The change to {names} is not applied because {obstacle}")
    return None


def check_edit_of_failed_job(job: Job) -> Notice | None:
    """Say how to retry a failed job whose edit does not start it again."""
    if job.status.state is not State.FAILED or _describe_retry_request(job) is not None:
        return None
    fields = list_changed_fields(job.status.revision, job.revision)
    if not fields:
        return None
    return Notice(
        f"The change to {', '.join(fields)} does not retry the job, because it had trained before it failed.",
        remedy=f"To retry it with the new spec, run `kubectl deepseek restart {job.name} -n {job.namespace}`.",
        findings=(RETRY_NOT_REQUESTED,),
    )


def must_defer_change(world: World) -> bool:
    """Return whether replacing the pods now would lose steps or leave the job unable to start, and can be avoided."""
    return _can_keep_pods(world) and _describe_obstacle(world.job) is not None


def _can_keep_pods(world: World) -> bool:
    """Return whether the job can continue without a new pod, which would be built from the new spec."""
    status = world.job.status
    pods = world.current_pods
    return status.attempt > 0 and bool(pods) and (status.ranks_started or len(pods) == world.job.nodes)


def _describe_obstacle(job: Job) -> str | None:
    if (problem := find_spec_problem(job)) is not None:
        return f"the spec is invalid: {problem[1]}"
    stale = find_warning(job.status, Reason.CHECKPOINT_STALE)
    if stale is not None and UploadHealth.FAILING in stale.findings:
        return (
            "checkpoint uploads are failing. It is applied when they recover. To apply it now and lose the steps since"
            " the last upload, suspend and resume the job"
        )
    return None


def _describe_retry_request(job: Job) -> str | None:
    if job.is_restart_requested:
        return "a restart was requested"
    fields = list_changed_fields(job.status.revision, job.revision)
    is_refused = job.status.reason == Reason.RUN_HAS_OTHER_SETTINGS  # The edit may undo the one that was refused.
    if fields and (has_early_edit(job) or is_refused or not job.status.has_trained):
        return f"{', '.join(fields)} changed"
    return None


def _adopt_spec(world: World, plan: Plan) -> Plan:
    """Record the current spec in a plan that resumes the job, and forget what was detected with the old one."""
    if plan.status.state is not State.PENDING:
        return plan
    status = plan.status
    if has_program_edit(world.job):
        status = update_status(status, accepts_changes=False)
    status = update_status(
        accept_restart_request(world.job, status),
        revision=world.job.revision,
        launch_mode=None,
        preflight=None,
        capacity_wait=None,
        release=None,
        unprotected_save=None,
    )
    return replace(plan, status=status)
