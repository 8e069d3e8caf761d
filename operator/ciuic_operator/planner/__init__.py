"""Decides what to do with a job: a pure function from a World to a Plan.

A pass
------
1. The agents' reports are recorded in the status, so that all rules see the same steps and checkpoints.
2. A scheduler's eviction is handled first. Otherwise the rules of the job's phase are tried in order, and the first
   that returns a plan wins. Order is priority: a cause comes before its symptoms, and a planned restart comes after any
   failure.
3. Every plan is then completed in three steps: its records of waits and stops, its pods, and what it reports to the
   user.
4. The agents' directives are derived from the resulting status.

The life of an attempt
----------------------
An attempt gets its number, waits for its pods and for quiescence, selects a checkpoint and starts its ranks
(PREPARING). It then trains (ACTIVE) until the job finishes, a failure ends it (`recovery`), or it is stopped on purpose
(`stop`). The last two lead to a new attempt. Ranks are never started twice under one number, so old and new ranks
cannot be confused.

Invariants
----------
- A pass reads only its World, including the time. The simulation and the table of test cases rely on that.
- Rules are level-triggered. What must outlive a pass is in the status, so a new operator continues where the old one
  stopped, and a plan that was only partly carried out is planned again.
- The status is persisted before actions run and directives are sent. Attempt and pod numbers are therefore never
  reused.
- Missing reports alone never restart or fail a job. Right after the operator starts, they mean nothing at all.
- Pods that hold the only copy of a checkpoint are given up only through the stop protocol, or when they are lost.
- A job that is not training says what it waits for, and alerts when that takes too long (`waits`).

Where things are
----------------
`lifecycle` has the rules that start, resize, suspend and finish a job, and `recovery` those that react to faults.
`placement` decides which pods exist and where, `preflight` whether they may train, and `checkpoints` what can be and
was restored. `reporting` only describes the job. Finding a fault is the task of `ciuic_operator.watchdog`; the planner
decides what to do about it.
"""

import enum
from collections.abc import Callable
from dataclasses import replace

from ciuic_api.status.job import TERMINAL, State
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import fit_to_schema
from ciuic_operator.model.world import World
from ciuic_operator.planner.lifecycle.directives import add_requests, build_directives

from . import stop, waits
from .checkpoints import other_training, resume
from .lifecycle import (
    admission,
    backoff,
    capacity,
    completion,
    earlier_jobs,
    last_upload,
    release,
    running,
    startup,
    suspension,
    validation,
)
from .placement import pods, quota, spares
from .recovery import divergence, drain, failure_policy, fault_rules, hang, manual_restart, repairs
from .reporting import checkpoint_risks, conditions, progress, recovery_times, transport, warnings

Rule = Callable[[World], Plan | None]


class JobPhase(enum.Enum):
    """Selects the rules that apply to a job. It is derived in each pass and never persisted."""

    DELETING = enum.auto()
    FINISHED = enum.auto()
    SUSPENDED = enum.auto()
    """The spec requests suspension. Pods may still be shutting down."""
    WAITING = enum.auto()
    """The job has not started, and reads the results of another job that has not completed."""
    QUEUED = enum.auto()
    """A scheduler has not admitted the job, or no longer does. Pods may still be shutting down."""
    RESUMING = enum.auto()
    PREPARING = enum.auto()
    """The ranks of the current attempt have not been started. Every restart returns to this phase."""
    ACTIVE = enum.auto()
    """The ranks have been started. This includes the collection of diagnostics: its rule matches again
    in each pass, so a more specific fault can take over and a stall that clears needs no restart."""


