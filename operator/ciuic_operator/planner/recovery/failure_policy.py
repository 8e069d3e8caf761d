"""The restart policy: everything that is decided after a failure. docs/jobs/recovery.md explains it to users.

Behavior decides, and text only explains. One number drives the policy: the failures since the last newer checkpoint.
Drains, preemptions and users' requests are recorded, but not counted. Every rule that detects a fault calls
`restart_or_fail`, which asks four questions, in the order of this module:

1. Does the job end? It does above its limit, by a user's rule, or for a mistake in a job that has never trained.
2. Is the checkpoint to blame? Only a bad checksum or exceptions inside its load show that.
3. Is a node or a pod to blame? With evidence, the pod moves at once. Without it, each remedy is tried once.
4. When and how do the ranks start? At once after the first failure, and later and never warm after the others.

The wording of an error can show whether a node is at fault. It never changes the count, the limit, the wait or the
checkpoint. `backoff`, `repairs`, `load_fallback` and `warm_restart` carry out the decisions. See
docs/design/recovery.md for the reasons. The command of a local run must first pass `local_restarts`.
"""

from dataclasses import replace
from datetime import datetime, timedelta
from typing import NamedTuple

from ciuic.protocol.records import CheckpointId
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.signatures import OUTPUT_DIRECTORY_IN_USE, RESTART_REQUESTED_BY_RANK, Scope
from ciuic_api.spec.watchdog import ExitAction
from ciuic_api.status.job import JobStatus, RecoveryAction, State
from ciuic_api.status.waits import StopCause
from ciuic_api.wire.messages import CONFIGURATION_EXIT_CODE, MISSING_COMMAND, USAGE_ERROR, Tier
from ciuic_operator.model.plan import Plan, fail_job, find_general_remedy, keep_state, make_plan, next_attempt
from ciuic_operator.model.status import (
    join_sentences,
    list_failures_since_start,
    parse_time,
    seconds_since,
    timestamp,
    update_last_failure,
    update_status,
)
from ciuic_operator.model.world import Pod, World, get_run
from ciuic_operator.planner.checkpoints.saved_progress import list_failures_without_progress
from ciuic_operator.planner.placement.node_exclusion import RECENT_SECONDS, decide_exclusion, lift_trial_exclusion
from ciuic_operator.planner.stop import assess_checkpoint
from ciuic_operator.watchdog.faults import Fault, find_faults
from ciuic_operator.watchdog.pending_pods import explain_pending_pod

from . import load_fallback, local_restarts, repairs
from .failure_history import count_failure, count_restart, list_counted_failures, record_failure

SPACING_SECONDS = (0, 10, 60, 300, 600, 900)
"""The shortest time between two starts, for the first restart, the second and so on. The last value repeats. The sum is
above 30 minutes, so that a job with the default limit outlasts an outage of that length."""
MISTAKE_TYPES = frozenset(
    {
        "SyntaxError",
        "IndentationError",
        "TabError",
        "NameError",
        "UnboundLocalError",
        "TypeError",
        "ModuleNotFoundError",
        "torch.OutOfMemoryError",
        "torch.cuda.OutOfMemoryError",
        USAGE_ERROR,
    }
)
"""The second of these errors ends a job that has never trained. Each line has one type, with its subclasses or older
names."""
MAX_UNCOUNTED_RESTARTS = 3
"""An exit-code rule or the need for a new seed exempts this many restarts without progress. Later ones count, so that
the job cannot restart forever."""
RESTARTS_IN_SAME_PODS = 2
NODE_EVIDENCE_REASONS = frozenset({Reason.GPU_FAULT, Reason.POD_LOST, Reason.NETWORK_PARTITION})
UNEXPLAINED_REASONS = frozenset(
    {
        Reason.RANK_FAILED,
        Reason.RANK_KILLED,
        Reason.LOG_RULE_TRIGGERED,
        Reason.HANG,
        Reason.AGENT_RESTARTED,
        Reason.POD_FAILED,
    }
)
"""The code, a service, a pod or a node can cause these failures."""


