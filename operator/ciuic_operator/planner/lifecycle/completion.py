"""Planner rules for jobs that succeed, exceed a deadline, have finished or are being deleted."""

import math
from dataclasses import replace

from ciuic.protocol.units import format_bytes
from ciuic_api.launchers import LaunchMode
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.spec.job import CleanPodPolicy
from ciuic_api.status.job import State, Success
from ciuic_api.status.waits import StopCause, WaitKind
from ciuic_operator.model.plan import (
    Action,
    DeleteJob,
    DeletePod,
    Notice,
    Plan,
    StopPod,
    clear_stall,
    fail_job,
    keep_state,
    make_plan,
    make_wait_plan,
    set_warning,
)
from ciuic_operator.model.status import (
    format_all_ranks,
    has_signs_of_training,
    join_sentences,
    seconds_since,
    timestamp,
    update_status,
)
from ciuic_operator.model.world import World, find_saved_checkpoint, get_run
from ciuic_operator.planner.checkpoints.resume import describe_finished_run, list_evidence
from ciuic_operator.planner.checkpoints.selection import get_committed_step, merge_attempts
from ciuic_operator.planner.recovery.failure_policy import restart_or_fail
from ciuic_operator.planner.stop import StopResult, assess_checkpoint, is_stopping_for, wait_for_checkpoint
from ciuic_operator.watchdog.faults import Fault, find_faults
from ciuic_operator.watchdog.hang_detection import find_stall
from ciuic_operator.watchdog.heartbeats import find_unreachable_pods

from . import last_upload

RECORD_TIMEOUT_SECONDS = 300.0
"""A job whose results are safe keeps its pods for at most this long to record its completion in the store."""
PUBLICATION_LIMIT_SECONDS = 1200.0
"""While the copy of its results to plain files advances, it keeps them for up to this long."""
EXIT_TIMEOUT_SECONDS = 30.0
"""An agent has this long to exit after its job finishes. Then its pod is deleted."""
SIDECAR_SECONDS = 3.0
"""Sidecars are stopped this long after the job has finished, so that they can ship its last output."""


def handle_deletion(world: World) -> Plan:
    """Take no action for a job that is being deleted. Kubernetes garbage-collects its pods through owner references."""
    status = world.job.status
    return Plan(reason=Reason.POD_DELETED, message="The job is being deleted.", status=status, recheck_after=3600.0)


def clean_up_finished_job(world: World) -> Plan:
    """Apply the pod cleanup policy and the TTL to a finished job.

    Agents normally exit on request, which preserves the pod logs. Pods that keep running are deleted after a timeout.
    If only a sidecar or an init container keeps running, the pod is stopped instead, which also preserves its logs. The
    pod collector deletes it if the sidecar ignores that.
    """
    job = world.job
    status = world.job.status
    elapsed_seconds = seconds_since(status.completion_time, world.now)
    ttl = job.spec.run_policy.ttl_seconds_after_finished
    policy = job.spec.run_policy.clean_pod_policy
    is_uploading = assess_checkpoint(world, StopCause.FINISH).outcome is StopResult.PENDING
    actions: list[Action] = []
    if ttl is not None and elapsed_seconds >= ttl and not is_uploading:
        actions.append(DeleteJob())
    is_late = elapsed_seconds > EXIT_TIMEOUT_SECONDS and not is_uploading
    for pod in world.pods:
        is_overdue = policy is not CleanPodPolicy.NONE and not pod.has_terminated and is_late
        if pod.deleting:
            continue
        is_failing_to_start = status.failed_starts > 0 and pod.phase == "Pending" and pod.node is not None
        if (pod.done or is_failing_to_start) and not pod.has_terminated and policy is CleanPodPolicy.RUNNING:
            if elapsed_seconds >= SIDECAR_SECONDS and not pod.stop_requested:
                actions.append(StopPod(name=pod.name, uid=pod.uid))
        elif is_overdue or (policy is CleanPodPolicy.ALL and pod.has_terminated):
            actions.append(DeletePod(name=pod.name, uid=pod.uid, message="the job has finished"))
    has_active_pods = any(not pod.deleting and not pod.has_terminated for pod in world.pods)
    recheck = SIDECAR_SECONDS / 2 if has_active_pods else 3600.0
    if ttl is not None:
        recheck = min(recheck, max(ttl - elapsed_seconds, 1.0))
    return keep_state(world, actions=tuple(actions), recheck_after=recheck)