# The last rule of each phase always returns a plan.
RULES: dict[JobPhase, tuple[Rule, ...]] = {
    JobPhase.DELETING: (completion.handle_deletion,),
    JobPhase.FINISHED: (suspension.retry_failed_job, completion.clean_up_finished_job),
    JobPhase.SUSPENDED: (suspension.suspend_job,),
    JobPhase.WAITING: (earlier_jobs.wait_for_earlier_jobs,),
    JobPhase.QUEUED: (admission.wait_for_admission,),
    JobPhase.RESUMING: (suspension.apply_update, suspension.resume_backoff, suspension.resume_job),
    JobPhase.PREPARING: (
        # No pod may be built from an edited spec while older pods exist.
        suspension.apply_update,
        # Deadlines do not run while the spec is refused, but they end every wait below.
        validation.reject_invalid_spec,
        completion.enforce_deadlines,
        # A job that has released its pods or has just shrunk must not replace the missing ones.
        release.wait_for_retry,
        capacity.reassign_surplus_pods,
        # Clean up after the last attempt first: this can exclude a node or fail the job.
        pods.delete_duplicate_pods,
        fault_rules.handle_lost_pods,
        fault_rules.reclassify_eviction,
        failure_policy.count_failed_start,
        backoff.release_idle_pods,
        # Unusable pods go before new ones are created. Checkpoints that only they hold are uploaded first.
        pods.wait_for_old_pods,
        pods.replace_mismatched_pods,
        pods.flush_terminating_pods,
        pods.apply_node_exclusions,
        repairs.replace_pods,
        # A spare fills an empty slot faster than a new pod.
        spares.promote_spares,
        capacity.restore_full_size,
        capacity.end_capacity_wait,
        quota.wait_for_quota,
        pods.create_missing_pods,
        admission.report_unscheduled_gang,
        # This needs only slot 0, so storage errors are reported while other pods are still pending.
        startup.prepare_first_attempt,
        # Each step relies on the one before: all agents are connected, all old ranks have exited, new ranks start.
        startup.report_failed_preparation,
        repairs.wait_for_containers,
        pods.wait_for_agents,
        startup.wait_for_code,
        startup.wait_for_quiescence,
        drain.wait_for_terminating_ranks,
        backoff.wait_for_next_start,
        startup.start_ranks,
    ),
    JobPhase.ACTIVE: (
        # These come first because a wait below does not end when it is overdue.
        completion.stop_at_time_limit,
        completion.enforce_deadlines,
        pods.delete_duplicate_pods,
        # An edit may be the fix for a failure.
        suspension.apply_update,
        # Workers that were started incorrectly may crash or exit successfully. Neither result is meaningful.
        fault_rules.check_launch,
        # The hook has ended the script, so its exit is neither a failure nor a success.
        other_training.refuse_overridden_edit,
        # No rank was started, and another attempt would be refused too.
        fault_rules.handle_refused_start,
        # An injected resume is the operator's doing, so its error must not let the script go on or finish.
        fault_rules.handle_failed_injection,
        # Ranks at different steps must not complete the job.
        fault_rules.handle_failed_resume,
        # A diverged script may exit successfully, and a diverged trainer exits with an error.
        divergence.handle_divergence,
        # The hook holds the script, and ends it if no restart comes. A shell script may hide that exit.
        fault_rules.renew_seed,
        # Once the ranks have succeeded, no rule below applies, unless a pod is lost before its upload has ended.
        completion.complete_job,
        transport.enforce_required_rdma,
        # The exit codes and errors of ranks that were asked to stop mean neither success nor failure.
        drain.drain_pods,
        fault_rules.handle_lost_pods,
        fault_rules.apply_fatal_log_rules,
        fault_rules.reclassify_eviction,
        capacity.finish_growth,  # Ranks that were asked to stop have not failed.
        manual_restart.handle_restart_request,
        fault_rules.handle_failure,
        # Planned restarts come after failures, so that they cannot hide one from the restart limit.
        drain.move_pods,
        # Inferred faults are the least certain. A log line identifies the cause better than a timeout.
        fault_rules.apply_log_rules,
        hang.handle_hang,
        hang.report_stalled_command,
        capacity.begin_growth,
        running.report_running,
    ),
}