class Decision(NamedTuple):
    status: JobStatus
    note: str = ""
    """A sentence that says what changes besides the processes. It is empty if nothing does."""
    action: RecoveryAction | None = None


def restart_or_fail(world: World, status: JobStatus, fault: Fault) -> Plan:
    """End the current attempt because of a fault, and either begin the next one or fail the job."""
    if (refusal := local_restarts.refuse_restart(world, status, fault)) is not None:
        return refusal
    fault = _limit_exemptions(world, status, _recognize_used_directory(world, fault))
    status = record_failure(world, status, fault)
    if not fault.counts_toward_limit:
        return _begin_restart(world, status, fault)

    status = _judge_trial_move(world, status, fault)
    fault = _suggest_older_checkpoint(world, status, fault)
    # Even a job that fails now must not upload a damaged snapshot.
    if fault.reason is Reason.RESTORE_FAILED and fault.checkpoint is not None:
        status = load_fallback.pass_over(world, status, fault)
    if (ending := _end_early(world, status, fault) or enforce_restart_limit(world, status, fault)) is not None:
        return ending

    decision = _blame_checkpoint(world, status, fault) or _blame_place(world, status, fault)
    fault = replace(fault, cause=join_sentences(fault.cause, decision.note))
    notice = fault.to_notice()
    status = update_last_failure(decision.status, cause=notice.cause, action=decision.action)
    if notice.remedy is not None:
        status = update_last_failure(status, remedy=notice.remedy)

    start_time = max(_find_next_start(world, status), world.now)
    must_wait = start_time > world.now and decision.action is not RecoveryAction.PASS_OVER_CHECKPOINT
    stop = None
    if decision.action is RecoveryAction.RELEASE_PODS:
        stop = assess_checkpoint(world, StopCause.BACKOFF).stop
    if must_wait or stop is not None:
        status = update_status(status, next_start_time=timestamp(start_time))
    plan = _begin_restart(world, status, fault, describe_restart(world, status))
    return replace(plan, status=update_status(plan.status, stop=stop))


def _begin_restart(world: World, status: JobStatus, fault: Fault, note: str = "") -> Plan:
    """Move to the next attempt. Its number in the directives makes the agents kill their ranks."""
    status = count_restart(next_attempt(world, status), fault)
    plan = make_plan(world, status, State.RESTARTING, fault.reason, fault.to_notice(note), urgent=True)
    return replace(plan, status=update_status(plan.status, announces_restart=True))


# 1. Does the job end?


def _limit_exemptions(world: World, status: JobStatus, fault: Fault) -> Fault:
    if fault.exit_action is not ExitAction.RESTART_WITHOUT_COUNTING:
        return fault
    failures = list_failures_without_progress(record_failure(world, status, fault))
    exempt = sum(
        entry.signature == RESTART_REQUESTED_BY_RANK.name or entry.reason == Reason.NEW_SEED_NEEDED
        for entry in failures
    )
    if exempt <= MAX_UNCOUNTED_RESTARTS:
        return fault
    note = f"This failure counts, because {MAX_UNCOUNTED_RESTARTS} uncounted restarts have brought no progress."
    return replace(fault, exit_action=ExitAction.RESTART, cause=join_sentences(fault.cause, note))