def record_allocation(world: World, plan: Plan) -> Plan:
    """Start the clock of the time limit once all pods have nodes. As in Slurm, the wait for them does not count."""
    if plan.status.allocated_at is not None:
        return plan
    if sum(pod.node is not None for pod in world.current_pods.values()) < world.job.nodes:
        return plan
    return replace(plan, status=update_status(plan.status, allocated_at=timestamp(world.now)))


def get_remaining_seconds(world: World) -> float:
    """Return the time until the job reaches its time limit.

    It is infinite without a limit, and before the clock starts.
    """
    limit_seconds = world.job.spec.run_policy.active_deadline_seconds
    allocated_at = world.job.status.allocated_at
    if limit_seconds is None or allocated_at is None:
        return math.inf
    return limit_seconds - seconds_since(allocated_at, world.now)


def stop_at_time_limit(world: World) -> Plan | None:
    """Let the ranks of a job that has reached its time limit save and exit, and then fail the job."""
    status = world.job.status
    is_overdue = get_remaining_seconds(world) < 0
    if not is_overdue and not is_stopping_for(status, StopCause.DEADLINE):
        return None
    if _is_work_done(world) or (not is_overdue and status.success is not None):
        return None
    assessment = assess_checkpoint(world, StopCause.DEADLINE)
    cause = _describe_time_limit(world)
    if assessment.outcome is StopResult.PENDING:
        return wait_for_checkpoint(world, assessment, cause)
    if not is_overdue:  # Ranks that were asked to stop never continue.
        cause = "The time limit was raised after the ranks had been asked to stop."
        return restart_or_fail(world, status, Fault(reason=Reason.RESTART_REQUESTED, slot=None, cause=cause))
    if assessment.outcome is StopResult.IMPOSSIBLE:
        cause = join_sentences(cause, assessment.message)
    return fail_job(world, status, Reason.DEADLINE_EXCEEDED, cause)


def _is_work_done(world: World) -> bool:
    """Return whether the job is about to complete. Its ranks may have finished while the operator was away."""
    if world.job.status.success is None:
        return last_upload.have_ranks_succeeded(world)
    return last_upload.is_completing(world)


def _describe_time_limit(world: World) -> str:
    seconds = int(seconds_since(world.job.status.allocated_at, world.now))
    setting = "runPolicy.activeDeadlineSeconds"
    if world.is_started_by_command:
        setting = f"--time, or {setting}"
    return f"The job has reached its time limit after {seconds} s ({setting})."


def enforce_deadlines(world: World) -> Plan | None:
    """Fail a job that has exceeded its time limit or its startup deadline, without waiting for a save."""
    status = world.job.status
    policy = world.job.spec.run_policy
    if get_remaining_seconds(world) < 0 and not _is_work_done(world):
        return fail_job(world, status, Reason.DEADLINE_EXCEEDED, _describe_time_limit(world))
    age_seconds = seconds_since(status.start_time, world.now)
    limit = policy.startup_deadline_seconds
    # A resumed job that has made progress may wait for nodes indefinitely, as it may after a failure.
    if (
        limit is not None
        and status.state is State.PENDING
        and age_seconds > limit
        and not has_signs_of_training(status)
    ):
        summary = f"The pods were not ready after {int(age_seconds)} s, which exceeds runPolicy.startupDeadlineSeconds."
        cause = status.problem.cause if status.problem else status.message
        return fail_job(world, status, Reason.STARTUP_DEADLINE_EXCEEDED, join_sentences(cause, summary))
    return None