def determine_phase(world: World) -> JobPhase:
    """Derive the phase of a job from its metadata, spec, status and admission."""
    job = world.job
    if job.deleting:
        return JobPhase.DELETING
    if job.status.state in TERMINAL:
        return JobPhase.FINISHED
    if last_upload.is_completing(world):
        return JobPhase.ACTIVE
    if job.spec.run_policy.suspend:
        return JobPhase.SUSPENDED
    if earlier_jobs.find_input_wait(world) is not None:
        return JobPhase.WAITING
    if admission.needs_admission(world):
        return JobPhase.QUEUED
    if job.status.state in (State.SUSPENDING, State.SUSPENDED) and job.status.success is None:
        return JobPhase.RESUMING
    return JobPhase.ACTIVE if job.status.ranks_started else JobPhase.PREPARING


def plan(world: World) -> Plan:
    """Return the status to persist, the actions to take and the directives to send for one job.

    The controller calls this in every pass, which follows a change of the job, of a pod or of a report, or the
    `recheck_after` of the last plan. A recovery therefore takes several passes, each of which makes one decision.
    """
    observed = world.with_status(earlier_jobs.track_earlier_jobs(world))  # The next step handles a restart request.
    observed = observed.with_status(progress.aggregate_reports(observed))
    observed = observed.with_status(last_upload.record_finished_slots(observed))
    observed = observed.with_status(last_upload.track_uploads(observed))
    observed = observed.with_status(divergence.track_nan_weights(observed))
    phase = determine_phase(observed)
    result = _apply_first_rule(observed, phase)
    if phase is JobPhase.DELETING:
        result = admission.reconcile_groups(observed, result)
        return replace(result, status=fit_to_schema(result.status))

    if phase is JobPhase.PREPARING:
        result = completion.record_allocation(observed, result)
    result = _update_records(observed, result)
    result = _adjust_pods(observed, result)
    result = _report_changes(world, observed, result)

    status = suspension.record_revision(observed.job, result.status)
    status = suspension.hold_observed_generation(world.job, status)
    status = fit_to_schema(status, persisted=world.job.status)
    # Directives come last, because agents may only be sent what is persisted.
    directives = add_requests(result, build_directives(observed, status))
    recheck_after = min([result.recheck_after, *world.move_delays.values()])
    urgent = result.urgent or status.finished_slots != world.job.status.finished_slots
    return replace(result, status=status, directives=directives, recheck_after=recheck_after, urgent=urgent)


def _apply_first_rule(world: World, phase: JobPhase) -> Plan:
    """Return the plan of the first rule that has something to do."""
    for rule in (admission.handle_eviction, *RULES[phase]):
        result = rule(world)
        if result is not None:
            return result
    raise LookupError(f"no rule of {phase} returned a plan")


def _update_records(world: World, result: Plan) -> Plan:
    """Start the timers of what the job now waits for, and remove the records of what has ended.

    No rule has to clean up after another one. Only the first two steps can replace the rule's decision, if a wait has
    lasted too long.
    """
    result = release.release_blocked_job(world, result)
    result = waits.supervise_wait(world, result)
    result = stop.remove_ended_stop(world, result)
    result = repairs.remove_ended_repairs(world, result)
    result = progress.clear_stale_metrics(result)
    result = release.track_release(world, result)
    return capacity.track_capacity_wait(world, result)


def _adjust_pods(world: World, result: Plan) -> Plan:
    """Add the spares that the job needs, fit all new pods into its quota, and update its groups in the schedulers."""
    result = spares.reconcile_spares(world, result)
    result = quota.limit_to_quota(world, result)
    result = quota.free_resource_quota(world, result)
    return admission.reconcile_groups(world, result)


def _report_changes(persisted: World, observed: World, result: Plan) -> Plan:
    """Describe the result to the user, in the status and in events. These steps change no pod and no decision.

    `persisted` has the status from before this pass, and `observed` the one that includes the latest reports.
    """
    result = transport.update_transport(observed, result)
    result = resume.conclude_resume(result)
    result = warnings.update_warnings(persisted, result)
    result = conditions.update_conditions(observed, result)
    result = recovery_times.update_accounting(persisted, result)
    return checkpoint_risks.report_drain_loss(persisted, result)