def _end_early(world: World, status: JobStatus, fault: Fault) -> Plan | None:
    """Fail a job that has restarts left, if a user's rule says so or if it has a mistake that only a person can
    correct."""

    def fail(reason: Reason, note: str) -> Plan:
        return fail_job(world, status, reason, fault.to_notice(f"The job is not restarted, because {note}."))

    if fault.exit_action is ExitAction.FAIL:
        return fail(fault.reason, "the action for this exit code is Fail (watchdog.exitCodeRules)")
    if fault.exit_action is not None:
        return None  # The user has asked for a restart.
    if world.job.capabilities.has_managed_loop and fault.exit_code == CONFIGURATION_EXIT_CODE:
        remedy = "Correct the job's file and apply it again. If you only change the data, restart the job."
        if status.last_checkpoint or status.last_committed:
            remedy += " The job has a checkpoint, so another model, dataset, sequence length or size needs a new job."
        if world.is_attended:
            remedy = "Correct what the error names, and repeat the command."
        fault = replace(fault, remedy=remedy)
        return fail(fault.reason, "its settings or files must be corrected")
    if world.is_attended and not status.has_trained and not local_restarts.allows_all_restarts(world.job):
        return fail(fault.reason, "it has never completed a step or a save, and --max-restarts is not set")
    if status.has_trained or fault.is_verified:
        return None
    if fault.error_type == MISSING_COMMAND:
        return fail(fault.reason, "its command cannot be run")
    mistakes = [
        entry
        for entry in list_failures_since_start(status)
        if entry.error_type in MISTAKE_TYPES and not entry.is_verified
    ]
    if fault.error_type in MISTAKE_TYPES and len(mistakes) >= 2:
        return fail(Reason.CRASH_LOOP, "it has had such an error twice and has never completed a step or a save")
    return None


def enforce_restart_limit(world: World, status: JobStatus, fault: Fault) -> Plan | None:
    """Fail a job that is over its limit. `status` must already count `fault`."""
    limit = world.job.watchdog_config.restarts.max
    if status.failures_without_progress <= limit:
        return None
    setting = "watchdog.restarts.max"
    if world.is_started_by_command:
        setting += ", or --max-restarts"
    note = f"The job has reached its limit of {format_count(limit, 'restart')} without a newer checkpoint ({setting})."
    return fail_job(world, status, Reason.RESTART_LIMIT_EXCEEDED, fault.to_notice(note))


def fail_without_retry(world: World, fault: Fault, note: str = "") -> Plan:
    """Record a fault and fail the job, for a user's log rule, divergence or a wrong launch. `note` says why."""
    return fail_job(world, record_failure(world, world.job.status, fault), fault.reason, fault.to_notice(note))


# 2. Is the checkpoint to blame?


def _blame_checkpoint(world: World, status: JobStatus, fault: Fault) -> Decision | None:
    """Decide about a checkpoint that has a bad checksum, or whose load has raised an exception."""
    if fault.checkpoint is None:
        return None
    failed_loads = [entry for entry in list_counted_failures(status)[:-1] if entry.reason == Reason.LOAD_FAILED]
    previous = failed_loads[-1] if failed_loads else None
    is_damaged = fault.reason is Reason.RESTORE_FAILED
    has_failed_twice = previous is not None and previous.checkpoint == fault.checkpoint
    has_newer_failed = previous is not None and previous.action is RecoveryAction.PASS_OVER_CHECKPOINT

    if is_damaged or has_failed_twice:
        note = "The checkpoint is kept, and the job looks for an older one."
    elif fault.is_injected_load and has_newer_failed:
        status = load_fallback.abandon_checkpoints(status, status.attempt)
        note = "The checkpoint is kept, and the script starts as it would by itself."
    else:
        return Decision(status, "The checkpoint is tried once more.")
    return Decision(load_fallback.pass_over(world, status, fault), note, RecoveryAction.PASS_OVER_CHECKPOINT)


def _recognize_used_directory(world: World, fault: Fault) -> Fault:
    """Explain the error of a restarted script that finds a path which an earlier attempt has created."""
    status = world.job.status
    is_restart = status.last_failure is not None or status.restored is not None
    if fault.error_type == "FileExistsError" and is_restart and not world.has_attempt_stepped:
        return fault.with_signature(OUTPUT_DIRECTORY_IN_USE)
    return fault