def complete_job(world: World) -> Plan | None:
    """Record that the work has finished, and complete the job once the store has its results and says that it has
    completed."""
    success = _find_success(world)
    if success is None:
        return None
    if success.uploaded_at is None:
        if len(success.uploaded_slots) < world.job.nodes:
            return _wait_for_store(world, success, "All ranks exited successfully. Uploading the final checkpoint.")
        if success.missing_outputs is not None:
            return fail_job(world, world.job.status, Reason.OUTPUTS_NOT_SAVED, _describe_missing_outputs(success))
        if (fault := _check_final_checkpoint(world)) is not None:
            return restart_or_fail(world, update_status(world.job.status, success=None), fault)
        success = success.model_copy(update={"uploaded_at": timestamp(world.now)})
    if not world.job.has_store:
        return _mark_complete(world, success.message)
    waited_seconds = seconds_since(success.uploaded_at, world.now)
    if _awaits_publication(world, waited_seconds):
        return _wait_for_store(world, success, "The results are in the store. Copying them to plain files.")
    if last_upload.is_completion_recorded(world):
        return _mark_complete(world, success.message)
    if waited_seconds < RECORD_TIMEOUT_SECONDS and last_upload.can_record_completion(world):
        return _wait_for_store(world, success, "The results are in the store. Recording that the run has completed.")
    note = "Pod 0 did not record the completion in the store, so a new job with this name may resume this run."
    return _mark_complete(world, join_sentences(success.message, note))


def _awaits_publication(world: World, waited_seconds: float) -> bool:
    """Return whether pod 0 is copying the results, and may go on. A job that must free its nodes gets less time."""
    publication = last_upload.get_publication(world)
    if publication is None or publication.is_done or not last_upload.is_first_pod_available(world):
        return False
    must_stop = world.job.spec.run_policy.suspend or get_remaining_seconds(world) < 0
    limit_seconds = RECORD_TIMEOUT_SECONDS if must_stop else PUBLICATION_LIMIT_SECONDS
    return waited_seconds < limit_seconds and publication.idle_seconds < RECORD_TIMEOUT_SECONDS


def _locate_results(world: World) -> str | None:
    """Return the directory of the export or of the published results, if the job has one.

    Pipelines read it with their own keys, so it follows from the spec. A pod only says whether it has published files.
    """
    publication = last_upload.get_publication(world)
    has_results = world.job.spec.training is not None or (publication is not None and publication.uri)
    return world.job.results_location if has_results else None


def _describe_results(world: World, uri: str | None) -> str:
    text = ""
    if uri is not None and world.job.spec.training is not None:
        text = f" The exported model is in {uri}."
    elif uri is not None:
        text = f" The results are in {uri} as plain files."
    publication = last_upload.get_publication(world)
    if publication is not None and publication.omitted_save_bytes:
        text += (
            f" A save ({format_bytes(publication.omitted_save_bytes)}) is too large to be copied with the"
            f" results; `kubectl deepseek checkpoints export {world.job.name} DESTINATION` copies it."
        )
    return text


def _check_publication(world: World) -> Notice | None:
    if not world.job.has_store or world.job.capabilities.has_managed_loop:
        return None
    publication = last_upload.get_publication(world)
    if publication is None and last_upload.is_completion_recorded(world):
        return None
    if publication is None or not publication.is_done:
        return Notice("Pod 0 did not finish copying the results to plain files.")
    if publication.error:
        return Notice(join_sentences(f"The results were not copied to plain files: {publication.error}"))
    if publication.omitted_files:
        return Notice(
            f"The plain results lack {format_count(publication.omitted_files, 'file')}, such as"
            f" {publication.omitted_example}. A file is left out if it holds a credential or is a core dump, if its"
            " name is invalid or in use, or above the limit of 10,000 files."
        )
    return None


def _find_success(world: World) -> Success | None:
    """Return the recorded success, or a new one if the work has just finished."""
    status = world.job.status
    now = timestamp(world.now)
    if status.success is not None and status.success.uploaded_at is not None:
        return status.success
    # Only a successful exit shows that the export is complete.
    exports = world.job.spec.training is not None and world.job.spec.training.get_export() is not None
    is_result_safe = not exports and 0 < (world.total_steps or 0) <= _get_committed_step(world)
    if is_result_safe and _has_failed_during_shutdown(world):
        return Success(at=now, uploaded_at=now, message="Training finished and the final checkpoint is in the store.")
    if status.success is None and last_upload.have_ranks_succeeded(world):
        status = update_status(status, success=Success(at=now, message=_describe_success(world)))
        status = last_upload.track_uploads(world.with_status(status))
    return status.success