def _suggest_older_checkpoint(world: World, status: JobStatus, fault: Fault) -> Fault:
    """Leave a checkpoint that is only a suspect to the user. Any other error at the start looks the same."""
    has_crashed_again = (
        fault.reason in (Reason.RANK_FAILED, Reason.RANK_KILLED) and status.failures_without_progress > 1
    )
    if status.restored is None or not has_crashed_again or world.has_attempt_stepped:
        return fault
    if fault.signature is OUTPUT_DIRECTORY_IN_USE or not _has_older_checkpoint(world, status.restored):
        return fault
    remedy = fault.remedy or find_general_remedy(world, fault.reason) or ""
    advice = (
        f"If checkpoint {status.restored.step} is the cause, return to an older one with"
        f" `kubectl deepseek restart {world.job.name} -n {world.job.namespace} --from-step STEP`."
    )
    return replace(fault, remedy=join_sentences(remedy, advice))


def _has_older_checkpoint(world: World, restored: CheckpointId) -> bool:
    known = [save for report in world.reports.values() for save in report.local_checkpoints]
    if (run := get_run(world.reports)) is not None:
        known += run.manifests
    return any(checkpoint.step < restored.step for checkpoint in known)


# 3. Is a node or a pod to blame?


def _blame_place(world: World, status: JobStatus, fault: Fault) -> Decision:
    if not world.job.watchdog:
        return Decision(status)
    has_evidence = _has_node_evidence(fault)
    if has_evidence and (decision := repair_hardware(world, status, fault)).note:
        return decision

    may_experiment = fault.reason in UNEXPLAINED_REASONS and not repairs.may_have_only_copies(world.job, status)
    if may_experiment and not has_evidence and _is_trial_move_due(world, status, fault):
        status, is_excluded, note = decide_exclusion(world, status, fault)
        if is_excluded:
            return Decision(status, note, RecoveryAction.TRY_ANOTHER_NODE)
    if may_experiment and _are_new_pods_due(status) and may_release_pods(world, status):
        return Decision(status, "The job releases its pods, in case they are the cause.", RecoveryAction.RELEASE_PODS)

    must_stay = fault.scope is Scope.NODE and fault.node not in (None, *world.job.excluded_nodes)
    if must_stay and not repairs.is_on_every_node(world, fault):
        return Decision(status, "No other node is free.")
    return Decision(status)


def _are_new_pods_due(status: JobStatus) -> bool:
    is_tried = any(entry.action is RecoveryAction.RELEASE_PODS for entry in list_counted_failures(status))
    return status.failures_without_progress > RESTARTS_IN_SAME_PODS and not is_tried


def may_release_pods(world: World, status: JobStatus) -> bool:
    """Return whether the job may give up all of its pods once the stop protocol has finished."""
    if world.is_attended:
        return False  # On one machine, an agent without ranks reserves no GPU and has no mounts of its own.
    if status.rollback is not None:
        return False  # The protocol does not upload the older snapshot that the job returns to.
    is_in_memory = status.last_checkpoint is not None and status.last_checkpoint.tier in (Tier.MEMORY, Tier.AUTOMATIC)
    is_last_restart = status.failures_without_progress >= world.job.watchdog_config.restarts.max
    if is_in_memory and not world.job.has_store and not is_last_restart:
        return False  # The last restart gets new pods, because one more failure would lose that snapshot too.
    return not repairs.may_have_only_copies(world.job, status)


def _has_node_evidence(fault: Fault) -> bool:
    return fault.reason in NODE_EVIDENCE_REASONS or fault.scope in (Scope.CONTAINER, Scope.NODE)


def repair_hardware(world: World, status: JobStatus, fault: Fault) -> Decision:
    """Move the pod of a fault with evidence.

    A container that has only lost its GPUs is first restarted, and then replaced.
    """
    if fault.scope is Scope.SPEC:
        return Decision(status)  # The image would not work with any driver of this version.
    if fault.scope is Scope.CONTAINER:
        status, note = repairs.order_container_repair(world, status, fault)
        if note:
            return Decision(status, note)
    if repairs.is_on_every_node(world, fault):
        return Decision(status)
    status, _, note = decide_exclusion(world, status, fault)
    return Decision(status, note)