def _wait_for_store(world: World, success: Success, message: str) -> Plan:
    status = update_status(clear_stall(world, world.job.status), success=success)
    is_new = success != world.job.status.success
    return make_wait_plan(
        world, WaitKind.RESULTS, Reason.TRAINING, message, status=status, state=State.RUNNING, urgent=is_new
    )


def _describe_missing_outputs(success: Success) -> Notice:
    """Explain why a job fails although its ranks have succeeded. Another attempt would write the same files."""
    return Notice(
        join_sentences("The command succeeded, but its results are incomplete.", success.missing_outputs or ""),
        success.missing_slot,
        remedy="Add the files that you do not need to checkpoint.exclude, make the others readable and give them UTF-8"
        " names, or write to a persistent volume. Then run the job again.",
    )


def _check_final_checkpoint(world: World) -> Fault | None:
    status = world.job.status
    steps = world.total_steps or 0
    committed = status.last_committed.step if status.last_committed is not None else 0
    if committed >= steps:
        return None
    message = (
        f"All ranks exited successfully after step {steps}, but the last checkpoint in the store is at step"
        f" {committed}."
    )
    return Fault(reason=Reason.CHECKPOINT_INCOMPLETE, slot=0, cause=message)


def _has_failed_during_shutdown(world: World) -> bool:
    """Return whether a pod has crashed, hangs or has disconnected. That needs no restart once the result is safe."""
    detected = find_faults(world)
    has_crashed = bool(detected) and not any(fault.checkpoint for fault in detected)
    return has_crashed or find_stall(world) is not None or bool(find_unreachable_pods(world))


def _describe_success(world: World) -> str:
    if world.uses_ray:
        return "The Ray driver exited successfully."
    has_workers = any(report.launch is not None for report in world.reports.values())
    if world.job.status.launch_mode is not LaunchMode.PER_NODE or has_workers or world.job.spec.ranks_per_node == 1:
        return f"{format_all_ranks(world.rank_count)} exited successfully."
    return (
        "The command ran once per pod and exited successfully. No launcher or worker was observed."
        " To run it once per rank, set launchMode to PerRank."
    )


def _get_committed_step(world: World) -> int:
    status = world.job.status
    return get_committed_step(status, status.attempt, merge_attempts(status, get_run(world.reports)))


def _mark_complete(world: World, message: str) -> Plan:
    status = update_status(clear_stall(world, world.job.status), completion_time=timestamp(world.now), success=None)
    had_earlier_work = bool(status.failure_history) or (status.goodput is not None and len(status.goodput.marks) > 1)
    finished = describe_finished_run(world)
    if had_earlier_work and _has_exited_without_resuming(world, has_done_nothing=finished is not None):
        cause = (
            "After the restart, the script was not seen to load a checkpoint or complete a step, so it may not have"
            " finished."
        )
        message += f" {cause}"
        status = set_warning(world, status, Reason.EXITED_WITHOUT_TRAINING, Notice(cause))
    elif finished is not None:
        message += f" {finished}"
        if not had_earlier_work:
            status = set_warning(world, status, Reason.EXITED_WITHOUT_TRAINING, Notice(finished))
    if (saved := find_saved_checkpoint(world.job, status)) is not None:
        position = f"number {saved.step}" if status.counts_saves else f"at step {saved.trained_step}"
        message += f" The last checkpoint is {position}."
    status = update_status(status, results_uri=_locate_results(world))
    message += _describe_results(world, status.results_uri)
    status = set_warning(world, status, Reason.RESULTS_NOT_PUBLISHED, _check_publication(world))
    return make_plan(world, status, State.COMPLETE, Reason.COMPLETED, message, urgent=True)


def _has_exited_without_resuming(world: World, *, has_done_nothing: bool) -> bool:
    """Return whether a restarted script has neither read a checkpoint nor trained. A plain Job would hide that."""
    if world.job.status.restored is None:
        return world.awaits_script_step and not any(rank.first_step for rank in world.ranks)
    if world.job.status.counts_saves:
        return False  # This script has never shown a step, so the lack of one proves nothing.
    evidence = list_evidence(world)
    return has_done_nothing and bool(evidence) and not any(pod.was_read or pod.first_steps for pod in evidence)