def _is_trial_move_due(world: World, status: JobStatus, fault: Fault) -> bool:
    """Return whether two failures in a row were on one node, and the job has not tried a move for them yet."""
    counted = [entry for entry in list_failures_since_start(status) if entry.counts_toward_limit]
    if len(counted) < 2 or fault.node is None or fault.scope is Scope.SPEC:
        return False
    previous = counted[-2]
    is_stuck = status.failures_without_progress > 1
    is_related = is_stuck or seconds_since(previous.at, world.now) <= RECENT_SECONDS
    if previous.node != fault.node or previous.reason not in UNEXPLAINED_REASONS or not is_related:
        return False
    is_named_by_peer = fault.signature is not None and fault.signature.is_remote
    is_shared = any(other.node != fault.node and other.resembles(fault) for other in find_faults(world))
    if is_shared and not is_named_by_peer:
        return False
    # A job that saves between its failures gets one move in all. A job that is stuck gets one for each series of
    # failures.
    considered = list_counted_failures(status) if is_stuck else counted
    return all(entry.action is not RecoveryAction.TRY_ANOTHER_NODE for entry in considered)


def _judge_trial_move(world: World, status: JobStatus, fault: Fault) -> JobStatus:
    """Lift the exclusion of a node that the job has left on suspicion, if the failures have followed it."""
    moves = [entry for entry in status.failure_history if entry.action is RecoveryAction.TRY_ANOTHER_NODE]
    if not moves or fault.reason not in UNEXPLAINED_REASONS or _has_node_evidence(fault):
        return status
    move = moves[-1]
    is_still_stuck = move in list_counted_failures(status)
    has_same_pod_failed = fault.slot == move.slot and seconds_since(move.at, world.now) <= RECENT_SECONDS
    if fault.node != move.node and (is_still_stuck or has_same_pod_failed):
        return lift_trial_exclusion(status, move.node)
    return status


# 4. When and how do the ranks start?


def must_start_cold(status: JobStatus) -> bool:
    """Return whether a script must run from its beginning. A fork can never be proven to equal a new process."""
    return status.failures_without_progress > 1


def _find_next_start(world: World, status: JobStatus) -> datetime:
    """Return the earliest time of the next start. It has passed if the last attempt ran for longer than its spacing."""
    if status.last_start_time is None:
        return world.now
    position = min(max(status.failures_without_progress, 1), len(SPACING_SECONDS))
    last_start = min(parse_time(status.last_start_time), world.now)  # The clock may have been set back.
    return last_start + timedelta(seconds=SPACING_SECONDS[position - 1])


def describe_restart(world: World, status: JobStatus) -> str:
    text = f"Restart {status.failures_without_progress} of {world.job.watchdog_config.restarts.max}"
    if status.next_start_time is not None:
        text += f", next start at {status.next_start_time}"
    return f"{text}."


def count_failed_start(world: World) -> Plan | None:
    """Count a container that fails before its agent connects, such as an init container.

    The kubelet restarts such containers, sooner than the policy would and in each pod separately. A try therefore
    counts only if the policy would have made it too, and only once for all pods.
    """
    status = world.job.status
    pod = next((pod for pod in world.unreported_pods.values() if _has_uncounted_failure(world, pod)), None)
    if pod is None:
        return None
    status = count_failure(status)
    status = update_status(status, failed_starts=status.failed_starts + 1, last_start_time=timestamp(world.now))
    delay = explain_pending_pod(world, pod)
    fault = Fault(reason=Reason.POD_FAILED, slot=pod.slot, cause=delay.cause, remedy=delay.remedy)
    if (ending := enforce_restart_limit(world, status, fault)) is not None:
        return ending
    return replace(keep_state(world, recheck_after=0.0), status=count_restart(status, fault), urgent=True)


def _has_uncounted_failure(world: World, pod: Pod) -> bool:
    status = world.job.status
    if pod.start_failed_at is None or pod.failed_starts <= status.failed_starts:
        return False
    if status.last_failure is not None and pod.start_failed_at <= parse_time(status.last_failure.at):
        return False  # This exit has ended the last attempt.
    return status.last_start_time is None or min(pod.start_failed_at, world.now) >= _find_next_start(world, status)
